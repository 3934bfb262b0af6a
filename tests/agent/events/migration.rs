//! A cluster migrates from Serf host by host, while one host is off.

use crate::support::event_scope::{assert_handles_in_any_order, sync_and_send_end};
use crate::support::restarts::{send, with_plain_flags};
use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, wait_all_alive};

/// Stops Serf as its service does, once its snapshot is up to date.
fn stop_serf(agent: &mut Agent) {
    agent.wait_for_serf_snapshot(&agent.file("snapshot"));
    agent.signal("TERM");
    agent.wait_for_exit();
}

fn migrate(agent: &mut Agent) {
    stop_serf(agent);
    agent.set_kind(Kind::Fyrd);
    agent.restart();
}

#[test]
#[ignore = "tools"]
fn a_migration_with_one_host_off_loses_and_repeats_no_event() {
    run_in_parallel(&[Kind::Fyrd, Kind::Serf], |&returns_as| {
        let [mut a, mut b, mut off] = ["a", "b", "off"].map(|name| {
            with_plain_flags(AgentBuilder::new(Kind::Serf, name))
                .arg("-snapshot=snapshot")
                .start()
        });
        // Serf's gossip may miss a member, and its regular push/pull is slow.
        for (from, to) in [(&b, &a), (&off, &a), (&off, &b)] {
            from.cli(&["join", &to.address()]).success();
        }
        wait_all_alive(&[&a, &b, &off]);
        send(&off, "all-up");
        // Otherwise the next event can have the same Lamport time, and Serf's snapshot counts it as seen.
        for receiver in [&a, &b] {
            receiver.cli(&["join", "-replay", &off.address()]).success();
            assert_handles_in_any_order(receiver, &["all-up"]);
        }
        stop_serf(&mut off);

        let mut events = vec!["all-up"];
        let mut send_to_both = |sender: &Agent, receiver: &Agent, event| {
            send(sender, event);
            events.push(event);
            sender.cli(&["join", "-replay", &receiver.address()]).success();
            assert_handles_in_any_order(sender, &events);
            assert_handles_in_any_order(receiver, &events);
        };
        send_to_both(&a, &b, "serf-only");
        migrate(&mut a);
        send_to_both(&a, &b, "from-fyrd");
        send_to_both(&b, &a, "from-serf");
        migrate(&mut b);
        send_to_both(&b, &a, "fyrd-only");

        off.set_kind(returns_as);
        off.restart();
        assert_handles_in_any_order(&off, &events);
        if returns_as == Kind::Serf {
            migrate(&mut off);
        }

        sync_and_send_end(&[&a, &b, &off]);
        events.push("end");
        for agent in [&a, &b, &off] {
            assert_handles_in_any_order(agent, &events);
        }
    });
}
