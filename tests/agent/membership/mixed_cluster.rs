//! Clusters of Fyrd and Serf, with the `lan` and `wan` profiles and each of Serf's key lengths.

use crate::support::{
    self, Agent, AgentBuilder, Kind, Member, eventually, run_in_parallel, wait_all_alive, wait_for_statuses,
};

/// A combination of settings.
#[derive(Clone, Copy, Debug)]
struct Case {
    profile: &'static str,
    key: Option<&'static str>,
    /// The kind of the agent that starts first.
    first: Kind,
}

#[test]
#[ignore = "tools"]
fn five_fyrd_and_serf_agents_converge_with_lan_and_wan_profiles_and_each_key_length() {
    // Each profile is tested with both kinds as the first agent, and each key length once.
    let case = |profile, key, first| Case { profile, key, first };
    let cases = [
        case("lan", None, Kind::Serf),
        case("wan", Some(support::KEY_16), Kind::Fyrd),
        case("wan", Some(support::KEY_24), Kind::Serf),
        case("lan", Some(support::KEY_32), Kind::Fyrd),
    ];
    run_in_parallel(&cases, check_agreement);
}

/// Starts three Fyrd and two Serf agents, joined alternately through a seed of each kind, and compares their
/// member lists.
fn check_agreement(case: &Case) {
    let agents = start(case);
    let all: Vec<&Agent> = agents.iter().collect();
    wait_all_alive(&all);

    let reference = eventually(
        "the first agent knows all tags",
        agents[0].member_list_timeout(),
        || {
            let members = agents[0].members()?;
            if members.iter().all(has_its_tags) {
                Ok(members)
            } else {
                Err(format!("{members:#?}"))
            }
        },
    );
    for agent in &agents {
        for asking in [Kind::Serf, Kind::Fyrd] {
            let what = format!("{asking:?} at {} agrees with {}", agent.name(), agents[0].name());
            eventually(&what, agent.member_list_timeout(), || {
                let members = agent.members_by(asking)?;
                if members == reference {
                    Ok(())
                } else {
                    Err(format!("{members:#?}\nagainst {reference:#?}"))
                }
            });
        }

        let member = reference
            .iter()
            .find(|member| member.name == agent.name())
            .expect("a member");
        assert_eq!(member.addr, agent.address());
        assert_eq!(member.port, agent.gossip_port());
        assert_eq!(
            agent.info()["serf"]["encrypted"],
            case.key.is_some().to_string(),
            "{}",
            agent.name()
        );
    }
}

fn start(case: &Case) -> Vec<Agent> {
    let (first, second) = match case.first {
        Kind::Serf => (Kind::Serf, Kind::Fyrd),
        Kind::Fyrd | Kind::Windows => (Kind::Fyrd, Kind::Serf),
    };
    let builder = |kind, name: &str| {
        AgentBuilder::new(kind, name)
            .arg(format!("-profile={}", case.profile))
            .key(case.key)
            .args(tags(name))
    };
    let one = builder(first, "one").start();
    let two = builder(second, "two").join(&one).start();
    let three = builder(Kind::Fyrd, "three").join(&two).start();
    let four = builder(Kind::Serf, "four").join(&one).start();
    let five = builder(Kind::Fyrd, "five").join(&two).start();
    vec![one, two, three, four, five]
}

/// Tags a parser could trip over: empty, with separators, with characters JSON and HTML treat specially.
fn tag_pairs(name: &str) -> Vec<(String, String)> {
    let own = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    vec![
        own("role", name),
        own("empty", ""),
        own("sum", "a=b=c,d=e"),
        own("odd key", "<a & b> \"quoted\" \\ back\tslash é 語"),
    ]
}

fn tags(name: &str) -> Vec<String> {
    tag_pairs(name)
        .into_iter()
        .map(|(key, value)| format!("-tag={key}={value}"))
        .collect()
}

fn has_its_tags(member: &Member) -> bool {
    member.tags == tag_pairs(&member.name).into_iter().collect()
}

/// Serf 0.9.4 does not limit the length of names. Names that fit into a datagram work normally. Fyrd ignores a member
/// with a longer one, but must still join, even through that member.
#[test]
#[ignore = "tools"]
fn an_overlong_member_name_does_not_prevent_joins() {
    const HANDLER: &str = "-event-handler=query:ask=printf heard";
    let long = "n".repeat(1500);
    let listed = "l".repeat(1300);
    let asking = "a".repeat(600);
    let plain = AgentBuilder::new(Kind::Serf, "plain").start();
    let asker = AgentBuilder::new(Kind::Serf, &asking)
        .arg(HANDLER)
        .join(&plain)
        .start();
    let _listed = AgentBuilder::new(Kind::Serf, &listed).join(&plain).start();
    let overlong = AgentBuilder::new(Kind::Serf, &long).join(&plain).start();
    let far = AgentBuilder::new(Kind::Fyrd, "far")
        .arg(HANDLER)
        .join(&plain)
        .start();
    let near = AgentBuilder::new(Kind::Fyrd, "near")
        .arg(HANDLER)
        .join(&overlong)
        .start();

    let held = [
        ("plain", "alive"),
        (listed.as_str(), "alive"),
        (asking.as_str(), "alive"),
        ("far", "alive"),
        ("near", "alive"),
    ];
    wait_for_statuses(&[&far, &near], &held);
    let everybody = [&held[..], &[(long.as_str(), "alive")]].concat();
    wait_for_statuses(&[&plain, &overlong], &everybody);
    for agent in [&far, &near] {
        let message = format!("Ignoring member '{}'", &long[..1400]);
        assert!(agent.log().contains(&message), "{}", agent.log());
    }

    // A query of a member with a long name is answered, because a key rotation may start there. (Serf refuses
    // queries from names of more than some 1,000 bytes, because they would be too large.)
    let answered = asker.cli(&["query", "-no-ack", "-timeout=5s", "-format=json", "ask"]);
    let answered: serde_json::Value = serde_json::from_str(&answered.success()).expect("JSON");
    for agent in [&far, &near] {
        assert_eq!(answered["Responses"][agent.name()], "heard", "{answered}");
    }
    let node = format!("-node={asking}");
    let answered = far.cli(&["query", "-timeout=5s", "-format=json", &node, "ask"]);
    let answered: serde_json::Value = serde_json::from_str(&answered.success()).expect("JSON");
    assert_eq!(answered["Acks"], serde_json::json!([asking]));
    assert_eq!(answered["Responses"][&asking], "heard", "{answered}");
}

/// Fyrd's acknowledgements have a field that Serf does not know. Serf still reads the rest, which is the
/// coordinate.
#[test]
#[ignore = "tools"]
fn serf_accepts_acks_that_carry_a_digest() {
    let builder = |kind, name: &str| {
        AgentBuilder::new(kind, name)
            .arg("-profile=local")
            .key(Some(support::KEY_32))
    };
    let serf = builder(Kind::Serf, "serf").arg("-log-level=trace").start();
    let fyrd = builder(Kind::Fyrd, "fyrd").join(&serf).start();
    wait_all_alive(&[&serf, &fyrd]);

    eventually("Serf knows how far Fyrd is", support::TIMEOUT, || {
        let rtt = serf.cli_as(Kind::Serf, &["rtt", "fyrd"]);
        if rtt.stdout.contains("Estimated fyrd <-> serf rtt")
            || rtt.stdout.contains("Estimated serf <-> fyrd rtt")
        {
            Ok(())
        } else {
            Err(format!("{rtt:?}"))
        }
    });

    // Neither agent logs a problem, even with Serf at the trace level.
    for message in ["[ERR]", "[WARN]", "decode"] {
        assert!(!serf.log().contains(message), "{}", serf.log());
        assert!(!fyrd.log().contains(message), "{}", fyrd.log());
    }
}
