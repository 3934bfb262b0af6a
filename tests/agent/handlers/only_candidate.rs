//! A host that returns runs the `once` jobs that no other member could run (docs/handlers.md#when-the-owner-returns).

use serde_json::json;

use super::leaving::send_at_once;
use crate::support::network::Routed;
use crate::support::{Agent, Kind, Plan, all_alive, side_by_side, until};

/// An agent whose role is its name without the number. Only those with `db` can own the job.
fn plan(name: &str, once: &str) -> Plan {
    let job = json!({"command": "cat >>jobs", "on": "user", "once": once, "at": "role=db"});
    Plan::new(Kind::Fyrd, name)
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
    agent.ended();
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
fn the_only_candidate_runs_the_jobs_of_its_absence_once() {
    side_by_side(
        &[("yes", "INT"), ("majority", "INT"), ("yes", "TERM")],
        |&(once, signal)| {
            let web = plan("web", once).start();
            let mut db = plan("db", once).join(&web).start();
            all_alive(&[&web, &db]);
            for payload in ["first", "second"] {
                stop(&mut db, signal, &[&web]);
                send_at_once(&web, payload);
                db.restart();
                until("the job has run", || db.read("jobs").contains(payload));
            }
            assert_eq!(db.lines("jobs"), ["first", "second"]);
        },
    );
}

#[test]
fn two_candidates_that_stop_in_turn_repeat_nothing() {
    side_by_side(&["INT", "TERM"], |signal| {
        let web = plan("web", "yes").start();
        let [mut first, mut second] = ["db1", "db2"].map(|name| plan(name, "yes").join(&web).start());
        all_alive(&[&web, &first, &second]);
        stop(&mut first, "INT", &[&web, &second]);
        send_at_once(&web, "missed");
        until("the job has run", || second.lines("jobs") == ["missed"]);
        stop(&mut second, signal, &[&web]);
        first.restart();
        first.says("Skipping once jobs that were sent while this host was out of the cluster: 1 (");
        assert_eq!(first.read("jobs"), "");
    });
}

#[test]
#[ignore = "namespaces"]
fn the_only_candidate_runs_the_jobs_of_a_link_outage() {
    let mut network = Routed::new(2).expect("two networks");
    let on = |host, name| {
        plan(name, "yes")
            .host(&network.address(host))
            .launcher(&network.launcher(host))
    };
    let db = on(0, "db").start();
    let [web, other] = ["web1", "web2"].map(|name| on(1, name).join(&db).start());
    all_alive(&[&db, &web, &other]);
    network.cut(&[0], &[1]);
    network.cut(&[1], &[0]);
    send_at_once(&web, "missed");
    db.says("this host may be isolated");
    // By then, gossip no longer carries the event or the failure.
    web.says("Received event: member-failed");
    other.says("Received event: member-failed");
    network.heal();
    until("the job has run", || db.lines("jobs") == ["missed"]);
}
