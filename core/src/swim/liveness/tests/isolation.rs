//! Tests of a node that is isolated or withdrawn. A node withdraws from failure detection while no member
//! reaches its address.

use super::*;

#[derive(Clone, Copy, Debug)]
enum Step {
    Withdraw,
    Rejoin,
    /// No member answers a ping.
    Partition,
    /// Packets from all members arrive again.
    Heal,
}

fn take(step: Step, liveness: &mut Liveness, cx: &mut Context<'_>) {
    match step {
        Step::Withdraw => liveness.withdraw(cx),
        Step::Rejoin => liveness.rejoin(cx),
        Step::Partition => {
            for name in ["b", "c"] {
                let id = liveness.view.members.find(name).expect("a member");
                liveness.note_silence(cx, id);
            }
        }
        Step::Heal => {
            for host in 2..=3 {
                liveness.note_packet_from(cx, addr(host));
            }
        }
    }
}

#[test]
fn an_address_withdrawal_that_overlaps_a_partition_is_reported_as_one_isolation() {
    use Step::{Heal, Partition, Rejoin, Withdraw};
    for steps in [
        [Withdraw, Partition, Heal, Rejoin],
        [Withdraw, Partition, Rejoin, Heal],
        [Partition, Withdraw, Heal, Rejoin],
        [Rejoin, Partition, Rejoin, Heal],
    ] {
        let (mut swim, mut env) = node_with_members(&["b", "c"]);
        for step in steps {
            assert!(!env.isolation.contains(&false), "{steps:?} before {step:?}");
            take(step, &mut swim.detector.liveness, &mut env.at(T0));
        }
        assert_eq!(env.isolation, [true, false], "{steps:?}");
    }
}

#[test]
fn failed_members_are_pinged_only_once_after_a_partition() {
    let (mut swim, mut env) = node_with_members(&["b", "c"]);
    env.failed.push((T0, crate::swim::testing::record(7).facts));
    for step in [Step::Partition, Step::Heal, Step::Partition, Step::Heal] {
        take(step, &mut swim.detector.liveness, &mut env.at(T0));
    }
    assert_eq!(env.sent.len(), 1);
}

#[test]
fn a_node_without_inbound_traffic_pings_the_last_sender_unless_it_is_dead() {
    for (last, pinged) in [(3, &[addr(3)][..]), (4, &[addr(4)]), (5, &[])] {
        let (mut swim, mut env) = node_with_members(&["b", "c", "d", "e"]);
        let liveness = &mut swim.detector.liveness;
        let cx = &mut env.at(T0);
        liveness.note_message(cx, Some(addr(last)));
        liveness.suspect(cx, "b", 1, "me");
        liveness.handle_dead(cx, "e", 1, "me");
        let interval = Duration::from_secs(1);
        liveness.ping_last_sender(&mut env.at(T0 + interval), interval);
        assert_eq!(env.sent, pinged);
    }
}
