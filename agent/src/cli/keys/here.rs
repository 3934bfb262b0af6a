//! `keys install|use|remove|list -here`: changes the keys of the local agent only. This lets an operator give
//! the cluster a new key that an attacker with the old key never sees.
//!
//! `install -here` accepts a recovery token in place of a key.
//!
//! See [`crate::cli::keys`] for the term *recovery token*.

use std::ffi::OsString;
use std::io::{ErrorKind, Read};

use fyrd_keys::Key;
use fyrd_keys::text::{Text, read_at_most};
use zeroize::Zeroizing;

use super::agent_state;
use crate::cli::output::table;
use crate::cli::{BadSubcommand, Failure, Terminal, rpc};
use crate::go;
use crate::rpc::client::Client;
use crate::rpc::stats;
use crate::rpc::types::{OwnKeyReport, OwnKeysRequest};
use fyrd_runtime::host_keys::recovery_token;
use fyrd_runtime::problem::Problem;

const SUBCOMMANDS: &[&str] = &["install", "use", "remove", "list"];

const ALREADY_DONE_MESSAGE: &str =
    "Nothing was changed: this host has already completed all three steps with this key.\n";

const EMPTY_INPUT_ADVICE: &str = "run 'fyrd keys install -here <FILE' with the same key on all hosts";

/// The maximum size of standard input. It allows for a pasted email with the recovery tokens of a few hundred
/// hosts.
const MAX_INPUT_BYTES: usize = 128 << 10;

/// Builds the request from the subcommand and its argument. `install` reads its key from standard input.
pub(super) fn read_request(words: &[OsString]) -> Result<OwnKeysRequest, Failure> {
    build_request(words, || read_key(std::io::stdin().lock(), EMPTY_INPUT_ADVICE))
}

pub(super) async fn run(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    request: OwnKeysRequest,
) -> Result<(), Failure> {
    let help = match request.change.as_str() {
        "install" => {
            "The key was installed on this host only. The next step is 'fyrd keys use -here'. If the key is new \
             to the cluster, first install it on all other hosts.\n"
        }
        "use" => {
            "Other key changes stay blocked until the last step. Once all hosts use this key, finish with \
             'fyrd keys remove -here'.\n"
        }
        "open" => "This host has the new key and will rejoin the cluster automatically.\n",
        _ => "",
    };
    let is_install_or_use = ["install", "use"].contains(&request.change.as_str());

    let keys = client
        .own_keys(request)
        .await
        .map_err(rpc::failed("Error changing keys"))?;

    print_keyring(terminal, &keys);
    let is_unfinished = keys.iter().any(|key| key.held_back);
    let is_repeated = is_install_or_use && !is_unfinished;
    terminal.help(if is_repeated { ALREADY_DONE_MESSAGE } else { help });

    // The keys have changed already, so an error of this request does not fail the command.
    // The warning advises a restart with the primary key, so it has to wait for the last step.
    if !is_unfinished && let Ok(Some(warning)) = agent_state::read_stat(client, stats::KEY_WARNING).await {
        terminal.help(&format!("Warning: {warning}.\n"));
    }
    super::hosts::print_revocations(terminal, client).await;
    Ok(())
}

/// Builds the request from the arguments. For `install`, `read_input` supplies the key or a recovery token.
/// In the RPC protocol, "open" installs a token's key, and "withdraw" removes the key that is named.
fn build_request(
    words: &[OsString],
    read_input: impl FnOnce() -> Result<Zeroizing<String>, Problem>,
) -> Result<OwnKeysRequest, Failure> {
    let verb = words.first().and_then(|word| word.to_str()).unwrap_or_default();
    if !SUBCOMMANDS.contains(&verb) {
        return Err(BadSubcommand::of(words.first(), SUBCOMMANDS));
    }

    let word = words.get(1).map(|word| rpc::utf8_argument(word)).transpose()?;
    let key = match (verb, word) {
        ("install", None) => read_input().map_err(rpc::failed("Error reading the key"))?,
        // A key on the command line would be visible to other users of the host.
        ("install", Some(_)) => {
            return Err(Failure::Usage(Some(
                "install -here reads the key from standard input.",
            )));
        }
        ("use" | "remove", word) => Zeroizing::new(word.unwrap_or_default()),
        (_, None) => Zeroizing::default(),
        (_, Some(_)) => {
            return Err(Failure::Usage(Some("With -here, 'list' takes no argument.")));
        }
    };
    if words.len() > 2 {
        return Err(Failure::Usage(Some("Too many command line arguments.")));
    }

    let change = match verb {
        "install" if recovery_token::contains_token(&key) => "open",
        "remove" if words.len() > 1 => "withdraw",
        verb => verb,
    };
    Ok(OwnKeysRequest {
        change: change.to_owned(),
        key,
    })
}

/// Reads one key as `keygen` prints it or as an editor saves it. Input that contains a recovery token is
/// returned unchanged.
pub(super) fn read_key(input: impl Read, advice_if_empty: &str) -> Result<Zeroizing<String>, Problem> {
    let bytes = read_at_most(input, MAX_INPUT_BYTES).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => {
            format!("standard input is longer than {MAX_INPUT_BYTES} bytes; expected one key")
        }
        _ => go::os_error(&error),
    })?;
    let text = Text::decode(&bytes).map_err(|error| format!("standard input: {error}"))?;
    if recovery_token::contains_token(text.as_str()) {
        return Ok(Zeroizing::new(text.as_str().to_owned()));
    }
    match text.entries().as_slice() {
        [key] => Key::parse(key).map(|key| key.to_text()).map_err(|error| {
            Problem::from(error).about(format!(
                "invalid key on standard input ({})",
                Key::describe_invalid(key)
            ))
        }),
        [] => Err(format!("standard input is empty; {advice_if_empty}").into()),
        keys => Err(format!("standard input has {} lines; expected one key", keys.len()).into()),
    }
}

fn print_keyring(terminal: &mut Terminal<'_>, keys: &[OwnKeyReport]) {
    let row = |(index, key): (usize, &OwnKeyReport)| {
        let role = if index == 0 { "encrypts" } else { "decrypts" };
        let held = if key.held_back { "held back" } else { "" };
        format!("{} | {} | {role} | {held}", key.fingerprint, key.cipher)
    };
    let rows: Vec<String> = keys.iter().enumerate().map(row).collect();
    terminal.line(table::columns(&rows));
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    fn request_for(words: &[&str]) -> Result<OwnKeysRequest, Failure> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        build_request(&words, || {
            read_key(format!("{KEY}\r\n").as_bytes(), EMPTY_INPUT_ADVICE)
        })
    }

    #[test]
    fn install_takes_the_key_only_from_standard_input() {
        let request = request_for(&["install"]).unwrap();
        assert_eq!((request.change.as_str(), request.key.as_str()), ("install", KEY));
        assert_matches!(request_for(&["install", KEY]), Err(Failure::Usage(Some(_))));
        assert_eq!(request_for(&["use"]).unwrap().key.as_str(), "");
        assert_eq!(
            request_for(&["use", "12ab34cd"]).unwrap().key.as_str(),
            "12ab34cd"
        );
        assert_eq!(request_for(&["remove"]).unwrap().change, "remove");
        assert_eq!(request_for(&["remove", "12ab34cd"]).unwrap().change, "withdraw");
        assert_matches!(request_for(&["rotate"]), Err(Failure::Word(_)));
    }

    #[test]
    fn input_other_than_one_valid_key_is_refused() {
        let two = format!("{KEY}\n{KEY}\n");
        for (input, why) in [
            ("", "is empty"),
            ("# a comment\n", "base64"),
            (two.as_str(), "has 2 lines"),
            (&"A".repeat(200_000), "longer than 131072 bytes"),
            ("c2hvcnQ=", "key size"),
        ] {
            let problem = read_key(input.as_bytes(), EMPTY_INPUT_ADVICE)
                .unwrap_err()
                .to_string();
            assert!(problem.contains(why), "{input:.20}: {problem}");
        }
    }

    #[test]
    fn maximum_size_input_with_a_recovery_token_is_passed_on_unchanged() {
        let mut mail = "Hello,\n> BEGIN FYRD KEY\n> abc\n> END FYRD KEY\n".to_owned();
        mail.push_str(&" ".repeat(MAX_INPUT_BYTES - mail.len()));
        let request = build_request(&["install".into()], || {
            read_key(mail.as_bytes(), EMPTY_INPUT_ADVICE)
        })
        .unwrap();
        assert_eq!(request.change, "open");
        assert!(*request.key == mail);
    }

    #[test]
    fn read_error_after_a_valid_key_rejects_the_input() {
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
                Err(std::io::ErrorKind::BrokenPipe.into())
            }
        }
        assert!(read_key(KEY.as_bytes(), EMPTY_INPUT_ADVICE).is_ok());
        assert!(read_key(KEY.as_bytes().chain(Broken), EMPTY_INPUT_ADVICE).is_err());
    }
}
