//! Which events from before a join a node takes, and which of its own it offers.

use super::*;
use crate::serf::MemberStatus;
use crate::serf::tests::member;
use crate::wire::EventFlags;
use crate::wire::ranges::Ranges;

/// The last run of a node, which has had events 1 to 3.
#[derive(Clone, Copy, Debug)]
struct Before {
    members: &'static [&'static str],
    has_events: bool,
    has_left: bool,
    rejoins: bool,
    replays: bool,
    /// `None` if that run has stored no key.
    has_same_key: Option<bool>,
}

const MEMBER: Before = Before {
    members: &["b", "c", "d"],
    has_events: true,
    has_left: false,
    rejoins: false,
    replays: false,
    has_same_key: Some(true),
};
const LEFT: Before = Before {
    has_left: true,
    ..MEMBER
};
const OTHER_KEY: Before = Before {
    has_same_key: Some(false),
    ..MEMBER
};
const SURVIVOR: Before = Before {
    members: &[],
    ..MEMBER
};
const NEW: Before = Before {
    has_events: false,
    has_same_key: None,
    ..SURVIVOR
};

impl Before {
    fn restart(self) -> Serf {
        let mut memory = Memory::default();
        let record = |name: &&str| member(name, MemberStatus::Alive);
        memory.members = self.members.iter().map(record).collect();
        if self.has_events {
            let seen = |ltime| SeenEvent {
                ltime,
                place: 0,
                name: "deploy".into(),
                payload: b"v2"[..].into(),
            };
            (memory.marks.event, memory.events) = (4, (1..=3).map(seen).collect());
        }
        let own = facts("me");
        let mut config = fresh().cx.config;
        (config.left, config.rejoin_after_leave, config.replay) = (self.has_left, self.rejoins, self.replays);
        let mut serf = Serf::new(config, (*own).clone(), &memory, NOW);
        serf.note_last_run(LastRun {
            has_other_key: self.has_same_key == Some(false),
            has_same_key: self.has_same_key == Some(true),
            former_members: Vec::new(),
        });
        serf
    }
}

/// A push/pull with a peer whose last event is the one before its clock.
#[derive(Clone, Copy, Debug)]
struct Meeting {
    millis: u64,
    live: &'static [&'static str],
    /// Members that the peer lists, but that this node does not list as alive.
    others: &'static [&'static str],
    clock: u64,
    /// The payloads of its events 1 and 2, if it has them. Those with an empty payload are unreadable.
    history: Option<&'static [u8]>,
    events_age: u64,
    is_whole: bool,
    ignore_old: bool,
    is_caller: bool,
}

const HOME: Meeting = Meeting {
    millis: 0,
    live: &["b", "c"],
    others: &[],
    clock: 5,
    history: None,
    events_age: 0,
    is_whole: true,
    ignore_old: true,
    is_caller: false,
};
const STRANGER: Meeting = Meeting { live: &["x"], ..HOME };
const CALLER: Meeting = Meeting {
    ignore_old: false,
    is_caller: true,
    ..STRANGER
};
/// A peer whose cluster has had no event.
const NEW_PEER: Meeting = Meeting {
    live: &["n"],
    clock: 1,
    ..CALLER
};

const SAME: Option<&[u8]> = Some(b"v2");

impl Meeting {
    /// Returns true if the node takes the peer's last event.
    fn with(self, serf: &mut Serf) -> bool {
        let now = after(self.millis);
        for name in self.live {
            serf.member_joined(now, &facts(name), true);
        }
        let slot = |ltime, payload: &'static [u8]| {
            let event = (!payload.is_empty()).then_some(RingEvent {
                name: "deploy",
                payload,
            });
            Some(WireSlot {
                ltime,
                events: event.into_iter().collect(),
            })
        };
        let old = self
            .history
            .into_iter()
            .flat_map(|payload| [slot(1, payload), slot(2, payload)]);
        let last = (self.clock > 1).then(|| slot(self.clock - 1, b"last"));
        let mut state = encoded(SerfMessage::PushPull(PushPullState {
            status_ltimes: self
                .live
                .iter()
                .chain(self.others)
                .map(|name| (*name, 1))
                .collect(),
            event_ltime: self.clock,
            events: old.chain(last).collect(),
            ..PushPullState::default()
        }));
        EventFlags {
            events_age: self.events_age,
            ..EventFlags::default()
        }
        .add_to(&mut state);
        if !self.is_whole {
            Ranges {
                is_last: true,
                ..Ranges::default()
            }
            .add_to(&mut state);
        }
        if self.is_caller {
            serf.merge_request(now, &state);
        } else {
            serf.merge_state(now, &state, self.ignore_old);
        }
        serf.events.known.has_any(self.clock - 1)
    }
}

/// Returns true if the node offers event 3 of its last run, which no peer has.
fn offers(serf: &Serf) -> bool {
    let (ring, _) = serf.events.known.wire_ring(&serf.events.admission, false);
    ring.iter().flatten().any(|slot| slot.ltime == 3)
}

#[test]
fn a_restarted_node_takes_events_from_its_likely_cluster_and_offers_its_own_only_on_proof() {
    let mostly_new = Meeting {
        live: &["b", "x", "y"],
        ..HOME
    };
    for (before, peer, takes, is_offering) in [
        (MEMBER, HOME, true, true),
        (
            MEMBER,
            Meeting {
                live: &[],
                others: &["b"],
                ..HOME
            },
            true,
            true,
        ),
        (
            MEMBER,
            Meeting {
                live: &["b", "c", "x"],
                ..HOME
            },
            true,
            true,
        ),
        (
            MEMBER,
            Meeting {
                is_whole: false,
                ..HOME
            },
            true,
            false,
        ),
        (MEMBER, mostly_new, true, false),
        (
            MEMBER,
            Meeting {
                history: SAME,
                ..mostly_new
            },
            true,
            true,
        ),
        (
            MEMBER,
            Meeting {
                history: Some(b""),
                ..mostly_new
            },
            true,
            false,
        ),
        (
            MEMBER,
            Meeting {
                history: Some(b"v9"),
                ..mostly_new
            },
            false,
            false,
        ),
        (
            MEMBER,
            Meeting {
                history: SAME,
                ..STRANGER
            },
            false,
            false,
        ),
        (
            MEMBER,
            Meeting {
                history: SAME,
                ..CALLER
            },
            true,
            false,
        ),
        (OTHER_KEY, HOME, true, false),
        (
            OTHER_KEY,
            Meeting {
                history: SAME,
                ..mostly_new
            },
            true,
            false,
        ),
        (OTHER_KEY, Meeting { live: &["b"], ..HOME }, false, false),
        (
            OTHER_KEY,
            Meeting {
                live: &["b", "c", "x", "y"],
                ..HOME
            },
            false,
            false,
        ),
    ] {
        let mut serf = before.restart();
        assert_eq!(
            (peer.with(&mut serf), offers(&serf)),
            (takes, is_offering),
            "{before:?} {peer:?}"
        );
    }
}

#[test]
fn a_node_that_is_new_or_has_left_for_good_skips_earlier_events_unless_it_replays() {
    for (before, peer, takes) in [
        (NEW, CALLER, false),
        (Before { replays: true, ..NEW }, CALLER, true),
        (LEFT, CALLER, false),
        (
            Before {
                replays: true,
                ..LEFT
            },
            HOME,
            false,
        ),
        (
            Before {
                rejoins: true,
                ..LEFT
            },
            HOME,
            true,
        ),
    ] {
        assert_eq!(peer.with(&mut before.restart()), takes, "{before:?} {peer:?}");
    }
}

#[test]
fn new_events_wait_for_the_end_of_a_join_only_if_another_seed_may_bring_missed_ones() {
    for (before, delivered) in [(MEMBER, &[][..]), (LEFT, &[5]), (SURVIVOR, &[5])] {
        let mut serf = Before {
            replays: true,
            ..before
        }
        .restart();
        STRANGER.with(&mut serf);
        gossip(&mut serf, event(5));
        assert_eq!(handled(&mut serf), delivered, "{before:?}");
    }
}

#[test]
fn a_node_that_has_outlived_its_members_offers_its_events_to_callers_with_the_same_history() {
    let proof = Meeting {
        history: SAME,
        ..CALLER
    };
    let reply = Meeting {
        is_caller: false,
        ..proof
    };
    for (before, meetings, is_offering) in [
        (SURVIVOR, &[proof][..], true),
        (
            Before {
                has_same_key: None,
                ..SURVIVOR
            },
            &[proof],
            false,
        ),
        (SURVIVOR, &[reply], false),
        (SURVIVOR, &[CALLER, reply], true),
        (SURVIVOR, &[NEW_PEER, proof], true),
        (SURVIVOR, &[NEW_PEER, CALLER, reply], false),
    ] {
        let mut serf = before.restart();
        for meeting in meetings {
            meeting.with(&mut serf);
        }
        assert_eq!(offers(&serf), is_offering, "{before:?} {meetings:?}");
    }
}

#[test]
fn a_node_that_has_outlived_its_members_calls_back_only_if_it_has_events_to_offer() {
    for has_events in [true, false] {
        let mut serf = Before {
            has_events,
            ..SURVIVOR
        }
        .restart();
        CALLER.with(&mut serf);
        assert_eq!(serf.is_exchange_due(), has_events);
    }
}

#[test]
fn a_join_skips_no_event_of_a_cluster_that_the_node_is_in_already() {
    let (replaying, lists_me) = (
        Before { replays: true, ..NEW },
        Meeting {
            others: &["me"],
            ..STRANGER
        },
    );
    let recent = Meeting {
        millis: 1000,
        events_age: 500,
        ..lists_me
    };
    let next = Meeting { clock: 6, ..STRANGER };
    for (before, first, peer, takes) in [
        (NEW, Some(NEW_PEER), recent, true),
        (
            NEW,
            Some(NEW_PEER),
            Meeting {
                others: &[],
                ..recent
            },
            false,
        ),
        // Serf tells no age, so its events may be older than this node.
        (NEW, Some(NEW_PEER), lists_me, false),
        (replaying, Some(NEW_PEER), lists_me, true),
        (replaying, None, lists_me, false),
        (MEMBER, Some(HOME), next, true),
        (
            MEMBER,
            Some(HOME),
            Meeting {
                millis: 60_000,
                ..next
            },
            false,
        ),
    ] {
        let mut serf = before.restart();
        if let Some(first) = first {
            first.with(&mut serf);
        }
        assert_eq!(peer.with(&mut serf), takes, "{before:?} {first:?} {peer:?}");
    }
}

#[test]
fn events_count_as_fetched_in_the_first_join_and_just_after_a_return() {
    let home = Meeting {
        ignore_old: false,
        ..HOME
    };
    for (before, millis, fetched_before) in [(MEMBER, 0, 9), (MEMBER, 60_000, 5), (NEW, 0, 5)] {
        let mut serf = before.restart();
        home.with(&mut serf);
        Meeting {
            millis,
            clock: 9,
            ..home
        }
        .with(&mut serf);
        assert_eq!(serf.fetched_before(), fetched_before, "{before:?} {millis}");
    }
}

#[test]
fn a_node_among_new_ones_skips_the_events_of_an_older_cluster_unless_it_has_had_events() {
    let older = Meeting {
        events_age: 60_000,
        ..CALLER
    };
    // Only the clock shows that this last run has had events.
    let mut memory = Memory::default();
    memory.marks.event = 3;
    for (mut serf, sends, takes) in [
        (fresh(), false, false),
        (fresh(), true, true),
        (with_window(&memory, 8192), false, true),
    ] {
        NEW_PEER.with(&mut serf);
        if sends {
            serf.user_event("first", b"", false).unwrap();
        }
        assert_eq!(older.with(&mut serf), takes, "{sends}");
    }
}

#[test]
fn the_store_keeps_the_last_key_until_the_node_has_used_the_new_one() {
    type Use = fn(&mut Serf);
    let table: [(Before, Use, bool); 5] = [
        (OTHER_KEY, |_| {}, true),
        (MEMBER, |_| {}, false),
        (
            Before {
                members: &[],
                ..OTHER_KEY
            },
            |_| {},
            false,
        ),
        (OTHER_KEY, |serf| assert!(!NEW_PEER.with(serf)), false),
        (
            OTHER_KEY,
            |serf| serf.user_event("own", b"", false).unwrap(),
            false,
        ),
    ];
    for (row, (before, use_key, keeps)) in table.into_iter().enumerate() {
        let mut serf = before.restart();
        use_key(&mut serf);
        assert_eq!(serf.keeps_last_key(), keeps, "row {row}");
    }
}

#[test]
fn a_new_node_asks_for_events_from_before_the_ring_only_until_its_replay() {
    let asks = |serf: &Serf| EventFlags::of(&serf.local_state(false)).older_events;
    assert!(!asks(&NEW.restart()));
    let mut serf = Before { replays: true, ..NEW }.restart();
    assert!(asks(&serf));
    CALLER.with(&mut serf);
    assert!(!asks(&serf));
}
