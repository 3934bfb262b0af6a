//! Event streams, which send a client the agent's events that match its filters.

use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::RPC_QUEUED_RECORDS_MAX;
use super::members::rpc_member;
use super::outbox::{RecordBatch, Reply};
use super::pending::PendingQueries;
use crate::events::filter::{self, EventFilter};
use crate::events::hub::Subscription;
use crate::listen::LossCounter;
use crate::rpc::types::{EventRecord, MemberEventRecord, QueryEventRecord, UserEventRecord};
use fyrd_core::serf::Event;
use fyrd_runtime::queue;

/// Sends the events that match the filters until the client stops the stream.
pub(super) async fn relay(
    events: Subscription,
    filters: Vec<EventFilter>,
    mut stopped: oneshot::Receiver<()>,
    reply: Reply,
    pending: Rc<PendingQueries>,
    loss: Rc<LossCounter>,
) {
    let (matching, mut waiting) = queue::bounded(RPC_QUEUED_RECORDS_MAX);
    let sending = async {
        while let Some(event) = next(&mut waiting, &mut stopped).await {
            let record = |event: Arc<Event>| event_record(&event, &pending);
            let Ok(records) = RecordBatch::gather(reply.seq, event, || waiting.try_recv().ok(), record)
            else {
                break;
            };
            let lost = || waiting.take_lost();
            if reply.outbox.send(records, lost, &loss).await.is_err() {
                break;
            }
        }
        // Closing the queue also ends `filter_events`.
        waiting.close();
    };

    tokio::join!(filter_events(events, &filters, matching), sending);
}

/// Takes events as they come, even if the client is slow, and queues the events that match.
async fn filter_events(
    mut events: Subscription,
    filters: &[EventFilter],
    matching: queue::Sender<Arc<Event>>,
) {
    loop {
        let event = tokio::select! {
            biased;
            event = events.recv() => event,
            () = matching.closed() => return,
        };
        let Some(event) = event else { return };
        matching.add_lost(events.take_lost());
        if filters.iter().any(|filter| filter.matches(&event)) {
            matching.offer(event);
        }
    }
}

/// Waits for the next event. `None` once the client stops the stream.
async fn next(
    waiting: &mut queue::Receiver<Arc<Event>>,
    stopped: &mut oneshot::Receiver<()>,
) -> Option<Arc<Event>> {
    tokio::select! {
        biased;
        _ = stopped => None,
        event = waiting.recv() => event,
    }
}

fn event_record(event: &Event, pending: &PendingQueries) -> EventRecord {
    match event {
        Event::Member { kind, members } => EventRecord::Member(MemberEventRecord {
            event: kind.as_str().to_owned(),
            members: members.iter().map(|member| rpc_member(member)).collect(),
        }),
        // This event only reaches clients that ask for it by name, and they know its form.
        Event::Isolation { .. } => EventRecord::Member(MemberEventRecord {
            event: filter::event_kind_name(event).to_owned(),
            members: Vec::new(),
        }),
        Event::User {
            ltime,
            name,
            payload,
            coalesce,
            ..
        } => EventRecord::User(UserEventRecord {
            coalesce: *coalesce,
            event: "user".to_owned(),
            l_time: *ltime,
            name: name.clone(),
            payload: payload.clone(),
        }),
        Event::Query {
            ltime,
            id,
            name,
            payload,
            ..
        } => EventRecord::Query(QueryEventRecord {
            event: "query".to_owned(),
            id: pending.register((*ltime, *id)),
            l_time: *ltime,
            name: name.clone(),
            payload: payload.clone(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::MemberEventKind;

    #[test]
    fn stream_filters_select_events_by_kind_and_name() {
        let member = |kind| Event::Member {
            kind,
            members: Vec::new(),
        };
        let user = |name: &str| Event::User {
            ltime: 1,
            name: name.to_owned(),
            payload: Vec::new(),
            coalesce: false,
            origin: Default::default(),
        };
        let query = |name: &str| Event::Query {
            ltime: 1,
            id: 1,
            name: name.to_owned(),
            payload: Vec::new(),
            source: String::new(),
        };
        let events = [
            member(MemberEventKind::Join),
            member(MemberEventKind::Reap),
            user("a"),
            user("b"),
            query("a"),
            query("b"),
        ];

        for (filters, expected) in [
            ("", [1, 1, 1, 1, 1, 1]),
            ("*", [1, 1, 1, 1, 1, 1]),
            ("member-join", [1, 0, 0, 0, 0, 0]),
            ("member-reap,query:b", [0, 1, 0, 0, 0, 1]),
            ("user", [0, 0, 1, 1, 0, 0]),
            ("user:b", [0, 0, 0, 1, 0, 0]),
            ("query:", [0, 0, 0, 0, 1, 1]),
        ] {
            let filters = EventFilter::parse_list(filters);
            let passes = |event| u8::from(filters.iter().any(|filter| filter.matches(event)));
            assert_eq!(events.each_ref().map(passes), expected, "{filters:?}");
        }
    }

    #[tokio::test]
    async fn filtered_out_events_do_not_fill_the_queue() {
        let hub = crate::events::hub::Hub::default();
        let event = |name: &str| {
            Arc::new(Event::User {
                ltime: 1,
                name: name.to_owned(),
                payload: Vec::new(),
                coalesce: false,
                origin: Default::default(),
            })
        };
        let (matching, mut waiting) = queue::bounded(2);
        let filters = EventFilter::parse_list("user:a");
        let filtering = filter_events(hub.subscribe(4), &filters, matching);

        let publishing = async {
            for _ in 0..100 {
                hub.publish(&event("b"));
                tokio::task::yield_now().await;
            }
            for _ in 0..3 {
                hub.publish(&event("a"));
                tokio::task::yield_now().await;
            }
            // The last event overflows the queue. Give the filter task time to count the loss.
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            waiting.close();
        };
        tokio::join!(filtering, publishing);

        let mut found = Vec::new();
        while let Some(event) = waiting.recv().await {
            found.push(event);
        }
        assert_eq!((found, waiting.take_lost()), (vec![event("a"), event("a")], 1));
    }
}
