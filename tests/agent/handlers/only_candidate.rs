//! A host that returns runs the `once` jobs that no other member could run (docs/handlers.md#when-the-owner-returns).

use serde_json::json;

use crate::support::network::RoutedNetwork;
use crate::support::once_jobs::send_uncoalesced;
use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until, wait_all_alive};

/// An agent whose role is its name without the number. Only those with `db` can own the job.
fn builder(name: &str, once: &str) -> AgentBuilder {
    let job = json!({"command": "cat >>jobs", "on": "user", "once": once, "at": "role=db"});
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file("agent.json", &json!({"event_handlers": [job]}).to_string())
        .args([
            "-config-file=agent.json",
            "-profile=local",
            "-snapshot=snapshot",
            "-rejoin",
        ])
        .arg(format!("-tag=role={}", name.trim_end_matches(char::is_numeric)))
}

fn stop(agent: &mut Agent, signal: &str, peers: &[&Agent]) {
    agent.signal(signal);
    agent.wait_for_exit();
    for peer in peers {
        until_gone(agent, peer);
    }
}

fn until_gone(agent: &Agent, peer: &Agent) {
    until("the peer lists it as gone", || {
        peer.statuses()
            .is_ok_and(|statuses| matches!(&*statuses[agent.name()], "left" | "failed"))
    });
}

#[test]
fn the_only_candidate_runs_the_jobs_it_missed_once() {
    run_in_parallel(
        &[("yes", "INT"), ("majority", "INT"), ("yes", "TERM")],
        |&(once, signal)| {
            let web = builder("web", once).start();
            let mut db = builder("db", once).join(&web).start();
            wait_all_alive(&[&web, &db]);

            for payload in ["first", "second"] {
                stop(&mut db, signal, &[&web]);
                send_uncoalesced(&web, payload);
                db.restart();
                until("the job has run", || db.read("jobs").contains(payload));
            }
            assert_eq!(db.lines("jobs"), ["first", "second"]);
        },
    );
}

#[test]
fn two_candidates_that_stop_in_turn_repeat_no_job() {
    run_in_parallel(&["INT", "TERM"], |signal| {
        let web = builder("web", "yes").start();
        let [mut first, mut second] = ["db1", "db2"].map(|name| builder(name, "yes").join(&web).start());
        wait_all_alive(&[&web, &first, &second]);

        stop(&mut first, "INT", &[&web, &second]);
        send_uncoalesced(&web, "missed");
        until("the job has run", || second.lines("jobs") == ["missed"]);
        stop(&mut second, signal, &[&web]);

        first.restart();
        first.wait_for_log("Skipping once jobs that were sent while this host was out of the cluster: 1 (");
        assert_eq!(first.read("jobs"), "");
    });
}

#[test]
#[ignore = "namespaces"]
fn the_only_candidate_runs_the_jobs_of_a_link_outage() {
    let mut network = RoutedNetwork::new(2).expect("two networks");
    let on = |host, name| {
        builder(name, "yes")
            .host(&network.address(host))
            .launcher(&network.launcher(host))
    };
    let db = on(0, "db").start();
    let [web, other] = ["web1", "web2"].map(|name| on(1, name).join(&db).start());
    wait_all_alive(&[&db, &web, &other]);

    network.cut(&[0], &[1]);
    network.cut(&[1], &[0]);
    send_uncoalesced(&web, "missed");
    db.wait_for_log("this host may be isolated");
    // By then, gossip no longer carries the event or the failure.
    web.wait_for_log("Received event: member-failed");
    other.wait_for_log("Received event: member-failed");

    network.heal();
    until("the job has run", || db.lines("jobs") == ["missed"]);
}
