//! `fyrd owner`, which picks one host of the cluster to run a job.

use std::net::UdpSocket;

use fyrd_core::wire::{Alive, Message};

use crate::support::http::{FLAG, get};
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive, wait_for_statuses};

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).args(["-profile=local", FLAG])
}

fn owner(agent: &Agent, args: &[&str]) -> String {
    let output = agent.cli(&[&["owner"], args, &["backup"]].concat()).success();
    output.trim_end().to_owned()
}

#[test]
fn members_agree_on_a_job_owner_and_replace_it_when_it_drains_or_fails() {
    let a = builder("a").arg("-tag=role=web").start();
    let b = builder("b").arg("-tag=role=web").join(&a).start();
    let c = builder("c").join(&a).start();
    let mut all = vec![a, b, c];
    wait_all_alive(&all.iter().collect::<Vec<_>>());

    let first = owner(&all[0], &[]);
    for agent in &all {
        assert_eq!(owner(agent, &[]), first);
        let is_owner = agent.name() == first;
        let found = agent.cli(&["owner", "-self", "backup"]);
        assert_eq!(found.code, Some(i32::from(!is_owner)), "{found:?}");
        assert_eq!((found.stdout.as_str(), found.stderr.as_str()), ("", ""));
        let output = get(agent, "/v1/owner?key=backup").json();
        assert_eq!(output["owner"], first.as_str());
        assert_eq!(output["self"], is_owner);
    }
    let of_web = get(&all[2], "/v1/owner?key=backup&role=web").json();
    assert_eq!(of_web["owner"], owner(&all[0], &["-tag=role=web"]).as_str());
    assert!(["a", "b"].contains(&owner(&all[2], &["-tag=role=web"]).as_str()));

    // A drained host owns no jobs.
    let index = all
        .iter()
        .position(|agent| agent.name() == first)
        .expect("an agent");
    all[index].cli(&["tags", "-set", "drain=repair"]).success();
    until("another host is the owner", || {
        owner(&all[(index + 1) % 3], &[]) != first
    });
    all[index].cli(&["tags", "-delete", "drain"]).success();

    // One host of three lacks the `half` quorum, so it names no owner.
    let mut rest = all.split_off(1);
    rest.iter_mut().for_each(Agent::kill);
    let alone = &all[0];
    until("there is no owner", || {
        let found = alone.cli(&["owner", "-quorum=half", "backup"]);
        found.code == Some(2) && found.stdout.is_empty() && !found.stderr.is_empty()
    });
    until("HTTP has no owner", || {
        get(alone, "/v1/owner?key=backup&quorum=half").status == 503
    });
}

/// Gossip can announce a few members before a seed has supplied the full list.
#[test]
fn there_is_no_owner_until_a_seed_has_answered() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .arg("-retry-join=127.0.0.1:1")
        .start();
    let peer = UdpSocket::bind("127.0.0.3:0").expect("a socket");
    let mut gossip = Vec::new();
    Message::Alive(Alive {
        incarnation: 1,
        node: "b",
        addr: &[127, 0, 0, 3],
        port: peer.local_addr().expect("its address").port(),
        meta: &[],
        vsn: &[1, 5, 2, 2, 5, 5],
        reached: false,
    })
    .encode(&mut gossip);

    peer.send_to(&gossip, agent.address()).expect("sent");
    until("b is a member", || agent.cli(&["members"]).stdout.contains("b "));

    let listed = agent.cli(&["members"]);
    assert!(
        listed.stderr.contains("the member list may be incomplete"),
        "{listed:?}"
    );
    let found = agent.cli(&["owner", "backup"]);
    assert_eq!((found.code, found.stdout.as_str()), (Some(2), ""), "{found:?}");
}

#[test]
fn owner_self_exits_with_2_on_invalid_flags() {
    let agent = builder("a").start();
    for bad_flag in ["-quorum=most", "-tag=role", "-tag=role=("] {
        let found = agent.cli(&["owner", "-self", bad_flag, "backup"]);
        assert_eq!((found.code, found.stdout.as_str()), (Some(2), ""), "{found:?}");
        assert!(!found.stderr.is_empty(), "{bad_flag}");
    }
}

#[test]
fn without_an_agent_the_owner_is_unknown() {
    let mut agent = builder("a").start();
    agent.kill();
    let found = agent.cli(&["owner", "-self", "backup"]);
    assert_eq!(found.code, Some(2), "{found:?}");
    assert!(
        found.stdout.is_empty() && found.stderr.contains("Error connecting"),
        "{found:?}"
    );
}

#[test]
fn quorum_counts_members_that_failed_before_the_join_until_force_leave() {
    let builder = |name| builder(name).key(Some(KEY_32));
    let old = builder("old").start();
    let mut spot =
        ["spot1", "spot2", "spot3"].map(|name| builder(name).arg("-tag=role=web").join(&old).start());
    wait_all_alive(&[&old, &spot[0], &spot[1], &spot[2]]);
    spot.iter_mut().for_each(Agent::kill);
    until("all have failed", || {
        old.cli(&["members", "-status=failed"]).stdout.lines().count() == 3
    });

    let new = builder("new").join(&old).start();
    wait_for_statuses(&[&new], &[("new", "alive"), ("old", "alive")]);
    assert!(!new.cli(&["members"]).success().contains("spot"));

    let reason = "only 2 of 5 candidates are alive (failed before this host joined: spot1, spot2, spot3)";
    until("the new host has no majority", || {
        let found = new.cli(&["owner", "-quorum=majority", "backup"]);
        assert_eq!(found.code, Some(2), "{found:?}");
        found.stderr.contains(reason) && found.stderr.contains("force-leave -failed-for")
    });
    let answer = get(&new, "/v1/owner?key=backup&quorum=majority");
    assert!(
        answer.status == 503 && answer.body.contains(reason),
        "{}",
        answer.body
    );
    let of_web = new.cli(&["owner", "-quorum=half", "-tag=role=web", "backup"]);
    assert!(of_web.stderr.contains("only 0 of 3"), "{of_web:?}");

    let rotation = new.cli(&["keys", "rotate", "-timeout=1s"]);
    assert!(
        rotation.code == Some(1) && rotation.stdout.contains("spot3"),
        "{rotation:?}"
    );

    for bad in [
        &["-failed-for=-1s"][..],
        &["-failed-for=1s", "spot1"],
        &["-failed-for=soon"],
    ] {
        assert_eq!(
            new.cli(&[&["force-leave"], bad].concat()).code,
            Some(1),
            "{bad:?}"
        );
    }
    assert_eq!(new.cli(&["force-leave", "-failed-for=1h"]).success(), "");
    let cleared = new.cli(&["force-leave", "-failed-for=1ms"]);
    assert!(
        cleared.stderr.contains("both sides can now have a majority"),
        "{cleared:?}"
    );
    assert_eq!(cleared.stdout, "spot1\nspot2\nspot3\n");
    for agent in [&new, &old] {
        until("there is an owner", || {
            agent.cli(&["owner", "-quorum=majority", "backup"]).code == Some(0)
        });
    }
    new.cli(&["keys", "rotate"]).success();
}

#[test]
fn a_minority_that_returns_from_a_power_cut_counts_the_hosts_that_are_still_down() {
    let builder = |name| builder(name).key(Some(KEY_32)).arg("-snapshot=state");
    let mut agents = vec![builder("a").start()];
    for name in ["b", "c", "d", "e"] {
        agents.push(builder(name).join(&agents[0]).start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    for agent in &mut agents {
        agent.signal("TERM");
        agent.wait_for_exit();
    }
    agents[..2].iter_mut().for_each(Agent::restart);
    let a = &agents[0];
    until("a has met b", || {
        a.statuses().is_ok_and(|seen| seen.contains_key("b"))
    });

    let found = a.cli(&["owner", "-quorum=majority", "backup"]);
    assert!(found.stderr.contains("only 2 of 5"), "{found:?}");

    let rotation = a.cli(&["keys", "rotate", "-timeout=1s"]);
    assert!(
        rotation.code == Some(1) && rotation.stdout.contains("e (failed)"),
        "{rotation:?}"
    );
    for name in ["c", "d", "e"] {
        a.cli(&["force-leave", name]).success();
    }
    owner(a, &["-quorum=majority"]);
    let rotation = a.cli(&["keys", "rotate"]);
    assert!(
        rotation.code == Some(0) && rotation.stderr.contains("c, d and e have left"),
        "{rotation:?}"
    );
}

#[test]
fn a_members_name_adds_no_line_to_the_output_of_owner_and_force_leave() {
    const ESCAPED: &str = "b\\nc\\u2028d\n";
    let a = builder("a").start();
    let mut odd = builder("b\nc\u{2028}d").arg("-tag=role=odd").join(&a).start();
    wait_all_alive(&[&a, &odd]);
    assert_eq!(a.cli(&["owner", "-tag=role=odd", "backup"]).success(), ESCAPED);

    odd.kill();
    wait_for_statuses(&[&a], &[("a", "alive"), (odd.name(), "failed")]);
    assert_eq!(a.cli(&["force-leave", "-failed-for=0s"]).stdout, ESCAPED);
}
