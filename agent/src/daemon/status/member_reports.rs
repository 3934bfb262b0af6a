//! Queries members for their status reports: version, health, uptime, and the fingerprint of the
//! configuration. Members are queried only when a client requests the reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::daemon::Agent;
use crate::rpc::types::MemberReport;
use fyrd_core::serf::Member;
use fyrd_core::time::Time;
use fyrd_runtime::clock;
use fyrd_runtime::members::report::field_of;
use fyrd_runtime::survey::query_live_members;

/// The maximum size of a report.
const MAX_REPORT_BYTES: usize = 256;

/// Parses a query response of `key=value` pairs into `report`. Unknown keys are ignored.
pub fn parse_report(payload: &[u8], report: &mut MemberReport) {
    let text = payload
        .get(..MAX_REPORT_BYTES.min(payload.len()))
        .unwrap_or_default();
    let text = String::from_utf8_lossy(text);

    for (key, value) in text
        .split_ascii_whitespace()
        .filter_map(|word| word.split_once('='))
    {
        match key {
            "version" => report.version = value.to_owned(),
            "commit" => report.commit = value.to_owned(),
            "config" => report.config = value.to_owned(),
            "coordinate" => {
                let parts: Result<_, _> = value.split(',').map(str::parse).collect();
                report.coordinate = parts.unwrap_or_default();
            }
            "health" => report.health = value.parse().unwrap_or_default(),
            "keys" => report.keys = value.to_owned(),
            "key" => report.primary_key = value.to_owned(),
            "step" => report.step = value.parse().unwrap_or_default(),
            "uptime" => report.uptime = value.parse().unwrap_or_default(),
            _ => {}
        }
    }
}

/// Collects the reports of the members in this list that are alive. The result has an entry for each member, in the
/// same order.
pub(crate) async fn collect_reports(agent: &Agent, members: &[Arc<Member>]) -> Vec<MemberReport> {
    let mut reports: BTreeMap<Arc<str>, MemberReport> = BTreeMap::new();
    let mut start_times: BTreeMap<Arc<str>, Time> = BTreeMap::new();
    let on_reply = |name: &Arc<str>, payload: Option<&[u8]>| {
        let report = reports.entry(Arc::clone(name)).or_default();
        report.answered = true;
        if let Some(payload) = payload {
            parse_report(payload, report);
            let millis = field_of(payload, "ms").and_then(|millis| millis.parse().ok());
            let uptime =
                Duration::from_secs(report.uptime).saturating_add(Duration::from_millis(millis.unwrap_or(0)));
            start_times.insert(Arc::clone(name), clock::now() - uptime);
        }
    };
    query_live_members(&agent.0.driver, members, on_reply).await;

    let names: Vec<Arc<str>> = members.iter().map(|member| Arc::clone(&member.name)).collect();
    let since = move |node: &fyrd_core::node::Node| -> Vec<Option<Time>> {
        names.iter().map(|name| node.since(name)).collect()
    };
    let since = agent.0.driver.read(since).await.unwrap_or_default();
    let now = clock::now();
    let since = since.into_iter().chain(std::iter::repeat(None));

    let reports = members.iter().zip(since).map(|(member, since)| {
        let report = reports.remove(&member.name).unwrap_or_default();
        // The member may have restarted unnoticed, or while this agent was offline.
        let started = start_times.get(&member.name).copied();
        let age = now.since(since.unwrap_or(now).max(started.unwrap_or(Time::ZERO)));
        MemberReport {
            // Both are taken now, because the wait for other members can last seconds.
            uptime: started.map_or(0, |started| now.since(started).as_secs()),
            age: age.as_secs(),
            age_millis: age.subsec_millis(),
            ..report
        }
    });
    reports.collect()
}

#[cfg(test)]
mod tests {
    use fyrd_core::wire::WireCoordinate;

    use super::*;
    use fyrd_runtime::members::report::Report;

    #[test]
    fn report_survives_a_format_and_parse_round_trip() {
        let answer = Report {
            commit: Some("0123456789abcdef"),
            config: Some(0xab),
            health: 3,
            uptime: Duration::from_millis(61_500),
            coordinate: Some(WireCoordinate {
                adjustment: -0.000_002,
                error: 0.5,
                height: 0.000_011,
                vec: [0.25, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, -1.5],
            }),
            keys: fyrd_runtime::members::report::KeysAtRestart::Unsaved,
            newest_key: None,
            cannot_save: false,
            encryption: Some((
                fyrd_core::envelope::EncryptionStep::Done,
                fyrd_keys::Key::from_wire(&[1; 16]).unwrap().fingerprint(),
            )),
            host: "x25519:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=".parse().ok(),
        };

        let mut report = MemberReport::default();
        let text = answer.to_string();
        parse_report(text.as_bytes(), &mut report);

        assert!(
            text.contains(" commit=0123456789ab step=3 host=x25519:"),
            "{text}"
        );
        assert_eq!(report.commit, "0123456789ab");
        assert_eq!(report.version, env!("CARGO_PKG_VERSION"));
        assert_eq!(
            (report.health, report.uptime, report.config.as_str()),
            (3, 61, "000000ab")
        );
        assert_eq!(report.keys, "unsaved");
        assert_eq!((report.step, report.primary_key.as_str()), (3, ""));
        assert_eq!(report.coordinate, [11, -2, 250_000, 0, 0, 0, 0, 0, 0, -1_500_000]);
    }

    #[test]
    fn malformed_and_oversized_reports_are_parsed_safely() {
        let mut report = MemberReport::default();
        parse_report(b"\xff= new=1 health=x uptime version=2.0", &mut report);
        assert_eq!((report.version.as_str(), report.health), ("2.0", 0));
        let mut flood = b"version=".to_vec();
        flood.resize(1 << 20, b'9');
        parse_report(&flood, &mut report);
        assert_eq!(report.version.len(), MAX_REPORT_BYTES - "version=".len());
    }
}
