//! Forwards broadcasts reliably between two sites that are adjacent on the ring of sites.
//!
//! Two hosts at each end serve a link. The **sender** forwards every broadcast to the other site's watcher.
//! The **watcher** expects every broadcast to arrive from the other site too: either it came from there, or
//! the other site's sender echoes it. If it does not, the other site has missed it, so the watcher
//! retransmits it to another host there, a few times. The only host of a site has both roles.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::link_hosts::{LinkHosts, NamedSite};
use super::{pick, send_all};
use crate::hash::stable_hash;
use crate::swim::Context;
use crate::swim::gossip::packet::PacketBuilder;
use crate::swim::members::site_index::Hosts;
use crate::swim::members::{Facts, Members, NodeId};
use crate::swim::timers::Timer;
use crate::time::Time;

/// The maximum number of remembered messages from other sites, and of messages whose echo is awaited.
const MAX_TRACKED_MESSAGES: usize = 512;

/// The maximum number of times that a watcher retransmits a message that is not echoed.
const MAX_RETRANSMITS: u32 = 4;

/// The round-trip time that is assumed until one is measured. Few paths on earth take longer.
const DEFAULT_ROUND_TRIP: Duration = Duration::from_millis(300);

/// A hash of a site's name.
type SiteHash = u64;

/// A link to another site on which this node checks that each broadcast is echoed.
#[derive(Debug)]
struct WatchedLink {
    site: SiteHash,
    /// The other site's sender.
    sender: Arc<Facts>,
    fallbacks: RetransmitTargets,
}

/// The hosts to which a message is retransmitted if the other site does not echo it.
#[derive(Clone, Debug)]
struct RetransmitTargets {
    /// All hosts of the other site.
    hosts: Arc<Hosts>,
    /// The other site's watcher, which is skipped because it may be dead. `None` if it is that site's only
    /// host.
    except: Option<NodeId>,
}

/// A broadcast that another site has not echoed yet, and so may have missed.
#[derive(Debug)]
struct AwaitedEcho {
    site: SiteHash,
    hash: u64,
    message: Vec<u8>,
    deadline: Time,
    retransmits_left: u32,
    /// The retransmission targets, copied so that the message is still delivered if other hosts take over the
    /// link.
    fallbacks: RetransmitTargets,
}

/// This node's roles in the links between its site and the adjacent sites.
#[derive(Debug, Default)]
pub(super) struct RingLinks {
    /// The hosts at both ends of each link.
    link_hosts: Vec<LinkHosts>,
    /// The hosts in other sites to which this node forwards every broadcast.
    watchers: Vec<Arc<Facts>>,
    watched: Vec<WatchedLink>,
    /// The hashes of the last messages from the sites whose echoes this node checks.
    received: VecDeque<(SiteHash, u64)>,
    expected: Vec<AwaitedEcho>,
}

impl RingLinks {
    /// Recomputes this node's roles in the links between `own_site` and the adjacent sites. `changed` is as
    /// for [`Crossing::update`](super::Crossing::update). Pending retransmissions are kept.
    pub fn update<'a>(
        &mut self,
        members: &Members,
        own_site: NamedSite<'_>,
        neighbours: impl Iterator<Item = NamedSite<'a>>,
        changed: &[NodeId],
    ) {
        self.watchers.clear();
        self.watched.clear();
        let known = std::mem::take(&mut self.link_hosts);

        for remote_site @ (name, hosts) in neighbours {
            let mut link_hosts = |site, other| {
                let link_hosts = LinkHosts::find(members, site, other, &known, changed);
                let roles = link_hosts.roles();
                self.link_hosts.push(link_hosts);
                roles
            };
            let Some([own_sender, own_watcher]) =
                link_hosts(own_site, name).filter(|roles| roles.contains(&members.me()))
            else {
                continue;
            };
            let Some([sender, watcher]) = link_hosts(remote_site, own_site.0) else {
                continue;
            };

            let facts = |id| members.get(id).map(|record| Arc::clone(&record.facts));
            if own_sender == members.me() {
                self.watchers.extend(facts(watcher));
            }
            if own_watcher == members.me() {
                self.watched.extend(facts(sender).map(|sender| WatchedLink {
                    site: stable_hash([name.as_bytes()]),
                    sender,
                    fallbacks: RetransmitTargets {
                        hosts: Arc::clone(hosts),
                        except: (hosts.ids.len() > 1).then_some(watcher),
                    },
                }));
            }
        }
    }

    /// Records a message from this address. If that is in a watched site, the message needs no retransmission
    /// there.
    pub fn note(&mut self, from: SocketAddr, hash: u64) {
        let Some(link) = self
            .watched
            .iter()
            .find(|link| link.fallbacks.hosts.has_address(from))
        else {
            return;
        };
        let received = (link.site, hash);
        self.expected
            .retain(|expected| (expected.site, expected.hash) != received);
        if self.received.len() == MAX_TRACKED_MESSAGES {
            self.received.pop_front();
        }
        self.received.push_back(received);
    }

    /// Forwards a packet of new broadcasts if this node is a link's sender, and awaits their echo if it is a
    /// watcher.
    pub fn send(&mut self, cx: &mut Context<'_>, packet: &mut PacketBuilder) {
        for watcher in &self.watchers {
            cx.send(watcher, packet.plain().to_vec());
        }

        for link in &self.watched {
            let deadline = cx.now + reply_timeout(cx, &link.sender);
            for message in packet.messages() {
                let hash = stable_hash([&message[1..]]);
                if self.expected.len() < MAX_TRACKED_MESSAGES && !self.received.contains(&(link.site, hash)) {
                    self.expected.push(AwaitedEcho {
                        site: link.site,
                        hash,
                        message: message.to_vec(),
                        deadline,
                        retransmits_left: MAX_RETRANSMITS,
                        fallbacks: link.fallbacks.clone(),
                    });
                }
            }
        }

        if !self.watched.is_empty() {
            self.set_timer(cx);
        }
    }

    pub fn retain(&mut self, keep: impl Fn(&[u8]) -> bool) {
        self.expected.retain(|expected| keep(&expected.message[1..]));
    }

    /// Retransmits the messages that have not been echoed in time.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members) {
        let now = cx.now;
        let late = self.expected.extract_if(.., |expected| expected.deadline <= now);
        let mut by_site: BTreeMap<SiteHash, Vec<AwaitedEcho>> = BTreeMap::new();
        for expected in late {
            by_site.entry(expected.site).or_default().push(expected);
        }

        for late in by_site.into_values() {
            let fallbacks = late.last().map(|newest| &newest.fallbacks);
            let Some((_, to)) =
                fallbacks.and_then(|fallbacks| pick(cx, members, &fallbacks.hosts, fallbacks.except))
            else {
                continue;
            };
            let messages: Vec<&Vec<u8>> = late.iter().map(|expected| &expected.message).collect();
            send_all(cx, to, &messages);

            let deadline = now + reply_timeout(cx, to);
            let left = late.into_iter().filter(|expected| expected.retransmits_left > 1);
            self.expected.extend(left.map(|expected| AwaitedEcho {
                deadline,
                retransmits_left: expected.retransmits_left - 1,
                ..expected
            }));
        }

        self.set_timer(cx);
    }

    fn set_timer(&self, cx: &mut Context<'_>) {
        cx.timers.stop(Timer::Crossing);
        if let Some(next) = self.expected.iter().map(|expected| expected.deadline).min() {
            cx.timers.set(next, Timer::Crossing);
        }
    }
}

/// The timeout for the echo from another site: two round trips, and a gossip interval for spreading there.
fn reply_timeout(cx: &Context<'_>, host: &Facts) -> Duration {
    let round_trip = cx.delegate.round_trip(&host.name).unwrap_or(DEFAULT_ROUND_TRIP);
    round_trip * 2 + cx.config.profile.gossip_interval
}
