//! Keeps keys and tokens on the command line out of the process list, where every user of the host could read them.

use std::ffi::OsString;
use std::ops::Range;

use super::flags::SECRET_FLAGS;
use crate::daemon::placeholder_key;

/// The subcommands of `keys` whose argument is a key.
const SUBCOMMANDS_WITH_KEY: [&[u8]; 4] = [b"install", b"use", b"remove", b"rotate"];

/// Overwrites the secrets among the `arguments` of this process with asterisks, and warns if that fails. Only Linux allows
/// it.
#[cfg(target_os = "linux")]
pub fn hide_secret_arguments(arguments: &[OsString]) {
    use std::io::Write;

    let words: Vec<&[u8]> = arguments.iter().map(|word| word.as_encoded_bytes()).collect();
    let line = zeroize::Zeroizing::new(words.join(&0));
    if find_secrets(&line).is_empty() {
        return;
    }

    if let Err(error) = super::own_arguments::overwrite(find_secrets) {
        // Without stderr, the command works all the same.
        let _ = writeln!(
            std::io::stderr(),
            "Warning: other users can read the key or token on this command line with ps: {error}. Pass it in a file or \
             an environment variable"
        );
    }
}

/// Does nothing, because this system does not let a process overwrite its arguments.
#[cfg(not(target_os = "linux"))]
pub fn hide_secret_arguments(_arguments: &[OsString]) {}

/// The arguments after `agent` on the command line of the process with this ID. A placeholder stands for each secret that
/// the agent has overwritten.
pub(super) fn agent_arguments(process: &str) -> Option<Vec<OsString>> {
    let line = with_placeholders(std::fs::read(format!("/proc/{process}/cmdline")).ok()?);
    let words = line.strip_suffix(b"\0")?.split(|byte| *byte == 0);
    let mut words = words.map(|word| OsString::from(String::from_utf8_lossy(word).into_owned()));
    words.find(|word| word == "agent")?;
    Some(words.collect())
}

fn with_placeholders(mut line: Vec<u8>) -> Vec<u8> {
    for secret in find_secrets(&line).into_iter().rev() {
        if line[secret.clone()].iter().all(|byte| *byte == b'*') {
            line.splice(secret, placeholder_key().expose().bytes());
        }
    }
    line
}

/// The positions of the secrets in a command line whose arguments end with NUL bytes. It errs on the side of hiding: a
/// flag counts wherever it stands, and so does a fingerprint in place of a key.
fn find_secrets(line: &[u8]) -> Vec<Range<usize>> {
    let mut secrets = Vec::new();
    let mut is_keys_command = false;
    let mut takes_key = false;
    let mut is_secret_value = false;
    let mut start = 0;

    for word in line.split(|byte| *byte == 0) {
        let end = start + word.len();
        let flag = word.strip_prefix(b"--").or(word.strip_prefix(b"-"));
        if std::mem::take(&mut is_secret_value) || takes_key && flag.is_none() {
            secrets.push(start..end);
        } else if let Some(flag) = flag {
            let mut parts = flag.splitn(2, |byte| *byte == b'=');
            let name = parts.next().unwrap_or_default();
            if SECRET_FLAGS.iter().any(|secret| secret.as_bytes() == name) {
                match parts.next() {
                    Some(value) => secrets.push(end - value.len()..end),
                    None => is_secret_value = true,
                }
            }
        } else if is_keys_command {
            takes_key = SUBCOMMANDS_WITH_KEY.contains(&word);
        } else {
            // The command is the first argument.
            is_keys_command = word == b"keys" && line[..start].iter().filter(|byte| **byte == 0).count() == 1;
        }
        start = end + 1;
    }

    secrets.retain(|secret| !secret.is_empty());
    secrets
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(words: &str) -> Vec<u8> {
        format!("fyrd {words} ").replace(' ', "\0").into_bytes()
    }

    #[test]
    fn keys_and_tokens_are_found_in_every_form_and_nothing_else_is() {
        for (words, expected) in [
            ("agent -encrypt=KEY== -node=a", "KEY=="),
            ("agent --encrypt KEY -node a", "KEY"),
            ("agent -encrypt= -encrypt-file=f -keyring-file f", ""),
            ("agent -node keys -role use -tag a=b", ""),
            ("monitor -rpc-auth -TOKEN -log-level debug", "-TOKEN"),
            ("keys -rpc-auth=TOKEN install -force KEY", "TOKEN KEY"),
            ("keys -timeout 1s use KEY", "KEY"),
            ("keys rotate -old=OLD NEW", "OLD NEW"),
            ("keys -install A -use=B --remove=C", "A B C"),
            ("keys export -out file", ""),
            ("event keys install", ""),
        ] {
            let line = line(words);
            let found: Vec<&[u8]> = find_secrets(&line).into_iter().map(|at| &line[at]).collect();
            assert_eq!(String::from_utf8(found.join(&b' ')).unwrap(), expected, "{words}");
        }
    }

    #[test]
    fn the_placeholder_replaces_only_asterisks() {
        let key = placeholder_key();
        let key = key.expose();
        assert_eq!(
            with_placeholders(line("agent -encrypt=**** -node=* -encrypt **")),
            line(&format!("agent -encrypt={key} -node=* -encrypt {key}"))
        );
        for words in ["agent -encrypt=KEY", "agent -encrypt=", "agent -encrypt=**a"] {
            assert_eq!(with_placeholders(line(words)), line(words));
        }
    }
}
