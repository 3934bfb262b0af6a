//! Combines what the leader and its members know about absent key holders: hosts that a new primary key would lock out
//! (docs/internals/keyring.md#key-holders).

use std::collections::BTreeSet;

use fyrd_keys::{Fingerprint, Key};

use super::{Doubt, Doubts};
use crate::bounds::MAX_MEMBERS;
use crate::node::Node;
use crate::serf::{KeyReport, MemberStatus};

/// The absent key holders that members have reported in a survey.
#[derive(Debug, Default)]
pub(super) struct ReportedHolders {
    /// The key to which the cluster switches.
    new: Option<Fingerprint>,
    named: BTreeSet<Report>,
    /// The highest count that is not covered by names, and the member that has reported it.
    unnamed: Option<(usize, String)>,
    ignores_serf: bool,
}

/// What a member has reported about one holder.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Report {
    name: String,
    /// The Lamport time of the holder's last intent.
    ltime: u64,
    /// The member's primary key.
    key: Option<Fingerprint>,
}

impl Report {
    /// Returns true if the leader knows that the holder was removed since, or has missed the switch to the reported key.
    fn is_outdated(&self, node: &Node) -> bool {
        let own = node.key_holder(&self.name);
        own.is_some_and(|own| own.ltime >= self.ltime && (own.is_removed || Some(own.key) != self.key))
    }
}

/// The hosts about which a key change needs no report, because it asks them, waits for them, or skips them.
pub(super) struct Handled<'a> {
    pub includes: &'a dyn Fn(&str) -> bool,
    /// How many of them may have been absent during the survey.
    pub absent_count: usize,
}

impl ReportedHolders {
    /// Collects the reports that matter to a switch to `new`. The holders of that key itself lose nothing by it.
    pub fn new(survey: &KeyReport, new: &Key, ignores_serf: bool) -> ReportedHolders {
        let mut holders = ReportedHolders {
            new: Some(new.fingerprint()),
            ignores_serf,
            ..ReportedHolders::default()
        };
        let answers = survey.answers.iter();
        for (member, answer) in answers.filter(|(_, answer)| answer.primary != Some(new.fingerprint())) {
            let absent = &answer.absent;
            for (name, ltime) in &absent.named {
                holders.named.insert(Report {
                    name: name.clone(),
                    ltime: *ltime,
                    key: answer.primary,
                });
            }
            if absent.count > absent.named.len() {
                holders.unnamed = holders.unnamed.max(Some((absent.count, member.clone())));
            }
        }
        holders
    }

    /// The hosts that the switch would lock out, according to these reports or to the leader's `node`.
    pub fn at_risk(&self, node: &Node, handled: &Handled<'_>) -> Doubts {
        let own = node.absent_key_holders().into_iter();
        let own =
            own.filter(|holder| Some(holder.key) != self.new && !(self.ignores_serf && holder.may_run_serf));
        let reported = self.named.iter();
        let reported = reported.filter(|report| !report.is_outdated(node));

        let mut doubts = Doubts::new();
        let names = own.map(|holder| holder.name.to_string());
        for name in names.chain(reported.map(|report| report.name.clone())) {
            if !(handled.includes)(&name) {
                let status = node.status_of(&name);
                let is_left = status == Some(MemberStatus::Left);
                doubts.insert(
                    name,
                    if is_left {
                        Doubt::Absent(status)
                    } else {
                        Doubt::Offline
                    },
                );
            }
        }

        if node.overflowed_key().is_some_and(|key| Some(key) != self.new) {
            doubts.insert(node.local_name().to_owned(), Doubt::HasDroppedHolders);
        } else if let Some((count, member)) = &self.unnamed
            && *count > handled.absent_count
            && doubts.is_empty()
        {
            let doubt = if *count >= MAX_MEMBERS {
                Doubt::HasDroppedHolders
            } else {
                Doubt::KnowsMoreOffline
            };
            doubts.insert(member.clone(), doubt);
        }
        doubts
    }
}
