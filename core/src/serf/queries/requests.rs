//! Sends requests to single members, and routes each received query to the component that answers it. A
//! [`Request`] is the payload of the query `_serf_ping`.

use std::sync::Arc;

use super::own::QueryOwner;
use crate::serf::Serf;
use crate::serf::broadcasts::wrap_encoded;
use crate::serf::responses::PING_QUERY;
use crate::serf::types::{Effect, Outgoing, QueryKey, QueryParams};
use crate::time::Time;
use crate::wire::ext::{FLAG_HOST_KEYS, Request};
use crate::wire::{FLAG_NO_BROADCAST, Query};

impl Serf {
    /// Sends a request directly to one member, as a ping query with a payload.
    ///
    /// # Errors
    /// The same as those of [`Serf::query`], and if the member is unknown, has failed or has left.
    pub(crate) fn send_request(
        &mut self,
        now: Time,
        member: &str,
        payload: Vec<u8>,
    ) -> Result<QueryKey, String> {
        let params = QueryParams {
            name: PING_QUERY.to_owned(),
            payload,
            request_ack: true,
            ..QueryParams::default()
        };
        self.query_member(now, member, params, QueryOwner::User)
    }

    /// Sends a query directly to one member. `owner` decides how it is retried, and who receives the
    /// response.
    pub(crate) fn query_member(
        &mut self,
        now: Time,
        member: &str,
        mut params: QueryParams,
        owner: QueryOwner,
    ) -> Result<QueryKey, String> {
        let here = self.members.find(member).filter(|(_, entry)| !entry.is_gone());
        let (_, entry) = here.ok_or_else(|| format!("'{member}' is not a live member"))?;
        let to = Arc::clone(&entry.facts);
        params.filter_nodes = vec![member.to_owned()];
        self.start_query(now, &params, owner, Some(&to))
    }

    /// Handles a query of a peer, which was decoded from `bytes`.
    pub(in crate::serf) fn handle_query(&mut self, query: &Query<'_>, bytes: &[u8]) {
        let cx = &mut self.cx;
        let members = &self.members;
        let request = (query.name == PING_QUERY).then(|| Request::decode(query.payload));
        let is_direct = query.flags & FLAG_NO_BROADCAST != 0;
        let exchange = if is_direct {
            self.keys.host_key_exchange.as_mut()
        } else {
            None
        };
        let recipient: fn(Effect) -> Outgoing = match (request.flatten(), exchange) {
            (Some(Request::Challenge | Request::Key(_) | Request::Step(_)), _) => Outgoing::Keys,
            (Some(Request::HostKeys(body)), Some(exchange)) => {
                exchange.handle_statements(cx, members, query, body);
                return;
            }
            (Some(Request::Report), Some(exchange)) if query.flags & FLAG_HOST_KEYS != 0 => {
                exchange.answer_key_request(cx, members, query);
                return;
            }
            (Some(Request::Report | Request::Results(_) | Request::HostKeys(_)) | None, _) => {
                Outgoing::Effect
            }
        };
        if self
            .queries
            .handle(cx, members, &mut self.keys, query, bytes, recipient)
            && !cx.key_restriction.blocks(bytes)
        {
            cx.broadcasts.queries.push(None, wrap_encoded(bytes), None);
        }
        self.queries.sync_clocks(cx);
    }
}
