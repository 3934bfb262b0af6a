//! Tests of atomic file replacement.

use std::assert_matches;

use super::*;

#[test]
fn flush_after_a_rename_keeps_the_content_and_reports_errors() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ring");
    assert_eq!(flush_renamed(&path).unwrap_err().kind(), ErrorKind::NotFound);

    fs::write(&path, "key").unwrap();
    flush_renamed(&path).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"key");
}

#[test]
#[cfg(windows)]
fn flush_after_a_rename_ignores_a_sharing_violation() {
    use std::os::windows::fs::OpenOptionsExt;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ring");
    fs::write(&path, "key").unwrap();
    let _scanner = OpenOptions::new().read(true).share_mode(0).open(&path).unwrap();
    assert!(is_sharing_violation(&File::open(&path).unwrap_err()));
    flush_renamed(&path).unwrap();
}

#[test]
fn a_file_that_is_held_is_tried_again_for_a_while() {
    let held = || io::Error::from_raw_os_error(32);
    let mut tries = 0;
    let freed = until_free(|| {
        tries += 1;
        if tries < 3 { Err(held()) } else { Ok(()) }
    });
    if cfg!(windows) {
        assert_eq!((freed.is_ok(), tries), (true, 3));
    } else {
        // Here the number means something else, and nothing is worth a second try.
        assert_eq!((freed.is_ok(), tries), (false, 1));
    }

    let mut tries = 0;
    let never = until_free(|| {
        tries += 1;
        Err(if cfg!(windows) {
            held()
        } else {
            ErrorKind::NotFound.into()
        })
    });
    assert!(never.is_err());
    assert_eq!(tries, if cfg!(windows) { HELD_TRIES } else { 1 });
}

#[test]
#[cfg(unix)]
fn a_file_gets_the_wanted_access() {
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let mode = |access| {
        replace(&path, access, |file| file.write_all(b"new")).unwrap();
        fs::metadata(&path).unwrap().permissions().mode() & 0o7777
    };
    assert_eq!(mode(Access::Kept), 0o600);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(mode(Access::Kept), 0o640);
    assert_eq!(mode(Access::Owner), 0o600);
    let usual = dir.path().join("usual");
    fs::write(&usual, "").unwrap();
    let usual = fs::metadata(&usual).unwrap().permissions().mode() & 0o7777;
    assert_eq!(mode(Access::Usual), usual);
    assert_eq!(fs::read(&path).unwrap(), b"new");
}

/// Root must not take a service's files away from it.
#[test]
#[cfg(unix)]
fn a_new_file_belongs_to_the_owner_of_the_old_one_or_of_the_directory() {
    use std::os::unix::fs::{MetadataExt, chown};

    const SERVICE: u32 = 12345;
    let dir = tempfile::tempdir().unwrap();
    // Without root, all belongs to the user of this test.
    let _ = chown(dir.path(), Some(SERVICE), Some(SERVICE + 1));
    let owner = |path: &Path| fs::metadata(path).map(|of| (of.uid(), of.gid())).unwrap();
    let path = dir.path().join("file");
    replace_bytes(&path, Access::Owner, b"one").unwrap();
    assert_eq!(owner(&path), owner(dir.path()));
    let _ = chown(&path, Some(SERVICE + 2), Some(SERVICE + 3));
    let before = owner(&path);
    replace_bytes(&path, Access::Kept, b"two").unwrap();
    assert_eq!(owner(&path), before);
    give_to_owner_of_directory(&File::open(&path).unwrap(), &path);
    assert_eq!(owner(&path), owner(dir.path()));
}

#[test]
#[cfg(unix)]
fn a_link_that_leads_to_nothing_yet_stays_a_link() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("link");
    std::os::unix::fs::symlink("file", &link).unwrap();
    replace_bytes(&link, Access::Usual, b"one").unwrap();
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(fs::read(dir.path().join("file")).unwrap(), b"one");
    std::os::unix::fs::symlink("circle", dir.path().join("circle")).unwrap();
    assert!(replace_bytes(&dir.path().join("circle"), Access::Usual, b"").is_err());
}

#[test]
fn only_leftovers_of_a_crash_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keyring");
    let names = [
        "keyring",
        ".keyring-old",
        ".keyring-aB3dE",
        ".keyring-a.3dEf",
        ".keyring2-aB3dEf",
        ".keyring-backup",
        ".keyring-261224",
    ];
    for name in names.iter().chain(&[".keyring-aB3dEf"]) {
        std::fs::write(dir.path().join(name), "x").unwrap();
    }
    fs::create_dir(dir.path().join(".keyring-f0lDer")).unwrap();

    // Windows may write the way there in another form.
    let found: Vec<_> = leftovers(&path)
        .iter()
        .filter_map(|path| path.file_name().map(OsStr::to_owned))
        .collect();
    assert_eq!(found, [".keyring-aB3dEf"]);

    sweep(&path);
    assert!(leftovers(&path).is_empty());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), names.len() + 1);

    let failed = replace(&path, Access::Usual, |_| {
        assert_eq!(leftovers(&path).len(), 1);
        Err(io::Error::other("x"))
    });
    assert!(failed.is_err() && leftovers(&path).is_empty());
}

#[test]
fn leftovers_of_a_crash_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    replace(&path, Access::Usual, |_| {
        let names = fs::read_dir(dir.path()).unwrap();
        let names: Vec<OsString> = names.map(|entry| entry.unwrap().file_name()).collect();
        assert_matches!(&names[..], [name] if is_leftover(name, &path),
            "{names:?}"
        );
        Ok(())
    })
    .unwrap();
    assert!(!is_leftover("file".as_ref(), &path));
    assert!(!is_leftover(".file2-x".as_ref(), &path));
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "namespaces"]
fn a_file_is_written_in_place_only_if_it_can_never_be_replaced() {
    use std::os::unix::fs::PermissionsExt;

    let test = "replace::tests::a_file_is_written_in_place_only_if_it_can_never_be_replaced";
    let setup = "
            umask 022; mkdir read-only full
            mount -t tmpfs -o size=1 none full
            printf old | tee mounted outside read-only/mounted read-only/file full/file
            mount --bind mounted mounted
            mount --bind read-only read-only
            mount --bind outside read-only/mounted
            mount -o remount,bind,ro read-only
            export TMPDIR=$PWD/read-only";

    crate::testing::in_container(test, setup, || {
        let state = |path: &Path| {
            let mode = fs::metadata(path).unwrap().permissions().mode() & 0o7777;
            format!("{} {mode:o}", fs::read_to_string(path).unwrap())
        };
        let stage = |path| stage_anywhere(path, Access::Kept, |file| file.write_all(b"staged"));

        for path in ["mounted", "read-only/mounted"].map(Path::new) {
            stage(path).unwrap().commit().unwrap();
            assert_eq!(state(path), "staged 644");
            replace_bytes(path, Access::Owner, b"key").unwrap();
            assert_eq!(state(path), "key 600");
        }

        for (path, action) in [("read-only/file", CREATE), ("full/file", "write")] {
            let path = Path::new(path);
            assert_eq!(stage(path).unwrap_err().action, action);
            assert_eq!(
                replace_bytes(path, Access::Owner, b"key").unwrap_err().action,
                action
            );
            assert_eq!(state(path), "old 644");
        }

        // A new file whose path names no directory.
        let path = Path::new("new");
        replace_bytes(path, Access::Owner, b"key").unwrap();

        // A rename that fails for another reason than a mount.
        let staged = stage(path).unwrap();
        fs::remove_file(staged.path()).unwrap();
        assert_eq!(staged.commit().unwrap_err().action, REPLACE);
    });
}

#[cfg(unix)]
#[test]
fn an_io_error_is_not_retried_on_unix() {
    let mut tries = 0;
    let result = until_free(|| {
        tries += 1;
        Err(io::Error::from_raw_os_error(libc::EIO))
    });
    assert!(result.is_err());
    assert_eq!(tries, 1);
}

#[cfg(unix)]
#[test]
fn a_file_that_is_staged_elsewhere_overwrites_its_target_in_place() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    for (access, content, mode) in [
        (Access::Kept, "longer than before", 0o644),
        (Access::Owner, "short", 0o600),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "old content").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let inode = fs::metadata(&path).unwrap().ino();
        let elsewhere = tempfile::tempdir().unwrap();
        let write = |file: &mut File| file.write_all(content.as_bytes());
        let old = fs::metadata(&path).ok();
        let mut staged = stage_in(elsewhere.path(), path.clone(), old, access, write).unwrap();
        staged.apart = true;
        staged.commit().unwrap();

        assert_eq!(fs::read_to_string(&path).unwrap(), content);
        let metadata = fs::metadata(&path).unwrap();
        assert_eq!((metadata.ino(), metadata.mode() & 0o7777), (inode, mode));
        assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);
    }
}

#[test]
fn a_failed_write_or_rename_is_reported_and_keeps_the_old_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    fs::write(&path, "old").unwrap();

    let attempts = std::cell::Cell::new(0);
    let failed = stage_anywhere(&path, Access::Kept, |_| {
        attempts.set(attempts.get() + 1);
        Err(ErrorKind::StorageFull.into())
    });
    assert_eq!(failed.unwrap_err().action, "write");
    assert_eq!(attempts.get(), 1, "no other directory is tried");

    let staged = stage_anywhere(&path, Access::Kept, |file| file.write_all(b"new")).unwrap();
    fs::remove_file(staged.path()).unwrap();
    assert_eq!(staged.commit().unwrap_err().action, REPLACE);
    assert_eq!(fs::read(&path).unwrap(), b"old");
}

/// The name of the temporary file is longer than that of its target, so it cannot be created here.
#[cfg(unix)]
#[test]
fn an_unexpected_error_does_not_cause_a_write_in_place() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a".repeat(255));
    // Some file systems have a lower limit for names.
    if fs::write(&path, "old").is_ok() {
        assert_eq!(
            replace_bytes(&path, Access::Kept, b"new").unwrap_err().action,
            CREATE
        );
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }
}

#[cfg(unix)]
#[test]
fn a_path_below_a_regular_file_has_no_destination() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let error = destination(&file.path().join("below")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotADirectory);
}

#[test]
fn the_parent_of_a_bare_file_name_is_the_working_directory() {
    assert_eq!(parent(Path::new("keyring")), Path::new("."));
    assert_eq!(parent(Path::new("etc/keyring")), Path::new("etc"));
}

/// Nothing is committed, so that a fault cannot damage the device.
#[test]
#[cfg(unix)]
fn a_file_for_a_device_is_staged_elsewhere_and_never_holds_a_secret() {
    let device = Path::new("/dev/null");
    let staged = stage(device, Access::Usual, |_| Ok(())).unwrap();
    assert!(staged.path().starts_with(std::env::temp_dir()));

    assert!(stage(device, Access::Owner, |_| Ok(())).is_err());
    assert!(stage_anywhere(device, Access::Owner, |_| Ok(())).is_err());
}
