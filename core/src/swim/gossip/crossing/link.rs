//! The links between two sites that are neighbours on the ring of sites.
//!
//! Two hosts at each end keep a link. The **sender** passes every broadcast on to the other site's watcher. The
//! **watcher** expects every broadcast to come from the other site: either it came from there, or the other site's
//! sender returns it. A broadcast that does not come has not arrived, so the watcher sends it to another host of
//! that site, a few times. The only host of a site has both roles.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::link_hosts::{LinkHosts, NamedSite};
use super::{pick, send_all};
use crate::hash::stable_hash;
use crate::swim::Context;
use crate::swim::gossip::packet::PacketBuilder;
use crate::swim::members::census::Hosts;
use crate::swim::members::{Facts, Members, NodeId};
use crate::swim::timers::Timer;
use crate::time::Time;

/// The number of messages from other sites that are remembered, and of those that are expected.
const MESSAGES: usize = 512;

/// The number of times that a watcher sends a message that does not come back.
const TRIES: u32 = 4;

/// The time of a round trip that was not measured yet. Few paths on earth take longer.
const ROUND_TRIP: Duration = Duration::from_millis(300);

/// A hash of a site's name.
type Site = u64;

/// A link for which this node is the watcher.
#[derive(Debug)]
struct Watched {
    site: Site,
    /// The other site's sender.
    sender: Arc<Facts>,
    spares: Spares,
}

/// The hosts to which a watcher sends a message that has not come back.
#[derive(Clone, Debug)]
struct Spares {
    /// All hosts of the other site.
    hosts: Arc<Hosts>,
    /// Its watcher, which may be dead, unless that is its only host.
    except: Option<NodeId>,
}

/// A message that another site has to send, or else does not know.
#[derive(Debug)]
struct Expected {
    site: Site,
    hash: u64,
    message: Vec<u8>,
    until: Time,
    tries: u32,
    /// The spare hosts of the link. The link may pass to other hosts, but the message still has to get there.
    spares: Spares,
}

/// This node's part in the links of its site.
#[derive(Debug, Default)]
pub(super) struct RingLinks {
    /// The hosts at both ends of each link.
    link_hosts: Vec<LinkHosts>,
    /// The watchers of the links for which this node is the sender.
    watchers: Vec<Arc<Facts>>,
    watched: Vec<Watched>,
    /// The last messages from the watched sites.
    heard: VecDeque<(Site, u64)>,
    expected: Vec<Expected>,
}

impl RingLinks {
    /// Takes this node's roles in the links between `home` and its neighbours on the ring. `changed` is as for
    /// [`Crossing::update`](super::Crossing::update). Expected messages stay expected.
    pub fn update<'a>(
        &mut self,
        members: &Members,
        home: NamedSite<'_>,
        neighbours: impl Iterator<Item = NamedSite<'a>>,
        changed: &[NodeId],
    ) {
        self.watchers.clear();
        self.watched.clear();
        let known = std::mem::take(&mut self.link_hosts);
        for there @ (name, hosts) in neighbours {
            let mut link_hosts = |site, other| {
                let link_hosts = LinkHosts::find(members, site, other, &known, changed);
                let roles = link_hosts.roles();
                self.link_hosts.push(link_hosts);
                roles
            };
            let Some(here) = link_hosts(home, name).filter(|here| here.contains(&members.me())) else {
                continue;
            };
            let Some([sender, watcher]) = link_hosts(there, home.0) else {
                continue;
            };
            let facts = |id| members.get(id).map(|record| Arc::clone(&record.facts));
            if here[0] == members.me() {
                self.watchers.extend(facts(watcher));
            }
            if here[1] == members.me() {
                self.watched.extend(facts(sender).map(|sender| Watched {
                    site: stable_hash([name.as_bytes()]),
                    sender,
                    spares: Spares {
                        hosts: Arc::clone(hosts),
                        except: (hosts.ids.len() > 1).then_some(watcher),
                    },
                }));
            }
        }
    }

    /// Notes the hash of a message from this address. If that is at a watched site, the site knows the message.
    pub fn note(&mut self, from: SocketAddr, hash: u64) {
        let Some(link) = self
            .watched
            .iter()
            .find(|link| link.spares.hosts.has_address(from))
        else {
            return;
        };
        let heard = (link.site, hash);
        self.expected
            .retain(|expected| (expected.site, expected.hash) != heard);
        if self.heard.len() == MESSAGES {
            self.heard.pop_front();
        }
        self.heard.push_back(heard);
    }

    /// Sends or expects the new messages in this packet.
    pub fn send(&mut self, cx: &mut Context<'_>, packet: &mut PacketBuilder) {
        for watcher in &self.watchers {
            cx.send(watcher, packet.plain().to_vec());
        }
        for link in &self.watched {
            let until = cx.now + reply_timeout(cx, &link.sender);
            for message in packet.messages() {
                let hash = stable_hash([&message[1..]]);
                if self.expected.len() < MESSAGES && !self.heard.contains(&(link.site, hash)) {
                    self.expected.push(Expected {
                        site: link.site,
                        hash,
                        message: message.to_vec(),
                        until,
                        tries: TRIES,
                        spares: link.spares.clone(),
                    });
                }
            }
        }
        if !self.watched.is_empty() {
            self.wait(cx);
        }
    }

    pub fn retain(&mut self, stays: impl Fn(&[u8]) -> bool) {
        self.expected.retain(|expected| stays(&expected.message[1..]));
    }

    /// Sends the messages that have not come back in time.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members) {
        let now = cx.now;
        let late = self.expected.extract_if(.., |expected| expected.until <= now);
        let mut by_site: BTreeMap<Site, Vec<Expected>> = BTreeMap::new();
        for expected in late {
            by_site.entry(expected.site).or_default().push(expected);
        }
        for late in by_site.into_values() {
            let spares = late.last().map(|newest| &newest.spares);
            let Some((_, to)) = spares.and_then(|spares| pick(cx, members, &spares.hosts, spares.except))
            else {
                continue;
            };
            let messages: Vec<&Vec<u8>> = late.iter().map(|expected| &expected.message).collect();
            send_all(cx, to, &messages);
            let until = now + reply_timeout(cx, to);
            let left = late.into_iter().filter(|expected| expected.tries > 1);
            self.expected.extend(left.map(|expected| Expected {
                until,
                tries: expected.tries - 1,
                ..expected
            }));
        }
        self.wait(cx);
    }

    fn wait(&self, cx: &mut Context<'_>) {
        cx.timers.stop(Timer::Crossing);
        if let Some(next) = self.expected.iter().map(|expected| expected.until).min() {
            cx.timers.set(next, Timer::Crossing);
        }
    }
}

/// The time within which a message comes back from another site: there and back, and the time in which it spreads.
fn reply_timeout(cx: &Context<'_>, host: &Facts) -> Duration {
    let round_trip = cx.delegate.round_trip(&host.name).unwrap_or(ROUND_TRIP);
    round_trip * 2 + cx.config.profile.gossip_interval
}
