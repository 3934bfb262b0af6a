//! Helpers for the tests of several modules.

use crate::{Cipher, Key};

pub(crate) const CIPHERS: [Cipher; 4] = [
    Cipher::Aes128Gcm,
    Cipher::Aes192Gcm,
    Cipher::Aes256Gcm,
    Cipher::ChaCha20Poly1305,
];

/// The bytes 00 to 1f, the AES-256 key of most vectors.
pub(crate) const K1: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// The bytes f0 to ff, an AES-128 key.
pub(crate) const K2: &str = "8PHy8/T19vf4+fr7/P3+/w==";

/// A key whose bytes are all the same.
pub(crate) fn key(cipher: Cipher, byte: u8) -> Key {
    Key::from_bytes(cipher, &vec![byte; cipher.key_len()]).unwrap()
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) fn unhex(text: &str) -> Vec<u8> {
    assert!(text.len().is_multiple_of(2));
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
        .collect()
}

/// Runs `body` in a new process of the test with this name, in a directory that the script `setup` has prepared. The
/// script may mount, so the test needs `#[ignore = "namespaces"]`. `body` has no capabilities, so file permissions
/// apply even if the tests run as root.
#[cfg(target_os = "linux")]
pub(crate) fn in_container(test: &str, setup: &str, body: impl FnOnce()) {
    const INSIDE: &str = "FYRD_TEST_IN_CONTAINER";
    if std::env::var_os(INSIDE).is_some() {
        body();
        return;
    }

    let directory = tempfile::tempdir().unwrap();
    let script = format!("{setup}\nexec setpriv --bounding-set=-all \"$0\" --ignored --exact {test}");
    let output = std::process::Command::new("unshare")
        .args(["--mount", "--map-root-user", "sh", "-ec", &script])
        .arg(std::env::current_exe().unwrap())
        .env(INSIDE, "1")
        .current_dir(directory.path())
        .output()
        .unwrap();

    assert!(
        String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"),
        "{output:?}"
    );
}
