//! Tests of the timing of probes, and of their effect on the local health score.

mod cycle;

use super::*;
use crate::swim::probe::turns::ProbeTurns;
use crate::swim::testing::{alive, start};

#[test]
fn an_idle_node_wakes_up_once_per_probe_interval() {
    let (mut swim, mut env) = start(1);
    for i in 0..9 {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
    }

    let mut wakes = 0;
    while let Some(now) = env
        .shared
        .timers
        .next()
        .filter(|due| due.since(Time::ZERO).as_secs() < 70)
    {
        swim.handle_tick(&mut env.at(now));
        if let Some(probe) = &swim.detector.prober.all.probe {
            let ack = Ack {
                seq_no: probe.seq_no,
                ..Ack::default()
            };
            let from = probe.facts.socket();
            swim.detector.handle_ack(&mut env.at(now), from, &ack);
        }
        swim.schedule_gossip(&mut env.at(now));
        // Skip the first seconds, in which the members' alive messages are gossiped.
        wakes += usize::from(now.since(Time::ZERO).as_secs() >= 10);
    }

    // 60 probes, and two push/pulls.
    assert!((60..=63).contains(&wakes), "{wakes}");
}

#[test]
fn a_node_whose_timers_are_late_gives_each_step_of_a_probe_more_time() {
    let steps = |lateness| {
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("n1", 10, 1));
        for _ in 0..80 {
            swim.detector.note_late_timer(&mut env.at(Time::ZERO), lateness);
        }
        env.shared.timers = Default::default();
        swim.detector
            .prober
            .start(&mut env.at(Time::ZERO), &mut swim.detector.liveness, Scope::All);
        let mut due = std::iter::from_fn(|| {
            let at = env.shared.timers.next()?;
            env.shared
                .timers
                .pop_due(at)
                .map(|_| at.since(Time::ZERO).as_millis())
        });
        [due.next(), due.next(), due.next()]
    };

    let ms = |late, indirect, end| [late, indirect, end].map(Some);
    assert_eq!(steps(Duration::ZERO), ms(250, 500, 1000));
    assert_eq!(steps(Duration::from_millis(80)), ms(409, 659, 1159));
}

#[test]
fn slow_unanswered_probes_still_cycle_through_all_members() {
    for first in 0..40 {
        let (mut swim, mut env) = start(1);
        swim.detector.prober.turns = ProbeTurns::at(first);
        for i in 0..3 {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
        }
        // Each probe takes eight intervals.
        env.shared.slowness.change_health(&env.shared.config, i32::MAX);

        let mut probes = std::collections::BTreeMap::new();
        while probes.len() < 6 {
            let due = env.shared.timers.next().unwrap();
            swim.handle_tick(&mut env.at(due));
            probes.extend(
                swim.detector
                    .prober
                    .all
                    .probe
                    .as_ref()
                    .map(|probe| (probe.seq_no, probe.target)),
            );
        }

        let targets: std::collections::BTreeSet<_> = probes.values().collect();
        assert_eq!(targets.len(), 3, "from turn {first}: {probes:?}");
    }
}

#[test]
fn an_ack_from_the_nodes_own_address_does_not_end_a_probe() {
    let (mut swim, mut env) = start(1);
    swim.detector
        .liveness
        .handle_alive(&mut env.at(Time::ZERO), &alive("twin", 1, 1));
    while swim.detector.prober.all.probe.is_none() {
        let due = env.shared.timers.next().unwrap();
        swim.handle_tick(&mut env.at(due));
    }

    let sent = swim.detector.prober.all.probe.as_ref().unwrap().sent;
    let ack = Ack {
        seq_no: env.shared.pending_requests.next_seq_no() - 1,
        ..Ack::default()
    };

    for (from, answered) in [("10.0.0.1:7946", false), ("10.0.0.2:7946", true)] {
        swim.detector
            .handle_ack(&mut env.at(sent), from.parse().unwrap(), &ack);
        assert_eq!(swim.detector.prober.all.probe.is_none(), answered, "{from}");
    }
}

#[test]
fn a_late_direct_ack_raises_the_health_score_up_to_half_its_maximum() {
    let ms = Duration::from_millis;
    for (acked, by_target, before, after) in [
        (ms(900), true, 2, 3),
        (ms(900), true, 4, 4),
        (ms(900), true, 6, 6),
        // A relayed ack only shows packet loss, so the score falls.
        (ms(900), false, 2, 1),
        (ms(450), true, 2, 1),
    ] {
        let (mut swim, mut env) = start(1);
        for i in 0..9 {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
        }
        while swim.detector.prober.all.probe.is_none() {
            let due = env.shared.timers.next().unwrap();
            swim.handle_tick(&mut env.at(due));
        }

        env.shared.slowness.change_health(&env.shared.config, before);
        let (sent, seq_no) = swim
            .detector
            .prober
            .all
            .probe
            .as_ref()
            .map(|probe| (probe.sent, probe.seq_no))
            .unwrap();
        for timer in [Timer::Probe, Timer::ProbeDeadline(seq_no)] {
            env.shared.timers.stop(timer);
        }
        while let Some(due) = env.shared.timers.next().filter(|due| *due <= sent + acked) {
            swim.handle_tick(&mut env.at(due));
        }

        let from = swim.detector.prober.all.probe.as_ref().unwrap().facts.socket();
        let relay = ([10, 0, 0, 99], 7946).into();
        let ack = Ack {
            seq_no,
            ..Ack::default()
        };
        swim.detector.handle_ack(
            &mut env.at(sent + acked),
            if by_target { from } else { relay },
            &ack,
        );

        assert_eq!(env.shared.health_score(), after, "{acked:?} {by_target} {before}");
    }
}
