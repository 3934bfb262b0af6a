//! `fyrd leave`: which agent it stops, and that a new agent can start right after it.

use crate::support::port::Port;
use crate::support::restarts::{plain, send};
use crate::support::{AgentBuilder, KEY_16, Kind, run_in_parallel, until, wait_all_alive};

/// Runs for as long as the agent's directory exists.
const SLOW_HANDLER: &str = "-event-handler=user=touch running; while [ -e running ]; do sleep 0.2; done";
const SLOW_LEAVE_HANDLER: &str =
    "-event-handler=member-leave=touch running; while [ -e running ]; do sleep 0.2; done";

#[test]
fn a_new_agent_starts_while_the_old_one_waits_for_a_handler() {
    run_in_parallel(&["ports", "snapshot", "token"], |&shared| {
        let directory = tempfile::tempdir().unwrap();
        let [gossip, rpc, http] = [(); 3].map(|()| Port::reserve());
        let rpc = format!("-rpc-addr=127.0.0.1:{}", rpc.number());
        let builder = AgentBuilder::new(Kind::Fyrd, "a").args([&rpc, SLOW_HANDLER]);
        let builder = match shared {
            "ports" => builder
                .arg(format!("-bind=127.0.0.1:{}", gossip.number()))
                .arg(format!("-http-addr=127.0.0.1:{}", http.number())),
            "token" => builder
                .with_file("auth.json", r#"{"rpc_auth": "t"}"#)
                .arg("-config-file=auth.json"),
            _ => builder.arg(format!("-snapshot={}/state", directory.path().display())),
        };
        let mut old = builder.clone().start();
        let auth = if shared == "token" {
            "-rpc-auth=t"
        } else {
            "-rpc-auth="
        };
        Kind::Fyrd
            .run(&["event", &rpc, auth, "-coalesce=false", "deploy"])
            .success();
        until("the handler runs", || old.file("running").exists());

        let duplicate = builder.clone().try_start_once().unwrap_err();
        assert!(duplicate.output.contains(" in use"), "{duplicate:?}");
        Kind::Fyrd.run(&["leave", &rpc, auth]).success();
        let _new = builder.try_start_once().unwrap();
        assert_eq!(old.wait_for_exit(), Some(0));
    });
}

#[test]
fn an_agent_with_another_name_starts_while_the_old_one_waits_for_its_leave_handler() {
    let [gossip, rpc] = [(); 2].map(|()| Port::reserve());
    let rpc = format!("-rpc-addr=127.0.0.1:{}", rpc.number());
    let bind = format!("-bind=127.0.0.1:{}", gossip.number());
    let builder = |name| AgentBuilder::new(Kind::Fyrd, name).args([&rpc, &bind]);
    let mut old = builder("a").arg(SLOW_LEAVE_HANDLER).start();

    Kind::Fyrd.run(&["leave", &rpc]).success();
    let _new = builder("b").try_start_once().unwrap();
    assert_eq!(old.wait_for_exit(), Some(0));
}

#[test]
fn a_user_event_handler_keeps_rpc_open_after_sigint_but_not_after_the_leave_command() {
    run_in_parallel(&["signal", "command"], |&cause| {
        let mut agent = AgentBuilder::new(Kind::Fyrd, "a").arg(SLOW_HANDLER).start();
        send(&agent, "deploy");
        until("the handler runs", || agent.file("running").exists());

        if cause == "signal" {
            agent.signal("INT");
            agent.wait_for_log("Received event: member-leave");
            agent.wait_for_log("requesting serf shutdown");
            agent.members().unwrap();
        } else {
            agent.cli(&["leave"]).success();
            until("RPC is closed", || agent.members().is_err());
            assert_eq!(agent.log_count("is still running"), 0, "{}", agent.log());
        }
        assert_eq!(agent.wait_for_exit(), Some(0));
    });
}

#[test]
fn an_agent_that_has_left_refuses_changes_and_queries() {
    run_in_parallel(&["signal", "command"], |&cause| {
        let mut agent = plain("a").arg(SLOW_LEAVE_HANDLER).start();
        let commands: [&[&str]; 9] = [
            &["tags", "-set", "k=v"],
            &["drain"],
            &["drain", "-off"],
            &["force-leave", "b"],
            &["query", "q"],
            &["event", "e"],
            &["join", &agent.address()],
            &["keys", "install", KEY_16],
            &["keys", "-install", KEY_16],
        ];
        match cause {
            "signal" => agent.signal("INT"),
            _ => drop(agent.cli(&["leave"]).success()),
        }
        agent.wait_for_log("requesting serf shutdown");

        agent.members().unwrap();
        for command in commands {
            let refused = agent.cli(command);
            assert!(
                refused.code == Some(1) && refused.stdout.contains("The agent has left the cluster"),
                "{command:?}: {refused:?}"
            );
        }
        assert_eq!(agent.wait_for_exit(), Some(0));
    });
}

#[test]
fn leave_with_another_members_name_is_refused() {
    let mut a = AgentBuilder::new(Kind::Fyrd, "a").start();
    let mut b = AgentBuilder::new(Kind::Fyrd, "web-3").join(&a).start();
    wait_all_alive(&[&a, &b]);

    let refused = a.cli(&["leave", "web-3"]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("force-leave web-3"),
        "{refused:?}"
    );
    wait_all_alive(&[&a, &b]);

    for (agent, word) in [(&mut b, "web-3"), (&mut a, "")] {
        agent.cli(&["leave", word]).success();
        assert_eq!(agent.wait_for_exit(), Some(0));
    }
}
