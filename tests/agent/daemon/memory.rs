//! The memory of an agent.

use crate::support::theft::with_keyring;
use crate::support::{Agent, AgentBuilder, Kind, until};

/// The store behind a snapshot takes less than one megabyte.
const MAX_SNAPSHOT_OVERHEAD: u64 = 4 << 20;

/// The private dirty memory of the process, in bytes.
fn private_bytes(agent: &Agent) -> u64 {
    let maps = std::fs::read_to_string(format!("/proc/{}/smaps_rollup", agent.pid())).expect("its memory");
    let line = maps.lines().find_map(|line| line.strip_prefix("Private_Dirty:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
    kilobytes.expect("a figure").parse::<u64>().expect("a figure") << 10
}

#[test]
fn a_snapshot_adds_little_private_memory() {
    let without = AgentBuilder::new(Kind::Fyrd, "without").start();
    let with = AgentBuilder::new(Kind::Fyrd, "with")
        .arg("-snapshot=snap")
        .start();
    assert_eq!(with.info()["snapshot"]["state"], "recording");
    let (with, without) = (private_bytes(&with), private_bytes(&without));
    assert!(
        with < without + MAX_SNAPSHOT_OVERHEAD,
        "{with} bytes, without a snapshot {without}"
    );
}

#[test]
fn hosts_that_have_left_cost_little_memory_and_keep_their_records() {
    const HOSTS: usize = 16_000;
    let gone = |n| format!("2026-01-02 x25519:{n:042}A= gone-{n}\nleft 2026-01-03 0 first gone-{n}\n");
    let unit = include_str!("../../../dist/systemd/fyrd.service").lines();
    let variables = unit.filter_map(|line| line.strip_prefix("Environment="));
    let variables = variables.flat_map(str::split_whitespace);
    let launcher: Vec<String> = ["env"].into_iter().chain(variables).map(String::from).collect();

    let new = with_keyring("new").launcher(&launcher).start();
    let old = with_keyring("old")
        .launcher(&launcher)
        .with_file("ring.known-hosts", &(0..HOSTS).map(gone).collect::<String>())
        .start();

    // The exchange of host keys begins when the first update of the list is complete.
    let _young = [&new, &old].map(|agent| {
        let young = with_keyring("young").join(agent).start();
        until("the agent has answered with its key", || {
            young
                .read("ring.known-hosts")
                .contains(&format!("= {}\n", agent.name()))
        });
        young
    });

    // An update that is under way has a second copy of a table. Each further copy of the whole list would exceed this.
    until("the list costs less than 8 MB", || {
        private_bytes(&old) < private_bytes(&new) + 8_000_000
    });
    let list = old.read("ring.known-hosts");
    assert_eq!(
        (list.matches(" gone-").count(), list.matches("\nself ").count()),
        (2 * HOSTS, 1)
    );
}

#[test]
fn handlers_inherit_the_operators_allocator_settings_but_not_the_packaged_ones() {
    let value_in = |file: &'static str| {
        let setting = file.lines().find_map(|line| line.split_once("GLIBC_TUNABLES="));
        setting.expect("the file sets the variable").1
    };
    let unit = value_in(include_str!("../../../dist/systemd/fyrd.service"));
    let image = value_in(include_str!("../../../dist/Containerfile"));
    let own = "glibc.malloc.arena_max=2:glibc.pthread.rseq=0";

    for (value, inherited) in [(unit, "unset"), (image, "unset"), (own, own)] {
        let agent = AgentBuilder::new(Kind::Fyrd, "host")
            .launcher(&["env".to_owned(), format!("GLIBC_TUNABLES={value}")])
            .arg("-event-handler=member-join=(printenv GLIBC_TUNABLES || echo unset) >seen")
            .start();
        until("the handler has run", || agent.read("seen").ends_with('\n'));
        assert_eq!(agent.read("seen").trim_end(), inherited, "{value}");
    }
}
