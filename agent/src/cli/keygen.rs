//! `keygen`: prints a new random encryption key.

use std::ffi::OsString;

use clap::Command;
use fyrd_keys::{Cipher, Key};
use rand::TryRng;
use rand::rngs::SysRng;

use super::{Failure, Terminal, flags};

const CHACHA: &str = "chacha20poly1305";

pub(super) fn define() -> Command {
    Command::new("keygen")
        .about("Generate an encryption key")
        .long_about(
            "Print a new random key for use with 'fyrd agent -encrypt', a keyring file or 'fyrd keys'. By \
             default the key is for AES-256-GCM, which Serf agents also support.",
        )
        .after_help(
            "# Create a key file that only you can read\n\
             (umask 077; fyrd keygen > cluster.key)",
        )
        .override_usage("keygen [options]")
        .arg(flags::string(
            "cipher",
            CHACHA,
            "Generate a ChaCha20-Poly1305 key instead. Serf agents do not support this cipher.",
        ))
}

/// Serf's `keygen` ignores all arguments, so this command reads only Fyrd's own flag and ignores everything else.
pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let is_cipher_flag = |word: &&OsString| {
        word.to_string_lossy()
            .trim_start_matches('-')
            .starts_with("cipher")
    };
    let cipher = if words.first().filter(is_cipher_flag).is_some() {
        match flags::parse(define(), words)?.string("cipher") {
            Some(CHACHA) => Cipher::ChaCha20Poly1305,
            other => {
                let name = other.unwrap_or_default();
                let problem = format!("Error: Unknown cipher '{name}'; leave it out, or use {CHACHA}");
                return Err(Failure::error(problem));
            }
        }
    } else {
        Cipher::Aes256Gcm
    };

    let key = Key::generate(cipher, |bytes| SysRng.try_fill_bytes(bytes))
        .map_err(|error| Failure::error(format!("Error reading random data: {error}")))?;
    terminal.line(key.to_text().as_str());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keygen(words: &[&str]) -> (Result<(), Failure>, String) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        let result = run(&mut Terminal::new("fyrd".into(), &mut out, &mut err), &words);
        (result, String::from_utf8(out).unwrap())
    }

    #[test]
    fn each_key_is_new_and_has_32_bytes() {
        let (_, first) = keygen(&[]);
        let (_, second) = keygen(&["-x", "junk"]);
        assert_ne!(first, second);
        for key in [first, second] {
            assert_eq!(Key::parse(key.trim_end()).unwrap().cipher(), Cipher::Aes256Gcm);
        }
    }

    #[test]
    fn a_chacha_key_has_a_prefix() {
        for words in [
            ["-cipher=chacha20poly1305"].as_slice(),
            &["--cipher", "chacha20poly1305"],
        ] {
            let (result, key) = keygen(words);
            assert_eq!(result, Ok(()));
            assert!(key.starts_with("chacha20poly1305:"), "{key}");
            assert_eq!(
                Key::parse(key.trim_end()).unwrap().cipher(),
                Cipher::ChaCha20Poly1305
            );
        }

        let problem = "Error: Unknown cipher 'rot13'; leave it out, or use chacha20poly1305";
        assert_eq!(
            keygen(&["-cipher=rot13"]),
            (Err(Failure::Error(problem.into())), String::new())
        );
        assert!(matches!(keygen(&["-cipher"]).0, Err(Failure::Flags(_))));
    }
}
