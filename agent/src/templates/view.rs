//! The members as data for templates.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::events::source::{self, MemberDetails};
use crate::go::printable::may_break_line;
use fyrd_core::serf::{Member, coordinate};

/// The data for a template.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    /// All known members, by name.
    pub members: Vec<Entry>,
    /// The name of the node that renders the template, if there is one.
    pub node: Option<String>,
}

/// A member.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The member's name.
    pub name: String,
    /// The member's address.
    pub ip: IpAddr,
    /// The member's gossip port.
    pub port: u16,
    /// `alive`, `leaving`, `left` or `failed`.
    pub status: String,
    /// The member's tags.
    pub tags: BTreeMap<String, String>,
    /// The estimated round trip time from this node, if it is known.
    pub rtt: Option<Duration>,
}

impl Entry {
    /// The value of the tag `role`, or an empty text.
    pub fn role(&self) -> &str {
        self.tags.get("role").map_or("", String::as_str)
    }

    /// True if the member is alive.
    pub fn is_alive(&self) -> bool {
        self.status == "alive"
    }
}

impl View {
    /// The view of an agent, with the details of the members and of itself.
    pub fn of(seen: &source::View, details: &[MemberDetails]) -> View {
        let own = details.last().and_then(|own| own.coordinate);
        let rtt = |other: &MemberDetails| {
            let seconds = coordinate::distance(&own?, &other.coordinate?);
            Duration::try_from_secs_f64(seconds).ok()
        };

        let entry = |(member, details): (&Arc<Member>, &MemberDetails)| Entry {
            name: member.name.to_string(),
            ip: member.addr.ip(),
            port: member.port,
            status: member.status.as_str().to_owned(),
            tags: member.tags.clone(),
            rtt: rtt(details),
        };
        let members = seen.members.iter().zip(details).map(entry);
        View::new(members.collect(), Some(seen.local_name.clone()))
    }

    /// A view of these members. Control characters and line separators in names and tags become spaces, so that no
    /// member can add a line to a file.
    pub fn new(mut members: Vec<Entry>, node: Option<String>) -> View {
        for member in &mut members {
            blank_controls(&mut member.name);
            member.tags.values_mut().for_each(blank_controls);
            if member.tags.keys().any(|key| key.contains(may_break_line)) {
                let blank = |(mut key, value)| {
                    blank_controls(&mut key);
                    (key, value)
                };
                member.tags = std::mem::take(&mut member.tags).into_iter().map(blank).collect();
            }
        }

        members.sort_by(|a, b| a.name.cmp(&b.name));
        let node = node.map(|mut name| {
            blank_controls(&mut name);
            name
        });
        View { members, node }
    }

    /// The index of a live member among those of its role, sorted by name.
    pub fn position(&self, name: &str) -> Option<usize> {
        let alive = || self.members.iter().filter(|member| member.is_alive());
        let me = alive().find(|member| member.name == name)?;
        let of_role = alive().filter(|member| member.role() == me.role());
        Some(of_role.take_while(|member| member.name != name).count())
    }
}

fn blank_controls(text: &mut String) {
    if text.contains(may_break_line) {
        *text = text.replace(may_break_line, " ");
    }
}
