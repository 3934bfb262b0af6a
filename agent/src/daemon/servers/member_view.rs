//! Provides the members and the events of the node to servers and templates.

use std::sync::Arc;

use crate::daemon::{Agent, event_loop};
use crate::events::hub::Subscription;
use crate::events::source::{Details, Source, Trust, View};
use fyrd_core::node::Node;
use fyrd_core::serf::Member;
use fyrd_runtime::members::inherited;
use fyrd_runtime::members::outlook::{State, User};

impl Source for Agent {
    async fn view(&self, known: Option<u64>) -> Option<View> {
        let read = self.0.driver.read_outlook(move |node| {
            let version = node.members_version();
            let list = || (node.members(), node.nearby(), node.unconfirmed_failures());
            (version, (known != Some(version)).then(list).unwrap_or_default())
        });
        let (outlook, (version, (members, nearby, unconfirmed))) = read.await.ok()?;
        Some(View {
            me: self.0.name.clone(),
            version,
            members,
            nearby,
            unconfirmed,
            trust: if outlook.objections(User::Dns).any(|(state, _)| state.is_unmet()) {
                Trust::Unmet
            } else if !outlook.allows(User::Dns) {
                Trust::CutOff
            } else if outlook.explain(State::Minority).is_some() {
                Trust::Minority
            } else {
                Trust::Full
            },
            doubts: outlook.doubts(User::Http),
            owner_doubts: outlook.doubts(User::Owner),
            unwritable: Some(outlook.doubts(User::Templates).join("; ")).filter(|why| !why.is_empty()),
        })
    }

    async fn details(&self, names: Vec<Arc<str>>) -> Option<Vec<Details>> {
        let me: Arc<str> = self.0.name.as_str().into();
        let read = move |node: &Node| {
            let names = names.iter().chain([&me]);
            let details = names.map(|name| Details {
                since: node.since(name),
                coordinate: node.coordinate(name),
            });
            details.collect()
        };
        self.0.driver.read(read).await.ok()
    }

    async fn inherited_failures(&self) -> Vec<Arc<Member>> {
        self.0.driver.read(inherited).await.unwrap_or_default()
    }

    async fn events(&self) -> Option<Subscription> {
        self.0
            .driver
            .subscribe(event_loop::EVENT_QUEUE_CAPACITY)
            .await
            .ok()
    }
}
