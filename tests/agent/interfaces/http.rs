//! The HTTP interface of an agent.

use std::io::Read;
use std::time::{Duration, Instant};

use crate::support::http::{Events, FLAG, connect, get, request, send};
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, until, wait_all_alive};

fn web(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).args(["-tag=role=web", "-tag=http=8081"])
}

#[test]
fn the_api_serves_members_self_targets_and_metrics() {
    let agent = web("shown").key(Some(KEY_32)).arg(FLAG).start();
    let other = AgentBuilder::new(Kind::Fyrd, "other")
        .key(Some(KEY_32))
        .join(&agent)
        .start();
    wait_all_alive(&[&agent, &other]);
    for path in [
        "/",
        "/healthz",
        "/readyz",
        "/v1/self/",
        "/metrics?format=prometheus",
    ] {
        assert_eq!(get(&agent, path).status, 200, "{path}");
    }

    // The JSON matches that of the CLI, so that the same tools can read both.
    let listed = get(&agent, "/v1/members").json();
    let command = agent.cli(&["members", "-format=json"]).success();
    let command: serde_json::Value = serde_json::from_str(&command).unwrap();
    let members = command["members"].as_array().unwrap();
    assert_eq!(members.len(), 2);
    for (index, member) in members.iter().enumerate() {
        for (key, value) in member.as_object().unwrap() {
            assert_eq!(&listed["members"][index][key], value, "{key}");
        }
    }

    let of_role = get(&agent, "/v1/members?role=web&status=alive").json();
    assert_eq!(of_role["members"][0]["name"], "shown");
    assert_eq!(of_role["members"].as_array().map(Vec::len), Some(1));

    let this = get(&agent, "/v1/self").json();
    assert_eq!(
        (&this["member"]["name"], &this["members"]),
        (&"shown".into(), &2.into())
    );
    assert_eq!(this["position"], 0);
    let keys = agent.cli(&["keys", "list"]).success();
    let fingerprint = this["encryption"]["primary"].as_str().unwrap().to_owned();
    assert!(keys.contains(&fingerprint), "{keys}: {fingerprint}");

    let targets = get(&agent, "/v1/sd/prometheus?port_tag=http").json();
    assert_eq!(targets[0]["targets"][0], "127.0.0.1:8081");
    assert_eq!(targets[0]["labels"]["__meta_fyrd_tag_role"], "web");
    assert_eq!(targets.as_array().map(Vec::len), Some(1));

    eventually("both have been probed", TIMEOUT, || {
        let text = get(&agent, "/metrics");
        assert!(text.head.contains("application/openmetrics-text"), "{text:?}");
        assert!(text.body.ends_with("# EOF\n"), "{text:?}");
        assert!(
            text.body.contains(&format!("fingerprint=\"{fingerprint}\"")),
            "{text:?}"
        );
        assert!(!text.body.contains(KEY_32), "a key is shown");
        let has = |line: &str| text.body.lines().any(|own| own == line);
        let all = [
            "fyrd_members{status=\"alive\"} 2.0",
            "fyrd_member_events_total{event=\"join\"} 2",
            "fyrd_ready 1.0",
            "fyrd_isolated 0.0",
            "fyrd_accused 0.0",
        ];
        let probed = !has("fyrd_probe_rtt_seconds_count 0");
        if probed && all.iter().all(|line| has(line)) {
            Ok(())
        } else {
            Err(text.body)
        }
    });
}

#[test]
fn counters_grow_and_other_clients_do_not_reset_them() {
    let agent = AgentBuilder::new(Kind::Fyrd, "counts")
        .args([FLAG, "-event-handler=user=true"])
        .start();
    for _ in 0..3 {
        agent.cli(&["event", "-coalesce=false", "deploy"]).success();
    }

    let line = |name: &str| {
        let text = get(&agent, "/metrics").body;
        let found = text
            .lines()
            .find(|line| line.starts_with(name))
            .map(str::to_owned);
        found.ok_or(text)
    };
    for expected in [
        "fyrd_user_events_total 3",
        "fyrd_handler_runs_total{handler=\"user=true\",result=\"done\"} 3",
    ] {
        let (name, _) = expected.rsplit_once(' ').unwrap();
        eventually(expected, TIMEOUT, || match line(name)? {
            found if found == expected => Ok(()),
            other => Err(other),
        });
    }
}

#[test]
fn a_long_poll_returns_on_a_change_or_at_its_timeout() {
    let agent = AgentBuilder::new(Kind::Fyrd, "watched").arg(FLAG).start();
    let index = |answer: serde_json::Value| answer["index"].as_str().unwrap().to_owned();
    let first = index(get(&agent, "/v1/members").json());

    let started = Instant::now();
    let same = index(get(&agent, &format!("/v1/members?index={first}&wait=300ms")).json());
    assert_eq!(same, first);
    assert!(started.elapsed() >= Duration::from_millis(300));

    let mut waiting = connect(&agent);
    let path = format!("/v1/members?index={first}&wait=5m");
    send(&mut waiting, "GET", &path, &["Host: localhost"]);
    let other = AgentBuilder::new(Kind::Fyrd, "other").join(&agent).start();
    let mut output = String::new();
    waiting
        .read_to_string(&mut output)
        .expect("an answer, long before the five minutes");
    assert!(output.contains("\"other\""), "{output}");

    // An index from another run of the agent returns immediately.
    let (run_id, number) = first.split_once('-').unwrap();
    let before = format!("{}-{number}", run_id.parse::<u64>().unwrap() - 1);
    assert_eq!(
        get(&agent, &format!("/v1/members?index={before}&wait=5m")).status,
        200
    );
    drop(other);
}

#[test]
fn an_event_stream_resumes_from_the_last_event_id() {
    let agent = AgentBuilder::new(Kind::Fyrd, "told").arg(FLAG).start();
    let mut events = Events::listen(&agent, "/v1/events?type=user:deploy&type=member-join", &[]);
    let send_event = |name: &str, payload: &str| {
        agent.cli(&["event", name, payload]).success();
    };

    send_event("other", "");
    send_event("deploy", "v1");
    let first = events.next();
    assert_eq!(first.event, "user");
    assert!(first.data.contains("\"payload\":\"v1\""), "{first:?}");

    drop(events);
    send_event("deploy", "v2");
    let mut events = Events::listen(
        &agent,
        "/v1/events?type=user",
        &[&format!("Last-Event-ID: {}", first.id)],
    );
    assert!(events.next().data.contains("\"payload\":\"v2\""));

    let other = AgentBuilder::new(Kind::Fyrd, "joins").join(&agent).start();
    let mut all = Events::listen(&agent, &format!("/v1/events?last-event-id={}", first.id), &[]);
    assert!(all.next().data.contains("\"payload\":\"v2\""));
    let joined = all.next();
    assert_eq!(joined.event, "member-join");
    assert!(joined.data.contains("\"name\":\"joins\""), "{joined:?}");

    // An ID from another run of the agent gets a `lost` event.
    let (run_id, _) = first.id.split_once('-').unwrap();
    let before = format!("{}-7", run_id.parse::<u64>().unwrap() - 1);
    let mut late = Events::listen(&agent, "/v1/events", &[&format!("Last-Event-ID: {before}")]);
    assert_eq!(late.next().event, "lost");
    drop(other);
}

#[test]
fn members_include_readiness_rtt_and_coordinates() {
    let agent = AgentBuilder::new(Kind::Fyrd, "shown").arg(FLAG).start();
    let other = AgentBuilder::new(Kind::Fyrd, "other").join(&agent).start();
    let of_other =
        |query: &str| get(&agent, &format!("/v1/members?name=other{query}")).json()["members"][0].clone();
    let since = |member: &serde_json::Value| {
        member["since"]
            .as_str()
            .unwrap()
            .parse::<jiff::Timestamp>()
            .unwrap()
    };

    let joined = eventually("the other is probed", TIMEOUT, || match of_other("") {
        member if member["rtt"].is_f64() => Ok(member),
        member => Err(member.to_string()),
    });
    assert_eq!(joined["ready"], true);
    assert!(joined["rtt"].as_f64().unwrap() < 1000.0, "{joined}");
    assert!(joined.get("coordinate").is_none(), "{joined}");
    let located = of_other("&coordinates=true");
    assert_eq!(
        located["coordinate"]["vec"].as_array().map(Vec::len),
        Some(8),
        "{located}"
    );

    other.cli(&["tags", "-set", "drain=repair"]).success();
    let drained = eventually("the other is drained", TIMEOUT, || match of_other("") {
        member if member["ready"] == false => Ok(member),
        member => Err(member.to_string()),
    });
    assert_eq!(drained["status"], "alive");
    assert!(since(&drained) >= since(&joined), "{drained} {joined}");

    let wrong = get(&agent, "/v1/members?coordinates=yes");
    assert_eq!(
        (wrong.status, wrong.body.contains("must be true or false")),
        (400, true)
    );
}

#[test]
fn a_drain_from_before_the_agents_restart_has_no_time() {
    let mut agent = web("shown").args([FLAG, "-tag=drain=repair"]).start();
    let other = web("other").join(&agent).start();
    let member = |agent: &Agent, name: &str| {
        get(agent, &format!("/v1/members?name={name}")).json()["members"][0].clone()
    };
    wait_all_alive(&[&agent, &other]);
    other.cli(&["drain"]).success();
    until("the drain has a time", || {
        let other = member(&agent, "other");
        other["ready"] == false && other["since"].is_string()
    });

    agent.kill();
    agent.restart();
    agent.cli(&["join", &other.address()]).success();
    for host in [&other, &agent] {
        // A later update is not the start of the drain either.
        host.cli(&["tags", "-set", "rack=7"]).success();
        until("the tag has arrived", || {
            member(&agent, host.name())["tags"]["rack"] == "7"
        });
        let drained = member(&agent, host.name());
        assert!(
            drained["ready"] == false && drained["since"].is_null(),
            "{drained}"
        );
    }

    other.cli(&["tags", "-delete", "drain"]).success();
    until("it has its join time again", || {
        member(&agent, "other")["since"].is_string()
    });
}

#[test]
fn members_that_failed_before_the_join_are_listed_on_request() {
    let builder = |name| web(name).key(Some(KEY_32)).args(["-profile=local", FLAG]);
    let old = builder("old").start();
    let mut dead = builder("dead").join(&old).start();
    wait_all_alive(&[&old, &dead]);
    dead.kill();
    until("it has failed", || {
        old.cli(&["members", "-status=failed"]).stdout.contains("dead")
    });

    let new = builder("new").join(&old).start();
    until("the failure is inherited", || {
        get(&new, "/v1/self").json()["inherited_failures"] == 1
    });
    let names = |query: &str| {
        let list = get(&new, &format!("/v1/members?{query}")).json();
        let members = list["members"].as_array().expect("members").iter();
        Vec::from_iter(members.map(|member| member["name"].as_str().expect("a name"))).join(" ")
    };
    assert_eq!(names(""), "new old");
    assert_eq!(names("inherited=true"), "dead new old");
    assert_eq!(names("inherited=true&ready=true"), "new old");
    let failed = get(&new, "/v1/members?inherited=true&status=failed").json();
    assert!(failed["members"][0]["since"].is_string(), "{failed}");
}

#[test]
fn the_past_parameter_replays_recent_events_first() {
    let agent = AgentBuilder::new(Kind::Fyrd, "told").arg(FLAG).start();
    for version in ["v1", "v2", "v3"] {
        agent
            .cli(&["event", "-coalesce=false", "deploy", version])
            .success();
        agent.cli(&["event", "-coalesce=false", "other"]).success();
    }

    let mut events = Events::listen(&agent, "/v1/events?past=2&type=user:deploy", &[]);
    let past = events.next();
    assert!(
        past.data.contains("\"payload\":\"v2\"") && past.data.contains("\"time\":\"20"),
        "{past:?}"
    );
    assert!(events.next().data.contains("\"payload\":\"v3\""));
    agent.cli(&["event", "deploy", "v4"]).success();
    assert!(events.next().data.contains("\"payload\":\"v4\""));

    // A client that continues where it stopped gets no event twice.
    let again = format!("/v1/events?past=9&type=user:deploy&last-event-id={}", past.id);
    assert!(
        Events::listen(&agent, &again, &[])
            .next()
            .data
            .contains("\"payload\":\"v3\"")
    );

    for wrong in ["1025", "-1", "all"] {
        let answer = get(&agent, &format!("/v1/events?past={wrong}"));
        assert_eq!(answer.status, 400, "{answer:?}");
        assert!(
            answer.body.contains("must be a number from 0 to 1024"),
            "{answer:?}"
        );
    }
}

#[test]
fn self_reports_the_state_of_each_component() {
    let agent = AgentBuilder::new(Kind::Fyrd, "parts")
        .key(Some(KEY_32))
        .with_file("list.tmpl", "{% for m in alive %}{{ m.name }}\n{% endfor %}")
        .args([
            FLAG,
            "-snapshot=snapshot",
            "-template=list.tmpl:list:false s3cret",
            "-event-handler=user=false s3cret",
        ])
        .start();
    let healthy = get(&agent, "/v1/self").json();
    assert_eq!(healthy["snapshot"]["state"], "recording");
    assert_eq!(healthy["encryption"]["state"], "current");
    assert_eq!(healthy["handlers"][0]["state"], "working");
    assert_eq!(healthy["doubts"].as_array().map(Vec::len), Some(0));

    agent.cli(&["event", "deploy"]).success();
    let failing = eventually("template and handler fail", TIMEOUT, || {
        let output = get(&agent, "/v1/self").json();
        let states = [&output["templates"][0]["state"], &output["handlers"][0]["state"]];
        if states == ["failed", "failing"] {
            Ok(output)
        } else {
            Err(output.to_string())
        }
    });

    assert_eq!(failing["templates"][0]["reason"], "command: exit status 1");
    assert!(failing["templates"][0]["since"].is_string(), "{failing}");
    assert!(failing["handlers"][0]["since"].is_string(), "{failing}");
    assert!(!failing.to_string().contains("s3cret"), "{failing}");
}

#[test]
fn the_api_is_read_only_and_checks_token_and_host() {
    let agent = AgentBuilder::new(Kind::Fyrd, "guarded")
        .with_file("token", "s3cret\n")
        .args([FLAG, "-http-token-file=token"])
        .start();
    let with = |path: &str, header: &str| request(&agent, "GET", path, &["Host: localhost", header]).status;
    assert_eq!(with("/v1/members", "Authorization: Bearer s3cret"), 200);
    // Prometheus 2.42 omits `Bearer` in service discovery requests.
    assert_eq!(with("/v1/members", "Authorization: s3cret"), 200);
    assert_eq!(with("/v1/members", "Authorization: Bearer s3cre"), 401);
    assert_eq!(with("/v1/members", "X: y"), 401);
    assert_eq!(with("/healthz", "X: y"), 200);
    assert!(!agent.log().contains("s3cret"));

    let open = AgentBuilder::new(Kind::Fyrd, "open")
        .args([FLAG, "-http-host=web.example.com"])
        .start();
    let named = |host: &str| request(&open, "GET", "/v1/members", &[&format!("Host: {host}")]).status;
    assert_eq!(
        ["10.0.0.1:80", "web.example.com", "evil.example.com"].map(named),
        [200, 200, 403]
    );

    for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
        assert_eq!(
            request(&open, method, "/v1/members", &["Host: localhost"]).status,
            405,
            "{method}"
        );
    }
    let whole = get(&open, "/v1/self");
    let head = request(&open, "HEAD", "/v1/self", &["Host: localhost"]);
    assert_eq!((head.status, head.body.as_str()), (200, ""));
    assert!(!whole.body.is_empty());

    for (path, status, text) in [
        ("/v1/member", 404, "not found: \"/v1/member\""),
        ("/v1/members?stauts=alive", 400, "unknown parameter \"stauts\""),
        ("/v1/members?index=7", 400, "\"7\" is not a valid event position"),
        ("/v1/members?wait=soon", 400, "must be a duration such as 30s"),
        ("/v1/sd/prometheus", 400, "the port to scrape is missing"),
    ] {
        let answer = get(&open, path);
        assert_eq!(
            (answer.status, answer.body.contains(text)),
            (status, true),
            "{path}: {answer:?}"
        );
    }
}

#[test]
fn readyz_returns_503_with_the_reason_until_the_agent_has_joined() {
    // No seed has answered, so the agent is still trying to join.
    let alone = AgentBuilder::new(Kind::Fyrd, "alone")
        .args([FLAG, "-retry-join=127.0.0.1:1"])
        .start();
    let answer = get(&alone, "/readyz");
    assert_eq!(answer.status, 503);
    assert!(answer.body.contains("no seed has answered yet"), "{answer:?}");
    assert_eq!(get(&alone, "/healthz").status, 200);

    let other = AgentBuilder::new(Kind::Fyrd, "other").join(&alone).start();
    eventually("the agent is ready", TIMEOUT, || match get(&alone, "/readyz") {
        answer if answer.status == 200 => Ok(()),
        answer => Err(answer.body),
    });
    drop(other);
}

#[test]
fn http_responses_say_why_the_member_list_may_be_incomplete() {
    let alone = AgentBuilder::new(Kind::Fyrd, "alone")
        .args([FLAG, "-retry-join=127.0.0.1:1"])
        .start();
    let doubt = "fyrd-doubt: no seed has answered yet";
    let targets = get(&alone, "/v1/sd/prometheus?port=80");
    assert_eq!(targets.status, 503, "{targets:?}");
    assert!(targets.body.contains("no seed has answered yet"), "{targets:?}");

    for path in ["/v1/members", "/v1/members?name=x", "/v1/self", "/metrics"] {
        let answer = get(&alone, path);
        assert_eq!(
            (answer.status, answer.head.contains(doubt)),
            (200, true),
            "{path}: {answer:?}"
        );
    }

    let mut events = connect(&alone);
    send(&mut events, "GET", "/v1/events", &["Host: localhost"]);
    let mut head = [0; 512];
    let read = events.read(&mut head).expect("the head");
    assert!(String::from_utf8_lossy(&head[..read]).contains(doubt));

    let other = AgentBuilder::new(Kind::Fyrd, "other").join(&alone).start();
    wait_all_alive(&[&alone, &other]);
    assert_eq!(
        get(&alone, "/v1/sd/prometheus?port=80")
            .json()
            .as_array()
            .map(Vec::len),
        Some(2)
    );
    assert!(!get(&alone, "/v1/members").head.contains("fyrd-doubt"));
}

#[test]
fn health_checks_need_no_token() {
    let open = AgentBuilder::new(Kind::Fyrd, "open").arg(FLAG).start();
    let guarded = AgentBuilder::new(Kind::Fyrd, "guarded")
        .with_file("token", "s3cret\n")
        .args([FLAG, "-http-token-file=token"])
        .start();

    for agent in [&open, &guarded] {
        for (method, path, answered) in [
            ("GET", "/readyz", "ready\n"),
            ("GET", "/readyz/", "ready\n"),
            ("GET", "/readyz?verbose", "ready\n"),
            ("GET", "/healthz/?a=b&c", "ok\n"),
            ("OPTIONS", "/", "ready\n"),
            ("OPTIONS", "/readyz", "ready\n"),
            ("HEAD", "/readyz", ""),
        ] {
            for headers in [&[][..], &["Host: evil.example.com"], &["Host: "]] {
                let answer = request(agent, method, path, headers);
                assert_eq!(
                    (answer.status, answer.body.as_str()),
                    (200, answered),
                    "{method} {path} {headers:?}"
                );
            }
        }
        assert_eq!(request(agent, "POST", "/readyz", &[]).status, 405);
    }

    // All other endpoints stay protected.
    assert_eq!(
        request(&open, "GET", "/v1/members/", &["Host: evil.example.com"]).status,
        403
    );
    assert_eq!(
        request(&guarded, "GET", "/v1/members/", &["Host: localhost"]).status,
        401
    );
}

#[test]
fn metrics_have_the_requested_format() {
    let agent = AgentBuilder::new(Kind::Fyrd, "formats").arg(FLAG).start();
    let asked = |accept: &str| {
        request(
            &agent,
            "GET",
            "/metrics",
            &["Host: localhost", &format!("Accept: {accept}")],
        )
    };

    let text = asked("text/plain;version=0.0.4;q=1,*/*;q=0.1");
    assert!(
        text.head.contains("content-type: text/plain; version=0.0.4"),
        "{text:?}"
    );
    assert!(
        text.body.contains("# TYPE fyrd_packets_total counter\n"),
        "{text:?}"
    );
    assert!(
        text.body.contains("# HELP fyrd_packets_total UDP packets"),
        "{text:?}"
    );
    assert!(!text.body.contains("# EOF"), "{text:?}");

    let open = asked("application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1");
    assert!(open.head.contains("application/openmetrics-text"), "{open:?}");
    assert!(open.body.contains("# TYPE fyrd_packets counter\n"), "{open:?}");
}

#[test]
fn metrics_name_handlers_without_their_arguments() {
    let agent = AgentBuilder::new(Kind::Fyrd, "secrets")
        .args([
            FLAG,
            "-event-handler=user=TOKEN=s3cret true",
            "-event-handler=user=/bin/true --password s3cret",
        ])
        .start();
    agent.cli(&["event", "deploy"]).success();
    eventually("both handlers have run", TIMEOUT, || {
        let text = get(&agent, "/metrics").body;
        assert!(!text.contains("s3cret"), "{text}");
        if text.contains("fyrd_handler_runs_total{handler=\"user=true\",result=\"done\"} 2\n") {
            Ok(())
        } else {
            Err(text)
        }
    });
}

#[test]
fn invalid_http_options_are_reported() {
    let refused = |builder: AgentBuilder| builder.try_start().map(drop).unwrap_err().output;
    let with = |args: &[&str]| refused(AgentBuilder::new(Kind::Fyrd, "wrong").args(args.iter().copied()));
    for (args, text) in [
        (&["-http-addr=nonsense"][..], "Error starting HTTP listener"),
        (
            &[FLAG, "-http-token-file=none"],
            "Error reading HTTP token file 'none'",
        ),
    ] {
        let output = with(args);
        assert!(output.contains(text), "{output}");
    }

    let empty = AgentBuilder::new(Kind::Fyrd, "wrong").with_file("token", "\n");
    let output = refused(empty.args([FLAG, "-http-token-file=token"]));
    assert!(
        output.contains("HTTP token file 'token' is empty; it must contain"),
        "{output}"
    );
}

#[test]
fn an_http_port_without_a_token_causes_a_warning() {
    let agent = AgentBuilder::new(Kind::Fyrd, "public")
        .arg("-http-addr=0.0.0.0:0")
        .start();
    agent.wait_for_log("Warning: anyone who can reach 0.0.0.0:0 can read members, tags and events");
    let quiet: Agent = AgentBuilder::new(Kind::Fyrd, "quiet")
        .arg("-http-addr=127.0.0.1:0")
        .start();
    quiet.wait_for_log("Serving HTTP on 127.0.0.1:0");
    assert_eq!(quiet.log_count("can read members"), 0);
}
