//! A returning host stays out of service until its required handler has succeeded for the events that it missed.

use serde_json::json;

use super::results::HANDLER;
use crate::support::restarts::{plain, send, stop};
use crate::support::{Agent, until, wait_all_alive};

/// A sender, and a ready host whose handler is required, or is not.
fn pair(is_required: bool) -> (Agent, Agent) {
    let (on, command) = HANDLER.split_once('=').unwrap();
    let config = json!({"event_handlers": [{"on": on, "command": command, "required": is_required}]});
    let ci = plain("ci").start();
    let web = plain("web").with_file("web.json", &config.to_string());
    let web = web.arg("-config-file=web.json").join(&ci).start();
    wait_all_alive(&[&ci, &web]);
    until("the host is ready", || unready_tag(&ci).is_none());
    (ci, web)
}

fn unready_tag(observer: &Agent) -> Option<String> {
    let members = observer.members().unwrap();
    let web = members.iter().find(|member| member.name == "web").unwrap();
    web.tags.get("unready").cloned()
}

fn wait_for_result(host: &Agent, result: &str) {
    until(result, || {
        let list = host.cli(&["events"]).stdout;
        list.lines().nth(1).is_some_and(|newest| newest.ends_with(result))
    });
}

#[test]
fn only_a_required_handler_keeps_a_returning_host_unready_until_a_success() {
    for is_required in [true, false] {
        let (ci, mut web) = pair(is_required);
        let assert_state = |web: &Agent| {
            // Each round of the agent's publisher takes a second.
            for _ in 0..2 {
                web.cli(&["query", "-no-ack", "-timeout=1s", "nothing"]).success();
                assert_eq!(unready_tag(web).is_some(), is_required);
            }
        };
        stop(&mut web, "INT");
        send(&ci, "deploy");
        web.write("hang", "");
        web.write("broken", "");

        web.restart();
        wait_for_result(&web, "running");
        assert_state(&web);

        std::fs::remove_file(web.file("hang")).unwrap();
        wait_for_result(&web, "failed");
        stop(&mut web, "KILL");
        web.restart();
        assert_state(&web);

        std::fs::remove_file(web.file("broken")).unwrap();
        wait_all_alive(&[&ci, &web]);
        ci.cli(&["event", "-wait", "deploy"]).success();
        until("the host is ready", || unready_tag(&ci).is_none());
    }
}

#[test]
fn a_deploy_that_fails_on_a_live_host_leaves_it_in_service_also_after_a_restart() {
    let (ci, mut web) = pair(true);
    web.write("broken", "");
    assert_eq!(ci.cli(&["event", "-wait", "deploy"]).code, Some(1));
    assert_eq!(unready_tag(&web), None);

    stop(&mut web, "INT");
    web.restart();
    until("the host is ready", || unready_tag(&web).is_none());
}

/// The peer lists the owner as alive and ready when the event arrives, and so leaves the job to it.
#[test]
fn an_owner_that_starts_unready_runs_the_job_that_it_missed_during_its_restart() {
    let config = json!({"event_handlers": [
        {"on": "user:deploy", "command": "true", "required": true},
        {"on": "user:job", "command": "echo $SERF_USER_LTIME >>jobs", "once": "yes"},
    ]});
    let mut hosts = ["a", "b"].map(|name| {
        let builder = plain(name).with_file("agent.json", &config.to_string());
        builder.arg("-config-file=agent.json").start()
    });
    hosts[1].cli(&["join", &hosts[0].address()]).success();
    until("both hosts are ready", || {
        hosts.iter().all(|host| {
            let members = host.members().unwrap();
            members.len() == 2 && members.iter().all(|member| !member.tags.contains_key("unready"))
        })
    });
    hosts[0]
        .cli(&["event", "-wait", "-coalesce=false", "job"])
        .success();

    hosts.sort_by_key(|host| host.lines("jobs").len());
    let [peer, owner] = &mut hosts;
    stop(owner, "TERM");
    send(peer, "job");
    owner.restart();
    until("the job has run", || {
        owner.lines("jobs").len() + peer.lines("jobs").len() >= 2
    });
}
