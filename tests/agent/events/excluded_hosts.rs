//! An operator excludes a host by restarting all others with a new key. Its events must not follow them.

use crate::support::event_scope::sync_and_send_end;
use crate::support::restarts::{assert_handles, plain, send, stop};
use crate::support::{Agent, KEY_16, KEY_32, wait_all_alive};

fn restart_with_new_key(agent: &mut Agent) {
    let args = agent.args().iter().map(|arg| arg.replace(KEY_32, KEY_16));
    agent.set_args(args.collect());
    agent.restart();
}

#[test]
fn a_host_with_a_new_key_sends_its_waiting_event_but_none_that_it_received() {
    // A default snapshot belongs to its key.
    let [mut a, mut b, mut excluded] =
        ["a", "b", "excluded"].map(|name| plain(name).arg("-snapshot=snapshot").start());
    b.cli(&["join", &a.address()]).success();
    excluded.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b, &excluded]);

    stop(&mut a, "TERM");
    send(&excluded, "unwanted");
    assert_handles(&b, &["unwanted"]);
    stop(&mut b, "TERM");
    excluded.kill();
    b.restart();
    send(&b, "waiting");
    stop(&mut b, "TERM");

    restart_with_new_key(&mut a);
    restart_with_new_key(&mut b);
    a.wait_for_log_count("EventMemberJoin: b", 2);
    sync_and_send_end(&[&b, &a]);
    assert_handles(&a, &["waiting", "end"]);

    // By now the snapshot has the new key.
    stop(&mut b, "TERM");
    b.restart();
    sync_and_send_end(&[&a, &b]);
    send(&b, "last");
    assert_handles(&b, &["unwanted", "waiting", "end", "end", "last"]);
    assert_handles(&a, &["waiting", "end", "end", "last"]);
}
