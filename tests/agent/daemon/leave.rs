//! `fyrd leave`: which agent it stops, and the start of the next one.

use crate::support::port::Port;
use crate::support::{Kind, Plan, all_alive, side_by_side, until};

/// Runs for as long as the agent's directory exists.
const SLOW_HANDLER: &str = "-event-handler=user=touch running; while [ -e running ]; do sleep 0.2; done";

#[test]
fn a_new_agent_starts_while_the_old_one_waits_for_a_handler() {
    side_by_side(&["ports", "snapshot"], |&shared| {
        let directory = tempfile::tempdir().unwrap();
        let [gossip, rpc, http] = [(); 3].map(|()| Port::reserve());
        let rpc = format!("-rpc-addr=127.0.0.1:{}", rpc.number());
        let plan = Plan::new(Kind::Fyrd, "a").args([&rpc, SLOW_HANDLER]);
        let plan = match shared {
            "ports" => plan
                .arg(format!("-bind=127.0.0.1:{}", gossip.number()))
                .arg(format!("-http-addr=127.0.0.1:{}", http.number())),
            _ => plan.arg(format!("-snapshot={}/state", directory.path().display())),
        };
        let mut old = plan.clone().start();
        Kind::Fyrd
            .run(&["event", &rpc, "-coalesce=false", "deploy"])
            .success();
        until("the handler runs", || old.file("running").exists());

        let duplicate = plan.clone().try_start_once().unwrap_err();
        assert!(duplicate.output.contains(" in use"), "{duplicate:?}");
        Kind::Fyrd.run(&["leave", &rpc]).success();
        let _new = plan.try_start_once().unwrap();
        assert_eq!(old.ended(), Some(0));
    });
}

#[test]
fn the_name_of_another_member_does_not_stop_the_local_agent() {
    let mut a = Plan::new(Kind::Fyrd, "a").start();
    let mut b = Plan::new(Kind::Fyrd, "web-3").join(&a).start();
    all_alive(&[&a, &b]);
    let refused = a.cli(&["leave", "web-3"]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("force-leave web-3"),
        "{refused:?}"
    );
    all_alive(&[&a, &b]);
    for (agent, word) in [(&mut b, "web-3"), (&mut a, "now")] {
        agent.cli(&["leave", word]).success();
        assert_eq!(agent.ended(), Some(0));
    }
}
