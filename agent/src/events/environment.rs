//! The input of event handlers: environment variables and standard input
//! (docs/internals/serf-reference.md#handler-environment).

use fyrd_core::serf::{Event, Member, Origin, Tags};
use fyrd_core::time::Time;

use super::filter::event_kind_name;
use crate::scripts::environment::node_variables;

/// The variables for a script that handles this event, and starts `now`. `name` and `tags` are those of this node.
pub fn variables(event: &Event, name: &str, tags: &Tags, now: Time) -> Vec<(String, String)> {
    let mut variables = vec![("SERF_EVENT".to_string(), event_kind_name(event).to_string())];
    variables.extend(node_variables(name, tags));
    let (name_variable, name, ltime_variable, ltime) = match event {
        Event::Member { .. } | Event::Isolation { .. } => return variables,
        Event::User { name, ltime, .. } => ("SERF_USER_EVENT", name, "SERF_USER_LTIME", ltime),
        Event::Query { name, ltime, .. } => ("SERF_QUERY_NAME", name, "SERF_QUERY_LTIME", ltime),
    };
    variables.push((name_variable.to_string(), name.clone()));
    variables.push((ltime_variable.to_string(), ltime.to_string()));
    if let Event::User { origin, .. } = event {
        variables.extend(origin_variables(origin, now));
    }
    variables
}

/// The variables that say when a user event was sent, and by whom. Each is empty if its value is unknown.
fn origin_variables(origin: &Origin, now: Time) -> [(String, String); 3] {
    let number = |value: u64| {
        if origin.is_known() {
            value.to_string()
        } else {
            String::new()
        }
    };
    // A NUL in a variable would keep the script from starting.
    let sender = escape(origin.sender.as_deref().unwrap_or_default()).replace('\0', "\\0");
    [
        ("SERF_USER_STAMP".to_string(), number(origin.stamp)),
        (
            "SERF_USER_AGE".to_string(),
            number(now.since(origin.sent_at).as_secs()),
        ),
        ("SERF_USER_SENDER".to_string(), sender),
    ]
}

/// The script's standard input: a line for each member, or the payload with a line break at its end.
pub(crate) fn standard_input(event: &Event) -> Vec<u8> {
    match event {
        Event::Member { members, .. } => members.iter().map(|m| member_line(m)).collect::<String>().into(),
        Event::Isolation { .. } => Vec::new(),
        Event::User { payload, .. } | Event::Query { payload, .. } => {
            let mut input = payload.clone();
            if !input.is_empty() && !input.ends_with(b"\n") {
                input.push(b'\n');
            }
            input
        }
    }
}

/// A member's name, IP address, role and tags, separated by tabs. Tabs and line breaks within a field are
/// escaped.
fn member_line(member: &Member) -> String {
    let role = member.tags.get("role").map_or("", String::as_str);
    let tags: Vec<String> = member
        .tags
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    format!(
        "{}\t{}\t{}\t{}\n",
        escape(&member.name),
        member.addr,
        escape(role),
        escape(&tags.join(","))
    )
}

fn escape(text: &str) -> String {
    text.replace('\t', "\\t").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use fyrd_core::serf::{MemberEventKind, MemberStatus, RawAddr};

    const NOW: Time = Time::from_nanos(1_000_000_000_000);

    fn tags(pairs: &[(&str, &str)]) -> Tags {
        pairs
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect()
    }

    fn member(name: &str, addr: RawAddr, pairs: &[(&str, &str)]) -> Arc<Member> {
        Arc::new(Member {
            name: name.into(),
            addr,
            port: 7946,
            tags: tags(pairs),
            status: MemberStatus::Alive,
            protocol: [1, 5, 2],
            delegate: [2, 5, 5],
        })
    }

    fn format_variables(event: &Event, pairs: &[(&str, &str)]) -> String {
        let variables = variables(event, "n 1", &tags(pairs), NOW);
        let lines: Vec<String> = variables
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        lines.join(" ")
    }

    #[test]
    fn each_kind_of_event_sets_its_environment_variables() {
        let join = Event::Member {
            kind: MemberEventKind::Join,
            members: Vec::new(),
        };
        assert_eq!(
            format_variables(&join, &[]),
            "SERF_EVENT=member-join SERF_SELF_NAME=n 1 SERF_SELF_ROLE="
        );

        let user = Event::User {
            ltime: 7,
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: true,
            origin: Origin {
                id: Default::default(),
                stamp: 1234,
                sender: Some("n2".into()),
                sent_at: NOW - Duration::from_millis(5900),
            },
        };
        assert_eq!(
            format_variables(&user, &[("role", "web"), ("my-tag.x", "1")]),
            "SERF_EVENT=user SERF_SELF_NAME=n 1 SERF_SELF_ROLE=web SERF_TAG_MY_TAG_X=1 SERF_TAG_ROLE=web \
             SERF_USER_EVENT=deploy SERF_USER_LTIME=7 SERF_USER_STAMP=1234 SERF_USER_AGE=5 SERF_USER_SENDER=n2"
        );

        let query = Event::Query {
            ltime: 8,
            id: 1,
            name: "load".into(),
            payload: Vec::new(),
            source: "n2".into(),
        };
        assert_eq!(
            format_variables(&query, &[]),
            "SERF_EVENT=query SERF_SELF_NAME=n 1 SERF_SELF_ROLE= SERF_QUERY_NAME=load SERF_QUERY_LTIME=8"
        );
    }

    #[test]
    fn the_age_is_never_negative_the_sender_is_escaped_and_unknown_values_are_empty() {
        let origin = |sender: Option<&str>, sent_at| Origin {
            id: Default::default(),
            stamp: 9,
            sender: sender.map(Arc::from),
            sent_at,
        };
        for (origin, expected) in [
            (origin(Some("a"), NOW + Duration::from_secs(3)), ["9", "0", "a"]),
            (origin(Some("a\tb\nc\0"), NOW), ["9", "0", r"a\tb\nc\0"]),
            (origin(None, NOW), ["9", "0", ""]),
            (Origin::default(), ["", "", ""]),
        ] {
            assert_eq!(origin_variables(&origin, NOW).map(|(_, value)| value), expected);
        }
    }

    #[test]
    fn input_has_one_line_of_four_fields_for_each_member() {
        let event = Event::Member {
            kind: MemberEventKind::Join,
            members: vec![
                member("h1", RawAddr::V4([127, 0, 0, 1]), &[]),
                member(
                    "h\t2",
                    RawAddr::mapped("10.1.2.3".parse().unwrap()),
                    &[("role", "w\nb"), ("dc", "a\tb\\,c")],
                ),
                member("h3", RawAddr::mapped("fd00::2".parse().unwrap()), &[("a", "")]),
            ],
        };

        assert_eq!(
            String::from_utf8(standard_input(&event)).unwrap(),
            "h1\t127.0.0.1\t\t\n\
             h\\t2\t10.1.2.3\tw\\nb\tdc=a\\tb\\,c,role=w\\nb\n\
             h3\tfd00::2\t\ta=\n"
        );
    }

    #[test]
    fn non_empty_payload_gets_a_trailing_newline() {
        let table: [(&[u8], &[u8]); 4] = [
            (b"", b""),
            (b"x", b"x\n"),
            (b"x\n", b"x\n"),
            (b"\xff\0", b"\xff\0\n"),
        ];
        for (payload, expected) in table {
            let event = Event::User {
                ltime: 1,
                name: "e".into(),
                payload: payload.to_vec(),
                coalesce: false,
                origin: Default::default(),
            };
            assert_eq!(standard_input(&event), expected);
        }
    }
}
