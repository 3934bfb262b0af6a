//! `keygen`: generates a random encryption key, and prints it or writes it to a file.

use std::ffi::OsString;
use std::path::Path;

use clap::Command;
use fyrd_keys::{Cipher, Key};
use rand::TryRng;
use rand::rngs::SysRng;

use super::flags::{self, Flags};
use super::output::key_file::{self, Creation};
use super::{Failure, Terminal};

pub(super) fn define() -> Command {
    Command::new("keygen")
        .about("Generate an encryption key")
        .long_about(
            "Print a new random key for use with 'fyrd agent -encrypt', a keyring file or 'fyrd keys'. By \
             default the key is for AES-256-GCM, which Serf agents also support.",
        )
        .after_help(
            "# Create a key file that only you can read\n\
             fyrd keygen -out=cluster.key",
        )
        .override_usage("keygen [options]")
        .arg(flags::string(
            "cipher",
            "aes256gcm",
            "Cipher of the key: aes256gcm, which is the default, or chacha20poly1305. Serf agents do not support \
             chacha20poly1305.",
        ))
        .arg(flags::string(
            "out",
            "<file>",
            "Write the key to a file that only its owner can read, instead of printing it. Use the file with \
             -encrypt-file or -keyring-file. A file that already has a key or a keyring is kept.",
        ))
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = parse_known_flags(terminal, words)?;
    let cipher = cipher_from_flags(&flags)?.unwrap_or(Cipher::Aes256Gcm);
    let key = Key::generate(cipher, |bytes| SysRng.try_fill_bytes(bytes))
        .map_err(|error| Failure::error(format!("Error reading random data: {error}")))?;

    let Some(path) = key_file::path_from_flags(&flags)? else {
        terminal.line(key.to_text().as_str());
        return Ok(());
    };
    match key_file::create(Path::new(path), &key).map_err(|error| error.into_failure(path))? {
        Creation::Written => terminal.line(format!("Wrote a new {cipher} key to {path}")),
        Creation::Kept => terminal.line(format!("{path} already has a key, which is kept")),
    }
    key_file::warn_if_world_readable(terminal, path);
    Ok(())
}

/// Reads the flag `-cipher`.
pub(super) fn cipher_from_flags(flags: &Flags) -> Result<Option<Cipher>, Failure> {
    match flags.string("cipher") {
        None => Ok(None),
        Some("aes256gcm") => Ok(Some(Cipher::Aes256Gcm)),
        Some("chacha20poly1305") => Ok(Some(Cipher::ChaCha20Poly1305)),
        Some(other) => Err(Failure::error(format!(
            "Error: Unknown cipher '{other}'; must be aes256gcm or chacha20poly1305"
        ))),
    }
}

/// Serf's `keygen` ignores all arguments, so this reads Fyrd's own flags wherever they are, and only warns of the rest.
fn parse_known_flags(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<Flags, Failure> {
    // A command line that begins with -cipher was not written for Serf, so an unknown flag in it is an error.
    let first = words.first().map(|word| word.to_string_lossy());
    if first.is_some_and(|word| word.trim_start_matches('-').starts_with("cipher")) {
        flags::parse_leading(define(), words)?;
    }

    let command = define();
    let mut known = Vec::new();
    let mut ignored = Vec::new();
    let mut rest = words.iter().enumerate();

    while let Some((index, word)) = rest.next() {
        if flags::find(&command, word).is_some() {
            known.push(word.clone());
            if !word.as_encoded_bytes().contains(&b'=') {
                known.extend(rest.next().map(|(_, value)| value.clone()));
            }
        } else {
            ignored.push(flags::describe_argument(word, index));
        }
    }

    if !ignored.is_empty() {
        terminal.help(&format!(
            "Warning: ignoring {}; keygen takes only -out=FILE and -cipher=NAME\n",
            ignored.join(", ")
        ));
    }
    Ok(flags::parse(command, &known)?)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const CHACHA: &str = "chacha20poly1305";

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
    fn the_default_cipher_can_be_named() {
        let (result, key) = keygen(&["-cipher=aes256gcm"]);
        assert_eq!(result, Ok(()));
        assert_eq!(Key::parse(key.trim_end()).unwrap().cipher(), Cipher::Aes256Gcm);
    }

    #[test]
    fn out_and_cipher_work_in_either_order_and_print_no_key() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let name = path.to_str().unwrap();
        let out = format!("-out={name}");
        for words in [
            [&out, "-cipher", CHACHA].as_slice(),
            &["-cipher", CHACHA, &out],
            &["junk", "--out", name, "-x", "-cipher=chacha20poly1305"],
        ] {
            let written = format!("Wrote a new ChaCha20-Poly1305 key to {name}\n");
            assert_eq!(keygen(words), (Ok(()), written));
            let kept = format!("{name} already has a key, which is kept\n");
            assert_eq!(keygen(words), (Ok(()), kept));
            assert!(std::fs::read_to_string(&path).unwrap().starts_with(CHACHA));
            std::fs::remove_file(&path).unwrap();
        }
    }

    #[test]
    fn a_malformed_flag_prints_no_key() {
        for flag in [
            "-out",
            "-out=",
            "-out=-",
            "-out=missing/",
            "-cipher:chacha20poly1305",
        ] {
            let (result, printed) = keygen(&[flag]);
            assert!(result.is_err() && printed.is_empty(), "{flag}");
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

        let problem = "Error: Unknown cipher 'rot13'; must be aes256gcm or chacha20poly1305";
        assert_eq!(
            keygen(&["-cipher=rot13"]),
            (Err(Failure::Error(problem.into())), String::new())
        );
        assert_matches!(keygen(&["-cipher"]).0, Err(Failure::Flags(_)));
    }
}
