//! Groups the members by site (such as a data centre), for display to operators.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fyrd_core::escape::escaped;
use fyrd_core::node::{DeadLink, Node, Site};

use super::ready::is_ready;

/// The members by site.
#[derive(Clone, Debug)]
pub struct Sites {
    /// The tag that names the site of a host.
    pub tag: String,
    /// The site of this host; empty if it has none.
    local_site: String,
    /// The sites by name. The first one has an empty name if some members have no tag.
    pub list: Vec<Site>,
    /// The members of this host's site whose tag seems to be wrong, because they are far away. It is this host itself
    /// if all others are far away.
    pub misplaced: Vec<Arc<str>>,
    /// The sites that this host reaches only through relays.
    pub dead_links: Vec<DeadLink>,
}

impl Sites {
    /// The sites that a node knows.
    pub fn of(node: &Node, tag: &str) -> Sites {
        Sites {
            tag: tag.to_owned(),
            local_site: node.tags().get(tag).cloned().unwrap_or_default(),
            list: node.sites(tag),
            misplaced: node.misplaced(),
            dead_links: node.dead_links(),
        }
    }

    /// True if this host belongs to this site.
    pub fn is_own(&self, site: &Site) -> bool {
        !site.name.is_empty() && site.name == self.local_site
    }

    /// The sites in which no member responds.
    pub fn silent(&self) -> impl Iterator<Item = &Site> {
        self.list.iter().filter(|site| site.silent_since.is_some())
    }
}

/// A warning for each group of site names that differ only in case or surrounding spaces.
pub fn lookalike_warnings<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for name in names.filter(|name| !name.is_empty()) {
        groups
            .entry(name.trim().to_lowercase())
            .or_default()
            .push(format!("\"{}\"", escaped(name)));
    }
    let warning = |names: Vec<String>| {
        format!(
            "The site names {} differ only in case or spaces, but count as different sites. If they mean the same \
             site, correct the tags",
            names.join(" and ")
        )
    };
    groups
        .into_values()
        .filter(|names| names.len() > 1)
        .map(warning)
        .collect()
}

/// The number of members of a site that are ready for work.
pub fn count_ready(site: &Site) -> usize {
    site.members.iter().filter(|member| is_ready(member)).count()
}

/// A round trip in milliseconds. Digits beyond the microsecond are noise.
pub fn milliseconds(round_trip: Duration) -> f64 {
    (round_trip.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_names_that_differ_only_in_case_or_spaces_get_one_warning() {
        let warnings = lookalike_warnings(["", " ", "A", "a", "b", "b ", "c"].into_iter());
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains(r#""A" and "a""#) && warnings[1].contains(r#""b" and "b ""#));
    }
}
