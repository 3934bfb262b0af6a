//! Provides the members and the events of the node to servers and templates.
//!
//! With the members, the driver reports why the list may be incomplete, for example before the first join or
//! during a network partition. Which of these reasons count depends on the consumer, a [`User`].

use std::cell::LazyCell;
use std::sync::Arc;

use crate::daemon::{Agent, event_loop};
use crate::events::hub::Subscription;
use crate::events::source::{ListTrust, MemberDetails, MemberSource, View};
use fyrd_core::node::Node;
use fyrd_core::serf::Member;
use fyrd_runtime::members::list_trust::{State, User};
use fyrd_runtime::members::unlisted_failed_members;

impl MemberSource for Agent {
    async fn view(&self, known: Option<u64>) -> Option<View> {
        let read = self.0.driver.read_with_list_trust(move |node| {
            let version = node.members_version();
            let list = || (node.members(), node.nearby(), node.unconfirmed_failures());
            (version, (known != Some(version)).then(list).unwrap_or_default())
        });
        let (outlook, (version, (members, nearby, unconfirmed))) = read.await.ok()?;

        Some(View {
            local_name: self.0.name.clone(),
            version,
            members,
            local_addrs: nearby,
            unconfirmed_failures: unconfirmed,
            trust: if outlook
                .blocking_states(User::Dns)
                .any(|(state, _)| state.awaits_first_peer())
            {
                ListTrust::NotJoined
            } else if !outlook.allows(User::Dns) {
                ListTrust::Isolated
            } else if outlook.explain(State::Minority).is_some() {
                ListTrust::Minority
            } else {
                ListTrust::Full
            },
            warnings: outlook.warnings(User::Http),
            owner_warnings: outlook.warnings(User::Owner),
            render_blocked_reason: Some(outlook.warnings(User::Templates).join("; "))
                .filter(|why| !why.is_empty()),
        })
    }

    async fn details(&self, names: Vec<Arc<str>>) -> Option<Vec<MemberDetails>> {
        let me: Arc<str> = self.0.name.as_str().into();
        let read = move |node: &Node| {
            let inherited = LazyCell::new(|| node.inherited_failures());
            let failed_at = |name: &Arc<str>| {
                let found = inherited.binary_search_by(|(member, _)| member.name.cmp(name));
                Some(inherited.get(found.ok()?)?.1)
            };
            let names = names.iter().chain([&me]);
            let details = names.map(|name| MemberDetails {
                since: node.since(name).or_else(|| failed_at(name)),
                coordinate: node.coordinate(name),
            });
            details.collect()
        };
        self.0.driver.read(read).await.ok()
    }

    async fn inherited_failures(&self) -> Vec<Arc<Member>> {
        self.0
            .driver
            .read(unlisted_failed_members)
            .await
            .unwrap_or_default()
    }

    async fn events(&self) -> Option<Subscription> {
        self.0
            .driver
            .subscribe(event_loop::EVENT_QUEUE_CAPACITY)
            .await
            .ok()
    }
}
