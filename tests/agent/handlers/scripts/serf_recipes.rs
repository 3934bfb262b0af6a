//! Well-known handler set-ups for Serf: the handler router, and the web load balancer demo.

use super::builder;
use crate::support::tier::Tier;
use crate::support::{Agent, Kind, TIMEOUT, eventually, until};

#[test]
fn serfs_handler_router_recipe_dispatches_events_and_queries_by_name() {
    let agent = builder(Kind::Fyrd, "n1")
        .with_file(
            "router.sh",
            "#!/bin/sh\nHANDLER_DIR=handlers\n\
             case $SERF_EVENT in\n\
             user) EVENT=user-$SERF_USER_EVENT ;;\n\
             query) EVENT=query-$SERF_QUERY_NAME ;;\n\
             *) EVENT=$SERF_EVENT ;;\n\
             esac\n\
             HANDLER=$HANDLER_DIR/$EVENT\n\
             [ -f \"$HANDLER\" ] && [ -x \"$HANDLER\" ] && exec \"$HANDLER\" || exit 0\n",
        )
        .with_file("handlers/user-deploy", "#!/bin/sh\ncat >> deployed\n")
        .with_file("handlers/query-load", "#!/bin/sh\necho load of $(cat)\n")
        .arg("-event-handler=./router.sh")
        .start();

    agent.cli(&["event", "deploy", "v1"]).success();
    until("deployed", || agent.read("deployed") == "v1\n");

    let text = agent.cli(&["query", "-timeout=3s", "load", "cpu"]).success();
    assert!(text.contains("Response from 'n1': load of cpu"), "{text}");
    let text = agent.cli(&["query", "-timeout=3s", "unknown"]).success();
    assert!(
        text.contains("Total Acks: 1") && text.contains("Total Responses: 0"),
        "{text}"
    );
    let log = agent.log();
    assert!(!log.contains("Error invoking script"), "{log}");
}

const JOIN_SCRIPT: &str = "#!/bin/sh\n[ \"$SERF_TAG_ROLE\" = lb ] || exit 0\n\
     while read line; do\n\
     ROLE=$(echo $line | awk '{print $3}'); [ \"$ROLE\" = web ] || continue\n\
     echo $line | awk '{ printf \"    server %s %s check\\n\", $1, $2 }' >> haproxy.cfg\n\
     done\necho >> reloads\n";
const LEAVE_SCRIPT: &str = "#!/bin/sh\n[ \"$SERF_TAG_ROLE\" = lb ] || exit 0\n\
     while read line; do\n\
     NAME=$(echo $line | awk '{print $1}'); sed -i \"/$NAME /d\" haproxy.cfg\n\
     done\necho >> reloads\n";

/// Starts an agent as in Serf's web load balancer demo.
fn start_demo_agent(name: &str, role: &str) -> Agent {
    builder(Kind::Fyrd, name)
        .with_file("join.sh", JOIN_SCRIPT)
        .with_file("leave.sh", LEAVE_SCRIPT)
        .arg(format!("-tag=role={role}"))
        .args([
            "-event-handler=member-join=./join.sh",
            "-event-handler=member-leave,member-failed=./leave.sh",
            "-event-handler=query:load=uptime",
        ])
        .start()
}

/// The demo of Serf's web load balancer: scripts keep a list of servers up to date.
#[test]
#[ignore = "tools"]
fn serfs_load_balancer_demo_tracks_joins_leaves_and_failures() {
    // For `uptime`.
    Tier::Tools.require();
    let balancer = start_demo_agent("lb", "lb");
    balancer.wait_for_log("Received event: member-join");
    until("its own join is over", || balancer.lines("reloads").len() == 1);

    let mut webs = ["w1", "w2", "w3"].map(|name| start_demo_agent(name, "web"));
    for web in &webs {
        web.cli(&["join", &balancer.address()]).success();
    }
    let servers = || {
        let mut servers = balancer.lines("haproxy.cfg");
        servers.sort();
        servers
    };
    let server = |name: &str| format!("    server {name} 127.0.0.1 check");
    until("all serve", || servers() == ["w1", "w2", "w3"].map(server));

    let text = balancer
        .cli(&["query", "-no-ack", "-timeout=5s", "load"])
        .success();
    assert!(text.contains("Total Responses: 4"), "{text}");

    webs[0].cli(&["leave"]).success();
    assert_eq!(webs[0].wait_for_exit(), Some(0));
    until("one has left", || servers() == ["w2", "w3"].map(server));
    webs[1].kill();
    until("one has failed", || servers() == ["w3"].map(server));
}

/// The demo's two scripts write the same file. All servers are replaced at once, `FYRD_SWAPS` times.
#[test]
fn a_blue_green_swap_leaves_the_balancer_with_the_new_servers() {
    const WEBS: usize = 6;
    let swaps = std::env::var("FYRD_SWAPS").map_or(2, |swaps| swaps.parse().unwrap());
    let balancer = start_demo_agent("lb", "lb");
    let webs = |swap: usize| {
        let names: Vec<String> = (0..WEBS).map(|web| format!("web-{swap}-{web}")).collect();
        names
            .iter()
            .map(|name| start_demo_agent(name, "web"))
            .collect::<Vec<Agent>>()
    };
    let join = |web: &Agent| {
        web.cli(&["join", &balancer.address()]).success();
    };

    let wait_for_servers = |webs: &[Agent]| {
        let mut expected: Vec<String> = webs
            .iter()
            .map(|web| format!("    server {} 127.0.0.1 check", web.name()))
            .collect();
        expected.sort();
        eventually("exactly the living serve", TIMEOUT, || {
            let mut servers = balancer.lines("haproxy.cfg");
            servers.sort();
            if servers == expected {
                Ok(())
            } else {
                Err(servers.join("\n"))
            }
        });
    };

    let mut old = webs(0);
    old.iter().for_each(join);
    wait_for_servers(&old);

    for swap in 1..=swaps {
        let mut new = webs(swap);
        std::thread::scope(|scope| {
            for (old, new) in old.iter().zip(&new) {
                scope.spawn(|| old.cli(&["leave"]).success());
                scope.spawn(|| join(new));
            }
        });
        wait_for_servers(&new);
        std::mem::swap(&mut old, &mut new);
    }
}
