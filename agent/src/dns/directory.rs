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
const DNS_FRESH: Duration = Duration::from_millis(100);

/// Keeps the list of live members.
#[derive(Debug)]
pub(super) struct Directory<S> {
    source: S,
    kept: RefCell<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    living: Rc<[Arc<Member>]>,
    /// The version of `living`.
    version: Option<u64>,
    trust: ListTrust,
    asked: Option<Instant>,
}

/// The members from which the server answers a question.
#[derive(Debug)]
pub(super) struct Known {
    /// The live members; `None` if this host does not know them.
    pub(super) living: Option<Rc<[Arc<Member>]>>,
    /// True while this host is cut off. Members may have come or gone since it was cut off.
    pub(super) may_be_old: bool,
}

impl<S: MemberSource> Directory<S> {
    pub(super) fn new(source: S) -> Directory<S> {
        Directory {
            source,
            kept: RefCell::default(),
        }
    }

    /// The members as of at most [`DNS_FRESH`] ago.
    pub(super) async fn known(&self) -> Known {
        self.known_at(Instant::now()).await
    }

    async fn known_at(&self, now: Instant) -> Known {
        let asked = self.kept.borrow().asked;
        if asked.is_none_or(|asked| now.duration_since(asked) >= DNS_FRESH) {
            self.ask(now).await;
        }
        let kept = self.kept.borrow();
        Known {
            living: (kept.trust != ListTrust::NotJoined).then(|| Rc::clone(&kept.living)),
            may_be_old: matches!(kept.trust, ListTrust::Isolated | ListTrust::Minority),
        }
    }

    /// Reads the members when an isolation begins or ends, because perhaps no client asks at that time.
    pub(super) async fn watch(self: Rc<Self>, mut events: Subscription) {
        while let Some(event) = events.recv().await {
            if matches!(*event, Event::Isolation { .. }) {
                self.ask(Instant::now()).await;
            }
        }
    }

    async fn ask(&self, now: Instant) {
        let version = self.kept.borrow().version;
        // While the agent shuts down, the last list stays in use until the sockets are closed.
        if let Some(view) = self.source.view(version).await {
            self.kept.borrow_mut().take(view, now);
        }
    }
}

impl Kept {
    /// Takes in the agent's view. While this host is cut off, the list keeps the members of the moment at
    /// which the cut began.
    fn take(&mut self, mut view: View, now: Instant) {
        let stays_cut_off = (self.trust, view.trust) == (ListTrust::Isolated, ListTrust::Isolated);
        if self.version != Some(view.version) && !stays_cut_off {
            let mut living = view.take_for_routing();
            living.retain(|member| member.status == MemberStatus::Alive);
            self.living = living.into();
            self.version = Some(view.version);
        }
        self.trust = view.trust;
        self.asked = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::dns::names::tests::member;
    use crate::events::source::MemberDetails;

    /// An agent that knows one member for each change.
    #[derive(Clone, Debug, Default)]
    struct Fake {
        version: Rc<Cell<u64>>,
        trust: Rc<Cell<ListTrust>>,
        lists: Rc<Cell<u32>>,
    }

    impl MemberSource for Fake {
        async fn view(&self, known: Option<u64>) -> Option<View> {
            let version = self.version.get();
            let mut members = Vec::new();
            if known != Some(version) {
                self.lists.set(self.lists.get() + 1);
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

    /// The number of known members after each of these multiples of [`DNS_FRESH`].
    async fn count(directory: &Directory<Fake>, (start, times): (Instant, u32)) -> Option<(usize, bool)> {
        let known = directory.known_at(start + times * DNS_FRESH).await;
        Some((known.living?.len(), known.may_be_old))
    }

    #[tokio::test]
    async fn members_are_unknown_then_current_then_those_of_before_the_cut() {
        let agent = Fake::default();
        let directory = Directory::new(agent.clone());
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
            assert_eq!(count(&directory, (start, time)).await, known, "step {time}");
        }
    }

    #[tokio::test]
    async fn questions_cost_no_list_while_nothing_changes() {
        let agent = Fake::default();
        agent.trust.set(ListTrust::Full);
        agent.version.set(2);
        let directory = Directory::new(agent.clone());
        let start = Instant::now();
        for time in 0..1000 {
            assert_eq!(count(&directory, (start, time)).await, Some((2, false)));
        }
        assert_eq!(agent.lists.get(), 1);
        // A question soon after the last read does not ask the agent.
        agent.version.set(3);
        for _ in 0..1000 {
            assert_eq!(count(&directory, (start, 999)).await, Some((2, false)));
        }
        assert_eq!(count(&directory, (start, 1000)).await, Some((3, false)));
    }
}
