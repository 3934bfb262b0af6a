//! Sites in mixed clusters: status, metrics, dead links and site-internal addresses.

use crate::support::http::{FLAG, get};
use crate::support::network::{Network, RoutedNetwork};
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, until, wait_all_alive};

#[test]
#[ignore = "tools"]
fn site_status_is_aggregated_and_a_silent_site_is_logged_once() {
    let observer = AgentBuilder::new(Kind::Fyrd, "shown")
        .args([FLAG, "-site-tag=dc", "-tag=dc=east"])
        .start();
    let member = |kind, name: &str, tag: &str| {
        let builder = AgentBuilder::new(kind, name).args([format!("-tag={tag}")]);
        builder.join(&observer).start()
    };
    let mut west = [
        member(Kind::Fyrd, "west-1", "dc=west"),
        member(Kind::Serf, "west-2", "dc=west"),
    ];
    let plain = AgentBuilder::new(Kind::Fyrd, "plain")
        .arg(FLAG)
        .join(&observer)
        .start();
    wait_all_alive(&[&observer, &west[0], &west[1], &plain]);

    west[0].cli(&["drain", "-wait=0s"]).success();
    let wait_for_metric = |name: &str, site: &str, value: &str| {
        let line = format!("fyrd_site_{name}{{site=\"{site}\"}} {value}");
        eventually(&line, TIMEOUT, || {
            let text = get(&observer, "/metrics").body;
            text.lines().any(|own| own == line).then_some(()).ok_or(text)
        });
    };
    wait_for_metric("members", "west", "2.0");
    wait_for_metric("ready", "west", "1.0");
    wait_for_metric("members", "", "1.0");
    wait_for_metric("silent", "west", "0.0");
    assert!(get(&plain, "/v1/self").json().get("sites").is_none());
    assert!(!get(&plain, "/metrics").body.contains("fyrd_site"));

    west.iter_mut().for_each(|agent| agent.kill());
    observer.wait_for_log("Site dc=west is silent: all 2 of its hosts have failed");
    wait_for_metric("silent", "west", "1.0");
    let sites = get(&observer, "/v1/self").json()["sites"].clone();
    let [none, east, west] = [0, 1, 2].map(|index| &sites["list"][index]);
    assert_eq!((&none["name"], &none["silent_since"]), (&"".into(), &().into()));
    assert_eq!((&east["name"], &east["own"]), (&"east".into(), &true.into()));
    assert!(west["silent_since"].is_string(), "{sites}");

    let listed = observer.cli(&["members", "-long", "-format=json"]).success();
    let listed: serde_json::Value = serde_json::from_str(&listed).expect("JSON");
    let mut listed = listed["sites"][2].clone();
    // The command computes the time from an age in full seconds.
    let since = std::mem::replace(&mut listed["silent_since"], west["silent_since"].clone());
    assert!(since.is_string() && listed == *west, "{listed} {west}");
    let lines = observer.cli(&["members", "-long"]).success();
    assert_eq!(lines.lines().count(), 1 + 4, "each line is a member: {lines}");
    assert_eq!(observer.log_count("is silent"), 1);
}

#[test]
#[ignore = "root"]
fn a_failed_link_between_sites_is_logged_once_and_queries_are_relayed_around_it() {
    let mut network = RoutedNetwork::new(3)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for (host, site) in ["a", "A", "c"].into_iter().enumerate() {
        let builder = AgentBuilder::new(Kind::Fyrd, &format!("n{host}"))
            .host(&network.address(host))
            .launcher(&network.launcher(host))
            .args([
                "-site-tag=dc",
                &format!("-tag=dc={site}"),
                "-event-handler=query:load=echo fine",
            ]);
        agents.push(agents.iter().take(1).fold(builder, AgentBuilder::join).start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    agents[0].wait_for_log(r#"The site names "A" and "a" differ only in case or spaces"#);

    network.cut(&[0], &[2]);
    network.cut(&[2], &[0]);
    let output = agents[0]
        .cli(&["query", "-timeout=10s", "-wait=3", "load"])
        .success();
    assert_eq!(output.matches(": fine").count(), 3, "{output}");
    agents[0].wait_for_log("The link to site dc=c is down");
    assert_eq!(agents[0].info()["site_links"]["c"], "down; relayed through n1");

    network.heal();
    agents[0].wait_for_log("The link to site dc=c is up again");
    assert!(!agents[0].info().contains_key("site_links"));
    assert_eq!(
        (agents[0].log_count("is down"), agents[0].log_count("differ only")),
        (1, 1)
    );
}

/// All agents share one network namespace, and bind the wildcard address.
#[test]
#[ignore = "namespaces"]
fn a_site_address_is_used_only_within_the_site_and_if_reachable() {
    let network =
        Network::new().unwrap_or_else(|reason| panic!("this test needs a network of its own: {reason}"));
    let builder = |kind, name: &str, site: &str| {
        AgentBuilder::new(kind, name)
            .host("0.0.0.0")
            .launcher(&network.launcher())
            .args([
                "-advertise=127.0.0.2:{port}".to_owned(),
                format!("-tag=dc={site}"),
            ])
    };
    let near = builder(Kind::Fyrd, "near", "east")
        .with_file(
            "list.j2",
            "{% for m in alive %}{{ m.name }} {{ m.host }}\n{% endfor %}",
        )
        .args([FLAG, "-template=list.j2:list"])
        .start();
    let far = builder(Kind::Fyrd, "far", "west").arg(FLAG).join(&near).start();
    let with_inside = |name, address: &str| {
        let builder = builder(Kind::Fyrd, name, "east").join(&near);
        builder
            .args(["-site-tag=dc".to_owned(), format!("-advertise-site={address}")])
            .start()
    };
    let inside = with_inside("inside", "127.0.0.3");
    let silent = with_inside("silent", "127.0.0.3:1");
    let old = builder(Kind::Serf, "old", "east").join(&near).start();
    let all = [&near, &far, &inside, &silent, &old];
    wait_all_alive(&all);

    let targets = |agent: &Agent| {
        let answer = get(agent, "/v1/sd/prometheus?port=80").json();
        let targets = answer.as_array().expect("a list").iter();
        let named = targets.map(|target| {
            format!(
                "{} {}",
                target["labels"]["__meta_fyrd_name"], target["targets"][0]
            )
        });
        named.collect::<Vec<_>>().join(", ").replace('"', "")
    };
    let others = "near 127.0.0.2:80, old 127.0.0.2:80, silent 127.0.0.2:80";
    let expected = format!("far 127.0.0.2:80, inside 127.0.0.3:80, {others}");

    eventually("the inside address is used", TIMEOUT, || {
        let seen = targets(&near);
        (seen == expected).then_some(()).ok_or(seen)
    });
    until("the template follows", || {
        near.read("list")
            == "far 127.0.0.2\ninside 127.0.0.3\nnear 127.0.0.2\nold 127.0.0.2\nsilent 127.0.0.2\n"
    });
    assert_eq!(
        targets(&far),
        format!("far 127.0.0.2:80, inside 127.0.0.2:80, {others}")
    );

    // `members` always shows the cluster-wide address.
    for agent in all {
        let members = agent.members().expect("members");
        assert!(
            members.iter().all(|member| member.addr.starts_with("127.0.0.2:")),
            "{members:?}"
        );
    }
}

#[test]
#[ignore = "root"]
fn a_site_without_hairpin_nat_forms_a_cluster() {
    let network = RoutedNetwork::new(4)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.make_site(&[0, 1, 2]);
    let builder = |kind, name: &str, host| {
        let builder = AgentBuilder::new(kind, name).host(&network.address(host));
        builder
            .launcher(&network.launcher(host))
            .arg("-event-handler=query:load=echo fine")
    };

    let mut site: Vec<Agent> = Vec::new();
    for host in 0..3 {
        let builder = builder(Kind::Fyrd, &host.to_string(), host).args([
            format!("-advertise={}:{{port}}", network.public_address(host)),
            format!("-advertise-site={}", network.address(host)),
        ]);
        let builder = builder.args(["-site-tag=dc", "-tag=dc=east", "-snapshot=snapshot"]);
        site.push(builder.start());
    }

    site[0]
        .cli(&["join", &site[1].address(), &site[2].address()])
        .success();
    wait_all_alive(&site.iter().collect::<Vec<_>>());
    site[1].wait_for_log("so gossip goes to 10.78.");
    let all_answer = |agent: &Agent, count| {
        eventually("all members answer", TIMEOUT, || {
            let output = agent.cli(&["query", "-timeout=2s", "load"]).success();
            let answers = output.lines().filter(|line| line.ends_with(": fine"));
            (answers.count() == count).then_some(()).ok_or(output)
        });
    };
    all_answer(&site[1], 3);

    // Without a seed, only the snapshots tell the agents where the others are.
    site.iter_mut().for_each(Agent::kill);
    site.iter_mut().for_each(Agent::restart);
    wait_all_alive(&site.iter().collect::<Vec<_>>());

    let far = builder(Kind::Serf, "far", 3).join(&site[0]).start();
    wait_all_alive(&[&site[0], &site[1], &site[2], &far]);
    all_answer(&far, 4);
    all_answer(&site[2], 4);
    for agent in site.iter().chain([&far]) {
        let members = agent.members().expect("members");
        let outer = members.iter().filter(|member| member.addr.starts_with("10.79."));
        assert_eq!(outer.count(), 3, "{members:?}");
    }
}

#[test]
#[ignore = "root"]
fn only_guests_behind_the_same_nat_use_each_others_private_address() {
    let network = RoutedNetwork::new(3)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    for laptop in [1, 2] {
        network.put_behind_nat(laptop, 200);
    }
    network.share_lan(1, 2);

    let builder = |name, host| {
        let builder = AgentBuilder::new(Kind::Fyrd, name).host(&network.address(host));
        builder.launcher(&network.launcher(host)).arg(FLAG)
    };
    let gateway = builder("alpha", 0).arg("-gateway").start();
    let laptop = |name, host| {
        let via = format!("-via={}", gateway.address());
        builder(name, host).arg(via).join(&gateway).start()
    };
    let laptops = [laptop("desk", 1), laptop("sofa", 2)];
    wait_all_alive(&[&gateway, &laptops[0], &laptops[1]]);

    let expected = format!("{}:80", network.address(2));
    eventually("the other laptop is a target", TIMEOUT, || {
        let targets = get(&laptops[0], "/v1/sd/prometheus?port=80&name=sofa").json();
        (targets[0]["targets"][0] == *expected)
            .then_some(())
            .ok_or(targets.to_string())
    });
    let targets = get(&gateway, "/v1/sd/prometheus?port=80").json();
    assert_eq!(targets.as_array().map(Vec::len), Some(1), "{targets}");
}
