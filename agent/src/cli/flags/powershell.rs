//! Repairs the flags that PowerShell splits.
//!
//! PowerShell ends an unquoted argument that has one leading dash at its first `.` or `[`, so `-bind=10.0.0.3` arrives
//! as `-bind=10` and `.0.0.3`. The second part would end the flags.

use std::ffi::{OsStr, OsString};

use clap::Command;

use crate::cli::flags;
use crate::go;

/// Rejoins the split flags among the arguments after a command's name. A valid positional argument stays separate, as
/// in `render -node=a .\hosts.j2`.
pub fn rejoin(define: fn() -> Command, words: &[OsString]) -> Vec<OsString> {
    let command = define();
    let mut repaired = Vec::new();
    let mut positionals = 0;
    let mut rest = words.iter();
    while let Some(word) = rest.next() {
        let mut word = word.clone();
        let mut values = 0;
        match flags::find(&command, &word) {
            None if word == "--" => values = rest.len(),
            None => positionals += 1,
            Some(flag) if flags::is_boolean(flag) => {}
            Some(_) if !word.as_encoded_bytes().contains(&b'=') => values = 1,
            Some(_) => {
                if let Some(next) = rest.as_slice().first()
                    && looks_split(&word, next)
                    && (is_truncated(&word, next)
                        || is_filter(&word) && rest.len() > 1
                        || !can_be_positional(define, positionals, rest.as_slice()))
                {
                    word.push(next);
                    rest.next();
                }
            }
        }

        repaired.push(word);
        repaired.extend(rest.by_ref().take(values).cloned());
    }
    repaired
}

/// True if these words look like the two parts of one flag.
pub(super) fn looks_split(flag: &OsStr, next: &OsStr) -> bool {
    let flag = flag.to_string_lossy();
    flag.starts_with('-')
        && flag.contains('=')
        && !flag.contains(SPLIT_CHARS)
        && next.to_string_lossy().starts_with(SPLIT_CHARS)
}

/// True if the flag's value shows that it continues in `next`: an RPC address without a port, or half a duration.
fn is_truncated(flag: &OsStr, next: &OsStr) -> bool {
    match flag.to_string_lossy().split_once('=') {
        Some(("-rpc-addr", address)) => !address.contains(':'),
        Some((_, value)) => format!("{value}{}", next.display())
            .parse::<go::Duration>()
            .is_ok(),
        None => false,
    }
}

/// True for the flags whose values often have dots. `-node=web .example load` is more likely a split host name than the
/// query `.example`.
fn is_filter(flag: &OsStr) -> bool {
    matches!(
        flag.to_string_lossy().split_once('='),
        Some(("-node" | "-tag", _))
    )
}

/// True if the command can use the first word of `rest`, which starts with `.` or `[`, after `before` other positional
/// arguments.
fn can_be_positional(define: fn() -> Command, before: usize, rest: &[OsString]) -> bool {
    let is_last = || flags::parse_interspersed(define, rest).is_ok_and(|(_, words)| words.len() == 1);
    match define().get_name() {
        "event" | "query" | "rtt" => rest.len() <= 2,
        "force-leave" | "from-serf" | "owner" | "ping" | "render" => rest.len() == 1,
        // An IPv6 address.
        "join" => rest
            .first()
            .is_some_and(|word| word.as_encoded_bytes().starts_with(b"[")),
        // The path after the subcommand.
        "snapshot" => before == 1 && is_last(),
        // The payload after `run NAME`.
        "handlers" => before == 2 && is_last(),
        _ => false,
    }
}

const SPLIT_CHARS: [char; 2] = ['.', '['];

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a command line in which `|` marks the splits to repair. All other words must stay apart.
    #[track_caller]
    fn assert_rejoins(line: &str) {
        let (name, line) = line.split_once(' ').unwrap();
        let define = crate::cli::find(name.as_ref()).unwrap().define;
        let words: Vec<OsString> = line.split([' ', '|']).map(OsString::from).collect();
        let typed = line.replace('|', "");
        assert_eq!(rejoin(define, &words), typed.split(' ').collect::<Vec<_>>());
    }

    #[test]
    fn split_agent_flags_are_rejoined() {
        assert_rejoins("agent -bind=10|.0.0.3:7946 -rejoin -event-handler=h|.cmd -encrypt=a+/b==");
        assert_rejoins(r"agent -snapshot=|.\dir -bind=|[::1]:7946 -tag v=1.2 -tag=a=b|[0].c");
        assert_rejoins("validate -config-dir=|.");
    }

    #[test]
    fn arguments_that_powershell_cannot_have_split_stay_separate() {
        assert_rejoins("agent -node=a b");
        assert_rejoins("agent -node a .b");
        assert_rejoins("agent -node=a|.b .c");
        assert_rejoins("agent -join=[::1]:1 [::2]:1");
        assert_rejoins("agent -rejoin=true .b");
    }

    #[test]
    fn flag_values_and_arguments_after_two_dashes_are_not_rejoined() {
        assert_rejoins("query -node -rpc-addr=a .b");
        assert_rejoins("event -- -rpc-addr=a .b");
    }

    #[test]
    fn split_flags_of_other_commands_are_rejoined() {
        assert_rejoins("members -name=web|.* -rpc-addr=127|.0.0.1:7373");
        assert_rejoins("tags -set=version=1|.2");
        assert_rejoins("event -rpc-addr=127|.0.0.1:7373 deploy");
        assert_rejoins("join -rpc-addr=|[::1]:7373 [::1]:7946");
        assert_rejoins("join -rpc-auth=a|.b host");
        assert_rejoins("query -timeout=0|.5s load");
        assert_rejoins("query -node=web|.example load now");
        assert_rejoins("query -node=web|.example load");
        assert_rejoins("query -tag=version=1|.2 load");
        assert_rejoins("keys rotate -without=web|.example");
        assert_rejoins(r"render -members=m|.json .\hosts.j2");
        assert_rejoins(r"snapshot export -output=serf|.txt .\state");
        assert_rejoins(r"snapshot export .\state -output=serf|.txt");
        assert_rejoins("handlers run -of=web|.example joined");
        assert_rejoins("handlers list -rpc-auth=a|.b");
        assert_rejoins("handlers run deploy -of=web|.example v2");
        assert_rejoins(r"service install -config-dir=|.\config");
    }

    #[test]
    fn positional_arguments_that_start_with_a_dot_or_a_bracket_are_not_rejoined() {
        assert_rejoins("event -rpc-addr=localhost:7373 .hidden [1]");
        assert_rejoins("query -node=web .hidden");
        assert_rejoins("query --node=web .hidden payload");
        assert_rejoins("query -format=json .hidden payload");
        assert_rejoins("join -rpc-addr=localhost:7373 [::1]:7946 [::2]:7946");
        assert_rejoins("ping -rpc-auth=token [::1]:7946");
        assert_rejoins("owner -tag=role=web .job");
        assert_rejoins(r"render -node=a .\hosts.j2");
        assert_rejoins(r"snapshot inspect -format=json .\state");
        assert_rejoins(r"snapshot export -output=serf .\state -force");
        assert_rejoins("handlers run deploy -event=user [1]");
    }
}
