//! Members as JSON, with filters, and as scrape targets for Prometheus.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::Serialize;

use super::params::Params;
use crate::events::source::MemberDetails;
use crate::status::format_timestamp;
use fyrd_core::escape::escaped;
use fyrd_core::serf::coordinate::distance;
use fyrd_core::serf::{Member, MemberStatus, Tags};
use fyrd_core::time::Time;
use fyrd_runtime::members::ready::{is_ready, parse_threshold, retain_ready};
use fyrd_runtime::members::tag_port;
use fyrd_runtime::problem::Problem;

/// A member as JSON, like in `members -format=json`. The keys are in alphabetical order, as in all responses.
#[derive(Debug, Serialize)]
pub(super) struct MemberJson<'a> {
    addr: SocketAddr,
    #[serde(skip_serializing_if = "Option::is_none")]
    coordinate: Option<Option<Coordinate>>,
    name: &'a str,
    port: u16,
    protocol: Protocol,
    #[serde(flatten)]
    details: Option<DetailsJson>,
    status: &'static str,
    tags: &'a Tags,
}

#[derive(Debug, Serialize)]
struct Protocol {
    max: u8,
    min: u8,
    version: u8,
}

#[derive(Debug, Serialize)]
struct DetailsJson {
    ready: bool,
    /// The estimated round trip from this agent, in milliseconds.
    rtt: Option<f64>,
    since: Option<String>,
}

/// A network coordinate. All numbers are seconds, except the error.
#[derive(Debug, Serialize)]
struct Coordinate {
    adjustment: f64,
    error: f64,
    height: f64,
    vec: [f64; 8],
}

/// The body of `/v1/members`. It is serialized directly, because a `serde_json::Value` of thousands of members costs
/// several times as much.
#[derive(Debug, Serialize)]
pub(super) struct MemberList<'a> {
    pub(super) index: String,
    pub(super) members: Vec<MemberJson<'a>>,
}

/// Converts a member for JSON output.
pub(super) fn json(member: &Member) -> MemberJson<'_> {
    let [min, max, version] = member.delegate;
    MemberJson {
        addr: member.addr.socket(member.port),
        coordinate: None,
        name: &member.name,
        port: member.port,
        protocol: Protocol { max, min, version },
        details: None,
        status: member.status.as_str(),
        tags: &member.tags,
    }
}

/// Members with their details as JSON. `details` has an entry for each member, in the same order, and a last entry for
/// the agent itself. `unready_since` returns when a live member became unready or drained, if that is known.
pub(super) fn detailed<'a>(
    members: &'a [Arc<Member>],
    details: &[MemberDetails],
    unready_since: impl Fn(&str) -> Option<Time>,
    with_coordinates: bool,
) -> Vec<MemberJson<'a>> {
    let own = details.last().and_then(|details| details.coordinate);
    let detailed = members.iter().zip(details).map(|(member, details)| {
        let rtt = own.zip(details.coordinate).map(|(a, b)| distance(&a, &b));
        let coordinate = details.coordinate.map(|coordinate| Coordinate {
            vec: coordinate.vec,
            height: coordinate.height,
            adjustment: coordinate.adjustment,
            error: coordinate.error,
        });
        let ready = is_ready(member);
        let since = if member.status == MemberStatus::Alive && !ready {
            unready_since(&member.name)
        } else {
            details.since
        };
        MemberJson {
            coordinate: with_coordinates.then_some(coordinate),
            details: Some(DetailsJson {
                ready,
                // Digits beyond the microsecond are noise.
                rtt: rtt.map(|seconds| (seconds * 1e6).round() / 1e3),
                since: since.map(format_timestamp),
            }),
            ..json(member)
        }
    });
    detailed.collect()
}

/// Selects members. An empty list selects all.
#[derive(Debug, Default)]
pub(super) struct Filter {
    names: Vec<String>,
    statuses: Vec<MemberStatus>,
    tags: Vec<(String, String)>,
}

/// The names of the parameters for [`Filter::read`].
pub(super) const FILTERS: [&str; 4] = ["name", "status", "role", "tag"];

const STATUSES: [MemberStatus; 4] = [
    MemberStatus::Alive,
    MemberStatus::Leaving,
    MemberStatus::Left,
    MemberStatus::Failed,
];

impl Filter {
    /// Reads `name=NAME`, `status=STATUS`, `role=ROLE` and `tag=KEY=VALUE`. A member must match one of the names, one
    /// of the statuses, and all tags.
    pub(super) fn read(params: &Params<'_>) -> Result<Filter, Problem> {
        let status = |text: &str| {
            let found = STATUSES.into_iter().find(|status| status.as_str() == text);
            found.ok_or_else(|| {
                format!("parameter \"status\" is {text:?}, must be alive, leaving, left or failed")
            })
        };
        let tag = |text: &str| {
            let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
            pair.map(|(key, value)| (key.to_owned(), value.to_owned()))
                .ok_or_else(|| format!("parameter \"tag\" is {text:?}, must be KEY=VALUE"))
        };
        let roles = params
            .all("role")
            .map(|role| Ok(("role".to_owned(), role.to_owned())));

        Ok(Filter {
            names: params.all("name").map(str::to_owned).collect(),
            statuses: params.all("status").map(status).collect::<Result<_, _>>()?,
            tags: params
                .all("tag")
                .map(tag)
                .chain(roles)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Selects only live members if the request names no status.
    pub(super) fn alive_by_default(mut self) -> Filter {
        if self.statuses.is_empty() {
            self.statuses.push(MemberStatus::Alive);
        }
        self
    }

    /// The selected members, sorted by name.
    pub(super) fn apply(&self, mut all: Vec<Arc<Member>>) -> Vec<Arc<Member>> {
        all.retain(|member| self.matches(member));
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    fn matches(&self, member: &Member) -> bool {
        let name = self.names.is_empty() || self.names.iter().any(|name| **name == *member.name);
        let status = self.statuses.is_empty() || self.statuses.contains(&member.status);
        let mut tags = self.tags.iter();
        name && status && tags.all(|(key, value)| member.tags.get(key) == Some(value))
    }
}

/// Reads `ready=true`, or `ready=0.5` for the threshold of [`retain_ready`]. `None` means that the client wants all
/// members.
pub(super) fn ready_threshold(params: &Params<'_>) -> Result<Option<f64>, Problem> {
    match params.one("ready")? {
        None | Some("false") => Ok(None),
        Some("true") => Ok(Some(0.0)),
        // A client that sends 1 usually means true, but as a threshold, 1 means something else.
        Some(text) => match parse_threshold(text) {
            Some(threshold) if text.contains('.') => Ok(Some(threshold)),
            _ => Err(format!(
                "parameter \"ready\" is {text:?}, must be true, false or a threshold such as 0.5"
            )
            .into()),
        },
    }
}

/// Keeps the live members that should receive traffic; see [`retain_ready`].
pub(super) fn keep_ready(members: &mut Vec<Arc<Member>>, threshold: f64) {
    members.retain(|member| member.status == MemberStatus::Alive);
    retain_ready(members, threshold, |member| &member.tags);
}

/// The index of a member among the live members of its role, sorted by name. `None` if the member is not
/// alive.
pub(super) fn position(all: &[Arc<Member>], name: &str) -> Option<usize> {
    let alive = |member: &&Arc<Member>| member.status == MemberStatus::Alive;
    let me = all.iter().filter(alive).find(|member| *member.name == *name)?;
    let before =
        |member: &&Arc<Member>| member.tags.get("role") == me.tags.get("role") && member.name < me.name;
    Some(all.iter().filter(alive).filter(before).count())
}

/// A group of targets for Prometheus' http_sd.
#[derive(Debug, Serialize)]
pub(super) struct TargetGroup {
    targets: Vec<String>,
    labels: BTreeMap<String, String>,
}

/// The port at which Prometheus scrapes members.
#[derive(Debug)]
pub(super) enum ScrapePort {
    /// The same port for all members.
    Fixed(u16),
    /// The port in the tag with this key. Members without the tag are not targets.
    FromTag(String),
}

impl ScrapePort {
    /// Reads `port=NUMBER` or `port_tag=KEY`.
    pub(super) fn read(params: &Params<'_>) -> Result<ScrapePort, Problem> {
        match (params.one("port")?, params.one("port_tag")?) {
            (Some(text), None) => tag_port::parse(text).map(ScrapePort::Fixed).ok_or_else(|| {
                format!("parameter \"port\" is {text:?}, must be a number from 1 to 65535").into()
            }),
            (None, Some(tag)) => Ok(ScrapePort::FromTag(tag.to_owned())),
            _ => Err(
                "the port to scrape is missing: pass port=NUMBER, or port_tag=KEY to read it from a tag"
                    .into(),
            ),
        }
    }

    fn of(&self, member: &Member) -> Option<u16> {
        match self {
            ScrapePort::Fixed(port) => Some(*port),
            ScrapePort::FromTag(tag) => member.tags.get(tag).and_then(|text| tag_port::parse(text)),
        }
    }
}

/// A warning that names members which are not targets, because their tag holds no port.
pub(super) fn invalid_port_warning(members: &[Arc<Member>], port: &ScrapePort) -> Option<String> {
    let ScrapePort::FromTag(tag) = port else {
        return None;
    };
    let mut invalid = members.iter().filter_map(|member| {
        let value = member.tags.get(tag)?;
        tag_port::parse(value).is_none().then_some((member, value))
    });
    let (member, value) = invalid.next()?;

    let others = match invalid.count() {
        0 => String::new(),
        count => format!("; the same applies to {count} more"),
    };
    Some(format!(
        "Skipping {} as a Prometheus target: its tag {tag} is '{}', which is not a valid port (1 to 65535){others}",
        escaped(&member.name),
        escaped(value)
    ))
}

/// The members as targets. Each member is a group of its own, because its labels differ.
pub(super) fn targets(members: &[Arc<Member>], port: &ScrapePort) -> Vec<TargetGroup> {
    let target = |member: &Arc<Member>| {
        let port = port.of(member)?;
        let mut labels = BTreeMap::from([
            ("__meta_fyrd_name".to_owned(), member.name.to_string()),
            ("__meta_fyrd_status".to_owned(), member.status.as_str().to_owned()),
        ]);
        for (key, value) in &member.tags {
            labels.insert(format!("__meta_fyrd_tag_{}", label(key)), value.clone());
        }
        Some(TargetGroup {
            targets: vec![member.addr.socket(port).to_string()],
            labels,
        })
    };
    members.iter().filter_map(target).collect()
}

/// Replaces the characters of a tag's key that Prometheus does not allow in label names.
fn label(key: &str) -> String {
    let allowed = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
    key.chars().map(allowed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::RawAddr;
    use fyrd_core::serf::coordinate::ORIGIN;
    use fyrd_core::wire::WireCoordinate;

    fn member(name: &str, status: MemberStatus, tags: &[(&str, &str)]) -> Arc<Member> {
        Arc::new(Member {
            name: name.into(),
            addr: RawAddr::V4([10, 0, 0, 1]),
            port: 7946,
            tags: tags
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
            status,
            protocol: [1, 5, 2],
            delegate: [2, 5, 4],
        })
    }

    fn cluster() -> Vec<Arc<Member>> {
        vec![
            member("w2", MemberStatus::Alive, &[("role", "web"), ("http", "8081")]),
            member("w1", MemberStatus::Failed, &[("role", "web"), ("http", "x")]),
            member("w3", MemberStatus::Alive, &[("role", "web")]),
            member("db", MemberStatus::Alive, &[("role", "db"), ("a.b", "c")]),
        ]
    }

    fn names(query: &str) -> Result<String, Problem> {
        let filter = Filter::read(&Params::parse(query, &FILTERS)?)?;
        let found = filter.apply(cluster());
        Ok(found.iter().map(|m| &*m.name).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn member_filters_select_by_name_status_and_tag() {
        for (query, expected) in [
            ("", "db w1 w2 w3"),
            ("role=web", "w1 w2 w3"),
            ("role=web&status=alive", "w2 w3"),
            ("status=alive&status=failed", "db w1 w2 w3"),
            ("tag=role=web&tag=http=8081", "w2"),
            ("name=w1&name=db", "db w1"),
            ("name=W1", ""),
            ("tag=http=", ""),
        ] {
            assert_eq!(names(query).as_deref(), Ok(expected), "{query}");
        }

        assert_eq!(
            names("status=alice").unwrap_err().to_string(),
            "parameter \"status\" is \"alice\", must be alive, leaving, left or failed"
        );
        assert_eq!(
            names("tag=web").unwrap_err().to_string(),
            "parameter \"tag\" is \"web\", must be KEY=VALUE"
        );
    }

    #[test]
    fn the_ready_filter_drops_failed_and_unready_members() {
        let mut members = cluster();
        members.push(member("w4", MemberStatus::Alive, &[("unready", "web")]));
        keep_ready(&mut members, 0.0);
        let names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
        assert_eq!(names, ["w2", "w3", "db"]);
        keep_ready(&mut members, 1.0);
        assert_eq!(members.len(), 3);

        let threshold = |query| ready_threshold(&Params::parse(query, &["ready"]).unwrap());
        for (query, expected) in [
            ("", None),
            ("ready=false", None),
            ("ready=true", Some(0.0)),
            ("ready=0.5", Some(0.5)),
        ] {
            assert_eq!(threshold(query), Ok(expected), "{query}");
        }
        for query in ["ready=1", "ready=yes", "ready=1.5", "ready="] {
            let error = threshold(query).unwrap_err().to_string();
            assert!(
                error.ends_with("must be true, false or a threshold such as 0.5"),
                "{error}"
            );
        }
    }

    #[test]
    fn member_json_matches_the_members_command() {
        let text = serde_json::to_string(&json(&cluster()[0])).unwrap();
        assert_eq!(
            text,
            r#"{"addr":"10.0.0.1:7946","name":"w2","port":7946,"protocol":{"max":5,"min":2,"version":4},"status":"alive","tags":{"http":"8081","role":"web"}}"#
        );
    }

    #[test]
    fn detailed_json_adds_readiness_since_rtt_and_coordinate() {
        let mut members = cluster();
        members.truncate(2);
        let at = |seconds: u64| fyrd_runtime::clock::from_unix(Time::from_nanos(seconds * 1_000_000_000));
        let at_height = |height| WireCoordinate { height, ..ORIGIN };
        let details = [
            (Some(at(1)), Some(at_height(0.0125))),
            (Some(at(2)), None),
            (None, Some(at_height(0.001))),
        ]
        .map(|(since, coordinate)| MemberDetails { since, coordinate });
        let shown = |members: &[Arc<Member>], unready: fn(&str) -> Option<Time>, with_coordinates| {
            serde_json::to_value(detailed(members, &details, unready, with_coordinates)).unwrap()
        };

        let plain = shown(&members, |_| None, false);
        assert_eq!(plain[0]["name"], "w2");
        assert_eq!(
            (&plain[0]["ready"], &plain[1]["ready"]),
            (&true.into(), &false.into())
        );
        assert_eq!(plain[0]["since"], "1970-01-01T00:00:01Z");
        assert_eq!(
            (&plain[0]["rtt"], &plain[1]["rtt"]),
            (&13.5.into(), &serde_json::Value::Null)
        );
        assert!(plain[0].get("coordinate").is_none());

        members[0] = member("w2", MemberStatus::Alive, &[("drain", "disk")]);
        assert!(shown(&members, |_| None, false)[0]["since"].is_null());
        let unready = shown(
            &members,
            |name| (name == "w2").then(|| fyrd_runtime::clock::from_unix(Time::from_nanos(3_000_000_000))),
            true,
        );
        assert_eq!(unready[0]["since"], "1970-01-01T00:00:03Z");
        assert_eq!(unready[0]["coordinate"]["height"], 0.0125);
        assert_eq!(unready[1].get("coordinate"), Some(&serde_json::Value::Null));
    }

    #[test]
    fn a_members_position_is_its_index_among_the_live_members_of_its_role() {
        let all = cluster();
        let of = |name| position(&all, name);
        assert_eq!(
            [of("w2"), of("w3"), of("db"), of("w1"), of("nobody")],
            [Some(0), Some(1), Some(0), None, None]
        );
    }

    #[test]
    fn prometheus_targets_use_the_requested_port_and_expose_tags_as_labels() {
        let of = |query: &str| {
            let params = Params::parse(query, &["port", "port_tag"]).unwrap();
            let port = ScrapePort::read(&params)?;
            Ok::<_, Problem>(serde_json::to_string(&targets(&cluster(), &port)).unwrap())
        };
        assert_eq!(
            of("port_tag=http").unwrap(),
            r#"[{"targets":["10.0.0.1:8081"],"labels":{"__meta_fyrd_name":"w2","__meta_fyrd_status":"alive","__meta_fyrd_tag_http":"8081","__meta_fyrd_tag_role":"web"}}]"#
        );
        assert_eq!(of("port_tag=none").unwrap(), "[]");

        let invalid = [
            member("a", MemberStatus::Alive, &[("http", "80/tcp")]),
            member("b", MemberStatus::Alive, &[("http", "080")]),
            member("c", MemberStatus::Alive, &[("http", "0")]),
        ];
        assert_eq!(
            invalid_port_warning(&invalid, &ScrapePort::FromTag("http".to_owned())).as_deref(),
            Some(
                "Skipping a as a Prometheus target: its tag http is '80/tcp', which is not a valid port (1 to \
                 65535); the same applies to 1 more"
            )
        );
        assert_eq!(
            invalid_port_warning(&invalid[1..2], &ScrapePort::FromTag("http".to_owned())),
            None
        );

        let same = of("port=09100").unwrap();
        assert_eq!(same.matches("10.0.0.1:9100").count(), 4);
        assert!(same.contains(r#""__meta_fyrd_tag_a_b":"c""#), "{same}");

        let error = |query| of(query).unwrap_err().to_string();
        assert!(error("port=0").contains("from 1 to 65535"));
        assert!(error("").contains("the port to scrape is missing"));
        assert!(error("port=1&port_tag=x").contains("the port to scrape is missing"));
    }
}
