//! The DNS zone that contains the members' names.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use simple_dns::{Label, Name};

use super::names;
use tokio::sync::watch;

use fyrd_core::serf::Member;
use fyrd_runtime::driver::OwnAddress;
use fyrd_runtime::problem::Problem;

/// The maximum length of a zone as text. It leaves room for the longest target of an SRV record, and most of a name's
/// 255 bytes for the names of members.
const ZONE_LEN_MAX: usize = 128;

/// The maximum length of a label.
const LABEL_MAX: usize = 63;

/// The maximum length of a name, including the length bytes of its labels and the final zero.
const NAME_MAX: usize = 255;

/// A zone, with the settings for answers.
#[derive(Clone, Debug)]
pub struct Zone {
    name: Name<'static>,
    /// The time that clients may cache an answer, in seconds.
    ttl: u32,
    /// If a smaller share of the members is ready, answers also name members that are not ready. See
    /// [`retain_ready`](fyrd_runtime::members::ready::retain_ready).
    ready_threshold: f64,
    /// The address that the zone names as its name server.
    server: IpAddr,
    /// If set, the node's current address replaces `server`.
    node: Option<watch::Receiver<OwnAddress>>,
    /// The maximum number of host addresses in an answer; `None` means no limit.
    addresses: Option<usize>,
    /// The tag that names the site of a host, and the name of this host. Its own site comes first in answers.
    site: Option<(String, String)>,
}

impl Zone {
    /// Creates a zone of this name. Clients may cache answers for `ttl`.
    pub fn new(text: &str, ttl: Duration) -> Result<Zone, Problem> {
        let invalid = |why: &str| {
            Err(format!("invalid DNS zone {text:?}: {why}, as in fyrd or cluster.example.com").into())
        };
        let bare = text.trim_suffix('.');
        if bare.len() > ZONE_LEN_MAX {
            return invalid("it must have at most 128 characters");
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if !bare
            .split('.')
            .all(|label| (1..=LABEL_MAX).contains(&label.len()) && label.chars().all(is_plain))
        {
            return invalid("it must consist of dot-separated labels of 1 to 63 letters, digits and hyphens");
        }

        let labels: Vec<Label<'static>> = bare.split('.').map(|label| new_label(label.as_bytes())).collect();
        Ok(Zone {
            name: Name::new_with_labels(&labels),
            // Clients treat larger numbers as 0 (RFC 2181, section 8).
            ttl: u32::try_from(ttl.as_secs())
                .unwrap_or(u32::MAX)
                .min(i32::MAX as u32),
            ready_threshold: 0.0,
            server: Ipv4Addr::LOCALHOST.into(),
            addresses: None,
            node: None,
            site: None,
        })
    }

    /// The same zone with this threshold for [`retain_ready`](fyrd_runtime::members::ready::retain_ready).
    #[must_use]
    pub(crate) fn with_ready_threshold(self, ready_threshold: f64) -> Zone {
        Zone {
            ready_threshold,
            ..self
        }
    }

    /// The same zone with a maximum number of host addresses in an answer; 0 means no limit.
    #[must_use]
    pub fn with_addresses(self, max: usize) -> Zone {
        let addresses = Some(max).filter(|max| *max > 0);
        Zone { addresses, ..self }
    }

    /// The same zone with this address for its name server.
    #[must_use]
    pub(crate) fn served_at(self, server: IpAddr) -> Zone {
        Zone { server, ..self }
    }

    /// The same zone with the changing address of this node for its name server.
    #[must_use]
    pub(crate) fn served_by(self, node: watch::Receiver<OwnAddress>) -> Zone {
        let node = Some(node);
        Zone { node, ..self }
    }

    /// The same zone for the host `me`, whose site is the value of the tag `tag`.
    #[must_use]
    pub(crate) fn at_site_of(self, me: &str, tag: &str) -> Zone {
        let site = Some((tag.to_owned(), me.to_owned()));
        Zone { site, ..self }
    }

    /// The addresses of the members at the same site as this host. Empty if the host has no site.
    pub(super) fn near(&self, live: &[Arc<Member>]) -> BTreeSet<IpAddr> {
        let Some((tag, me)) = &self.site else {
            return BTreeSet::new();
        };
        let site = |member: &Arc<Member>| member.tags.get(tag).cloned().filter(|site| !site.is_empty());
        let Some(own) = live.iter().find(|member| *member.name == **me).and_then(site) else {
            return BTreeSet::new();
        };
        let near = live.iter().filter(|member| member.tags.get(tag) == Some(&own));
        near.map(|member| member.addr.ip()).collect()
    }

    pub(super) fn ready_threshold(&self) -> f64 {
        self.ready_threshold
    }

    pub(super) fn server(&self) -> IpAddr {
        self.node
            .as_ref()
            .map_or(self.server, |node| node.borrow().local.ip())
    }

    pub(super) fn addresses(&self) -> Option<usize> {
        self.addresses
    }

    /// The time that clients may cache an answer, in seconds.
    pub(super) fn ttl(&self) -> u32 {
        self.ttl
    }

    pub(super) fn name(&self) -> &Name<'static> {
        &self.name
    }

    /// The name that consists of these labels and the zone.
    pub(super) fn subdomain<'a>(&'a self, labels: &[Label<'a>]) -> Name<'a> {
        Name::new_with_labels(&[labels, self.name.get_labels()].concat())
    }

    /// The DNS name of a member; `None` if the member's name has no form in DNS.
    pub(super) fn member(&self, name: &str) -> Option<Name<'static>> {
        let own = name.split('.').map(|label| new_label(label.as_bytes()));
        let labels: Vec<Label<'static>> = own
            .chain([new_label(names::NODE_LABEL)])
            .chain(self.name.get_labels().iter().cloned())
            .collect();
        let lengths = labels.iter().map(|label| label.as_ref().len());
        let fits = lengths.clone().all(|length| (1..=LABEL_MAX).contains(&length));
        let length = lengths.map(|length| length + 1).sum::<usize>() + 1;
        (fits && length <= NAME_MAX).then(|| Name::new_with_labels(&labels))
    }

    /// The labels of a name before the zone; `None` if the name is outside of the zone.
    pub(super) fn relative<'a>(&self, name: &'a Name<'_>) -> Option<Vec<&'a [u8]>> {
        let own = self.name.get_labels();
        let labels = name.get_labels();
        let (before, last) = labels.split_at_checked(labels.len().checked_sub(own.len())?)?;
        (last == own).then(|| before.iter().map(AsRef::as_ref).collect())
    }
}

fn new_label(bytes: &[u8]) -> Label<'static> {
    Label::new_unchecked(bytes.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_name_must_consist_of_valid_labels() {
        let zone = |text: &str| Zone::new(text, Duration::from_secs(1));
        for text in ["fyrd", "fyrd.", "cluster.example.com", "a_b.x-1"] {
            let name = zone(text).unwrap().name().to_string();
            assert_eq!(name, text.trim_end_matches('.'));
        }
        let long = "a".repeat(64);
        let longer = "abc.".repeat(40);
        for text in ["", ".", "a..b", ".a", "a b", "ä", "a..", &long, &longer] {
            let error = zone(text).unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?}")), "{error}");
        }
    }

    #[test]
    fn names_are_compared_case_insensitively() {
        let zone = Zone::new("a.B", Duration::from_secs(1)).unwrap();
        let relative = |text: &str| {
            let name = Name::new(text).unwrap();
            zone.relative(&name)
                .map(|labels| String::from_utf8(labels.join(&b'|')).unwrap())
        };
        assert_eq!(relative("X.y.A.b").as_deref(), Some("X|y"));
        assert_eq!(relative("a.b").as_deref(), Some(""));
        for text in ["b", "x.b", "a.b.c", "xa.b"] {
            assert_eq!(relative(text), None, "{text}");
        }
    }
}
