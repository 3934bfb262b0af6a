//! Converts RPC query requests to the node's parameters, and the replies to records.

use std::rc::Rc;
use std::time::Duration;

use super::outbox::{RecordBatch, Reply};
use crate::listen::LossCounter;
use crate::rpc::types::{QueryRecord, QueryRecordKind, QueryRequest};
use fyrd_core::serf::{INTERNAL_PREFIX, PING_QUERY, QueryParams};
use fyrd_runtime::driver::{QueryReplies, QueryReply};
use fyrd_runtime::problem::Problem;

/// Sends the answers to a query to the client. The last record says that the query is over. Serf's clients do not know
/// statuses, so only a client that `wants_reasons` gets them.
pub(super) async fn relay(
    mut answers: QueryReplies,
    wants_reasons: bool,
    reply: Reply,
    loss: Rc<LossCounter>,
) {
    let is_wanted = |update: &QueryReply| wants_reasons || !matches!(update, QueryReply::Status(_));
    let mut last = false;
    while !last {
        let update = answers.recv().await;
        if !update.as_ref().is_none_or(is_wanted) {
            continue;
        }
        last = update.is_none();

        let next = || {
            std::iter::from_fn(|| answers.try_recv().ok())
                .find(is_wanted)
                .map(Some)
        };
        let Ok(records) = RecordBatch::gather(reply.seq, update, next, record) else {
            return;
        };
        let sent = reply.outbox.send(records, || answers.take_lost(), &loss).await;
        last |= sent.is_err();
    }
}

/// Converts a client's request into the parameters of a query. The ping is the only internal query that
/// clients may send.
///
/// A timeout of zero or less means the default for the cluster's size. With a negative timeout, Serf would
/// end the query at once and send records without a sender.
pub(super) fn params(request: QueryRequest) -> Result<QueryParams, Problem> {
    let is_ping = request.name == PING_QUERY && request.payload.is_empty();
    if request.name.starts_with(INTERNAL_PREFIX) && !is_ping {
        return Err(format!("Queries cannot contain the '{INTERNAL_PREFIX}' prefix").into());
    }
    let timeout = u64::try_from(request.timeout).unwrap_or(0);
    Ok(QueryParams {
        name: request.name,
        payload: request.payload,
        filter_nodes: request.filter_nodes,
        filter_tags: request.filter_tags,
        request_ack: request.request_ack,
        relay_factor: request.relay_factor,
        timeout: (timeout > 0).then(|| Duration::from_nanos(timeout)),
    })
}

fn record(update: Option<QueryReply>) -> QueryRecord {
    let (kind, from, payload) = match update {
        Some(QueryReply::Ack { from }) => (QueryRecordKind::Ack, from, Vec::new()),
        Some(QueryReply::Response { from, payload }) => (QueryRecordKind::Response, from, payload),
        Some(QueryReply::Status(status)) => {
            let kind = if status.is_final {
                QueryRecordKind::Finished
            } else {
                QueryRecordKind::Pending
            };
            (kind, status.from, status.reason.to_string().into_bytes())
        }
        None => (QueryRecordKind::Done, String::new(), Vec::new()),
    };
    QueryRecord {
        from,
        payload,
        r#type: kind,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_and_negative_timeouts_mean_the_default() {
        for (timeout, expected) in [
            (0, None),
            (-1, None),
            (i64::MIN, None),
            (1, Some(Duration::from_nanos(1))),
            (700_000_000, Some(Duration::from_millis(700))),
        ] {
            let request = QueryRequest {
                timeout,
                ..QueryRequest::default()
            };
            assert_eq!(params(request).unwrap().timeout, expected, "{timeout}");
        }
    }
}
