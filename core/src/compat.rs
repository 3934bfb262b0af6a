//! Released items that were superseded or renamed. They keep working, and are hidden from the documentation.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::addr::RawAddr;
use crate::envelope::Mismatch;
use crate::node::{Node, PreformedCluster};
use crate::serf::memory::{InMemoryStore, Marks, PersistedState};
use crate::serf::{self, LookedUp, QueryKey, Refusal, Serf, SwimRequest};
use crate::swim::delegate::{ExchangeId, StreamId};
use crate::swim::gateway::via::{AnnouncedAddr, GuestAllocations};
use crate::swim::members::Members;
use crate::swim::queue::Token;
use crate::swim::sites::SiteSettings;
use crate::swim::{Context, Nearby, Shared, Swim};
use crate::time::Time;
use crate::wire::{Datagram, MessageBuffer};

/// The methods with which a caller relayed packets and kept tunnels by itself.
#[doc(hidden)]
impl Node {
    pub fn guest_ports(&self) -> impl Iterator<Item = u16> {
        self.allocated_ports()
    }

    pub fn guest_ports_version(&self) -> u64 {
        self.allocations_version()
    }

    pub fn pass(&mut self, now: Time, port: u16, len: usize) -> Option<SocketAddr> {
        self.relay_to_guest(now, port, len)
    }

    pub fn pass_from_guest(
        &mut self,
        now: Time,
        from: SocketAddr,
        to: SocketAddr,
        len: usize,
    ) -> Option<u16> {
        self.relay_from_guest(now, from, to, len)
    }

    pub fn is_guest(&self, from: SocketAddr) -> bool {
        self.has_guest_at(from)
    }

    pub fn note_guest_gone(&mut self, from: SocketAddr) {
        self.mark_guest_unreachable(from);
    }

    pub fn gateways(&self) -> impl Iterator<Item = (SocketAddr, Option<u32>)> + Clone {
        self.wanted_tunnels()
    }

    pub fn take_udp_visit(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.poll_udp_test().map(|test| (test.to, test.plain))
    }

    pub fn note_passed(&mut self, now: Time, by: SocketAddr, source: SocketAddr) -> bool {
        self.accept_relayed(now, by, source)
    }
}

/// The released names of methods that the crate calls by clearer ones.
#[doc(hidden)]
impl Swim {
    pub fn note_arrival(&mut self, cx: &mut Context<'_>, from: SocketAddr, len: usize) {
        self.record_datagram(cx, from, len);
    }

    pub fn recognise(&mut self, cx: &mut Context<'_>, message: &[u8]) -> bool {
        self.handle_cached_alive(cx, message)
    }

    pub fn spread(&mut self, cx: &mut Context<'_>) {
        self.schedule_gossip(cx);
    }

    pub fn visit(&mut self, cx: &mut Context<'_>, gateway: Option<SocketAddr>) {
        self.address_mut().use_gateway(cx, gateway);
    }

    pub fn is_waiting(&self) -> bool {
        self.address().lacks_address()
    }

    pub fn doubt_address(&mut self, knows_gateway: bool) {
        self.address_mut().require_check_before_join(knows_gateway);
    }

    pub fn via(&self) -> Option<&GuestAllocations> {
        self.address().gateway_client()
    }

    pub fn via_mut(&mut self) -> Option<&mut GuestAllocations> {
        self.address_mut().gateway_client_mut()
    }

    pub fn note_carrier(&mut self, cx: &mut Context<'_>, gateway: SocketAddr, is_open: bool) {
        self.set_tunnel_open(cx, gateway, is_open);
    }

    pub fn take_home(&mut self) -> Option<AnnouncedAddr> {
        self.address_mut().take_new_address()
    }

    pub fn send_back(
        &self,
        shared: &mut Shared,
        stream: StreamId,
        reply: &[u8],
    ) -> Option<(ExchangeId, SocketAddr, Vec<u8>)> {
        self.relayed_stream_reply(shared, stream, reply)
    }

    pub fn send_guests_away(&mut self, cx: &mut Context<'_>, is_ending: bool) {
        self.gateway_mut().send_away(cx, is_ending);
    }

    pub fn nearby(&self) -> &Nearby {
        self.near_addresses()
    }

    pub fn nearby_mut(&mut self) -> &mut Nearby {
        self.near_addresses_mut()
    }

    pub fn send_through_helper(&mut self, cx: &mut Context<'_>, to: &str, relay: Option<Vec<u8>>) {
        self.relay_if_unreachable(cx, to, relay);
    }

    pub fn settle(&mut self, cx: &mut Context<'_>, settings: SiteSettings) {
        self.enable_sites(cx, settings);
    }

    pub fn misplaced(&self) -> Vec<Arc<str>> {
        self.members_with_wrong_site()
    }

    pub fn acquaint(&mut self, cx: &mut Context<'_>, members: &Members) -> bool {
        self.install_members(cx, members)
    }

    pub fn hurry(&mut self, cx: &mut Context<'_>) {
        self.begin_leave(cx);
    }

    pub fn take_finished(&mut self) -> Vec<Token> {
        self.take_finished_broadcasts()
    }

    pub fn has_rival(&self) -> Option<bool> {
        self.has_name_conflict()
    }

    pub fn mismatch(&self) -> Option<(SocketAddr, Mismatch)> {
        if self.has_peers() {
            return None;
        }
        self.encryption_mismatch()
    }

    pub fn accused(&self) -> usize {
        self.recent_accusations()
    }

    pub fn in_states(&self) -> [usize; 4] {
        self.member_counts_by_state()
    }

    pub fn is_among_fyrd(&self) -> bool {
        self.all_peers_run_fyrd()
    }
}

/// The released names of methods that the crate calls by clearer ones.
#[doc(hidden)]
impl Serf {
    pub fn move_to(&mut self, addr: RawAddr, port: u16) {
        self.set_address(addr, port);
    }

    pub fn poll_ask(&mut self) -> Option<SwimRequest> {
        self.poll_swim_request()
    }

    pub fn take_finished(&mut self) -> Vec<Token> {
        self.take_finished_broadcasts()
    }

    pub fn handle_looked_up(&mut self, now: Time, seeds: Vec<LookedUp>) {
        self.handle_resolved_seeds(now, seeds, |_| false);
    }

    pub fn acquaint(&mut self, members: &serf::Members) {
        self.install_members(members);
    }

    pub fn known(&self) -> usize {
        self.member_count()
    }

    pub fn since(&self, name: &str) -> Option<Time> {
        self.status_since(name)
    }

    pub fn refusal(&self) -> Option<&Refusal> {
        self.encryption_mismatch()
    }

    pub fn misses_all(&self) -> bool {
        self.awaits_rejoin()
    }

    pub fn marks(&self) -> Marks {
        self.snapshot_clocks()
    }

    pub fn announced(&self) -> Marks {
        self.sent_clocks()
    }

    pub fn silent_changes(&self) -> u64 {
        self.changes_without_event()
    }

    pub fn ask(&mut self, now: Time, member: &str, payload: Vec<u8>) -> Result<QueryKey, String> {
        self.send_request(now, member, payload)
    }
}

#[doc(hidden)]
impl Node {
    pub fn acquaint(&mut self, now: Time, cluster: &PreformedCluster) {
        self.preform(now, cluster);
    }
}

#[doc(hidden)]
impl InMemoryStore {
    pub fn memory(&self) -> PersistedState {
        self.persisted_state()
    }
}

#[doc(hidden)]
impl Datagram<'_> {
    pub fn into_room(self) -> MessageBuffer {
        self.into_buffer()
    }
}
