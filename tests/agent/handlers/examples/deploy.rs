//! The `deploy` handler, with Git repositories in a temporary directory.

use std::fs;

use tempfile::TempDir;

use super::{EXAMPLES, output_of};
use crate::support::CommandOutput;
use crate::support::tier::{is_root, tool};

/// The repository `origin` and its clone `site`, both at the tag `v1`.
struct Repositories(TempDir);

impl Repositories {
    fn new() -> Repositories {
        let repositories = Repositories(tempfile::tempdir().expect("a directory"));
        let create = "git init -q -b main origin; mkdir origin/sub; echo kept >origin/sub/kept";
        repositories.run(create).success();
        repositories.commit("v1", "git tag v1; git clone -q . ../site");
        repositories
    }

    fn run(&self, script: &str) -> CommandOutput {
        let mut shell = tool("sh");
        shell.args(["-ec", script]).current_dir(self.0.path());
        shell.env("GIT_CONFIG_GLOBAL", "/dev/null");
        shell.env("LC_ALL", "C.UTF-8");
        // Otherwise git refuses a submodule on the same file system.
        shell.env("GIT_ALLOW_PROTOCOL", "file");
        for who in ["AUTHOR", "COMMITTER"] {
            shell.env(format!("GIT_{who}_NAME"), "test");
            shell.env(format!("GIT_{who}_EMAIL"), "test@example.org");
        }
        output_of(&mut shell)
    }

    /// Commits a new text of the page to `origin`, and then runs a script there.
    fn commit(&self, text: &str, then: &str) {
        let script = format!("cd origin; echo {text} >page; git add -A; git commit -qm {text}; {then}");
        self.run(&script).success();
    }

    /// Deploys as `fyrd handlers run` does, which passes the Lamport time 0.
    fn deploy(&self, version: &str) -> CommandOutput {
        self.deploy_at(0, version)
    }

    fn deploy_at(&self, ltime: u64, version: &str) -> CommandOutput {
        self.deploy_with(&format!("SERF_USER_LTIME={ltime}"), version)
    }

    fn deploy_with(&self, variables: &str, version: &str) -> CommandOutput {
        // Root could otherwise write to any directory.
        let launcher = if is_root() {
            "setpriv --bounding-set=-dac_override --inh-caps=-all"
        } else {
            ""
        };
        self.run(&format!(
            "echo {version} | PATH=$PWD/bin:$PATH SITE=site {variables} {launcher} '{EXAMPLES}/deploy'"
        ))
    }

    /// Puts a script in place of a program that the handler runs. The script finds that program in `$real`.
    fn wrap(&self, program: &str, script: &str) {
        let real = self.run(&format!("mkdir -p bin; command -v {program}")).success();
        self.install(&format!("bin/{program}"), &format!("real={real}\n{script}"));
    }

    fn install(&self, path: &str, script: &str) {
        // A file that this process has open for writing is busy while another test forks.
        self.run(&format!(
            "cat >{path} <<'END'\n#!/bin/sh\n{script}\nEND\nchmod +x {path}"
        ))
        .success();
    }

    #[track_caller]
    fn assert_deploys(&self, version: &str, page: &str) {
        assert_eq!(self.deploy(version).success(), format!("deployed {version}\n"));
        let deployed = fs::read_to_string(self.0.path().join("site/page")).expect("the page");
        assert_eq!(deployed.trim(), page);
    }

    #[track_caller]
    fn assert_fails(&self, version: &str, error: &str) {
        let output = self.deploy(version);
        assert_eq!((output.code, output.stdout.as_str()), (Some(1), ""), "{output:?}");
        assert!(output.stderr.contains(error), "{output:?}");
    }
}

#[test]
#[ignore = "tools"]
fn a_version_is_a_tag_or_else_a_branch_of_the_origin_or_else_a_commit() {
    let site = Repositories::new();
    site.commit("second", "git branch v1");
    site.assert_deploys("main", "second");
    site.assert_deploys("refs/heads/main", "second");
    site.assert_fails("heads/main", "no tag, branch or commit");
    site.assert_deploys("v1", "v1");
    let commit = site.run("git -C origin rev-parse --short HEAD").success();
    site.assert_deploys(commit.trim(), "second");
    site.assert_fails("nosuch", "no tag, branch or commit 'nosuch'");
}

#[test]
#[ignore = "tools"]
fn a_deploy_is_skipped_after_a_higher_stamp_or_without_stamps_after_a_higher_lamport_time() {
    let site = Repositories::new();
    // The file as version 0.2.0 writes it.
    site.run("echo '5 v1' >site/.git/fyrd-deploy").success();

    for row @ (ltime, stamp, sender, outcome) in [
        (4, "900", "a", "skipped"),
        (6, "1000", "a", "deployed"),
        // This event has waited on an offline host.
        (7, "999", "b", "skipped"),
        // Lamport times have started again.
        (2, "1001", "b", "deployed"),
        (1, "1001", "a", "skipped"),
        // These stamps are guesses.
        (1, "2000", "", "skipped"),
        (3, "10", "", "deployed"),
        // An older release has queued these runs.
        (2, "", "", "skipped"),
        (4, "", "", "deployed"),
    ] {
        let variables = format!("SERF_USER_LTIME={ltime} SERF_USER_STAMP={stamp} SERF_USER_SENDER={sender}");
        let output = site.deploy_with(&variables, "v1").success();
        assert!(output.starts_with(outcome), "{row:?}: {output}");
    }
}

#[test]
#[ignore = "tools"]
fn a_branch_that_the_origin_has_deleted_is_not_deployed() {
    let site = Repositories::new();
    site.commit("second", "git branch -m trunk");
    site.assert_fails("main", "no tag, branch or commit 'main'");
}

#[test]
#[ignore = "tools"]
fn a_tag_that_the_origin_has_deleted_is_deployed_until_a_branch_takes_its_name() {
    let site = Repositories::new();
    site.commit("second", "git tag -d v1");
    site.assert_deploys("v1", "v1");
    site.run("git -C origin branch v1").success();
    site.assert_deploys("v1", "second");
}

#[test]
#[ignore = "tools"]
fn a_deploy_fails_if_the_origin_cannot_tell_whether_it_still_has_the_tag() {
    let site = Repositories::new();
    site.commit("second", "git branch v1");
    site.wrap(
        "git",
        r#"[ "$1" != ls-remote ] || { echo offline >&2; exit 1; }; exec "$real" "$@""#,
    );
    site.assert_fails("v1", "offline");
    site.assert_deploys("main", "second");
}

#[test]
#[ignore = "tools"]
fn a_moved_tag_is_deployed_at_its_new_commit() {
    let site = Repositories::new();
    site.commit("second", "git tag -f v1");
    site.assert_deploys("v1", "second");
}

#[test]
#[ignore = "tools"]
fn a_deploy_fails_until_it_can_replace_a_file() {
    check_unwritable_directory("echo new >origin/sub/kept", "grep new site/sub/kept");
}

#[test]
#[ignore = "tools"]
fn a_deploy_fails_until_it_can_delete_a_file() {
    check_unwritable_directory("rm origin/sub/kept", "test ! -e site/sub/kept");
}

fn check_unwritable_directory(change: &str, check: &str) {
    let site = Repositories::new();
    site.run(&format!("{change}; chmod a-w site/sub")).success();
    site.commit("v2", "git tag v2");
    site.assert_fails("v2", "chown -R");
    site.assert_fails("v2", "sub/kept");

    site.run("chmod u+w site/sub; git -C site reset --hard").success();
    site.assert_deploys("v2", "v2");
    site.run(check).success();
}

#[test]
#[ignore = "tools"]
fn an_edit_of_a_tracked_file_fails_the_deploy_and_is_kept() {
    // The new version changes only the page.
    for file in ["page", "sub/kept"] {
        let site = Repositories::new();
        site.run(&format!("echo edited >site/{file}")).success();
        site.commit("v2", "git tag v2");
        site.assert_fails("v2", "git reset --hard");
        site.run(&format!("grep edited site/{file}")).success();
    }
}

#[test]
#[ignore = "tools"]
fn a_difference_fails_the_deploy_even_if_the_diff_exits_with_0() {
    let site = Repositories::new();
    // The behaviour of git before 2.43.
    site.wrap(
        "git",
        r#""$real" "$@" || case " $* " in *' diff '*) ;; *) exit 1 ;; esac"#,
    );
    site.assert_deploys("v1", "v1");

    site.run("echo edited >site/sub/kept").success();
    site.assert_fails("v1", "sub/kept");
}

#[test]
#[ignore = "tools"]
fn a_diff_that_fails_without_output_fails_the_deploy() {
    let site = Repositories::new();
    site.wrap(
        "git",
        r#"case " $* " in *' diff '*) exit 128 ;; esac; exec "$real" "$@""#,
    );
    site.assert_fails("v1", "not fully deployed");
}

#[test]
#[ignore = "tools"]
fn hooks_keep_the_locale_of_the_agent() {
    let site = Repositories::new();
    site.install("site/.git/hooks/post-checkout", r#"echo "$LC_ALL" >../locale"#);
    site.assert_deploys("v1", "v1");
    assert_eq!(site.run("cat locale").success(), "C.UTF-8\n");
}

/// Hosts with different locales must agree on the last version. A minimal system has no locale with another order, so
/// this test records the variable.
#[test]
#[ignore = "tools"]
fn versions_and_file_names_are_compared_in_the_c_locale() {
    let site = Repositories::new();
    for program in ["sort", "uniq"] {
        site.wrap(
            program,
            r#"echo "${0##*/} $LC_ALL" >>../locales; exec "$real" "$@""#,
        );
    }
    assert_eq!(site.deploy_at(7, "v1").success(), "deployed v1\n");
    assert_eq!(site.run("sort locales").success(), "sort C\nsort C\nuniq C\n");
}

#[test]
#[ignore = "tools"]
fn untracked_touched_and_restructured_files_do_not_fail_a_deploy() {
    let site = Repositories::new();
    site.run("echo mine >site/upload; touch -t 200001010000 site/sub/kept")
        .success();
    site.assert_deploys("v1", "v1");

    site.run("cd origin; mv sub new; ln -s new sub").success();
    site.commit("v2", "git tag v2");
    site.assert_deploys("v2", "v2");
    site.assert_deploys("v1", "v1");
    site.run("grep mine site/upload").success();
}

#[test]
#[ignore = "tools"]
fn line_endings_and_modes_do_not_fail_a_deploy() {
    let site = Repositories::new();
    site.run(r"printf 'a\r\n' >origin/run.bat; chmod +x site/sub/kept")
        .success();
    let add_attribute = "echo '*.bat text' >.gitattributes; git add .gitattributes; git commit -qm text";
    site.commit(
        "v2",
        &format!("touch -t 200001010000 run.bat; git add -A; {add_attribute}"),
    );
    site.assert_deploys("main", "v2");

    site.run("touch site/run.bat").success();
    site.assert_deploys("main", "v2");
}

#[test]
#[ignore = "tools"]
fn a_submodule_is_deployed_at_the_commit_that_the_version_names() {
    let site = Repositories::new();
    site.run("git clone -q origin library; cd origin; git submodule -q add ../library")
        .success();
    site.commit("v2", "cd ../site; git pull -q; git submodule -q update --init");
    site.run("cd library; echo new >page; git commit -qam new; git -C ../origin/library pull -q")
        .success();
    site.commit("v3", "git tag v3");

    site.assert_deploys("v3", "v3");
    site.run("grep new site/library/page").success();
}

/// The version `v2` adds the submodule `library`, which the clone does not have yet.
fn with_new_submodule() -> Repositories {
    let site = Repositories::new();
    site.run("git clone -q origin library; cd origin; git submodule -q add ../library")
        .success();
    // The clone's URL ends in "/.", which would make "../library" the checkout inside the origin.
    site.commit("v2", r#"git tag v2; git -C ../site remote set-url origin "$PWD""#);
    site
}

#[test]
#[ignore = "tools"]
fn a_new_submodule_is_deployed_and_does_not_prevent_a_rollback() {
    let site = with_new_submodule();
    for _ in 0..2 {
        site.assert_deploys("v2", "v2");
        site.run("grep v1 site/library/page").success();
        site.assert_deploys("v1", "v1");
    }
}

#[test]
#[ignore = "tools"]
fn a_failed_deploy_keeps_a_submodule_and_its_ignored_files() {
    let site = with_new_submodule();
    site.assert_deploys("v2", "v2");
    site.run("cd site/library && echo upload >>\"$(git rev-parse --git-path info/exclude)\" && touch upload")
        .success();
    site.assert_fails("v1", "submodule library cannot be removed");

    site.run("rm site/library/upload && echo edited >site/page")
        .success();
    site.assert_fails("v1", "not fully deployed");
    site.run("test -e site/library/page").success();
}

#[test]
#[ignore = "tools"]
fn a_deploy_that_one_submodule_stops_keeps_the_others() {
    let site = with_new_submodule();
    site.run("cd origin; git submodule -q add ../library second")
        .success();
    site.commit("v3", "git tag v3");
    site.assert_deploys("v3", "v3");
    site.run("touch site/second/upload").success();
    site.assert_fails("v1", "submodule second cannot be removed");
    site.run("test -e site/library/page").success();
}

#[test]
#[ignore = "tools"]
fn a_submodule_that_the_version_lacks_is_removed_unless_it_has_edits() {
    let site = with_new_submodule();
    site.assert_deploys("v2", "v2");
    site.run("echo edited >site/library/page").success();
    site.assert_fails("v1", "submodule library cannot be removed");

    site.run("git -C site submodule foreach --recursive git reset --hard")
        .success();
    site.assert_deploys("v1", "v1");
    site.run("test ! -e site/library").success();
}

#[test]
#[ignore = "tools"]
fn a_submodule_can_become_ordinary_files_and_back() {
    let site = with_new_submodule();
    site.run("cd origin; git rm -q library; mkdir library; echo vendored >library/page")
        .success();
    site.commit("v3", "git tag v3");
    for _ in 0..2 {
        site.assert_deploys("v2", "v2");
        site.run("grep v1 site/library/page").success();
        site.assert_deploys("v3", "v3");
        site.run("grep vendored site/library/page").success();
    }
}

#[test]
#[ignore = "tools"]
fn an_unpushed_submodule_commit_on_another_branch_does_not_fail_the_deploy() {
    let site = with_new_submodule();
    site.assert_deploys("v2", "v2");
    site.run("git -C origin/library commit -q --allow-empty -m unpushed; git -C origin checkout -qb draft")
        .success();
    site.commit("draft", "true");
    site.assert_deploys("v2", "v2");
}

#[test]
#[ignore = "tools"]
fn an_unreachable_submodule_fails_the_deploy_until_a_version_corrects_its_url() {
    let site = with_new_submodule();
    site.run("mv library moved").success();
    site.assert_fails("v2", "a submodule cannot be updated");

    site.run("git -C origin submodule -q set-url library ../moved")
        .success();
    site.commit("v3", "git tag v3");
    site.assert_deploys("v3", "v3");
    site.run("grep v1 site/library/page").success();
}

#[test]
#[ignore = "tools"]
fn a_submodule_that_a_failed_deploy_has_left_empty_is_not_reported_as_deployed() {
    let site = with_new_submodule();
    site.run("git -C origin/library commit -q --allow-empty -m unpushed")
        .success();
    site.commit("v3", "git tag v3");
    site.assert_fails("v3", "a submodule cannot be updated");

    site.assert_fails("v2", "a submodule differs");
    site.run("git -C site submodule foreach --recursive git reset --hard")
        .success();
    site.assert_deploys("v2", "v2");
    site.run("grep v1 site/library/page").success();
}
