//! Provides the members and the events of the node to servers and templates.

use std::sync::Arc;

use super::partial_view::Outlook;
use super::{Agent, event_loop};
use crate::events::hub::Subscription;
use crate::events::source::{Details, Source, View};
use fyrd_core::node::Node;
use fyrd_core::serf::Member;
use fyrd_runtime::members::inherited;

impl Source for Agent {
    async fn view(&self, known: Option<u64>) -> Option<View> {
        let read = self.0.driver.read(move |node| {
            let version = node.members_version();
            let list = (known != Some(version)).then(|| (node.members(), node.nearby()));
            (
                Outlook::of(node),
                node.status_of(node.local_name()),
                version,
                list.unwrap_or_default(),
            )
        });
        let (outlook, status, version, (members, nearby)) = read.await.ok()?;
        let run = &self.0.this_run;
        Some(View {
            me: self.0.name.clone(),
            version,
            members,
            nearby,
            trust: outlook.trust(run),
            doubts: outlook.doubts(run),
            unwritable: outlook.unwritable(run, status),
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
        self.0.driver.subscribe(event_loop::EVENT_QUEUE).await.ok()
    }
}
