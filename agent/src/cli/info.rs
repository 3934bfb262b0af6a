//! `info`: shows the agent's statistics.

use std::ffi::OsString;

use clap::Command;

use super::output::format::Format;
use super::{Failure, Terminal, flags, rpc};
use crate::go::printable::word;
use crate::rpc::stats::Stats;

pub(super) fn define() -> Command {
    Command::new("info")
        .about("Show agent statistics")
        .long_about(
            "Show the agent's name, tags, event handlers, Lamport clocks, queue depths and other statistics.",
        )
        .after_help(
            "fyrd info\n\
             fyrd info -format=json",
        )
        .override_usage("info [options]")
        .arg(Format::argument())
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse_only_flags(define, words)?;
    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let stats = rpc::stats(&mut client).await?;
        Format::of(&flags)?.print(terminal, &stats, || text(&stats))
    })
}

fn text(stats: &Stats) -> String {
    let mut text = String::new();
    for (group, entries) in stats {
        text.push_str(&format!("{}:\n", word(group)));
        for (key, value) in entries {
            text.push_str(&format!("\t{} = {}\n", word(key), word(value)));
        }
    }
    text.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn control_characters_in_keys_and_values_are_escaped() {
        let tags = BTreeMap::from([("a\n".into(), "\u{1b}[2J\nserf:".into())]);
        let stats = Stats::from([("tags".into(), tags)]);
        assert_eq!(text(&stats), "tags:\n\ta\\n = \\x1b[2J\\nserf:");
    }

    #[test]
    fn groups_and_keys_are_sorted_and_empty_groups_stay() {
        let stats = Stats::from([
            (
                "tags".into(),
                BTreeMap::from([("b".into(), "2".into()), ("a".into(), "1".into())]),
            ),
            ("agent".into(), BTreeMap::from([("name".into(), "n1".into())])),
            ("event_handlers".into(), BTreeMap::new()),
        ]);
        assert_eq!(
            text(&stats),
            "agent:\n\tname = n1\nevent_handlers:\ntags:\n\ta = 1\n\tb = 2"
        );
    }
}
