//! Tracks which of the members that match a query have responded, and why the others have not.

use std::collections::{BTreeMap, BTreeSet};

use crate::cli::output::names::format_names;
use crate::cli::rpc::Wait;
use crate::rpc::types::{CountedMembers, QueryRecord, QueryRecordKind, QueryRequest};
use fyrd_core::re2;
use fyrd_core::serf::NoAnswer;
use fyrd_runtime::problem::Problem;

#[derive(Debug, Default)]
pub(super) struct Respondents {
    pub responded: BTreeSet<String>,
    /// The members that matched and were alive when the query began.
    pub live: BTreeSet<String>,
    /// The members without a response, each with the reason.
    missing: BTreeMap<String, String>,
    /// The members in `missing` that may still respond.
    pending: BTreeSet<String>,
    /// The members that matched, but have left or are leaving.
    left: BTreeSet<String>,
}

impl Respondents {
    /// Fails for a malformed tag filter.
    pub fn new(members: &CountedMembers, query: &QueryRequest) -> Result<Respondents, Problem> {
        let mut present: Vec<_> = members.all().collect();
        let is_counted = |status: &str| status == "alive" || status == "failed";
        let mut respondents = Respondents::default();

        if !query.filter_nodes.is_empty() {
            present.retain(|member| is_counted(&member.status) && query.filter_nodes.contains(&member.name));
            let mut absent = query.filter_nodes.clone();
            absent.retain(|name| present.iter().all(|member| member.name != *name));
            respondents
                .missing
                .extend(absent.into_iter().map(|name| (name, "not a member".into())));
        }
        for (key, pattern) in &query.filter_tags {
            let pattern =
                re2::compile(pattern).map_err(|error| format!("Failed to compile regex: {error}"))?;
            present.retain(|member| pattern.is_match(member.tags.get(key).map_or("", String::as_str)));
        }

        for member in present {
            if !is_counted(&member.status) {
                respondents.left.insert(member.name.clone());
                continue;
            }
            let reason = if member.status == "alive" {
                respondents.live.insert(member.name.clone());
                NoAnswer::Silent.to_string()
            } else {
                "member failed".to_owned()
            };
            respondents.missing.insert(member.name.clone(), reason);
        }

        respondents.pending = respondents.live.clone();
        Ok(respondents)
    }

    pub fn record(&mut self, record: &QueryRecord) {
        let from = &record.from;
        if matches!(
            record.r#type,
            QueryRecordKind::Response | QueryRecordKind::Finished
        ) {
            self.pending.remove(from);
        }
        match record.r#type {
            QueryRecordKind::Response => {
                self.missing.remove(from);
                self.responded.insert(from.clone());
            }
            QueryRecordKind::Pending | QueryRecordKind::Finished => {
                let reason = String::from_utf8_lossy(&record.payload).into_owned();
                self.missing.insert(from.clone(), reason);
            }
            QueryRecordKind::Ack | QueryRecordKind::Done => {}
        }
    }

    /// The number of responses that `-require` asks for. A filter that matches no member must not pass.
    fn needed(&self, required: Wait) -> usize {
        match required {
            Wait::Timeout => 0,
            Wait::All => (self.responded.len() + self.missing.len()).max(1),
            Wait::Count(number) => number,
        }
    }

    pub fn meets(&self, required: Wait) -> bool {
        self.responded.len() >= self.needed(required)
    }

    pub fn can_meet(&self, required: Wait) -> bool {
        self.responded.len() + self.pending.len() >= self.needed(required)
    }

    /// True if no further response is expected.
    pub fn is_complete(&self) -> bool {
        self.pending.is_empty()
    }

    /// Changes the reason of pending members from "silent" to "not awaited". Call this if the query ends early because
    /// it has enough responses.
    pub fn mark_pending_as_not_awaited(&mut self) {
        let silent = NoAnswer::Silent.to_string();
        for (name, reason) in &mut self.missing {
            if *reason == silent && self.pending.contains(name) {
                *reason = "not awaited".to_owned();
            }
        }
    }

    pub fn missing(&self) -> &BTreeMap<String, String> {
        &self.missing
    }

    /// One line for each reason, with the members that it applies to.
    pub fn summary(&self) -> String {
        let mut groups: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, reason) in &self.missing {
            groups.entry(reason).or_default().push(name);
        }
        let lines = groups
            .into_iter()
            .map(|(reason, names)| format!("No response ({reason}): {}\n", format_names(&names)));
        lines.collect()
    }

    /// A line with the members that have left, if there are any. A host that was shut down cleanly is one of them.
    pub fn left_members_line(&self) -> String {
        let left = self.left.difference(&self.responded).map(String::as_str);
        let names: Vec<_> = left.filter(|name| !self.missing.contains_key(*name)).collect();
        if names.is_empty() {
            String::new()
        } else {
            format!("Not counted (member left): {}\n", format_names(&names))
        }
    }

    /// The error if the responses do not meet `-require`.
    pub fn shortfall(&self, required: Wait) -> Option<String> {
        let responded = self.responded.len();
        let needed = self.needed(required);
        (responded < needed).then(|| match responded + self.missing.len() {
            0 => "no member matches the query".to_owned(),
            _ => format!("got {responded} of {needed} required responses"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::types::Member;
    use QueryRecordKind::{Finished, Pending, Response};

    /// Members of these names and statuses. The first letter of the name is the role.
    fn respondents(members: &[(&str, &str)], nodes: &[&str], role: &str) -> Respondents {
        let member = |(name, status): &(&str, &str)| Member {
            name: name.to_string(),
            status: status.to_string(),
            tags: [("role".to_owned(), name[..1].to_owned())].into(),
            ..Member::default()
        };
        let members = CountedMembers {
            members: members.iter().map(member).collect(),
            inherited: Vec::new(),
        };
        let query = QueryRequest {
            filter_nodes: nodes.iter().map(|name| name.to_string()).collect(),
            filter_tags: [("role".to_owned(), role.to_owned())].into(),
            ..QueryRequest::default()
        };
        Respondents::new(&members, &query).unwrap()
    }

    fn record(respondents: &mut Respondents, kind: QueryRecordKind, from: &str, payload: &str) {
        respondents.record(&QueryRecord {
            from: from.to_owned(),
            payload: payload.into(),
            r#type: kind,
        });
    }

    #[test]
    fn require_all_counts_failed_members_but_not_left_ones() {
        let members = [
            ("w1", "alive"),
            ("w2", "failed"),
            ("w3", "left"),
            ("d1", "failed"),
        ];
        let mut respondents = respondents(&members, &[], "w");
        assert!(!respondents.can_meet(Wait::All) && respondents.can_meet(Wait::Count(1)));

        record(&mut respondents, Response, "w1", "");
        assert_eq!(respondents.summary(), "No response (member failed): w2\n");
        assert_eq!(
            respondents.shortfall(Wait::All).unwrap(),
            "got 1 of 2 required responses"
        );

        record(&mut respondents, Response, "w2", "");
        assert_eq!(respondents.shortfall(Wait::All), None);
    }

    #[test]
    fn require_all_fails_for_a_misspelt_filter_or_node() {
        let nobody = respondents(&[("w1", "alive")], &[], "x");
        assert_eq!(
            nobody.shortfall(Wait::All).unwrap(),
            "no member matches the query"
        );

        let mut named = respondents(
            &[("w1", "alive"), ("w2", "alive"), ("d1", "alive")],
            &["w1", "d1", "w9"],
            "w",
        );
        record(&mut named, Response, "w1", "");
        assert_eq!(named.summary(), "No response (not a member): w9\n");
        assert!(!named.meets(Wait::All));
    }

    #[test]
    fn a_member_can_still_respond_until_it_reports_finished() {
        let mut respondents = respondents(&[("a", "alive"), ("b", "alive"), ("c", "alive")], &[], "");
        record(&mut respondents, Pending, "a", "exit status 1");
        assert!(respondents.can_meet(Wait::All));

        record(&mut respondents, Finished, "b", "no handler");
        assert!(!respondents.can_meet(Wait::All) && respondents.can_meet(Wait::Count(2)));

        record(&mut respondents, Response, "a", "");
        respondents.mark_pending_as_not_awaited();
        assert_eq!(
            respondents.summary(),
            "No response (no handler): b\nNo response (not awaited): c\n"
        );
    }

    #[test]
    fn the_no_response_summary_names_ten_members_and_counts_the_rest() {
        let names: Vec<String> = (0..3000).map(|number| format!("w{number:04}")).collect();
        let members: Vec<_> = names.iter().map(|name| (name.as_str(), "alive")).collect();
        let summary = respondents(&members, &[], "").summary();
        assert!(
            summary.starts_with("No response (silent): w0000, w0001, "),
            "{summary}"
        );
        assert!(summary.ends_with(" w0009, and 2990 more\n"), "{summary}");
    }
}
