//! Tests of the steps of a single probe, and of its outcome.

use super::*;
use crate::swim::encoded;
use crate::swim::failure::{Cause, Failure};
use crate::swim::gossip::queue::Token;
use crate::swim::pending::StreamPingResult;
use crate::swim::sites::SiteSettings;
use crate::swim::testing::TestEnv;
use crate::wire::message::{Alive, Suspect};

/// The probe timeout and the probe interval of the profile `lan`.
const TIMEOUT: Duration = Duration::from_millis(500);
const INTERVAL: Duration = Duration::from_secs(1);

struct Fixture {
    prober: Prober,
    liveness: Liveness,
    env: TestEnv,
    now: Time,
}

/// An action that a test case applies before or during a probe.
type Step = fn(&mut Fixture);

impl Fixture {
    /// A node that lists `others` members, from "n2" at 10.0.0.2 on.
    fn with_members(others: u8) -> Fixture {
        let (swim, env) = start(1);
        let mut fixture = Fixture {
            prober: Prober::default(),
            liveness: swim.detector.liveness,
            env,
            now: Time::ZERO,
        };
        for host in 2..2 + others {
            fixture.hear(alive(&format!("n{host}"), host, 1));
        }
        fixture
    }

    /// Like [`Fixture::with_members`], right after the direct ping.
    fn probing(others: u8) -> Fixture {
        let mut fixture = Fixture::with_members(others);
        fixture.start(Scope::All);
        fixture
    }

    /// A node in one of two sites of four hosts each. Probes within a site are `speedup` times as frequent.
    fn in_two_sites(speedup: u32) -> Fixture {
        let tags = |site| encoded(|out| crate::wire::encode_tags([("dc", site)], out));
        let (mut swim, mut env) = start(1);
        let cx = &mut env.at(Time::ZERO);
        let mut pace = cx.config.profile.pace();
        pace.interval /= speedup;
        swim.enable_sites(cx, SiteSettings::new("dc", pace));
        swim.set_meta(cx, tags("east"), Token(1));

        let mut liveness = swim.detector.liveness;
        for host in 2..=8 {
            let name = format!("n{host}");
            let meta = &tags(if host <= 4 { "east" } else { "west" });
            let claim = Alive {
                meta,
                ..alive(&name, host, 1)
            };
            liveness.handle_alive(cx, &claim);
        }
        let view = &mut liveness.view;
        view.sites.update(&mut view.members, &mut view.sender.crossing);

        Fixture {
            prober: Prober::default(),
            liveness,
            env,
            now: Time::ZERO,
        }
    }

    fn hear(&mut self, claim: Alive<'_>) {
        self.liveness.handle_alive(&mut self.env.at(self.now), &claim);
    }

    fn suspect(&mut self, name: &str) {
        self.liveness.suspect(&mut self.env.at(self.now), name, 1, "me");
    }

    fn start(&mut self, scope: Scope) {
        self.prober
            .start(&mut self.env.at(self.now), &mut self.liveness, scope);
    }

    fn probe(&mut self) -> &Probe {
        self.prober.probes().next().expect("a probe")
    }

    fn pause(&mut self) {
        self.prober
            .extend_after_pause(&mut self.env.at(self.now), INTERVAL);
    }

    fn fail_send(&mut self) {
        let to = self.probe().facts.socket();
        self.fail_send_to(to);
    }

    fn fail_send_to(&mut self, to: SocketAddr) {
        let cx = &mut self.env.at(self.now);
        self.prober
            .handle_send_failed(cx, &mut self.liveness, to, "no route");
    }

    fn handle_timeout(&mut self) {
        let seq_no = self.probe().seq_no;
        self.now += TIMEOUT;
        let cx = &mut self.env.at(self.now);
        self.prober.handle_timeout(cx, &mut self.liveness, seq_no);
    }

    fn end_stream(&mut self, answer: StreamPingResult) {
        let seq_no = self.probe().seq_no;
        let cx = &mut self.env.at(self.now);
        self.prober
            .handle_stream_ping_result(cx, &mut self.liveness, seq_no, answer);
    }

    fn fail_stream(&mut self, cause: Cause) {
        self.end_stream(StreamPingResult::Failed(Failure::new(cause, "failed")));
    }

    fn ack(&mut self, mut ack: Ack<'_>) {
        ack.seq_no = self.probe().seq_no;
        let from = self.probe().facts.socket();
        let cx = &mut self.env.at(self.now);
        self.prober.handle_ack(cx, &mut self.liveness, from, &ack);
    }

    fn nack(&mut self) {
        let seq_no = self.probe().seq_no;
        let from = self.probe().relays[0].socket();
        self.prober.handle_nack(from, seq_no);
    }

    /// Advances the time to the probe's deadline, and fires that timer.
    fn expire(&mut self) {
        let seq_no = self.probe().seq_no;
        self.now = self.now.max(self.probe().ends_at);
        let cx = &mut self.env.at(self.now);
        self.prober.handle_deadline(cx, &mut self.liveness, seq_no);
    }

    fn has_suspect(&self) -> bool {
        !self.liveness.suspects.is_empty()
    }

    fn streams(&self) -> usize {
        self.env.shared.pending_requests.exchanges().len()
    }
}

#[test]
fn only_a_timely_direct_ack_without_a_process_stall_yields_an_rtt_sample() {
    let table: [(_, Step, _); 4] = [
        ("timely", |_| {}, true),
        ("late", |fixture| fixture.now += TIMEOUT, false),
        ("possibly relayed", Fixture::fail_send, false),
        ("paused", Fixture::pause, false),
    ];
    for (what, step, is_measured) in table {
        let mut fixture = Fixture::probing(2);
        step(&mut fixture);
        fixture.ack(Ack::default());
        let round_trip = fixture.env.shared.slowness.round_trips.longest();
        assert_eq!(round_trip.is_some(), is_measured, "{what}");
    }
}

#[test]
fn after_a_send_error_the_target_is_suspected_only_if_indirect_pings_failed() {
    for (expects_nacks, gets_nack, is_suspect) in
        [(true, false, false), (true, true, true), (false, false, true)]
    {
        let mut fixture = Fixture::probing(2);
        fixture.env.shared.config.profile.refinements.nacks = expects_nacks;
        fixture.fail_send();
        if gets_nack {
            fixture.nack();
        }
        fixture.expire();
        assert_eq!(fixture.has_suspect(), is_suspect, "{expects_nacks} {gets_nack}");
    }
}

#[test]
fn without_indirect_pings_a_send_error_causes_suspicion_only_after_a_long_silence() {
    for (is_sent, intervals, is_suspect) in [(true, 1, true), (false, 1, false), (false, 10, true)] {
        let mut fixture = Fixture::probing(1);
        if !is_sent {
            fixture.fail_send();
        }
        fixture.now += INTERVAL * intervals;
        fixture.expire();
        assert_eq!(fixture.has_suspect(), is_suspect, "{is_sent} {intervals}");
    }
}

#[test]
fn send_errors_of_other_datagrams_do_not_prevent_a_suspicion() {
    let mut fixture = Fixture::probing(2);
    fixture.fail_send_to(([10, 0, 0, 99], 7946).into());
    fixture.handle_timeout();
    fixture.fail_send();
    fixture.expire();
    assert!(fixture.has_suspect());
}

#[test]
fn the_buddy_system_piggybacks_the_suspicion_on_a_ping_to_a_suspect() {
    let suspect = Suspect {
        from: "me",
        incarnation: 1,
        node: "n2",
        refused: false,
    };
    let accusation = encoded(|out| suspect.encode(out));

    for (is_suspect, buddy, is_accused) in [(true, true, true), (true, false, false), (false, true, false)] {
        let mut fixture = Fixture::with_members(1);
        fixture.env.shared.config.profile.refinements.buddy = buddy;
        if is_suspect {
            // Use another accuser, so that the gossiped suspicion in the same packet differs from the
            // buddy's.
            fixture
                .liveness
                .suspect(&mut fixture.env.at(fixture.now), "n2", 1, "x");
        }
        fixture.start(Scope::All);
        assert_eq!(
            fixture.env.packets[0].ends_with(&accusation),
            is_accused,
            "{is_suspect} {buddy}"
        );
    }
}

/// No probe is skipped while there is a suspect.
#[test]
fn faster_probing_within_sites_reduces_probes_of_other_sites() {
    const TURNS: usize = 70;
    let probed_hosts = |mut fixture: Fixture| {
        for _ in 0..TURNS {
            fixture.start(Scope::All);
        }
        fixture.env.delegate.sent
    };
    let count_far = |hosts: &[SocketAddr]| {
        let first_far = SocketAddr::from(([10, 0, 0, 5], 7946));
        hosts.iter().filter(|host| **host >= first_far).count()
    };
    let all = probed_hosts(Fixture::in_two_sites(1));
    assert_eq!(all.len(), TURNS);

    let mut suspicious = Fixture::in_two_sites(10);
    suspicious.suspect("n8");
    assert_eq!(probed_hosts(suspicious), all);

    let fewer = probed_hosts(Fixture::in_two_sites(10));
    let far = count_far(&fewer);
    assert!((5..=15).contains(&far), "{far} is not about a quarter of 40");
    assert!(
        fewer.len() - far >= TURNS - count_far(&all),
        "neighbours were skipped"
    );
}

#[test]
fn a_tcp_ping_is_not_repeated_after_an_ack_or_a_refused_connection() {
    let table: [(_, Step, _); 3] = [
        ("reset", |fixture| fixture.fail_stream(Cause::Reset), 1),
        ("refused", |fixture| fixture.fail_stream(Cause::Refused), 0),
        ("answered", |fixture| fixture.end_stream(StreamPingResult::Ack), 0),
    ];
    for (what, step, streams) in table {
        let mut fixture = Fixture::probing(2);
        step(&mut fixture);
        fixture.handle_timeout();
        assert_eq!(fixture.streams(), streams, "{what}");
    }
}

#[test]
fn a_member_with_an_old_protocol_version_gets_no_tcp_ping() {
    let mut fixture = Fixture::with_members(0);
    fixture.hear(Alive {
        vsn: &[1, 2, 2, 2, 5, 5],
        ..alive("old", 2, 1)
    });
    fixture.start(Scope::All);
    fixture.handle_timeout();
    assert_eq!(fixture.streams(), 0);
}

#[test]
fn a_target_counts_as_unresponsive_from_the_probe_timeout_until_a_tcp_ack() {
    let mut fixture = Fixture::probing(1);
    let seq_no = fixture.probe().seq_no;
    assert!(fixture.prober.timed_out_target(fixture.now, seq_no).is_none());
    fixture.now += TIMEOUT;
    assert!(fixture.prober.timed_out_target(fixture.now, seq_no).is_some());
    fixture.end_stream(StreamPingResult::Ack);
    assert!(fixture.prober.timed_out_target(fixture.now, seq_no).is_none());
}

/// It does not if this host failed to send the UDP ping, or with `evidence_pause` at zero.
#[test]
fn a_connection_refused_by_the_target_shortens_the_probe() {
    let turn_off: Step = |fixture| fixture.env.shared.config.profile.evidence_pause = Duration::ZERO;
    let table: [(_, Step, _); 3] = [
        ("sent", |_| {}, true),
        ("unsent", Fixture::fail_send, false),
        ("evidence is off", turn_off, false),
    ];
    for (what, step, is_shorter) in table {
        let mut fixture = Fixture::probing(2);
        step(&mut fixture);
        fixture.fail_stream(Cause::Refused);
        assert_eq!(
            fixture.probe().ends_at < Time::ZERO + INTERVAL,
            is_shorter,
            "{what}"
        );
    }
}

/// They may differ if the ack has another digest, or if this node may have missed events.
#[test]
fn an_ack_from_a_fyrd_peer_starts_a_push_pull_on_a_digest_mismatch_or_missed_events() {
    let serf = Ack::default();
    let fyrd = Ack { turn: 1, ..serf };
    let differing = Ack {
        digest: &[1, 2, 3, 4],
        ..fyrd
    };

    for (ack, misses_events, streams) in [
        (fyrd, false, 0),
        (fyrd, true, 1),
        (serf, true, 0),
        (differing, false, 1),
    ] {
        let mut fixture = Fixture::probing(1);
        fixture.env.is_exchange_due = misses_events;
        fixture.now += TIMEOUT;
        fixture.ack(ack);
        assert_eq!(fixture.streams(), streams, "{ack:?} {misses_events}");
    }
}

/// Nor do they in a probe within the site.
#[test]
fn missing_nacks_do_not_raise_the_health_score_after_a_refused_connection() {
    for (scope, cause, is_raised) in [
        (Scope::All, Cause::Reset, true),
        (Scope::All, Cause::Refused, false),
        (Scope::Site, Cause::Reset, false),
    ] {
        let mut fixture = Fixture::in_two_sites(10);
        fixture.start(scope);
        fixture.handle_timeout();
        fixture.fail_stream(cause);
        fixture.expire();
        assert_eq!(
            fixture.env.shared.health_score() > 0,
            is_raised,
            "{scope:?} {cause:?}"
        );
    }
}

#[test]
fn a_late_ack_raises_the_health_score_only_if_stall_detection_is_enabled() {
    for (notices_pauses, score) in [(true, 1), (false, 0)] {
        let mut fixture = Fixture::probing(1);
        fixture.env.shared.config.profile.refinements.notices_pauses = notices_pauses;
        fixture.now += INTERVAL;
        fixture.ack(Ack::default());
        assert_eq!(fixture.env.shared.health_score(), score);
    }
}

#[test]
fn an_overloaded_node_extends_a_probe_only_while_its_target_may_be_restarting() {
    let table: [(_, Step, _); 3] = [
        ("silent", |_| {}, true),
        (
            "silent for a minute",
            |fixture| fixture.now += INTERVAL * 60,
            false,
        ),
        (
            "answered",
            |fixture| fixture.end_stream(StreamPingResult::Ack),
            false,
        ),
    ];
    for (what, step, is_extended) in table {
        let mut fixture = Fixture::probing(100);
        step(&mut fixture);
        let shared = &mut fixture.env.shared;
        for _ in 0..10 {
            shared.slowness.note_timer(&shared.config, fixture.now, TIMEOUT);
        }
        fixture.expire();
        assert_eq!(fixture.prober.probes().next().is_some(), is_extended, "{what}");
    }
}

#[test]
fn a_failed_probe_does_not_suspect_a_member_that_has_changed_its_address() {
    let mut fixture = Fixture::probing(1);
    fixture
        .liveness
        .handle_dead(&mut fixture.env.at(fixture.now), "n2", 1, "n2");
    fixture.hear(alive("n2", 9, 2));
    fixture.expire();
    assert!(!fixture.has_suspect());
}

#[test]
fn a_failed_probe_does_not_suspect_a_new_member_with_the_same_id_and_address() {
    let mut fixture = Fixture::probing(1);
    let id = fixture.probe().target;
    fixture
        .liveness
        .view
        .members
        .retain(|record| &*record.facts.name != "n2");
    fixture.hear(alive("successor", 2, 1));
    fixture.hear(alive("n2", 9, 1));
    assert_eq!(fixture.liveness.view.members.find("successor"), Some(id));
    fixture.expire();
    assert!(!fixture.has_suspect());
}

#[test]
fn only_repeated_udp_probe_failures_are_logged_as_warnings() {
    // Each word is a probe: a UDP miss of the member with that name, or an ack from n2.
    for (probes, warnings) in [
        ("n2 ack n2 n2 ack n2", &[][..]),
        ("n2 n2 n2 n2 n2 n2 n2 n2", &[3, 4, 8]),
        ("a ack a ack a", &[5]),
        ("a b c d", &[3, 4]),
    ] {
        let mut fixture = Fixture::with_members(1);

        let mut warned = Vec::new();
        for (number, name) in (1..).zip(probes.split(' ')) {
            if name == "ack" {
                fixture.start(Scope::All);
                fixture.ack(Ack::default());
            } else if fixture
                .prober
                .note_udp_miss(&mut fixture.env.at(fixture.now), name)
            {
                warned.push(number);
            }
        }

        assert_eq!(warned, warnings, "{probes}");
    }
}
