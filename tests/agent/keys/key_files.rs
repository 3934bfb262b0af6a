//! `keygen -out` and `keys export` with real agents, and with files of other users.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::Path;

use crate::support::tier::Tier;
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
    assert_eq!(read(&path), KEY_16);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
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
