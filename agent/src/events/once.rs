//! Handlers that run on only one host: the owner of the handler's name.
//!
//! Each host finds the owner by itself when an event arrives. The owner may just have died, and the other
//! members may not have declared it failed yet. So the other hosts remember the event for a while.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::rule::Rule;
use super::spec::HandlerSpec;
use fyrd_core::node::Node;
use fyrd_core::serf::{Event, Member, MemberEventKind, MemberStatus};
use fyrd_core::time::Time;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::members::counted;
use fyrd_runtime::members::outlook::User;
use fyrd_runtime::members::owner::{self, Candidate, Quorum};

/// The time for which events of other owners are remembered. If an owner is declared failed within this time after an
/// event, it was most likely dead when the event came, and the next owner handles the event. Five of 20 hosts that die
/// together are declared failed within four seconds (profile `lan`).
const OWNER_DOUBT: Duration = Duration::from_secs(10);

/// Members that come within this time count as having come together. After a split, the two sides find each other again
/// within a few seconds.
const NEW_TOGETHER: Duration = Duration::from_secs(10);

/// The maximum number of events to remember for one handler. Only an overwhelmed handler gets more within
/// [`OWNER_DOUBT`].
const EVENTS_MAX: usize = 1024;

/// The reason why this host does not run a job that peers may have left to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Skip {
    /// The event was sent while this host was out of the cluster.
    Missed,
    /// The member list cannot be trusted.
    Isolated,
    NoQuorum,
    /// The event arrived after this host had announced its leave.
    Leaving,
    /// The last agent has stored the event, but not its owner.
    OwnerUnknown,
    /// The shutdown leaves the stored run to the next agent.
    Postponed,
    /// The shutdown cannot store the run.
    Dropped,
}

/// The state of the node that decides which members are owners.
#[derive(Debug, Default)]
pub(super) struct View {
    /// The members, sorted by name, each with the time at which it came.
    members: Vec<(Arc<Member>, Option<Time>)>,
    /// The version of the list `members`; `None` before the first list.
    version: Option<u64>,
    /// True if the member list cannot be trusted. This host would otherwise own every handler.
    is_alone: bool,
    /// The other members have handled user events from before this Lamport time, while they took this host for failed.
    missed_before: u64,
}

impl View {
    /// Reads the node's current state into `view`. After the end of the node, the last view stays.
    pub(super) async fn update(view: &RefCell<View>, node: &Handle) {
        let known = view.borrow().version;
        let read = move |node: &Node| {
            let with_time = |member: Arc<Member>| {
                let came = node.since(&member.name);
                (member, came)
            };
            let version = Some(node.members_version());
            // The list is read only after a change, because it takes milliseconds with thousands of members.
            let members = (version != known).then(|| counted(node).into_iter().map(with_time).collect());
            (members, version, node.missed_before())
        };
        if let Ok((outlook, (members, version, missed_before))) = node.read_outlook(read).await {
            let mut view = view.borrow_mut();
            *view = View {
                members: members.unwrap_or_else(|| std::mem::take(&mut view.members)),
                version,
                is_alone: !outlook.allows(User::Once),
                missed_before,
            };
        }
    }

    /// The member that must run this handler for this event. `None` if this agent cannot know it.
    pub(super) fn owner(&self, spec: &HandlerSpec, event: &Event) -> Option<String> {
        if self.is_alone || self.is_missed(event) {
            return None;
        }
        let candidates = self.candidates(&spec.rule, event);
        let owner = owner::owner(&spec.name, &candidates, spec.rule.once.unwrap_or_default());
        owner.ok().map(str::to_owned)
    }

    /// The reason why an event has no [owner](View::owner), if that would otherwise be `me`.
    pub(super) fn why_skipped(&self, me: &str, spec: &HandlerSpec, event: &Event) -> Option<Skip> {
        if self.is_leaving(me) || !self.would_own(me, spec, event) {
            None
        } else if self.is_missed(event) {
            Some(Skip::Missed)
        } else if self.is_alone {
            Some(Skip::Isolated)
        } else {
            Some(Skip::NoQuorum)
        }
    }

    /// True if `me` is leaving, and is still the owner for peers that have not heard so.
    pub(super) fn has_given_up(&self, me: &str, spec: &HandlerSpec, event: &Event) -> bool {
        self.is_leaving(me) && self.would_own(me, spec, event)
    }

    fn is_missed(&self, event: &Event) -> bool {
        matches!(event, Event::User { ltime, .. } if *ltime < self.missed_before)
    }

    fn is_leaving(&self, me: &str) -> bool {
        self.find(me)
            .is_some_and(|(member, _)| member.status != MemberStatus::Alive)
    }

    /// True if a peer that lists `me` as alive would pick it, given a quorum.
    fn would_own(&self, me: &str, spec: &HandlerSpec, event: &Event) -> bool {
        let mut candidates = self.candidates(&spec.rule, event);
        for candidate in candidates.iter_mut().filter(|candidate| candidate.name == me) {
            candidate.status = MemberStatus::Alive.as_str();
        }
        owner::owner(&spec.name, &candidates, Quorum::None) == Ok(me)
    }

    /// The members that can own a handler for this event. Only members that were there before can own a join: a new
    /// host sees all other members as new, and after a split each side sees the other side come back.
    fn candidates(&self, rule: &Rule, event: &Event) -> Vec<Candidate<'_>> {
        let joined = match event {
            Event::Member {
                kind: MemberEventKind::Join,
                members,
            } => members.iter().filter_map(|member| self.came(&member.name)).min(),
            _ => None,
        };
        let is_new = |came: Option<Time>| {
            joined.is_some_and(|joined| came.is_none_or(|came| came + NEW_TOGETHER > joined))
        };
        let chosen = self
            .members
            .iter()
            .filter(|(member, _)| rule.at.as_ref().is_none_or(|at| at.is_in(&member.tags)));
        chosen
            .map(|(member, came)| match Candidate::from(&**member) {
                // A new member cannot be the owner, but still counts for the quorum.
                candidate if member.status == MemberStatus::Alive && is_new(*came) => Candidate {
                    status: MemberStatus::Failed.as_str(),
                    ..candidate
                },
                candidate => candidate,
            })
            .collect()
    }

    fn came(&self, name: &str) -> Option<Time> {
        self.find(name)?.1
    }

    fn find(&self, name: &str) -> Option<&(Arc<Member>, Option<Time>)> {
        let place = self
            .members
            .binary_search_by(|(member, _)| (*member.name).cmp(name));
        self.members.get(place.ok()?)
    }
}

/// The owners of the user events that are held for coalescing. An owner may leave or return during that time, and then
/// goes by the arrival: it has stored its run, or takes the event for a missed one. So all hosts go by the arrival.
#[derive(Debug, Default)]
pub(super) struct OwnersAtArrival(RefCell<Vec<(Weak<Event>, String)>>);

impl OwnersAtArrival {
    /// Finds and remembers the owner of an event that has just arrived.
    pub(super) fn note(&self, view: &View, spec: &HandlerSpec, event: &Arc<Event>) -> Option<String> {
        let (mut owners, owner) = (self.0.borrow_mut(), view.owner(spec, event)?);
        owners.retain(|(event, _)| event.strong_count() > 0);
        owners.push((Arc::downgrade(event), owner.clone()));
        Some(owner)
    }

    /// Removes and returns the event's owner, unless that has failed since.
    pub(super) fn take(&self, view: &View, event: &Arc<Event>) -> Option<String> {
        let mut owners = self.0.borrow_mut();
        let place = owners
            .iter()
            .position(|(of, _)| of.as_ptr() == Arc::as_ptr(event))?;
        let (_, owner) = owners.remove(place);
        (view.find(&owner)?.0.status != MemberStatus::Failed).then_some(owner)
    }
}

/// Recent events that other hosts handle.
#[derive(Debug, Default)]
pub(super) struct LeftToOthers(RefCell<VecDeque<Left>>);

#[derive(Debug)]
struct Left {
    event: Arc<Event>,
    owner: String,
    since: Instant,
}

impl LeftToOthers {
    /// Remembers an event and its owner, except for queries: they do not wait for another owner.
    pub(super) fn note(&self, event: &Arc<Event>, owner: Option<String>) {
        let mut left = self.0.borrow_mut();
        left.retain(|left| left.since.elapsed() < OWNER_DOUBT);
        if let Some(owner) = owner
            && left.len() < EVENTS_MAX
            && !matches!(**event, Event::Query { .. })
        {
            left.push_back(Left {
                event: Arc::clone(event),
                owner,
                since: Instant::now(),
            });
        }
    }

    /// Removes and returns the events whose owners are among these failed members.
    pub(super) fn take_over_from(&self, failed: &[Arc<Member>]) -> Vec<Arc<Event>> {
        let mut left = self.0.borrow_mut();
        left.retain(|left| left.since.elapsed() < OWNER_DOUBT);
        let mut taken = Vec::new();
        left.retain(|left| {
            let has_failed = failed.iter().any(|member| *member.name == *left.owner);
            if has_failed {
                taken.push(Arc::clone(&left.event));
            }
            !has_failed
        });
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::scripts::shell::Shell;
    use fyrd_core::serf::{RawAddr, Tags};
    use fyrd_runtime::members::owner::owner;

    fn member(name: &str, status: MemberStatus) -> Arc<Member> {
        Arc::new(Member {
            name: name.into(),
            addr: RawAddr::V4([127, 0, 0, 1]),
            port: 1,
            tags: Tags::new(),
            status,
            protocol: [1, 5, 2],
            delegate: [2, 5, 5],
        })
    }

    fn event(ltime: u64) -> Arc<Event> {
        Arc::new(Event::User {
            ltime,
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: false,
        })
    }

    #[test]
    fn events_of_an_owner_that_failed_are_taken_over_once() {
        let failed = [member("a", MemberStatus::Failed)];
        let left = LeftToOthers::default();
        left.note(&event(1), Some("a".into()));
        left.note(&event(2), Some("b".into()));
        left.note(&event(3), None);
        assert_eq!(left.take_over_from(&failed), [event(1)]);
        assert_eq!(left.take_over_from(&failed), []);
    }

    #[test]
    fn no_query_and_only_a_limited_number_of_events_are_taken_over() {
        let failed = [member("a", MemberStatus::Failed)];
        let left = LeftToOthers::default();
        let query = Event::Query {
            ltime: 1,
            id: 1,
            name: "load".into(),
            payload: Vec::new(),
            source: "b".into(),
        };
        left.note(&Arc::new(query), Some("a".into()));
        assert_eq!(left.take_over_from(&failed), []);
        for ltime in 0..=EVENTS_MAX as u64 {
            left.note(&event(ltime), Some("a".into()));
        }
        assert_eq!(left.take_over_from(&failed).len(), EVENTS_MAX);
    }

    #[test]
    fn a_host_owns_nothing_while_it_is_isolated_nor_events_that_it_has_missed() {
        let spec = HandlerSpec::parse("user=job", Shell::System).unwrap();
        for (is_alone, ltime, owner) in [(false, 5, Some("a")), (true, 5, None), (false, 4, None)] {
            let view = View {
                members: vec![(member("a", MemberStatus::Alive), None)],
                version: None,
                is_alone,
                missed_before: 5,
            };
            assert_eq!(
                view.owner(&spec, &event(ltime)).as_deref(),
                owner,
                "{is_alone}, {ltime}"
            );
        }
    }

    #[test]
    fn the_owner_at_the_arrival_stays_the_owner_unless_it_fails() {
        use MemberStatus::{Alive, Failed, Left};
        let view = |status| View {
            members: vec![(member("a", status), None)],
            ..View::default()
        };
        let spec = &HandlerSpec::parse("user=job", Shell::System).unwrap();
        let [event, other] = [(); 2].map(|()| Arc::new(Event::Isolation { isolated: true }));
        for (status, owner) in [(Alive, Some("a")), (Left, Some("a")), (Failed, None)] {
            let owners = OwnersAtArrival::default();
            assert_eq!(owners.note(&view(Alive), spec, &event).as_deref(), Some("a"));
            assert_eq!(owners.take(&view(status), &other), None);
            assert_eq!(owners.take(&view(status), &event).as_deref(), owner);
        }
    }

    #[test]
    fn a_join_belongs_to_members_that_were_there_before() {
        use MemberEventKind::{Join, Update};
        // Each row has the times at which the members came, in seconds, the kind of an event, its members, and the
        // owners of 100 jobs without a quorum and with a majority.
        for (came, kind, of, owners, with_majority) in [
            // A host joins three others, as they see it, and as it sees it.
            ([100, 0, 0, 5], Join, "a", "bcd", "bcd"),
            ([100, 101, 101, 101], Join, "abcd", "", ""),
            // A split into three hosts and one is over, in the view of each side.
            ([0, 0, 0, 100], Join, "d", "abc", "abc"),
            ([100, 101, 103, 0], Join, "ab", "d", ""),
            ([100, 0, 0, 0], Update, "a", "abcd", "abcd"),
        ] {
            let members = ["a", "b", "c", "d"].map(|name| member(name, MemberStatus::Alive));
            let event = Event::Member {
                kind,
                members: members
                    .iter()
                    .filter(|member| of.contains(&*member.name))
                    .cloned()
                    .collect(),
            };
            let times = came.map(|came| Some(Time::ZERO + Duration::from_secs(came)));
            let view = View {
                members: members.into_iter().zip(times).collect(),
                ..View::default()
            };
            let candidates = view.candidates(&Rule::default(), &event);
            for (quorum, wanted) in [(Quorum::None, owners), (Quorum::Majority, with_majority)] {
                let found: BTreeSet<&str> = (0..100)
                    .filter_map(|job| owner(&job.to_string(), &candidates, quorum).ok())
                    .collect();
                assert_eq!(
                    found.into_iter().collect::<String>(),
                    wanted,
                    "{came:?} {of} {quorum:?}"
                );
            }
        }
    }

    #[test]
    fn a_host_that_has_just_left_does_not_count_against_the_quorum_for_its_replacement() {
        use MemberStatus::{Alive, Left};
        let members = [
            ("a", Alive, 0),
            ("b", Alive, 0),
            ("new", Alive, 100),
            ("old", Left, 99),
        ];
        let members = members.map(|(name, status, since)| {
            (
                member(name, status),
                Some(Time::ZERO + Duration::from_secs(since)),
            )
        });
        let view = View {
            members: members.into(),
            ..View::default()
        };
        let join = Event::Member {
            kind: MemberEventKind::Join,
            members: vec![member("new", Alive)],
        };
        let spec = HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();
        assert!(matches!(view.owner(&spec, &join).as_deref(), Some("a" | "b")));
    }
}
