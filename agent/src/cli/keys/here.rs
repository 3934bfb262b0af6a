//! `keys install|use|remove|list -here`: changes the keys of one agent alone. With this command, a cluster can get a
//! new key that an attacker with the old key never sees.

use std::ffi::OsString;
use std::io::Read;

use fyrd_keys::Key;
use fyrd_keys::text::Text;
use zeroize::Zeroizing;

use super::progress;
use crate::cli::{Failure, Terminal, WrongWord, rpc, table};
use crate::go;
use crate::rpc::client::Client;
use crate::rpc::stats;
use crate::rpc::types::{OwnKeyReport, OwnKeysRequest};
use fyrd_runtime::hosts::away;
use fyrd_runtime::problem::Problem;

const VERBS: &[&str] = &["install", "use", "remove", "list"];

const REPEATED: &str =
    "Nothing was changed: this host has already completed all three steps with this key.\n";

/// The maximum size of the input. It has room for a mail with the texts of a few hundred hosts.
const INPUT_MAX: u64 = 128 << 10;

/// Reads the subcommand and its argument, and for `install` the standard input.
pub(super) fn read(words: &[OsString]) -> Result<OwnKeysRequest, Failure> {
    request(words, || read_key(std::io::stdin().lock()))
}

pub(super) async fn run(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    request: OwnKeysRequest,
) -> Result<(), Failure> {
    let help = match request.change.as_str() {
        "install" => {
            "The key was installed on this host only. Once all hosts have it, run on each: fyrd keys use \
                 -here\n"
        }
        "open" => "This host has the new key and will rejoin the cluster automatically.\n",
        _ => "",
    };
    let is_early_round = ["install", "use"].contains(&request.change.as_str());
    let keys = client
        .own_keys(request)
        .await
        .map_err(rpc::failed("Error changing keys"))?;
    show(terminal, &keys);
    let is_repeated = is_early_round && keys.iter().all(|key| !key.held_back);
    terminal.help(if is_repeated { REPEATED } else { help });
    // The keys have changed already, so an error of this request does not fail the command.
    if let Ok(Some(warning)) = progress::stat(client, stats::KEY_WARNING).await {
        terminal.help(&format!("Warning: {warning}.\n"));
    }
    super::hosts::tell_revocations(terminal, client).await;
    Ok(())
}

/// Builds the request from the words. The function `key` reads the key to install, or a text with a sealed one.
fn request(
    words: &[OsString],
    key: impl FnOnce() -> Result<Zeroizing<String>, Problem>,
) -> Result<OwnKeysRequest, Failure> {
    let verb = words.first().and_then(|word| word.to_str()).unwrap_or_default();
    if !VERBS.contains(&verb) {
        return Err(WrongWord::of(words.first(), VERBS));
    }
    let word = words.get(1).map(|word| rpc::text_word(word)).transpose()?;
    let key = match (verb, word) {
        ("install", None) => key().map_err(rpc::failed("Error reading the key"))?,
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
        "install" if away::is_sealed(&key) => "open",
        "remove" if words.len() > 1 => "withdraw",
        verb => verb,
    };
    Ok(OwnKeysRequest {
        change: change.to_owned(),
        key,
    })
}

/// Reads a key in the form in which `keygen` prints it, and in which editors save it. A text with a sealed key stays as it
/// is.
fn read_key(input: impl Read) -> Result<Zeroizing<String>, Problem> {
    // The buffer has room for the whole input. Growing it would leave a copy of the key in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(INPUT_MAX as usize + 1));
    let read = input.take(INPUT_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| go::os_error(&error))?;
    if bytes.len() as u64 > INPUT_MAX {
        return Err(format!("standard input is longer than {INPUT_MAX} bytes; expected one key").into());
    }
    let text = Text::decode(&bytes);
    if away::is_sealed(text.as_str()) {
        return Ok(Zeroizing::new(text.as_str().to_owned()));
    }
    match text.entries().as_slice() {
        [key] => Key::parse(key).map(|key| key.to_text()).map_err(|error| {
            Problem::from(error).about(format!(
                "invalid key on standard input ({})",
                Key::describe_invalid(key)
            ))
        }),
        [] => Err(
            "standard input is empty; run 'fyrd keys install -here <FILE' with the same key on all hosts"
                .into(),
        ),
        keys => Err(format!("standard input has {} lines; expected one key", keys.len()).into()),
    }
}

fn show(terminal: &mut Terminal<'_>, keys: &[OwnKeyReport]) {
    let row = |(index, key): (usize, &OwnKeyReport)| {
        let use_of_it = if index == 0 { "encrypts" } else { "decrypts" };
        let held = if key.held_back { "held back" } else { "" };
        format!("{} | {} | {use_of_it} | {held}", key.fingerprint, key.cipher)
    };
    let rows: Vec<String> = keys.iter().enumerate().map(row).collect();
    terminal.line(table::columns(&rows));
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    fn ask(words: &[&str]) -> Result<OwnKeysRequest, Failure> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        request(&words, || read_key(format!("{KEY}\r\n").as_bytes()))
    }

    #[test]
    fn the_key_comes_from_standard_input_alone() {
        let request = ask(&["install"]).unwrap();
        assert_eq!((request.change.as_str(), request.key.as_str()), ("install", KEY));
        assert!(matches!(ask(&["install", KEY]), Err(Failure::Usage(Some(_)))));
        assert_eq!(ask(&["use"]).unwrap().key.as_str(), "");
        assert_eq!(ask(&["use", "12ab34cd"]).unwrap().key.as_str(), "12ab34cd");
        assert_eq!(ask(&["remove"]).unwrap().change, "remove");
        assert_eq!(ask(&["remove", "12ab34cd"]).unwrap().change, "withdraw");
        assert!(matches!(ask(&["rotate"]), Err(Failure::Word(_))));
    }

    #[test]
    fn input_that_is_no_single_key_is_refused() {
        let two = format!("{KEY}\n{KEY}\n");
        for (input, why) in [
            ("", "is empty"),
            ("# a comment\n", "base64"),
            (two.as_str(), "has 2 lines"),
            (&"A".repeat(200_000), "longer than 131072 bytes"),
            ("c2hvcnQ=", "key size"),
        ] {
            let problem = read_key(input.as_bytes()).unwrap_err().to_string();
            assert!(problem.contains(why), "{input:.20}: {problem}");
        }
    }

    #[test]
    fn recovery_token_is_passed_on_unchanged_up_to_the_size_limit() {
        let mut mail = "Hello,\n> BEGIN FYRD KEY\n> abc\n> END FYRD KEY\n".to_owned();
        mail.push_str(&" ".repeat(INPUT_MAX as usize - mail.len()));
        let request = request(&["install".into()], || read_key(mail.as_bytes())).unwrap();
        assert_eq!(request.change, "open");
        assert!(*request.key == mail);
    }
}
