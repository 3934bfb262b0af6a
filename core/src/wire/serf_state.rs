//! Serf's part of a push/pull, and the member of a conflict answer
//! (docs/internals/protocol.md#b4-state-in-a-pushpull).

use super::forms::{Address, Name, PEER_NAME_MAX};
use super::install_state::InstallState;
use super::kind::serf as kind;
use super::tags::TAGS_MAX;
use crate::msgpack::{
    Fault, FieldCodec, List, Nested, NonEmpty, OmitEmpty, OrNil, Pairs, Plain, Reader, Table, Writer, table,
};

/// The number of nodes in a push/pull. This is the limit of recent memberlist releases.
pub const PUSH_PULL_NODES_MAX: usize = 1 << 20;

/// The number of slots in the event ring of a push/pull. Serf sends 512; a program that uses its library may
/// configure more.
const EVENT_RING_MAX: usize = 1 << 16;

/// The number of user events in the ring of a push/pull, over all its slots. Several events may have the same
/// Lamport time.
pub const RING_EVENTS_MAX: usize = 1 << 17;

table! {
    /// Serf's part of a push/pull. Empty lists are written as empty, not as nil.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct PushPullState<'a>, "serf push/pull", kind::PUSH_PULL {
        /// The event clock.
        3 EventLTime: Plain => pub event_ltime: u64,
        /// The sender's ring of recent events. Nil slots are kept, so that the state is encoded again byte
        /// for byte.
        4 Events: Ring => pub events: Vec<Option<UserEvents<'a>>>,
        /// The member clock.
        0 LTime: Plain => pub ltime: u64,
        /// The names of members that have left.
        2 LeftMembers: MemberNames => pub left_members: Vec<&'a str>,
        /// The query clock.
        5 QueryLTime: Plain => pub query_ltime: u64,
        /// The Lamport time of each member's last intent.
        1 StatusLTimes: MemberNames => pub status_ltimes: Vec<(&'a str, u64)>,
    }
}

table! {
    /// What the sender of a push/pull adds about user events. Only Fyrd knows these fields. They are part of the
    /// encoded state, where Serf skips them.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct EventFlags, "serf push/pull" {
        /// While the sender may lack events after a restart: the highest restored event clock that it knows. Otherwise 0.
        10 Behind: OmitEmpty<Plain> => pub(crate) behind: u64,
        /// The sender's cluster time, and what identifies its cluster.
        12 Install: OmitEmpty<Nested> => pub(crate) install: InstallState,
        /// True if the answer should also have user events from before the ring.
        6 OlderEvents: OmitEmpty<Plain> => pub(crate) older_events: bool,
    }
}

impl EventFlags {
    /// Reads the flags from an encoded state. A state that cannot be read has none.
    pub(crate) fn of(state: &[u8]) -> EventFlags {
        let body = state.split_first().map_or(state, |(_, body)| body);
        Reader::new(body).table().unwrap_or_default()
    }

    pub(crate) fn add_to(self, state: &mut Vec<u8>) {
        add_field(&self, state);
    }
}

/// Appends the fields of `table` to an encoded state, except those that the table leaves out.
pub(super) fn add_field<'a>(table: &impl Table<'a>, state: &mut Vec<u8>) {
    let mut own = Vec::new();
    table.write(&mut Writer::new(&mut own));
    if let (Some(fields), Some((added, field))) = (
        state.get_mut(1),
        own.split_first().map(|(n, rest)| (n & 0xf, rest)),
    ) {
        *fields += added;
        state.extend_from_slice(field);
    }
}

table! {
    /// The user events of one Lamport time, as the ring of a push/pull holds them.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct UserEvents<'a>, "user events" {
        /// The events, in the order in which the sender received them. Those whose names are not UTF-8 are left out,
        /// so an empty list means that this Lamport time had only such events.
        1 Events: Utf8Events => pub events: Vec<RingEvent<'a>>,
        /// The Lamport time of the events.
        0 LTime: Plain => pub ltime: u64,
    }
}

table! {
    /// A user event in the ring.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct RingEvent<'a>, "user event" {
        /// The ID of an event that has waited for its sender's join, or 0. Serf drops the field.
        4 I: OmitEmpty<Plain> => pub early_id: u32,
        /// The event's name.
        0 Name: Plain => pub name: &'a str,
        /// The payload. An empty payload is the same as nil.
        1 Payload: OrNil<Plain> => pub payload: &'a [u8],
        /// The sender's name, or empty if the stamp is a guess. Serf drops the field.
        2 S: OmitEmpty<Name> => pub sender: &'a str,
        /// The cluster time at which the event was accepted, or 0. Serf drops the field.
        3 T: OmitEmpty<Plain> => pub stamp: u64,
    }
}

impl RingEvent<'_> {
    /// The stamp, unless it is a guess. Hosts guess differently, so no digest covers a guess.
    pub(crate) fn senders_stamp(&self) -> Option<u64> {
        (!self.sender.is_empty() && self.stamp != 0).then_some(self.stamp)
    }
}

/// The user events that a host keeps: those from a Lamport time on, and those stamped after a cluster time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub(crate) floor: u64,
    pub(crate) since: u64,
}

impl EventFilter {
    /// The filter that no event passes.
    pub(crate) const NONE: EventFilter = EventFilter {
        floor: u64::MAX,
        since: u64::MAX,
    };

    /// Returns true if an event with this Lamport time, and this stamp from its sender, passes.
    pub(crate) fn passes(self, ltime: u64, senders_stamp: Option<u64>) -> bool {
        ltime >= self.floor || senders_stamp.is_some_and(|stamp| stamp > self.since)
    }
}

/// The codec of the events in a slot. It skips those whose names are not UTF-8: Serf allows them, and they must not
/// invalidate the whole state.
struct Utf8Events;

impl<'a> FieldCodec<'a, Vec<RingEvent<'a>>> for Utf8Events {
    fn read(reader: &mut Reader<'a>) -> Result<Vec<RingEvent<'a>>, Fault> {
        let mut events = Vec::new();
        reader.array(RING_EVENTS_MAX, |reader| {
            match reader.table_or_skip().flatten() {
                Ok(event) => events.push(event),
                Err(error) if error.fault == Fault::Utf8 => {}
                Err(error) => return Err(error.fault),
            }
            Ok(())
        })?;
        Ok(events)
    }

    fn write(events: &Vec<RingEvent<'a>>, writer: &mut Writer<'_>) {
        List::<Nested, RING_EVENTS_MAX>::write(events, writer);
    }
}

/// The codec of the event ring: an array whose slots may be nil.
struct Ring;

impl<'a> FieldCodec<'a, Vec<Option<UserEvents<'a>>>> for Ring {
    fn read(reader: &mut Reader<'a>) -> Result<Vec<Option<UserEvents<'a>>>, Fault> {
        let mut ring = Vec::new();
        let mut total = 0;
        reader.array(EVENT_RING_MAX, |reader| {
            if reader.nil() {
                ring.push(None);
                return Ok(());
            }
            let slot: UserEvents<'a> = Nested::read(reader)?;
            total += slot.events.len();
            Fault::bound(total, RING_EVENTS_MAX)?;
            ring.push(Some(slot));
            Ok(())
        })?;
        Ok(ring)
    }

    fn write(ring: &Vec<Option<UserEvents<'a>>>, writer: &mut Writer<'_>) {
        writer.array(ring.len());
        for slot in ring {
            match slot {
                None => {
                    writer.nil();
                }
                Some(events) => events.write(writer),
            }
        }
    }
}

/// The codec of lists of member names. It skips names that this node does not accept for a member.
struct MemberNames;

impl MemberNames {
    fn name<'a>(reader: &mut Reader<'a>) -> Result<Option<&'a str>, Fault> {
        let name = std::str::from_utf8(reader.bytes()?).ok();
        Ok(name.filter(|name| (1..=PEER_NAME_MAX).contains(&name.len())))
    }
}

impl<'a> FieldCodec<'a, Vec<&'a str>> for MemberNames {
    fn read(reader: &mut Reader<'a>) -> Result<Vec<&'a str>, Fault> {
        let mut names = Vec::new();
        reader.array(PUSH_PULL_NODES_MAX, |reader| {
            names.extend(MemberNames::name(reader)?);
            Ok(())
        })?;
        Ok(names)
    }

    fn write(names: &Vec<&'a str>, writer: &mut Writer<'_>) {
        List::<Plain, PUSH_PULL_NODES_MAX>::write(names, writer);
    }
}

impl<'a> FieldCodec<'a, Vec<(&'a str, u64)>> for MemberNames {
    fn read(reader: &mut Reader<'a>) -> Result<Vec<(&'a str, u64)>, Fault> {
        let mut times = Vec::new();
        reader.map(PUSH_PULL_NODES_MAX, |reader| {
            let name = MemberNames::name(reader)?;
            let time = reader.u64()?;
            times.extend(name.map(|name| (name, time)));
            Ok(())
        })?;
        Ok(times)
    }

    fn write(times: &Vec<(&'a str, u64)>, writer: &mut Writer<'_>) {
        Pairs::<Plain, Plain, PUSH_PULL_NODES_MAX>::write(times, writer);
    }
}

table! {
    /// A member in the answer to a `_serf_conflict` query.
    #[derive(Clone, Debug, Default, PartialEq)]
    pub struct WireMember<'a>, "conflict answer", kind::CONFLICT_RESPONSE {
        /// 4 or 16 raw bytes.
        1 Addr: Address => pub addr: &'a [u8],
        /// The Serf protocol in use.
        10 DelegateCur: Plain => pub delegate_cur: u8,
        /// The highest Serf protocol that the member understands.
        9 DelegateMax: Plain => pub delegate_max: u8,
        /// The lowest Serf protocol that the member understands.
        8 DelegateMin: Plain => pub delegate_min: u8,
        /// The member's name.
        0 Name: NonEmpty<Name> => pub name: &'a str,
        /// Gossip port.
        2 Port: Plain => pub port: u16,
        /// The memberlist protocol in use.
        7 ProtocolCur: Plain => pub protocol_cur: u8,
        /// The highest memberlist protocol that the member understands.
        6 ProtocolMax: Plain => pub protocol_max: u8,
        /// The lowest memberlist protocol that the member understands.
        5 ProtocolMin: Plain => pub protocol_min: u8,
        /// The member's status: 0 none, 1 alive, 2 leaving, 3 left, 4 failed.
        4 Status: Plain => pub status: u8,
        /// Tags.
        3 Tags: Pairs<Plain, Plain, TAGS_MAX> => pub tags: Vec<(&'a str, &'a str)>,
    }
}

#[cfg(test)]
mod tests {
    use super::super::serf::SerfMessage;
    use super::*;
    use crate::wire::{self, DecodeError};

    fn state(bytes: &[u8]) -> Result<PushPullState<'_>, Fault> {
        match SerfMessage::decode(bytes) {
            Ok(SerfMessage::PushPull(state)) => Ok(state),
            Ok(other) => panic!("{other:?}"),
            Err(DecodeError {
                fault: wire::Fault::Value(fault),
                ..
            }) => Err(fault),
            Err(other) => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_ring_keeps_its_nil_slots_and_any_length() {
        let ring = [
            None,
            Some(UserEvents {
                ltime: 1,
                events: [("a", &b"x"[..]), ("b", b"")]
                    .map(|(name, payload)| RingEvent {
                        name,
                        payload,
                        ..RingEvent::default()
                    })
                    .to_vec(),
            }),
            None,
        ];

        for len in 0..ring.len() {
            let sent = PushPullState {
                events: ring[..len].to_vec(),
                ..PushPullState::default()
            };
            let mut bytes = Vec::new();
            sent.encode(&mut bytes);
            assert_eq!(state(&bytes), Ok(sent));
        }

        assert_eq!(state(b"\x02\x81\xa6Events\xc0"), Ok(PushPullState::default()));
        assert_eq!(state(b"\x02\x81\xa6Events\x90"), Ok(PushPullState::default()));
    }

    #[test]
    fn event_flags_leave_serfs_state_unchanged() {
        let mut bytes = Vec::new();
        PushPullState::default().encode(&mut bytes);
        let plain = bytes.clone();
        EventFlags::default().add_to(&mut bytes);
        assert_eq!((EventFlags::of(&bytes), &bytes), (EventFlags::default(), &plain));
        let flags = EventFlags {
            behind: 3,
            install: InstallState {
                founded: [2, 1].into_iter().collect(),
                time: 5,
                ..InstallState::default()
            },
            older_events: true,
        };
        flags.add_to(&mut bytes);
        assert_eq!(EventFlags::of(&bytes), flags);
        assert_eq!(bytes[1], plain[1] + 3);
        assert_eq!(state(&bytes), Ok(PushPullState::default()));
        assert_eq!(EventFlags::of(b""), EventFlags::default());
    }

    #[test]
    fn an_empty_state_is_written_with_empty_lists() {
        let mut bytes = Vec::new();
        PushPullState::default().encode(&mut bytes);
        let expected: &[u8] =
            b"\x02\x86\xaaEventLTime\0\xa6Events\x90\xa5LTime\0\xabLeftMembers\x90\xaaQueryLTime\0\xacStatusLTimes\x80";
        assert_eq!(bytes, expected);
    }

    #[test]
    fn invalid_member_names_are_skipped() {
        let (long, longest) = ("n".repeat(PEER_NAME_MAX + 1), "n".repeat(PEER_NAME_MAX));
        let state = PushPullState {
            ltime: 5,
            status_ltimes: vec![(&long, 3), ("a", 4), ("", 5), (&longest, 6)],
            left_members: vec![&long, "a", ""],
            event_ltime: 7,
            ..PushPullState::default()
        };
        let mut out = Vec::new();
        state.encode(&mut out);
        let read: PushPullState<'_> = Reader::new(&out[1..]).table().unwrap();
        assert_eq!(read.status_ltimes, [("a", 4), (longest.as_str(), 6)]);
        assert_eq!(read.left_members, ["a"]);
        assert_eq!((read.ltime, read.event_ltime), (5, 7));
    }

    #[test]
    fn non_utf8_events_are_skipped_but_other_errors_reject_the_state() {
        let with = |event: &[u8]| {
            let slot = b"\x02\x81\xa6Events\x91\x82\xa6Events\x92";
            [slot, event, b"\x81\xa4Name\xa2ok\xa5LTime\x07"].concat()
        };
        let (name, payload) = ("ok", &b""[..]);
        let ltime = 7;
        let events = vec![RingEvent {
            name,
            payload,
            ..RingEvent::default()
        }];
        let latin1 = with(b"\x82\xa4Name\xa4caf\xe9\xa7Payload\xa1x");
        assert_eq!(
            state(&latin1).unwrap().events,
            [Some(UserEvents { ltime, events })]
        );
        assert!(state(&with(b"\x81\xa4Name\x01")).is_err());
    }

    #[test]
    fn the_ring_and_its_events_are_bounded() {
        let mut bytes = b"\x02\x81\xa6Events\xdd\x00\x01\x00\x01".to_vec();
        bytes.resize(bytes.len() + EVENT_RING_MAX + 1, 0xc0);
        assert_eq!(
            state(&bytes),
            Err(Fault::TooMany {
                len: 65537,
                max: 65536
            })
        );

        // Nil decodes to an event with neither name nor payload, so one byte of input takes 32 bytes of memory.
        let mut bytes = b"\x02\x81\xa6Events\x92".to_vec();
        for _ in 0..2 {
            bytes.extend_from_slice(b"\x81\xa6Events\xdd\x00\x01\x00\x01");
            bytes.resize(bytes.len() + (1 << 16) + 1, 0xc0);
        }
        assert_eq!(
            state(&bytes),
            Err(Fault::TooMany {
                len: (1 << 17) + 2,
                max: 1 << 17
            })
        );
    }
}
