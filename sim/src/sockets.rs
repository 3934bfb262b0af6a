//! The sockets of a host. They can hold up packets while the host's clock and timers go on, and take time for
//! each packet that is read.
//!
//! As far as we know, the Lifeguard paper (Dadgar, Phillips and Currey, arXiv 1707.00788) slows members down in this
//! way. Packets are held up in both directions. So answers, refutations and accusations come late, while timeouts pass
//! without an answer. A frozen host ([`World::freeze`](super::World::freeze)) differs: its timers stand still as well,
//! and it can notice that.

use std::collections::VecDeque;
use std::time::Duration;

use super::HostId;
use super::event::{Arrival, Departure, QueuedEvent};
use super::net::Net;

/// The number of datagrams that are kept while the operating system accepts no more. Gossip repeats itself,
/// so older datagrams are not worth keeping.
const UNSENT_DATAGRAMS: usize = 256;

/// The number of packets that wait for a host that does not read them, as in a socket's receive buffer. Later
/// packets are lost.
pub(super) const INBOX_MAX: usize = 4096;

/// A host's sockets.
#[derive(Debug, Default)]
pub(super) struct Sockets {
    blocked: bool,
    /// The time that the host needs for each datagram.
    processing_time: Duration,
    /// True while the host processes a datagram. A queued event ends that.
    busy: bool,
    /// The unread packets, oldest first.
    unread: VecDeque<Arrival>,
    /// The unsent packets, oldest first.
    unsent: VecDeque<Departure>,
}

impl Sockets {
    /// Drops all waiting packets, as when the process ends.
    pub(super) fn clear(&mut self) {
        self.unread.clear();
        self.unsent.clear();
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Holds up all packets.
    pub(super) fn block(&mut self) {
        self.blocked = true;
    }

    /// Ends the hold on packets. Returns the packets that have waited to be sent, and the streams that have
    /// waited to be read. Waiting datagrams come from [`Sockets::next`].
    pub(super) fn unblock(&mut self) -> (VecDeque<Departure>, VecDeque<Arrival>) {
        self.blocked = false;
        let waited = std::mem::take(&mut self.unread);
        let is_datagram = |arrival: &Arrival| matches!(arrival, Arrival::Datagram { .. });
        let (datagrams, streams) = waited.into_iter().partition(is_datagram);
        self.unread = datagrams;
        (std::mem::take(&mut self.unsent), streams)
    }

    /// Makes the host busy for this time with each datagram.
    pub(super) fn set_pace(&mut self, per_datagram: Duration) {
        self.processing_time = per_datagram;
    }

    /// Takes an arrival. Returns it if the host reads it at once. Otherwise the arrival waits.
    pub(super) fn receive_or_queue(
        &mut self,
        net: &mut Net,
        id: HostId,
        arrival: Arrival,
    ) -> Option<Arrival> {
        if !self.must_wait(&arrival) {
            if matches!(arrival, Arrival::Datagram { .. }) {
                self.start_processing(net, id);
            }
            return Some(arrival);
        }
        if self.unread.len() < INBOX_MAX {
            self.unread.push_back(arrival);
        }
        None
    }

    /// The next waiting packet, unless the host is still busy with a datagram.
    pub(super) fn next(&mut self, net: &mut Net, id: HostId) -> Option<Arrival> {
        if self.blocked || self.busy {
            return None;
        }
        let arrival = self.unread.pop_front()?;
        self.start_processing(net, id);
        Some(arrival)
    }

    fn start_processing(&mut self, net: &mut Net, id: HostId) {
        if !self.processing_time.is_zero() {
            self.busy = true;
            net.event_queue
                .set(net.now + self.processing_time, QueuedEvent::DatagramProcessed(id));
        }
    }

    /// Ends the work for one datagram.
    pub(super) fn finish(&mut self) {
        self.busy = false;
    }

    /// Takes a packet that leaves the host. Returns it if it leaves at once. Otherwise the packet waits.
    pub(super) fn depart(&mut self, departure: Departure) -> Option<Departure> {
        if !self.blocked {
            return Some(departure);
        }
        if self.unsent.len() < UNSENT_DATAGRAMS {
            self.unsent.push_back(departure);
        }
        None
    }

    /// Returns true if this arrival has to wait. Only datagrams wait for each other, because each stream has
    /// its own reader.
    fn must_wait(&self, arrival: &Arrival) -> bool {
        match arrival {
            Arrival::Datagram { .. } => self.blocked || self.busy || !self.unread.is_empty(),
            Arrival::Dial { .. }
            | Arrival::Replied { .. }
            | Arrival::AtGuestPort(..)
            | Arrival::Tunnel(..) => self.blocked,
            // This is not a packet, but a timer of the host itself.
            Arrival::TimedOut { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::{World, WorldConfig};
    use fyrd_core::endpoint::Link;
    use fyrd_core::serf::{MemberEventKind, MemberStatus};
    use fyrd_core::wire::Ack;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Sends a host this many acks that it ignores.
    fn flood(world: &mut World, to: HostId, datagrams: usize) {
        let mut plain = Vec::new();
        Ack::default().encode(&mut plain);
        let from = SocketAddr::from(([10, 9, 9, 9], 7946));
        for _ in 0..datagrams {
            world.forge(from, to, plain.clone());
        }
        world.run_for(Duration::ZERO);
    }

    #[test]
    fn a_host_with_blocked_io_exchanges_no_datagrams_but_its_timers_still_fire() {
        let mut world = World::new(WorldConfig::new(3));
        let hosts = world.cluster(2);
        let [slow, other] = hosts[..] else {
            panic!("two hosts");
        };
        world.run_for(ms(10_000));

        world.block_io(slow);
        // Packets that are under way still reach the other host.
        world.run_for(ms(100));
        let sent = world.host(slow).counters();
        let heard = world.host(other).counters();
        world.run_for(ms(60_000));

        assert!(world.host(slow).counters().datagrams_sent > sent.datagrams_sent + 5);
        assert_eq!(
            world.host(other).counters().datagrams_received,
            heard.datagrams_received
        );
        assert_eq!(
            world.host(slow).counters().datagrams_received,
            sent.datagrams_received
        );
        for (at, about) in [(slow, other), (other, slow)] {
            let name = world.host(about).name();
            assert_eq!(world.host(at).status_of(name), Some(MemberStatus::Failed));
            assert_eq!(
                world.host(at).member_events(MemberEventKind::Failed, name).len(),
                1
            );
        }

        world.unblock_io(slow);
        assert!(world.run_until(ms(60_000), |world| world.all_alive(&hosts)));
    }

    #[test]
    fn the_receive_buffer_is_bounded_and_drains_at_the_processing_rate() {
        let mut world = World::new(WorldConfig::new(4));
        let host = world.add("n0");
        let read = |world: &World| world.host(host).counters().datagrams_received;

        world.block_io(host);
        flood(&mut world, host, 5000);
        world.run_for(ms(1000));
        assert_eq!(read(&world), 0);

        world.set_pace(host, ms(1));
        world.unblock_io(host);
        world.run_for(ms(100));
        assert_eq!(read(&world), 101, "the first at once, one more each millisecond");
        world.block_io(host);
        world.run_for(ms(1000));
        assert_eq!(read(&world), 101);

        // A frozen process also stops reading, and later resumes where it stopped.
        world.unblock_io(host);
        world.freeze(host);
        world.run_for(ms(1000));
        world.thaw(host);
        assert!((102..=103).contains(&read(&world)));
        world.run_for(ms(5000));
        assert_eq!(read(&world), 4096);

        // With no processing time, all datagrams are read at once.
        world.block_io(host);
        flood(&mut world, host, 500);
        world.set_pace(host, Duration::ZERO);
        world.unblock_io(host);
        assert_eq!(read(&world), 4596);
    }

    #[test]
    fn blocked_io_queues_at_most_256_datagrams_and_sends_them_when_unblocked() {
        let mut world = World::new(WorldConfig::new(5));
        let from = world.add("n0");
        let to = world.add("n1");
        let target = world.host(to).addr();

        world.block_io(from);
        for _ in 0..1000 {
            let transport = &mut world.hosts[from.0].transport;
            transport.send(&mut world.net, Link::Gossip, target, vec![0], None);
        }
        world.run_for(ms(100));
        let arrived = |world: &World| world.host(to).counters().unreadable;
        assert_eq!(arrived(&world), 0);

        world.unblock_io(from);
        world.run_for(ms(100));
        assert_eq!(arrived(&world), UNSENT_DATAGRAMS as u64);
    }

    #[test]
    fn a_dial_that_times_out_while_blocked_is_not_sent_later() {
        let mut world = World::new(WorldConfig::new(6));
        let from = world.add("n0");
        let to = world.add("n1");
        world.block_io(from);
        let join = world.join_without_replay(from, to);
        let answered = |world: &World| world.host(from).answers.contains_key(&join);
        assert!(world.run_until(ms(11_000), answered));

        world.unblock_io(from);
        world.run_for(ms(1000));
        assert_eq!(world.host(to).status_of("n0"), None);
    }

    #[test]
    fn a_stream_does_not_wait_behind_datagrams() {
        let mut world = World::new(WorldConfig::new(7));
        let early = world.add("n0");
        let late = world.add("n1");
        let to = world.add("n2");
        world.set_pace(to, ms(1));
        world.block_io(to);
        flood(&mut world, to, 1000);

        let join = world.join_without_replay(early, to);
        let answered = |world: &World| world.host(early).answers.contains_key(&join);
        assert!(!world.run_until(ms(2000), answered));
        world.unblock_io(to);
        assert!(world.run_until(ms(50), answered), "it waited with the datagrams");

        let join = world.join_without_replay(late, to);
        let answered = |world: &World| world.host(late).answers.contains_key(&join);
        assert!(
            world.run_until(ms(50), answered),
            "it came while datagrams waited"
        );
        assert!(world.host(to).counters().datagrams_received < 200);
    }
}
