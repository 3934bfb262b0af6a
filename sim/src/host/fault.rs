//! Bugs that tests plant on purpose, to prove that the checkers of [`crate::check`] find them.
//!
//! A fault changes what goes into a node or comes out of it, as a bug inside the node would. The core itself
//! has no code for faults. A world without faults pays one comparison for each effect.

use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Keyring, file};
use rand::RngExt;

use super::Host;
use crate::HostId;
use crate::event::{Arrival, Power};
use crate::net::Net;
use crate::transport::{Plaintext, open_stream};
use fyrd_core::endpoint::Output;
use fyrd_core::envelope::Envelope;
use fyrd_core::node::memory::Record;
use fyrd_core::node::{Effect, Input, LocalAddress, StoreStatus};
use fyrd_core::rotation::Plan;
use fyrd_core::serf::Event;
use fyrd_core::serf::Packet;
use fyrd_core::wire::{
    Ack, Alive, Message, PushNodeState, Scratch, StreamDecoder, StreamMessage, decode_datagram,
    encode_compound,
};

/// Removes the entries of some nodes from a packet. The function decides by name and incarnation. The result
/// is `None` when nothing is left.
type StripFn = fn(Vec<u8>, &dyn Fn(&str, u32) -> bool) -> Option<Vec<u8>>;

/// A bug of one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The next user event is handled, but listeners do not get it.
    SwallowEvent(HostId),
    /// Listeners get the next user event twice.
    RepeatEvent(HostId),
    /// The host never sends its refutations, neither by gossip nor by push/pull.
    DropRefutations(HostId),
    /// Pings to the host are answered even after it has crashed.
    AnswerWhenDead(HostId),
    /// The host misses all updates of members that it knows.
    MissUpdates(HostId),
    /// The node loses all its state at once without noticing: its clocks and its incarnation start again.
    Forget(HostId),
    /// The content of the host's disk is lost at once.
    LoseMemory(HostId),
    /// The disk confirms each commit at once, but stores it as slowly as before.
    SayStored(HostId),
    /// The events and queries that the node has handled are not recorded.
    SkipRecords(HostId),
    /// The events that wait for the join are not recorded.
    SkipEarlyEvents(HostId),
    /// The events that have waited for the join stay in the store after they are sent.
    KeepEarlyEvents(HostId),
    /// The store never gets a commit.
    SkipCommits(HostId),
    /// The node never gets the results of its exchanges, not even failures and timeouts.
    SwallowResults(HostId),
    /// The next datagram of the host is not encrypted.
    SendPlain(HostId),
    /// The next request of the host on a stream is not encrypted.
    DialPlain(HostId),
    /// The host says that it has installed a key, but has not.
    SkipInstall(HostId),
    /// The host obeys a request to install a key that has waited while it removed its old keys.
    ObeyLate(HostId),
    /// A key that is installed by hand does not lock the host's keyring.
    SkipLock(HostId),
    /// The host's datagrams carry no events or queries. Its pings and push/pulls still work.
    StopGossip(HostId),
    /// Listeners get the next user event after the one that follows it.
    DelayEvent(HostId),
    /// The host never repeats a query for silent members.
    SkipRetries(HostId),
    /// Listeners get the next query twice.
    RepeatQuery(HostId),
    /// The node is not told when the host's addresses change.
    MissAddresses(HostId),
    /// The node is told that the host's address was replaced by one that it does not have.
    InventAddress(HostId),
    /// A rotation that the host leads does not wait for members that have just left.
    SkipRejoinWait(HostId),
}

impl Fault {
    /// The host that has the bug.
    pub fn host(self) -> HostId {
        match self {
            Fault::SwallowEvent(id)
            | Fault::RepeatEvent(id)
            | Fault::DelayEvent(id)
            | Fault::MissAddresses(id)
            | Fault::InventAddress(id)
            | Fault::DropRefutations(id)
            | Fault::AnswerWhenDead(id)
            | Fault::MissUpdates(id)
            | Fault::Forget(id)
            | Fault::LoseMemory(id)
            | Fault::SayStored(id)
            | Fault::SkipRecords(id)
            | Fault::SkipEarlyEvents(id)
            | Fault::KeepEarlyEvents(id)
            | Fault::SkipCommits(id)
            | Fault::SwallowResults(id)
            | Fault::SendPlain(id)
            | Fault::DialPlain(id)
            | Fault::SkipInstall(id)
            | Fault::SkipRetries(id)
            | Fault::RepeatQuery(id)
            | Fault::ObeyLate(id)
            | Fault::SkipLock(id)
            | Fault::SkipRejoinWait(id)
            | Fault::StopGossip(id) => id,
        }
    }
}

/// The bugs of one host, and the event that one of them delays.
#[derive(Debug, Default)]
pub(super) struct Faults {
    planted: Vec<Fault>,
    delayed_event: Option<Arc<Event>>,
}

impl Faults {
    pub fn has(&self, fault: Fault) -> bool {
        self.planted.contains(&fault)
    }

    /// Removes a one-shot fault. Returns true if it was planted, so that it triggers now.
    fn take_once(&mut self, fault: Fault) -> bool {
        let index = self.planted.iter().position(|planted| *planted == fault);
        index.is_some_and(|index| {
            self.planted.remove(index);
            true
        })
    }
}

/// Plants a bug. One that affects only the next event or packet triggers once; all others persist.
pub(crate) fn plant(host: &mut Host, net: &mut Net, fault: Fault) {
    match fault {
        Fault::Forget(_) => forget(host, net),
        Fault::LoseMemory(_) => host.store.erase(),
        Fault::InventAddress(_) => {
            host.faults.planted.push(fault);
            host.report_addresses(net);
        }
        lasting => host.faults.planted.push(lasting),
    }
}

fn forget(host: &mut Host, net: &mut Net) {
    if host.endpoint.is_some() {
        host.create_endpoint(net, host.config.clone(), Vec::new());
        host.wake_at = None;
        host.drain_outputs(net);
    }
}

/// Applies the host's bugs to its addresses. Returns what the node is told.
pub(super) fn apply_to_addresses(host: &Host, addresses: Vec<LocalAddress>) -> Option<Vec<LocalAddress>> {
    if host.faults.has(Fault::InventAddress(host.id)) {
        return Some(vec![LocalAddress::new([10, 9, 9, 9].into(), "eth0").routed(true)]);
    }
    (!host.faults.has(Fault::MissAddresses(host.id))).then_some(addresses)
}

/// Applies the host's bugs to a message before the endpoint encrypts it. Returns what is left to send.
pub(super) fn apply_to_message(faults: &Faults, id: HostId, name: &str, packet: Packet) -> Option<Packet> {
    match packet {
        Packet::Send { to, plain, crc } if faults.has(Fault::DropRefutations(id)) => {
            let plain = without_refutations(name, plain, strip_datagram)?;
            Some(Packet::Send { to, plain, crc })
        }
        Packet::Send { plain, .. } if faults.has(Fault::SkipRetries(id)) && is_retry(&plain) => None,
        Packet::Send { to, plain, crc } if faults.has(Fault::StopGossip(id)) => {
            let plain = filter_datagram(plain, |message| !matches!(message, Message::User(_)))?;
            Some(Packet::Send { to, plain, crc })
        }
        Packet::Exchange {
            id: exchange,
            to,
            plain,
            expect_reply,
            timeout,
        } if faults.has(Fault::DropRefutations(id)) => Some(Packet::Exchange {
            id: exchange,
            to,
            plain: without_refutations(name, plain, strip_stream)?,
            expect_reply,
            timeout,
        }),
        Packet::Reply { id: stream, plain } if faults.has(Fault::DropRefutations(id)) => {
            let plain = without_refutations(name, plain, strip_stream)?;
            Some(Packet::Reply { id: stream, plain })
        }
        packet => Some(packet),
    }
}

/// Returns true if a datagram has the field that marks the retry of a query.
fn is_retry(plain: &[u8]) -> bool {
    plain.windows(6).any(|part| part == b"\xa5Retry")
}

/// Applies the host's bugs to an output. Returns the output that is left to carry out.
pub(super) fn apply_to_output(
    host: &mut Host,
    net: &mut Net,
    mut output: Output,
    plain: Option<&Plaintext>,
) -> Option<Output> {
    if host.faults.planted.is_empty() {
        return Some(output);
    }
    if let Output::Node(effect) = output {
        return apply_to_effect(host, net, effect).map(Output::Node);
    }

    let mut without_key = Envelope::new(None, host.label.clone(), host.config.compress);
    let nonce = || Ok(Default::default());
    match (&mut output, plain) {
        (Output::Transmit { bytes, .. }, Some(plain)) if host.faults.take_once(Fault::SendPlain(host.id)) => {
            *bytes = without_key
                .close_datagram(nonce, &plain.bytes, false)
                .ok()?
                .to_vec();
        }
        (Output::Dial { bytes, .. }, Some(plain)) if host.faults.take_once(Fault::DialPlain(host.id)) => {
            *bytes = without_key.close_request(nonce, plain.bytes.clone()).ok()?;
        }
        _ => {}
    }
    Some(output)
}

fn apply_to_effect(host: &mut Host, net: &mut Net, effect: Effect) -> Option<Effect> {
    let id = host.id;
    match effect {
        Effect::Event(event) if matches!(*event, Event::User { .. }) => {
            if host.faults.take_once(Fault::SwallowEvent(id)) {
                return None;
            }
            if host.faults.has(Fault::DelayEvent(id)) {
                let Some(delayed) = host.faults.delayed_event.take() else {
                    host.faults.delayed_event = Some(event);
                    return None;
                };
                host.faults.take_once(Fault::DelayEvent(id));
                host.apply_effect(net, Effect::Event(event));
                return Some(Effect::Event(delayed));
            }
            if host.faults.take_once(Fault::RepeatEvent(id)) {
                host.apply_effect(net, Effect::Event(Arc::clone(&event)));
            }
            Some(Effect::Event(event))
        }
        Effect::Event(event) if matches!(*event, Event::Query { .. }) => {
            if host.faults.take_once(Fault::RepeatQuery(id)) {
                host.apply_effect(net, Effect::Event(Arc::clone(&event)));
            }
            Some(Effect::Event(event))
        }
        Effect::Record(Record::Event(_) | Record::Query(_)) if host.faults.has(Fault::SkipRecords(id)) => {
            None
        }
        Effect::Record(Record::EarlyEvent(_)) if host.faults.has(Fault::SkipEarlyEvents(id)) => None,
        Effect::Record(Record::ForgetEarlyEvent(_)) if host.faults.has(Fault::KeepEarlyEvents(id)) => None,
        Effect::Commit(_) if host.faults.has(Fault::SkipCommits(id)) => None,
        Effect::Commit(commit) if host.faults.has(Fault::SayStored(id)) => {
            host.apply_effect(net, effect);
            host.handle_input(net, Input::Store(StoreStatus::Stored(commit.number)));
            None
        }
        effect => Some(effect),
    }
}

/// Applies the host's bugs to a keyring that was just saved and confirmed.
pub(super) fn apply_to_keyring(host: &mut Host, before: Option<Keyring>) {
    if host.faults.planted.is_empty() {
        return;
    }
    let (Some(before), Some(after)) = (before, host.keyring()) else {
        return;
    };

    let has = |fault: fn(HostId) -> Fault| host.faults.has(fault(host.id));
    let corrupted = if has(Fault::SkipInstall) && after.len() > before.len() {
        Some(before)
    } else if has(Fault::ObeyLate) && before.holds_back() && !after.holds_back() {
        Keyring::from_keys(before.keys().take(2).cloned().collect()).ok()
    } else if has(Fault::SkipLock) && after.is_locked() {
        let text = file::to_json(after).replace("# installed by hand", "#");
        file::parse(text.as_bytes(), "keyring".as_ref()).ok()
    } else {
        None
    };

    if corrupted.is_some() {
        host.change_keyring(|ring| *ring = corrupted);
    }
}

fn without_refutations(own: &str, plain: Vec<u8>, strip: StripFn) -> Option<Vec<u8>> {
    strip(plain, &|name, incarnation| name == own && incarnation > 1)
}

/// Applies the host's bugs to an arrival. Returns the arrival that is left to handle.
pub(crate) fn apply_to_arrival(host: &Host, net: &mut Net, arrival: Arrival) -> Option<Arrival> {
    if host.faults.planted.is_empty() {
        return Some(arrival);
    }

    let id = host.id;
    let is_down = host.power == Power::Down;
    match arrival {
        Arrival::Datagram { bytes, .. } if is_down && host.faults.has(Fault::AnswerWhenDead(id)) => {
            ack_pings_while_down(host, net, bytes);
            None
        }
        Arrival::Replied { .. } | Arrival::TimedOut { .. } if host.faults.has(Fault::SwallowResults(id)) => {
            None
        }
        arrival if host.faults.has(Fault::MissUpdates(id)) => without_updates(host, net, arrival),
        arrival => Some(arrival),
    }
}

fn ack_pings_while_down(host: &Host, net: &mut Net, mut bytes: Vec<u8>) {
    let from = host.addr();
    let mut envelope = host.envelope(net);
    let mut sealer = host.envelope(net);
    let Ok(plain) = envelope.open_datagram(from, &mut bytes) else {
        return;
    };
    let mut scratch = Scratch::default();
    let Ok(datagram) = decode_datagram(plain, &mut scratch) else {
        return;
    };

    for message in &datagram.messages {
        let Message::Ping(ping) = message else { continue };
        let Some(asker) = net.host_named(ping.source_node) else {
            continue;
        };

        let mut plain = Vec::new();
        let ack = Ack {
            seq_no: ping.seq_no,
            ..Ack::default()
        };
        ack.encode(&mut plain);
        let closed = sealer.close_datagram(|| Ok(net.rng.random()), &plain, false);
        let Ok(bytes) = closed.map(<[u8]>::to_vec) else {
            continue;
        };
        net.deliver(Duration::from_millis(1), asker, Arrival::Datagram { from, bytes });
    }
}

fn without_updates(host: &Host, net: &mut Net, arrival: Arrival) -> Option<Arrival> {
    let own = host.addr();
    let mut envelope = host.envelope(net);
    let is_update = |_: &str, incarnation| incarnation > 1;
    let strip_encrypted = |envelope: &Envelope, label, bytes: Vec<u8>| {
        let mut opened = open_stream(envelope, own, label, bytes).ok()?;
        Some(strip_message(opened.message().ok()?, &is_update))
    };

    match arrival {
        Arrival::Dial {
            from,
            life,
            exchange,
            bytes,
        } => Some(Arrival::Dial {
            from,
            life,
            exchange,
            bytes: {
                let plain = strip_encrypted(&envelope, Some(envelope.label()), bytes)?;
                envelope.close_request(|| Ok(net.rng.random()), plain).ok()?
            },
        }),
        Arrival::Replied {
            life,
            exchange,
            result: Ok(bytes),
        } => Some(Arrival::Replied {
            life,
            exchange,
            result: {
                let plain = strip_encrypted(&envelope, None, bytes)?;
                Ok(envelope.close_reply(|| Ok(net.rng.random()), plain).ok()?)
            },
        }),
        Arrival::Datagram { from, mut bytes } => {
            let plain = envelope.open_datagram(from, &mut bytes).ok()?.to_vec();
            let plain = strip_datagram(plain, &is_update)?;
            let bytes = envelope.close_datagram(|| Ok(net.rng.random()), &plain, false);
            let bytes = bytes.ok()?.to_vec();
            Some(Arrival::Datagram { from, bytes })
        }
        arrival => Some(arrival),
    }
}

/// Removes those alive messages from a datagram for which `unwanted` returns true. The result is `None` when
/// nothing is left.
fn strip_datagram(plain: Vec<u8>, unwanted: &dyn Fn(&str, u32) -> bool) -> Option<Vec<u8>> {
    filter_datagram(plain, |message| match message {
        Message::Alive(Alive {
            node, incarnation, ..
        }) => !unwanted(node, *incarnation),
        _ => true,
    })
}

/// Keeps those messages of a datagram for which `stays` returns true. The result is `None` when nothing is left.
fn filter_datagram(plain: Vec<u8>, stays: impl Fn(&&Message<'_>) -> bool) -> Option<Vec<u8>> {
    let mut scratch = Scratch::default();
    let Ok(datagram) = decode_datagram(&plain, &mut scratch) else {
        return Some(plain);
    };
    let kept: Vec<Vec<u8>> = datagram.messages.iter().filter(stays).map(encoded).collect();
    match kept.as_slice() {
        [] => None,
        [only] => Some(only.clone()),
        several => {
            let mut out = Vec::new();
            encode_compound(several, &mut out);
            Some(out)
        }
    }
}

fn encoded(message: &Message<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

/// Removes those nodes from a push/pull for which `unwanted` returns true. Other messages stay as they are.
fn strip_stream(plain: Vec<u8>, unwanted: &dyn Fn(&str, u32) -> bool) -> Option<Vec<u8>> {
    let mut decoder = StreamDecoder::default();
    decoder.push(&plain);
    match decoder.message() {
        Ok(message) => Some(strip_message(message, unwanted)),
        Err(_) => Some(plain),
    }
}

fn strip_message(mut message: StreamMessage<'_>, unwanted: &dyn Fn(&str, u32) -> bool) -> Vec<u8> {
    if let StreamMessage::PushPull(state) = &mut message {
        let stays = |node: &PushNodeState<'_>| !unwanted(node.name, node.incarnation);
        state.nodes.retain(stays);
    }
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

/// Returns the plan that a host's node gets for a rotation.
pub(super) fn apply_to_plan(host: &Host, mut plan: Plan) -> Plan {
    if let Plan::Ordinary {
        rejoin_wait,
        skip_left,
        ..
    } = &mut plan
        && host.faults.has(Fault::SkipRejoinWait(host.id))
    {
        *rejoin_wait = Duration::ZERO;
        *skip_left = true;
    }
    plan
}
