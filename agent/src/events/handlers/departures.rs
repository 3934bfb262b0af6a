//! The stored form of a queued run for a *departure*: the leave, failure or reap of other members. Joins and
//! updates need none, because a restarted agent reports every live member as a join.
//!
//! The entry has the kind of the event as its name, and the members as its payload. A suffix on the handler's
//! digest marks it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::events::coalesce::DEPARTURES;
use fyrd_core::serf::{Event, Member, MemberStatus, RawAddr, Tags};
use fyrd_runtime::snapshot::{HandlerId, HandlerIdentity, Payload, Run, Stage};

const DIGEST_SUFFIX: &[u8] = b"departure";

/// The placeholder for the Lamport time in a stored run whose event is not a user event.
pub(super) const NO_LTIME: u64 = 0;

/// The fields of a member that a script gets as its input.
#[derive(Serialize, Deserialize)]
struct StoredMember {
    name: String,
    #[serde(with = "serde_bytes")]
    addr: Vec<u8>,
    tags: Tags,
}

/// True if the event is the leave, failure or reap of members.
pub(crate) fn is_departure(event: &Event) -> bool {
    matches!(event, Event::Member { kind, .. } if DEPARTURES.contains(kind))
}

/// Splits this host's own leave off a departure that coalescing has merged it with. The own leave must run
/// before the agent exits, and the rest after the restart. Any other event stays whole.
pub(super) fn split_off_own(event: Arc<Event>, own_name: &str) -> Vec<Arc<Event>> {
    if is_departure(&event)
        && let Event::Member { kind, members } = &*event
    {
        let (own, others): (Vec<_>, Vec<_>) = members
            .iter()
            .cloned()
            .partition(|member| *member.name == *own_name);
        if !own.is_empty() && !others.is_empty() {
            let part = |members| Arc::new(Event::Member { kind: *kind, members });
            return vec![part(others), part(own)];
        }
    }
    vec![event]
}

/// The snapshot entry of a queued run. `None` unless the event is a departure of other members.
pub(super) fn encode(handler: &HandlerId, event: &Event, own_name: &str) -> Option<Run> {
    let Event::Member { kind, members } = event else {
        return None;
    };
    let is_own = |member: &Arc<Member>| *member.name == *own_name;
    if !is_departure(event) || members.iter().any(is_own) {
        return None;
    }

    let stored = |member: &Arc<Member>| StoredMember {
        name: member.name.to_string(),
        addr: member.addr.as_bytes().to_vec(),
        tags: member.tags.clone(),
    };
    let members: Vec<_> = members.iter().map(stored).collect();
    Some(Run {
        handler: Some(Arc::new(HandlerIdentity {
            digest: [&handler.digest[..], DIGEST_SUFFIX].concat(),
            label: handler.label.clone(),
        })),
        stage: Stage::Waiting,
        ltime: NO_LTIME,
        name: kind.as_str().to_owned(),
        payload: Payload::Owned(rmp_serde::to_vec_named(&members).ok()?),
        origin: None,
    })
}

/// The handler and the event of an entry from [`encode`]. `None` for any other entry.
pub(super) fn decode(run: &Run) -> Option<(HandlerId, Event)> {
    let marked = run.handler.as_ref()?;
    let handler = Arc::new(HandlerIdentity {
        digest: marked.digest.strip_suffix(DIGEST_SUFFIX)?.to_vec(),
        label: marked.label.clone(),
    });
    let kind = DEPARTURES.into_iter().find(|kind| kind.as_str() == run.name)?;

    // Scripts see only the stored fields, so the others are placeholders.
    let restored = |member: StoredMember| {
        Some(Arc::new(Member {
            name: member.name.into(),
            addr: RawAddr::from_bytes(&member.addr)?,
            port: 0,
            tags: member.tags,
            status: MemberStatus::Left,
            protocol: [0; 3],
            delegate: [0; 3],
        }))
    };
    let members: Vec<StoredMember> = rmp_serde::from_slice(&run.payload).ok()?;
    let members = members.into_iter().map(restored).collect::<Option<_>>()?;
    Some((handler, Event::Member { kind, members }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::environment::{standard_input, variables};
    use fyrd_core::serf::MemberEventKind::{self, Leave};

    fn event(kind: MemberEventKind, names: &[&str]) -> Arc<Event> {
        let member = |name: &&str| Member {
            name: (*name).into(),
            addr: RawAddr::mapped("fd00::2".parse().unwrap()),
            port: 7946,
            tags: Tags::from([("role".to_owned(), "w\teb,=".to_owned())]),
            status: MemberStatus::Left,
            protocol: [1, 5, 2],
            delegate: [2, 5, 5],
        };
        let members = names.iter().map(member).map(Arc::new).collect();
        Arc::new(Event::Member { kind, members })
    }

    fn handler() -> HandlerId {
        Arc::new(HandlerIdentity {
            digest: vec![7; 32],
            label: "*=notify".to_owned(),
        })
    }

    #[test]
    fn a_stored_departure_gives_its_script_the_same_input_and_variables() {
        let seen = |event: &Event| {
            (
                standard_input(event),
                variables(event, "a", &Tags::new(), Default::default()),
            )
        };
        for kind in DEPARTURES {
            let event = event(kind, &["b", "c\n"]);
            let run = encode(&handler(), &event, "a").unwrap();
            assert_ne!(run.handler.as_ref().unwrap().digest, handler().digest);

            let (found, resumed) = decode(&run).unwrap();
            assert_eq!((found, seen(&resumed)), (handler(), seen(&event)));
        }
    }

    #[test]
    fn joins_updates_and_the_own_leave_are_not_stored() {
        for (kind, name) in [
            (MemberEventKind::Join, "b"),
            (MemberEventKind::Update, "b"),
            (Leave, "a"),
        ] {
            assert_eq!(encode(&handler(), &event(kind, &[name]), "a"), None, "{kind:?}");
        }
    }

    #[test]
    fn a_user_event_with_the_name_and_payload_of_a_departure_is_not_one() {
        let mut run = encode(&handler(), &event(Leave, &["b"]), "a").unwrap();
        run.handler = Some(handler());
        assert_eq!(decode(&run), None);
    }

    #[test]
    fn only_a_departure_with_this_host_and_others_is_split() {
        assert_eq!(
            split_off_own(event(Leave, &["b", "a", "c"]), "a"),
            [event(Leave, &["b", "c"]), event(Leave, &["a"])]
        );
        for whole in [
            event(Leave, &["a"]),
            event(Leave, &["b", "c"]),
            event(MemberEventKind::Join, &["a", "b"]),
        ] {
            assert_eq!(split_off_own(Arc::clone(&whole), "a"), [whole]);
        }
    }
}
