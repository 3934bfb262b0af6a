//! The cases that need no second user. Those that do are in tests/agent/keys/key_files.rs.

use std::assert_matches;
use std::sync::Barrier;

use tempfile::TempDir;

use super::*;

const OLD: &str = "kW9qBzL3yXv0T2mN8sRdGg==";
const NEW: &str = "chacha20poly1305:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn new_key() -> Key {
    Key::parse(NEW).unwrap()
}

fn file_with(content: Option<&str>) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    if let Some(content) = content {
        fs::write(&path, content).unwrap();
    }
    (directory, path)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

#[track_caller]
fn assert_private_with_new_key(path: &Path) {
    assert_eq!(read(path), format!("{NEW}\n"));
    assert_eq!(fs::read_dir(replace::parent(path)).unwrap().count(), 1);
    #[cfg(unix)]
    assert_eq!(on_unix::mode(path), 0o600);
    #[cfg(windows)]
    {
        let users = fyrd_keys::access::user_access(path).unwrap();
        // Wine, which maps the Unix root to drive Z, lets everyone read whatever the access list says.
        let is_wine = Path::new(r"Z:\proc\self").exists();
        assert!(!users.can_write);
        assert!(!users.can_read || is_wine);
    }
}

#[test]
fn a_missing_or_empty_file_is_filled_and_private() {
    for content in [None, Some(""), Some("\u{feff}\r\n")] {
        let (_directory, path) = file_with(content);
        assert_eq!(create(&path, &new_key()).unwrap(), Creation::Written);
        assert_private_with_new_key(&path);

        let (_directory, path) = file_with(content);
        update(&path, &new_key()).unwrap();
        assert_private_with_new_key(&path);
    }
}

#[test]
fn creation_keeps_a_key_or_a_keyring() {
    for content in [
        format!("{OLD}\r\n"),
        format!("[\"{OLD}\"]"),
        format!("[\"{OLD}\", \"{NEW}\"]"),
    ] {
        let (_directory, path) = file_with(Some(&content));
        assert_eq!(create(&path, &new_key()).unwrap(), Creation::Kept);
        assert_eq!(read(&path), content);
    }
}

#[test]
fn only_one_of_concurrent_creations_writes_its_key() {
    const THREADS: usize = 8;
    let (_directory, path) = file_with(None);
    let barrier = Barrier::new(THREADS);
    let run = || {
        let key = Key::random().unwrap();
        barrier.wait();
        (create(&path, &key).unwrap() == Creation::Written).then(|| as_line(&key).to_string())
    };

    let written: Vec<String> = std::thread::scope(|scope| {
        let threads = [run; THREADS].map(|run| scope.spawn(run));
        let results = threads.into_iter();
        results.filter_map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(written, [read(&path)]);
}

#[test]
fn an_update_keeps_the_format_of_the_file() {
    for format in ["KEY\n", "[\"KEY\"]\n"] {
        let (_directory, path) = file_with(Some(&format.replace("KEY", OLD)));
        update(&path, &new_key()).unwrap();
        assert_eq!(read(&path), format.replace("KEY", NEW));
    }
}

#[test]
fn an_update_destroys_no_keyring() {
    let content = format!("{OLD}\n{NEW}\n");
    let (_directory, path) = file_with(Some(&content));
    assert_matches!(update(&path, &new_key()), Err(KeyFileError::Keyring(2)));
    assert_eq!(read(&path), content);
}

#[test]
fn other_content_is_an_error_and_stays() {
    for content in [
        format!("{{\"encrypt_key\": \"{OLD}\"}}"),
        format!("{OLD}\nnotes"),
        "# a comment".to_owned(),
        " ".repeat(MAX_FILE_LEN as usize) + "notes",
    ] {
        let (_directory, path) = file_with(Some(&content));
        assert_matches!(create(&path, &new_key()), Err(KeyFileError::OtherContent));
        assert_matches!(update(&path, &new_key()), Err(KeyFileError::OtherContent));
        assert!(read(&path) == content);
    }
}

#[test]
fn a_directory_is_neither_replaced_nor_created() {
    let (directory, path) = file_with(None);
    assert_matches!(
        create(directory.path(), &new_key()),
        Err(KeyFileError::NotRegular)
    );
    assert_matches!(create(&path.join("key"), &new_key()), Err(KeyFileError::Io(_)));
}

#[cfg(unix)]
mod on_unix {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    pub fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn an_update_keeps_the_permissions() {
        for before in [0o640, 0o400, 0o644] {
            let (_directory, path) = file_with(Some(OLD));
            fs::set_permissions(&path, fs::Permissions::from_mode(before)).unwrap();
            update(&path, &new_key()).unwrap();
            assert_eq!(mode(&path), before, "{before:o}");
        }
    }

    #[test]
    fn the_callers_own_links_are_followed_but_not_in_a_loop() {
        let (directory, path) = file_with(None);
        let at = |name| directory.path().join(name);
        fs::create_dir_all(at("a/b")).unwrap();
        symlink("a/b", at("link")).unwrap();
        symlink("link/../b/target", &path).unwrap();
        create(&path, &new_key()).unwrap();
        assert_private_with_new_key(&at("a/b/target"));

        symlink("loop", at("loop")).unwrap();
        assert_matches!(create(&at("loop"), &new_key()), Err(KeyFileError::Io(_)));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn links_that_appear_after_the_check_are_not_followed() {
        let (directory, victim) = file_with(Some(OLD));
        let at = |name| directory.path().join(name);
        fs::create_dir(at("checked")).unwrap();
        let location = Location::resolve(&at("checked/key")).unwrap();

        fs::rename(at("checked"), at("moved")).unwrap();
        symlink(directory.path(), at("checked")).unwrap();
        symlink(&victim, at("moved/key")).unwrap();
        assert!(location.open().is_err());
        let staged = replace::stage_entry(&location.path, None, Access::Owner, |new| {
            new.write_all(NEW.as_bytes())
        });
        staged.unwrap().rename().unwrap();

        assert_eq!(read(&victim), OLD);
        assert_eq!(read(&at("moved/key")), NEW);
    }
}
