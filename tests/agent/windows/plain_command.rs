//! A Windows host with the plain command line, among four on Linux.

use crate::support::Kind;
use crate::support::restarts::{
    assert_plain_hosts_survive_every_stop, flush, plain, stop_together, with_plain_flags,
};
use crate::support::wine::Wine;

#[test]
#[ignore = "wine"]
fn a_plain_windows_host_returns_from_every_stop_with_the_current_key_and_the_missed_events() {
    let mut wine = Wine::boot();
    let mut hosts = vec![with_plain_flags(wine.agent("w")).start()];
    hosts.extend(["b", "c", "d", "e"].map(|name| plain(name).start()));

    assert_plain_hosts_survive_every_stop(&mut hosts, |hosts, signal| {
        // Wine passes on Ctrl-C, but SIGTERM kills its program.
        if hosts[0].kind() != Kind::Windows || signal == "INT" {
            stop_together(hosts, signal);
            return;
        }
        flush(&hosts[0]);
        wine.crash(&mut hosts[0]);
        if hosts.len() > 1 {
            stop_together(&mut hosts[1..], signal);
        }
    });
}
