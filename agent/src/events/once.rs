//! Computes the owner of a `once` handler: the one host of the cluster that runs it.
//!
//! Each host computes the owner by itself when an event arrives, from the handler's name and its own member
//! list. [`super::standby`] holds the jobs that it may have to run later.
//!
//! See [`crate::events`] for the terms *job*, *candidate* and *isolated*.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::rule::HandlerConditions;
use super::spec::HandlerSpec;
use fyrd_core::node::Node;
use fyrd_core::serf::tags::GUEST;
use fyrd_core::serf::{Event, Member, MemberEventKind, MemberStatus, Tags};
use fyrd_core::time::Time;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::members::list_trust::User;
use fyrd_runtime::members::owner::{self, Candidate, Quorum};
use fyrd_runtime::members::quorum_members;
use fyrd_runtime::members::ready::UNREADY;

/// Members that join within this time of each other count as having joined together, and cannot own the jobs
/// for each other's joins. When a network partition heals, the two sides find each other within a few
/// seconds.
const SIMULTANEOUS_JOIN_WINDOW: Duration = Duration::from_secs(10);

/// How long the news of a host's first join may take to reach this host. The events that it sends meanwhile are older than
/// its entry in the list, but it does handle them.
const NEW_SENDER_ALLOWANCE: Duration = Duration::from_secs(10);

/// The host that must run a once job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Me,
    Other(Arc<str>),
    /// Peers have chosen another owner, because they listed this host as failed or left when the event was
    /// sent.
    Reassigned,
    /// There is no quorum, or no member can run the handler.
    Nobody,
    /// This host cannot trust its member list, for example because it is isolated.
    Unknown,
}

/// A cached copy of the node's member list, from which the owners of jobs are computed.
#[derive(Debug, Default)]
pub(super) struct OwnerView {
    /// The members, sorted by name, each with the time at which it joined, failed or left.
    members: Vec<(Arc<Member>, Option<Time>)>,
    /// Since when the node has listed each member that it did not learn of at its first contact.
    listed_since: BTreeMap<Arc<str>, Time>,
    /// Members that the node knows but does not list, such as those that have left while it was down.
    unlisted_members: Vec<Arc<Member>>,
    /// The version of the list `members`; `None` before the first list.
    version: Option<u64>,
    /// True if the member list cannot be trusted. An isolated host would otherwise consider itself the owner
    /// of every handler.
    pub is_isolated: bool,
    /// The failed members that may only have been on the other side of a partition.
    unconfirmed_failures: BTreeSet<Arc<str>>,
    /// User events before this Lamport time were sent before the node was back from its restart.
    fetched_before: u64,
}

impl OwnerView {
    /// Refreshes `view` from the node, and returns what `also` reads from the node at the same moment. If the
    /// node has stopped, returns `None` and leaves the view unchanged.
    pub(super) async fn update<T: Send + 'static>(
        view: &RefCell<OwnerView>,
        node: &Handle,
        also: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Option<T> {
        let known = view.borrow().version;
        let read = move |node: &Node| {
            let with_time = |member: Arc<Member>| {
                let changed_at = node.since(&member.name);
                (member, changed_at)
            };
            let version = Some(node.members_version());
            // The list is read only after a change, because it takes milliseconds with thousands of members.
            let changed = (version != known).then(|| {
                let members = quorum_members(node);
                let names = members.iter().map(|member| &member.name);
                let listed_since =
                    names.filter_map(|name| Some((Arc::clone(name), node.listed_since(name)?)));
                OwnerView {
                    listed_since: listed_since.collect(),
                    members: members.into_iter().map(with_time).collect(),
                    unlisted_members: node.unlisted_members(),
                    version,
                    unconfirmed_failures: node.unconfirmed_failures(),
                    ..OwnerView::default()
                }
            });
            (changed, node.fetched_before(), also(node))
        };

        let (trust, (changed, fetched_before, result)) = node.read_with_list_trust(read).await.ok()?;
        let mut view = view.borrow_mut();
        if let Some(changed) = changed {
            *view = changed;
        }
        view.is_isolated = !trust.allows(User::Once);
        view.fetched_before = fetched_before;
        Some(result)
    }

    /// The host that must run this handler for this event, as the host `me` sees it. The member `failed` is
    /// not chosen, even if it is alive again.
    pub(super) fn owner(&self, me: &str, spec: &HandlerSpec, event: &Event, failed: Option<&str>) -> Owner {
        if self.is_isolated {
            return Owner::Unknown;
        }

        let former_tags = self.tags_before_restart(me, event);
        let mut candidates = self.candidates(&spec.conditions, event);
        if matches!(event, Event::User { .. }) {
            // Count this host as alive: while it leaves, peers that have not learned of that still choose it.
            set_alive(&mut candidates, me, former_tags.as_ref());
        }
        if let Some(failed) = failed
            && self.status(failed) == Some(MemberStatus::Alive)
        {
            set_status(&mut candidates, failed, MemberStatus::Failed);
        }

        // Members that are too new for the event still count towards the quorum.
        let quorum = spec.conditions.once.unwrap_or_default();
        if owner::check_quorum(&candidates, quorum).is_err() {
            return Owner::Nobody;
        }

        candidates.retain(|candidate| self.handles(me, candidate.name, event));
        match owner::owner(&spec.name, &candidates, Quorum::None) {
            Ok(name) if name == me => Owner::Me,
            Ok(name) => Owner::Other(name.into()),
            Err(_) => Owner::Nobody,
        }
    }

    /// Reduces a member event that was deferred during an isolation to the members whose status is still the
    /// same, and confirmed; `None` if none remains. Most failures that an isolated host sees are false
    /// positives.
    pub(super) fn filter_to_confirmed_members(&self, event: &Arc<Event>) -> Option<Arc<Event>> {
        let Event::Member { kind, members } = &**event else {
            return Some(Arc::clone(event));
        };
        let mut members = members.clone();
        members.retain(|it| {
            self.status(&it.name) == Some(it.status) && !self.unconfirmed_failures.contains(&it.name)
        });
        if members.is_empty() {
            return None;
        }
        Some(Arc::new(Event::Member { kind: *kind, members }))
    }

    /// True if a peer that lists `me` as alive would choose it as the owner, given a quorum.
    pub(super) fn would_own(&self, me: &str, spec: &HandlerSpec, event: &Event) -> bool {
        let former_tags = self.tags_before_restart(me, event);
        let mut candidates = self.candidates(&spec.conditions, event);
        set_alive(&mut candidates, me, former_tags.as_ref());
        candidates.retain(|candidate| self.handles(me, candidate.name, event));
        owner::owner(&spec.name, &candidates, Quorum::None) == Ok(me)
    }

    /// True if a member other than `me` can own this handler. Its status does not matter: it may have run a job before it
    /// went down.
    pub(super) fn has_other_candidate(&self, me: &str, rule: &HandlerConditions) -> bool {
        let listed = self.members.iter().map(|(member, _)| member);
        listed.chain(&self.unlisted_members).any(|member| {
            *member.name != *me
                && !member.tags.contains_key(GUEST)
                && rule.at.as_ref().is_none_or(|at| at.matches(&member.tags))
        })
    }

    /// The members that can own a handler for this event. For a join, those are only the members that were
    /// there before: a new host sees all others join, and after a network partition each side sees the other
    /// side join.
    fn candidates(&self, rule: &HandlerConditions, event: &Event) -> Vec<Candidate<'_>> {
        let joined = match event {
            Event::Member {
                kind: MemberEventKind::Join,
                members,
            } => members
                .iter()
                .filter_map(|member| self.status_changed_at(&member.name))
                .min(),
            _ => None,
        };
        let is_new = |changed_at: Option<Time>| {
            joined.is_some_and(|joined| changed_at.is_none_or(|at| at + SIMULTANEOUS_JOIN_WINDOW > joined))
        };

        let chosen = self
            .members
            .iter()
            .filter(|(member, _)| rule.at.as_ref().is_none_or(|at| at.matches(&member.tags)));
        chosen
            .map(|(member, changed_at)| match Candidate::from(&**member) {
                // List a new member as failed, so that it cannot be the owner but still counts towards the
                // total for the quorum.
                candidate if member.status == MemberStatus::Alive && is_new(*changed_at) => Candidate {
                    status: MemberStatus::Failed.as_str(),
                    ..candidate
                },
                candidate => candidate,
            })
            .collect()
    }

    /// The tags of `me` without `unready`, if it has missed this event during its restart. A host often starts unready,
    /// but its peers have chosen the owner by the tags of its last run. If it was unready then too, the job is repeated.
    fn tags_before_restart(&self, me: &str, event: &Event) -> Option<Tags> {
        if !matches!(event, Event::User { ltime, .. } if *ltime < self.fetched_before) {
            return None;
        }
        let (member, _) = self.find(me)?;
        let mut tags = member.tags.clone();
        tags.remove(UNREADY);
        Some(tags)
    }

    /// False if a member may have first joined after this event was sent, and so would never handle it. The host `me` has
    /// the event, so an error here repeats a job instead of losing it.
    fn handles(&self, me: &str, name: &str, event: &Event) -> bool {
        let (Event::User { origin, .. }, Some(&listed_since)) = (event, self.listed_since.get(name)) else {
            return true;
        };
        if name == me || !origin.is_known() {
            return true;
        }

        if origin.sender.as_deref() == Some(name) {
            listed_since < origin.sent_at + NEW_SENDER_ALLOWANCE
        } else {
            listed_since < origin.sent_at
        }
    }

    fn status(&self, name: &str) -> Option<MemberStatus> {
        Some(self.find(name)?.0.status)
    }

    fn status_changed_at(&self, name: &str) -> Option<Time> {
        let (_, changed_at) = self.find(name)?;
        *changed_at
    }

    fn find(&self, name: &str) -> Option<&(Arc<Member>, Option<Time>)> {
        let index = self
            .members
            .binary_search_by(|(member, _)| (*member.name).cmp(name));
        self.members.get(index.ok()?)
    }
}

/// Lists a candidate as alive, and replaces its tags if there are others.
fn set_alive<'a>(candidates: &mut [Candidate<'a>], name: &str, tags: Option<&'a Tags>) {
    if let Some(candidate) = candidates.iter_mut().find(|candidate| candidate.name == name) {
        candidate.status = MemberStatus::Alive.as_str();
        candidate.tags = tags.unwrap_or(candidate.tags);
    }
}

fn set_status(candidates: &mut [Candidate<'_>], name: &str, status: MemberStatus) {
    if let Some(candidate) = candidates.iter_mut().find(|candidate| candidate.name == name) {
        candidate.status = status.as_str();
    }
}

/// The owners of the user events that are held for coalescing, as computed when each event arrived. All hosts
/// must use that owner, because the owner itself does: if it leaves meanwhile, it has stored the run, and if
/// it returns meanwhile, it skips the event as one that it has missed.
#[derive(Debug, Default)]
pub(super) struct OwnersAtArrival(Vec<(Weak<Event>, Owner)>);

impl OwnersAtArrival {
    pub(super) fn record(&mut self, event: &Arc<Event>, owner: Owner) {
        self.0.retain(|(event, _)| event.strong_count() > 0);
        self.0.push((Arc::downgrade(event), owner));
    }

    /// Reassigns the events whose owner is the member `failed`, to the owners that `next` computes.
    pub(super) fn reassign_from(&mut self, failed: &str, next: impl Fn(&Event) -> Owner) {
        for (event, owner) in &mut self.0 {
            if matches!(owner, Owner::Other(name) if **name == *failed)
                && let Some(event) = event.upgrade()
            {
                *owner = next(&event);
            }
        }
    }

    /// Removes and returns the recorded owner of an event. `None` if there was no known owner when it
    /// arrived.
    pub(super) fn take(&mut self, event: &Arc<Event>) -> Option<Owner> {
        let index = self
            .0
            .iter()
            .position(|(of, _)| of.as_ptr() == Arc::as_ptr(event))?;
        let (_, owner) = self.0.remove(index);
        match owner {
            Owner::Nobody | Owner::Unknown => None,
            owner => Some(owner),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::scripts::shell::Shell;
    use fyrd_core::serf::{Origin, RawAddr};
    use fyrd_runtime::members::owner::owner;
    use fyrd_runtime::members::ready::DRAIN;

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

    fn user_event(ltime: u64) -> Arc<Event> {
        Arc::new(Event::User {
            ltime,
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: false,
            origin: Default::default(),
        })
    }

    fn view(members: &[(&str, MemberStatus)]) -> OwnerView {
        OwnerView {
            members: members
                .iter()
                .map(|&(name, status)| (member(name, status), None))
                .collect(),
            ..OwnerView::default()
        }
    }

    fn member_failed_event(names: &[&str]) -> Arc<Event> {
        Arc::new(Event::Member {
            kind: MemberEventKind::Failed,
            members: names
                .iter()
                .map(|name| member(name, MemberStatus::Failed))
                .collect(),
        })
    }

    fn at(second: u64) -> Time {
        Time::ZERO + Duration::from_secs(second)
    }

    /// A view of live members. "a" was always listed, and "b" and "c" since these seconds.
    fn view_with_newcomers(b: u64, c: u64) -> OwnerView {
        OwnerView {
            listed_since: [("b".into(), at(b)), ("c".into(), at(c))].into(),
            ..view(&["a", "b", "c"].map(|name| (name, MemberStatus::Alive)))
        }
    }

    fn sent_at_second_100(sender: &str) -> Event {
        Event::User {
            ltime: 1,
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: false,
            origin: Origin {
                id: Default::default(),
                stamp: 1,
                sender: Some(sender.into()),
                sent_at: at(100),
            },
        }
    }

    /// The owners of 100 handlers that need a majority, as `me` sees them.
    fn owners_of(view: &OwnerView, me: &str, event: &Event) -> String {
        let mut spec =
            HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();
        let mut owners = BTreeSet::new();
        for job in 0..100 {
            spec.name = job.to_string();
            let owner = view.owner(me, &spec, event, None);
            assert_eq!(view.would_own(me, &spec, event), owner == Owner::Me);
            match owner {
                Owner::Me => owners.insert(me.to_owned()),
                Owner::Other(name) => owners.insert(name.to_string()),
                other => panic!("{other:?}"),
            };
        }
        owners.into_iter().collect()
    }

    #[test]
    fn only_members_listed_before_an_event_was_sent_own_its_jobs() {
        let view = view_with_newcomers(99, 100);
        assert_eq!(owners_of(&view, "a", &sent_at_second_100("a")), "ab");
    }

    #[test]
    fn an_unready_host_owns_only_the_jobs_that_it_has_missed_during_its_restart() {
        for (tag, fetched_before, owners) in [(UNREADY, 2, "ab"), (UNREADY, 1, "b"), (DRAIN, 2, "b")] {
            let mut view = view(&[("a", MemberStatus::Alive), ("b", MemberStatus::Alive)]);
            let (me, _) = &mut view.members[0];
            Arc::make_mut(me).tags = Tags::from([(tag.to_owned(), "x".to_owned())]);
            view.fetched_before = fetched_before;
            assert_eq!(
                owners_of(&view, "a", &user_event(1)),
                owners,
                "{tag} {fetched_before}"
            );
        }
    }

    #[test]
    fn members_that_are_too_new_for_an_event_count_towards_its_quorum() {
        let mut view = view_with_newcomers(200, 200);
        assert_eq!(owners_of(&view, "a", &sent_at_second_100("a")), "a");

        view.members.push((member("d", MemberStatus::Failed), None));
        assert_eq!(owners_of(&view, "a", &sent_at_second_100("a")), "a");
    }

    #[test]
    fn a_host_can_own_the_jobs_of_any_event_that_it_has_received() {
        let view = view_with_newcomers(200, 200);
        assert_eq!(owners_of(&view, "b", &sent_at_second_100("a")), "ab");
    }

    #[test]
    fn a_sender_that_was_listed_just_after_its_event_can_own_the_jobs() {
        let event = sent_at_second_100("b");
        assert_eq!(owners_of(&view_with_newcomers(109, 109), "a", &event), "ab");
        assert_eq!(owners_of(&view_with_newcomers(110, 110), "a", &event), "a");
    }

    #[test]
    fn any_member_can_own_a_job_whose_event_has_no_known_time() {
        let view = view_with_newcomers(200, 200);
        assert_eq!(owners_of(&view, "a", &user_event(1)), "abc");
        assert_eq!(owners_of(&view, "a", &member_failed_event(&["x"])), "abc");
    }

    #[test]
    fn leaving_host_can_be_the_owner_for_user_events_but_not_member_events() {
        let spec = HandlerSpec::parse("job", Shell::System).unwrap();
        let view = view(&[("a", MemberStatus::Leaving)]);
        assert_eq!(view.owner("a", &spec, &user_event(1), None), Owner::Me);
        assert_eq!(
            view.owner("a", &spec, &member_failed_event(&["x"]), None),
            Owner::Nobody
        );
    }

    /// A host behind NAT (with the tag `GUEST`) is never a candidate.
    #[test]
    fn member_with_matching_tags_is_a_candidate_owner_whatever_its_status() {
        use MemberStatus::{Alive, Failed, Left};
        let spec = HandlerSpec::parse(r#"{"command": "job", "at": "db=1"}"#, Shell::System).unwrap();

        for row @ (name, status, tags, expected) in [
            ("me", Alive, &["db"][..], false),
            ("b", Alive, &["web"], false),
            ("b", Alive, &["db", GUEST], false),
            ("b", Alive, &["db"], true),
            ("b", Failed, &["db"], true),
            ("b", Left, &["db"], true),
        ] {
            let mut view = view(&[(name, status)]);
            let tags = tags.iter().map(|&tag| (tag.to_owned(), "1".to_owned()));
            Arc::make_mut(&mut view.members[0].0).tags = tags.collect();
            view.is_isolated = true;

            assert_eq!(
                view.has_other_candidate("me", &spec.conditions),
                expected,
                "{row:?}"
            );
        }
    }

    #[test]
    fn deferred_failure_event_keeps_only_members_confirmed_as_failed() {
        use MemberStatus::{Alive, Failed};
        let mut view = view(&[("back", Alive), ("down", Failed), ("reported", Failed)]);
        view.unconfirmed_failures.insert("reported".into());
        let all = member_failed_event(&["back", "down", "reported"]);
        assert_eq!(
            view.filter_to_confirmed_members(&all),
            Some(member_failed_event(&["down"]))
        );
        assert_eq!(
            view.filter_to_confirmed_members(&member_failed_event(&["back"])),
            None
        );
    }

    #[test]
    fn owner_recorded_for_a_coalesced_event_changes_only_if_that_owner_fails() {
        let held = user_event(1);
        let equal = user_event(1);
        let first = Owner::Other("a".into());
        for (failed, next, expected) in [
            ("b", Owner::Me, Some(first.clone())),
            ("a", Owner::Me, Some(Owner::Me)),
            ("a", Owner::Unknown, None),
        ] {
            let mut owners = OwnersAtArrival::default();
            owners.record(&held, first.clone());
            owners.reassign_from(failed, |_| next.clone());
            assert_eq!(owners.take(&equal), None);
            assert_eq!(owners.take(&held), expected);
        }
    }

    #[test]
    fn recently_joined_members_cannot_be_the_owner_for_a_join_event() {
        use MemberEventKind::{Join, Update};
        // Each row has the times at which the members joined, in seconds, the kind of an event, its members,
        // and the owners of 100 jobs without a quorum and with a majority.
        for (changed_at, kind, of, owners, with_majority) in [
            // A host joins three others, as they see it, and as it sees it.
            ([100, 0, 0, 5], Join, "a", "bcd", "bcd"),
            ([100, 101, 101, 101], Join, "abcd", "", ""),
            // A partition between three hosts and one has healed, as each side sees it.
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
            let times = changed_at.map(|second| Some(Time::ZERO + Duration::from_secs(second)));
            let view = OwnerView {
                members: members.into_iter().zip(times).collect(),
                ..OwnerView::default()
            };

            let candidates = view.candidates(&HandlerConditions::default(), &event);
            for (quorum, wanted) in [(Quorum::None, owners), (Quorum::Majority, with_majority)] {
                let found: BTreeSet<&str> = (0..100)
                    .filter_map(|job| owner(&job.to_string(), &candidates, quorum).ok())
                    .collect();
                assert_eq!(
                    found.into_iter().collect::<String>(),
                    wanted,
                    "{changed_at:?} {of} {quorum:?}"
                );
            }
        }
    }

    #[test]
    fn member_that_has_just_left_does_not_count_against_the_quorum_for_a_join() {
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
        let view = OwnerView {
            members: members.into(),
            ..OwnerView::default()
        };
        let join = Event::Member {
            kind: MemberEventKind::Join,
            members: vec![member("new", Alive)],
        };
        let spec = HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();

        assert_matches!(view.owner("new", &spec, &join, None), Owner::Other(_));
    }

    #[test]
    fn owner_that_has_left_does_not_count_against_its_successors_quorum() {
        let spec = HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();
        for (status, expected) in [
            (MemberStatus::Left, Owner::Me),
            (MemberStatus::Alive, Owner::Nobody),
        ] {
            let view = view(&[("a", MemberStatus::Alive), ("b", status)]);
            assert_eq!(view.owner("a", &spec, &user_event(1), Some("b")), expected);
        }
    }

    /// Both members are leaving, which `would_own` ignores.
    #[test]
    fn only_a_member_that_matches_the_at_condition_can_be_the_owner() {
        let spec = HandlerSpec::parse(r#"{"command": "job", "at": "db=1"}"#, Shell::System).unwrap();
        for (tagged, owner, other) in [(0, "a", "b"), (1, "b", "a")] {
            let mut view = view(&[("a", MemberStatus::Leaving), ("b", MemberStatus::Leaving)]);
            let tags = &mut Arc::make_mut(&mut view.members[tagged].0).tags;
            tags.insert("db".to_owned(), "1".to_owned());
            assert!(view.would_own(owner, &spec, &user_event(1)));
            assert!(!view.would_own(other, &spec, &user_event(1)));
        }
    }

    #[test]
    fn owners_of_superseded_events_do_not_accumulate() {
        let mut owners = OwnersAtArrival::default();
        for ltime in 1..10 {
            owners.record(&user_event(ltime), Owner::Me);
        }
        assert_eq!(owners.0.len(), 1);
    }
}
