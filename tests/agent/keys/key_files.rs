//! `keygen -out` and `keys export` with real agents, and with files of other users.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};

use crate::support::tier::{Tier, tool};
use crate::support::{
    Agent, AgentBuilder, CommandOutput, KEY_16, KEY_24, KEY_32, Kind, wait_all_alive, wait_for_statuses,
};

const SERVICE_USER: u32 = 4001;
const OTHER_USER: u32 = 4002;

fn flag(name: &str, path: &Path) -> String {
    format!("-{name}={}", path.display())
}

fn keygen(path: &Path) -> CommandOutput {
    Kind::Fyrd.run(&["keygen", &flag("out", path)])
}

fn export(agent: &Agent, path: &Path) -> CommandOutput {
    agent.cli(&["keys", "export", &flag("out", path)])
}

/// Runs `keys export -out` through another program, whose arguments are separated by spaces.
fn export_with(launcher: &str, agent: &Agent, path: &Path) -> CommandOutput {
    let rpc = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    run_with(launcher, &["keys", "export", &rpc, &flag("out", path)])
}

fn run_with(launcher: &str, args: &[&str]) -> CommandOutput {
    Tier::Tools.require();
    let launcher: Vec<String> = launcher.split(' ').map(str::to_owned).collect();
    Kind::Fyrd.run_with(args, &launcher, &[])
}

/// A launcher that makes system calls fail, as in `linkat:error=EPERM`.
fn failing(calls: &[&str]) -> String {
    format!("strace -f -o /dev/null --inject={}", calls.join(" --inject="))
}

/// A file with `KEY_16`, alone in its directory.
fn old_key_file(mode: u32) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    fs::write(&path, KEY_16).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    (directory, path)
}

fn set_acl(path: &Path, entries: &str) {
    assert!(
        tool("setfacl")
            .args(["-m", entries])
            .arg(path)
            .status()
            .unwrap()
            .success()
    );
}

/// The mode and the ACL of a file.
fn permissions(path: &Path) -> String {
    let output = tool("getfacl").arg("--omit-header").arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn assert_only_the_old_key_is_left(path: &Path) {
    assert_eq!(read(path), KEY_16);
    assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("the file")
}

fn encrypted(kind: Kind, name: &str) -> AgentBuilder {
    AgentBuilder::new(kind, name)
        .key(Some(KEY_32))
        .arg("-profile=local")
}

#[track_caller]
fn assert_fails_on_stderr(output: CommandOutput, reason: &str) {
    assert_eq!((output.code, output.stdout.as_str()), (Some(1), ""), "{output:?}");
    assert!(output.stderr.contains(reason), "{output:?}");
}

#[test]
fn generated_and_exported_files_work_as_key_files_and_as_keyrings() {
    for cipher in [None, Some("-cipher=chacha20poly1305")] {
        for (first, second) in [("encrypt-file", "keyring-file"), ("keyring-file", "encrypt-file")] {
            let directory = tempfile::tempdir().unwrap();
            let [generated, exported] = ["generated", "exported"].map(|name| directory.path().join(name));
            let out = flag("out", &generated);
            Kind::Fyrd
                .run(&[&["keygen", &out], cipher.as_slice()].concat())
                .success();
            let a = AgentBuilder::new(Kind::Fyrd, "a")
                .arg(flag(first, &generated))
                .start();

            export(&a, &exported).success();
            a.cli(&["keys", "rotate"]).success();
            let output = export(&a, &exported);
            assert!(!output.stderr.contains(read(&exported).trim()));
            assert_eq!(output.success(), "");

            let b = AgentBuilder::new(Kind::Fyrd, "b").arg(flag(second, &exported));
            wait_all_alive(&[&a, &b.join(&a).start()]);
        }
    }
}

#[test]
fn keygen_warns_of_unknown_arguments_without_their_values() {
    let output = Kind::Fyrd.run(&["keygen", "-o", "secret", "-rpc-auth=secret"]);
    assert!(
        output
            .stderr
            .starts_with("Warning: ignoring -o, argument 2, -rpc-auth; keygen takes only -out=FILE"),
        "{output:?}"
    );
    assert_eq!(output.success().len(), KEY_32.len() + 1);
}

#[test]
#[ignore = "tools"]
fn export_finds_the_primary_key_among_serf_and_failed_members() {
    let a = encrypted(Kind::Fyrd, "a").start();
    let serf = encrypted(Kind::Serf, "serf").join(&a).start();
    let mut c = encrypted(Kind::Fyrd, "c").join(&a).start();
    wait_all_alive(&[&a, &serf, &c]);
    assert_eq!(
        serf.cli_as(Kind::Fyrd, &["keys", "export"]).success().trim(),
        KEY_32
    );

    for step in [["install", KEY_16], ["install", KEY_24], ["use", KEY_24]] {
        a.cli(&[["keys"].as_slice(), &step].concat()).success();
    }
    c.kill();
    wait_for_statuses(&[&a], &[("a", "alive"), ("serf", "alive"), ("c", "failed")]);
    assert_eq!(a.cli(&["keys", "export"]).success(), format!("{KEY_24}\n"));
}

#[test]
#[ignore = "tools"]
fn export_refuses_if_a_member_uses_another_primary_key() {
    for kind in [Kind::Fyrd, Kind::Serf] {
        let with_keys = |kind, name, keys: [&str; 2]| {
            let builder = AgentBuilder::new(kind, name).with_file("ring", &format!("{keys:?}"));
            builder.arg("-keyring-file=ring")
        };
        let a = with_keys(Kind::Fyrd, "a", [KEY_32, KEY_16]).start();
        let b = with_keys(kind, "b", [KEY_16, KEY_32]).join(&a).start();
        wait_all_alive(&[&a, &b]);

        a.write("key", KEY_24);
        assert_fails_on_stderr(export(&a, &a.file("key")), "fyrd keys use FINGERPRINT");
        assert_eq!(a.read("key"), KEY_24);
    }
}

#[test]
fn export_never_reveals_a_held_back_key() {
    let a = encrypted(Kind::Fyrd, "a").arg("-snapshot=snapshot").start();
    let rpc = format!("-rpc-addr=127.0.0.1:{}", a.rpc_port());
    let with_key_on_stdin = ["sh", "-c", &format!("echo {KEY_16} | \"$0\" \"$@\"")].map(str::to_owned);

    for step in ["install", "use"] {
        Kind::Fyrd
            .run_with(&["keys", step, "-here", &rpc], &with_key_on_stdin, &[])
            .success();
        let output = a.cli(&["keys", "export"]);
        assert!(!output.stderr.contains(KEY_16));
        assert_fails_on_stderr(output, "is held back on a");
    }
    a.cli(&["keys", "remove", "-here"]).success();
    assert_eq!(a.cli(&["keys", "export"]).success().trim(), KEY_16);
}

#[test]
fn no_error_of_export_reaches_stdout() {
    let mut plain = AgentBuilder::new(Kind::Fyrd, "plain").start();
    assert_fails_on_stderr(plain.cli(&["keys", "export"]), "encryption is not enabled");
    assert_fails_on_stderr(plain.cli(&["keys", "export", "file"]), "use -out=FILE");
    assert_fails_on_stderr(plain.cli(&["keys", "export", "-o=file"]), "not defined: -o");
    plain.kill();
    assert_fails_on_stderr(plain.cli(&["keys", "export"]), "Error connecting");
}

#[test]
fn a_failed_write_leaves_the_old_key_and_no_other_file() {
    let a = encrypted(Kind::Fyrd, "a").start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    fs::write(&path, KEY_16).unwrap();

    let rpc = format!("-rpc-addr=127.0.0.1:{}", a.rpc_port());
    let without_space = ["sh", "-c", "trap '' XFSZ; ulimit -f 0; exec \"$0\" \"$@\""].map(str::to_owned);
    let output = Kind::Fyrd.run_with(
        &["keys", "export", &rpc, &flag("out", &path)],
        &without_space,
        &[],
    );
    assert_fails_on_stderr(output, "Error writing the key");
    assert_only_the_old_key_is_left(&path);
}

#[test]
fn export_warns_only_if_the_host_is_alone_or_members_have_failed() {
    let a = encrypted(Kind::Fyrd, "a").start();
    let assert_warns = |reason| {
        let output = a.cli(&["keys", "export"]);
        assert!(output.stderr.contains(reason), "{output:?}");
        assert!(output.stderr.contains("a host that took part in the rotation"));
        assert_eq!(output.success(), format!("{KEY_32}\n"));
    };
    assert_warns("only this host answered");

    let [b, mut c] = ["b", "c"].map(|name| encrypted(Kind::Fyrd, name).join(&a).start());
    wait_all_alive(&[&a, &b, &c]);
    assert_eq!(a.cli(&["keys", "export"]).stderr, "");

    c.kill();
    wait_for_statuses(&[&a], &[("a", "alive"), ("b", "alive"), ("c", "failed")]);
    assert_warns("c (failed)");
}

#[test]
fn export_keeps_the_mode_and_warns_if_it_is_world_readable() {
    let a = encrypted(Kind::Fyrd, "a").start();
    for (mode, warns) in [(0o644, true), (0o640, false)] {
        let (_directory, path) = old_key_file(mode);
        let before = owner_group_and_mode(&path);
        let output = export(&a, &path);
        assert_eq!(owner_group_and_mode(&path), before);
        assert_eq!(output.stderr.contains("world-readable"), warns, "{output:?}");
        assert_eq!(output.success(), "");
    }
}

#[test]
#[ignore = "tools"]
fn export_keeps_the_acl_and_inherits_none_or_changes_nothing() {
    let a = encrypted(Kind::Fyrd, "a").start();
    for (name, acl, call) in [
        ("key", "user:4001:r,group::-", "fsetxattr"),
        ("key", "user:4001:r", "lgetxattr"),
        (".", "default:user:4002:r", "fremovexattr"),
    ] {
        let (directory, path) = old_key_file(0o640);
        set_acl(&directory.path().join(name), acl);
        let before = permissions(&path);

        export(&a, &path).success();
        assert_eq!(permissions(&path), before);
        assert_eq!(read(&path).trim(), KEY_32);

        fs::write(&path, KEY_16).unwrap();
        let launcher = failing(&[&format!("{call}:error=EIO")]);
        assert_fails_on_stderr(export_with(&launcher, &a, &path), "ACL cannot be preserved");
        assert_only_the_old_key_is_left(&path);
    }
}

#[test]
#[ignore = "tools"]
fn both_commands_work_without_hard_links_modes_or_acls() {
    let a = encrypted(Kind::Fyrd, "a").start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    let fuse = failing(&[
        "renameat2:error=EINVAL",
        "linkat,fchmod:error=EPERM",
        "/xattr:error=EOPNOTSUPP",
    ]);

    for result in ["Wrote a new", "is kept"] {
        let output = run_with(&fuse, &["keygen", &flag("out", &path)]);
        assert!(output.success().contains(result));
    }
    export_with(&fuse, &a, &path).success();
    assert_eq!(read(&path).trim(), KEY_32);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn no_error_advises_deleting_a_file() {
    let a = encrypted(Kind::Fyrd, "a").start();
    for (content, advice) in [
        (format!("[\"{KEY_16}\",]"), "at or before line 1, column 29"),
        (format!("{:?}", [KEY_16, KEY_24]), "Choose another path"),
        (
            format!("{{\"encrypt_key\": \"{KEY_16}\"}}"),
            "Choose another path",
        ),
        ("[Service]".to_owned(), "Choose another path"),
    ] {
        a.write("key", &content);
        let output = export(&a, &a.file("key"));
        assert!(!output.stderr.contains("delete"), "{output:?}");
        assert!(!output.stderr.contains(KEY_16));
        assert_fails_on_stderr(output, advice);
        assert_eq!(a.read("key"), content);
    }
}

#[test]
fn an_error_shows_the_absolute_path_and_only_advice_that_fits() {
    for (path, ending) in [
        ("~/k", "so pass the full path"),
        ("missing/k", "Create its directory first"),
        ("Cargo.toml/k", "not a directory"),
    ] {
        let output = keygen(Path::new(path));
        let absolute = std::path::absolute(path).unwrap();
        assert_eq!(output.code, Some(1));
        assert!(output.stdout.contains(absolute.to_str().unwrap()), "{output:?}");
        assert!(output.stdout.trim_end().ends_with(ending), "{output:?}");
    }
}

#[test]
#[ignore = "root"]
fn an_ordinary_user_is_refused_only_if_the_readers_would_change() {
    const CALLER: u32 = 4003;
    const SHARED: u32 = 4004;
    const FOREIGN: u32 = 4005;
    Tier::Root.require();
    // Another user needs the token to export the key.
    let a = encrypted(Kind::Fyrd, "a")
        .with_file("auth.json", r#"{"rpc_auth": "token"}"#)
        .arg("-config-file=auth.json")
        .token("token")
        .start();
    // The binary may be in root's home directory.
    let caller = format!(
        "env SERF_RPC_AUTH=token setpriv --reuid={CALLER} --regid={CALLER} --groups={SHARED} \
         --inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
    );

    for (owner, group, mode, acl, refusal) in [
        (CALLER, FOREIGN, 0o640, None, Some("change its group")),
        (CALLER, FOREIGN, 0o604, None, Some("change its group")),
        (
            CALLER,
            FOREIGN,
            0o604,
            Some("user:4001:r"),
            Some("change its group"),
        ),
        (CALLER, FOREIGN, 0o600, Some("user:4001:r,mask::-"), None),
        (CALLER, FOREIGN, 0o600, None, None),
        (CALLER, FOREIGN, 0o644, None, None),
        (CALLER, SHARED, 0o640, None, None),
        (SERVICE_USER, SHARED, 0o640, None, Some("change its owner")),
        (0, SHARED, 0o640, None, None),
    ] {
        let (directory, path) = old_key_file(mode);
        chown(directory.path(), Some(owner), Some(SHARED)).unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o770)).unwrap();
        chown(&path, Some(owner), Some(group)).unwrap();
        if let Some(acl) = acl {
            set_acl(&path, acl);
        }
        let before = permissions(&path);

        let output = export_with(&caller, &a, &path);
        assert_eq!(permissions(&path), before);
        if let Some(reason) = refusal {
            assert_fails_on_stderr(output, reason);
            assert_only_the_old_key_is_left(&path);
        } else {
            output.success();
            assert_eq!(read(&path).trim(), KEY_32);
        }
    }
}

fn service_directory() -> tempfile::TempDir {
    Tier::Root.require();
    let directory = tempfile::tempdir().unwrap();
    chown(directory.path(), Some(SERVICE_USER), Some(SERVICE_USER)).unwrap();
    directory
}

fn owner_group_and_mode(path: &Path) -> (u32, u32, u32) {
    let file = fs::metadata(path).unwrap();
    (file.uid(), file.gid(), file.mode() & 0o777)
}

#[test]
#[ignore = "root"]
fn a_service_can_read_the_key_that_root_writes() {
    let directory = service_directory();
    let a = encrypted(Kind::Fyrd, "a").start();
    let [generated, filled, exported] = ["a", "b", "c"].map(|name| directory.path().join(name));
    fs::write(&filled, "").unwrap();

    for _ in 0..2 {
        keygen(&generated).success();
        keygen(&filled).success();
        export(&a, &exported).success();
        for path in [&generated, &filled, &exported] {
            assert_eq!(owner_group_and_mode(path), (SERVICE_USER, SERVICE_USER, 0o600));
        }
    }

    chown(&generated, Some(0), Some(OTHER_USER)).unwrap();
    fs::set_permissions(&generated, fs::Permissions::from_mode(0o640)).unwrap();
    export(&a, &generated).success();
    assert_eq!(owner_group_and_mode(&generated), (0, OTHER_USER, 0o640));
}

#[test]
#[ignore = "root"]
fn a_file_of_a_third_user_is_neither_kept_nor_filled() {
    let directory = service_directory();
    let a = encrypted(Kind::Fyrd, "a").start();
    let path = directory.path().join("key");

    for content in [KEY_16, ""] {
        fs::write(&path, content).unwrap();
        chown(&path, Some(OTHER_USER), None).unwrap();
        assert_eq!(keygen(&path).code, Some(1));
        assert_fails_on_stderr(export(&a, &path), "may have planted it");
        assert_eq!(read(&path), content);
    }
}

#[test]
#[ignore = "root"]
fn root_follows_no_link_that_another_user_controls() {
    let a = encrypted(Kind::Fyrd, "a").start();
    for (directory_owner, link_owner) in [(SERVICE_USER, SERVICE_USER), (0, SERVICE_USER), (SERVICE_USER, 0)]
    {
        let directory = service_directory();
        chown(directory.path(), Some(directory_owner), None).unwrap();
        let victim = tempfile::tempdir().unwrap();
        for (link, target) in [
            ("file", victim.path().join("key")),
            ("directory", victim.path().into()),
        ] {
            let link = directory.path().join(link);
            symlink(target, &link).unwrap();
            lchown(link, Some(link_owner), None).unwrap();
        }

        for name in ["file", "directory/key"] {
            let path = directory.path().join(name);
            assert_eq!(keygen(&path).code, Some(1), "{name}");
            assert_fails_on_stderr(export(&a, &path), "symbolic link");
        }
        assert_eq!(fs::read_dir(victim.path()).unwrap().count(), 0);
    }
}
