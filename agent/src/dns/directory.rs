//! Keeps the list of live members for the DNS server. It asks the agent at most ten times a second,
//! regardless of the number of clients.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::events::hub::Subscription;
use crate::events::source::{ListTrust, MemberSource, View};
use fyrd_core::serf::{Event, Member, MemberStatus};

/// The age up to which a list of members serves for answers. Clients may cache an answer for a second and more, so this
/// delay does not matter, and a flood of questions asks the agent only ten times a second.
const CACHE_MAX_AGE: Duration = Duration::from_millis(100);

/// Keeps the list of live members.
#[derive(Debug)]
pub(super) struct MemberCache<S> {
    source: S,
    cached: RefCell<CachedList>,
}

#[derive(Debug, Default)]
struct CachedList {
    live: Rc<[Arc<Member>]>,
    /// The version of `live`.
    version: Option<u64>,
    trust: ListTrust,
    refreshed_at: Option<Instant>,
}

/// The members from which the server answers a question.
#[derive(Debug)]
pub(super) struct KnownMembers {
    /// The live members; `None` if this host does not know them.
    pub(super) live: Option<Rc<[Arc<Member>]>>,
    /// True while this host is isolated or in a minority partition, so that it may have missed changes.
    pub(super) may_be_stale: bool,
}

impl<S: MemberSource> MemberCache<S> {
    pub(super) fn new(source: S) -> MemberCache<S> {
        MemberCache {
            source,
            cached: RefCell::default(),
        }
    }

    /// The members as of at most [`CACHE_MAX_AGE`] ago.
    pub(super) async fn known(&self) -> KnownMembers {
        self.known_at(Instant::now()).await
    }

    async fn known_at(&self, now: Instant) -> KnownMembers {
        let refreshed_at = self.cached.borrow().refreshed_at;
        if refreshed_at.is_none_or(|refreshed_at| now.duration_since(refreshed_at) >= CACHE_MAX_AGE) {
            self.refresh(now).await;
        }
        let cached = self.cached.borrow();
        KnownMembers {
            live: (cached.trust != ListTrust::NotJoined).then(|| Rc::clone(&cached.live)),
            may_be_stale: matches!(cached.trust, ListTrust::Isolated | ListTrust::Minority),
        }
    }

    /// Refreshes the list when isolation begins or ends, because there may be no query at that moment.
    pub(super) async fn watch(self: Rc<Self>, mut events: Subscription) {
        while let Some(event) = events.recv().await {
            if matches!(*event, Event::Isolation { .. }) {
                self.refresh(Instant::now()).await;
            }
        }
    }

    async fn refresh(&self, now: Instant) {
        let version = self.cached.borrow().version;
        // While the agent shuts down, the last list stays in use until the sockets are closed.
        if let Some(view) = self.source.view(version).await {
            self.cached.borrow_mut().update(view, now);
        }
    }
}

impl CachedList {
    /// Applies the agent's view. While this host is isolated, the list stays as it was when the isolation began.
    fn update(&mut self, mut view: View, now: Instant) {
        let stays_isolated = (self.trust, view.trust) == (ListTrust::Isolated, ListTrust::Isolated);
        if self.version != Some(view.version) && !stays_isolated {
            let mut live = view.take_for_routing();
            live.retain(|member| member.status == MemberStatus::Alive);
            self.live = live.into();
            self.version = Some(view.version);
        }
        self.trust = view.trust;
        self.refreshed_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::dns::names::tests::member;
    use crate::events::source::MemberDetails;

    /// An agent whose member count equals its version.
    #[derive(Clone, Debug, Default)]
    struct FakeAgent {
        version: Rc<Cell<u64>>,
        trust: Rc<Cell<ListTrust>>,
        lists_built: Rc<Cell<u32>>,
    }

    impl MemberSource for FakeAgent {
        async fn view(&self, known: Option<u64>) -> Option<View> {
            let version = self.version.get();
            let mut members = Vec::new();
            if known != Some(version) {
                self.lists_built.set(self.lists_built.get() + 1);
                members.extend((0..version).map(|number| member(&format!("{number},10.0.0.1"))));
            }
            Some(View {
                trust: self.trust.get(),
                version,
                members,
                ..View::default()
            })
        }

        async fn details(&self, _: Vec<Arc<str>>) -> Option<Vec<MemberDetails>> {
            None
        }

        async fn events(&self) -> Option<Subscription> {
            None
        }
    }

    /// The member count, and whether it may be stale, at `times` multiples of [`CACHE_MAX_AGE`] after `start`.
    async fn count(cache: &MemberCache<FakeAgent>, (start, times): (Instant, u32)) -> Option<(usize, bool)> {
        let known = cache.known_at(start + times * CACHE_MAX_AGE).await;
        Some((known.live?.len(), known.may_be_stale))
    }

    #[tokio::test]
    async fn the_cached_member_list_is_unknown_before_the_join_and_frozen_during_isolation() {
        let agent = FakeAgent::default();
        let cache = MemberCache::new(agent.clone());
        let start = Instant::now();

        for (time, (version, trust, known)) in (0..).zip([
            (1, ListTrust::NotJoined, None),
            (1, ListTrust::Full, Some((1, false))),
            (3, ListTrust::Full, Some((3, false))),
            (3, ListTrust::Isolated, Some((3, true))),
            (0, ListTrust::Isolated, Some((3, true))),
            (4, ListTrust::Minority, Some((4, true))),
            (0, ListTrust::Full, Some((0, false))),
        ]) {
            agent.version.set(version);
            agent.trust.set(trust);
            assert_eq!(count(&cache, (start, time)).await, known, "step {time}");
        }
    }

    #[tokio::test]
    async fn queries_do_not_rebuild_an_unchanged_list() {
        let agent = FakeAgent::default();
        agent.trust.set(ListTrust::Full);
        agent.version.set(2);
        let cache = MemberCache::new(agent.clone());
        let start = Instant::now();

        for time in 0..1000 {
            assert_eq!(count(&cache, (start, time)).await, Some((2, false)));
        }
        assert_eq!(agent.lists_built.get(), 1);

        // A question soon after the last read does not ask the agent.
        agent.version.set(3);
        for _ in 0..1000 {
            assert_eq!(count(&cache, (start, 999)).await, Some((2, false)));
        }
        assert_eq!(count(&cache, (start, 1000)).await, Some((3, false)));
    }
}
