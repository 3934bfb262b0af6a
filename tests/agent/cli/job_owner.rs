//! `owner`: one host of many does a job.

use std::net::UdpSocket;

use fyrd_core::wire::{Alive, Message};

use crate::support::http::{FLAG, get};
use crate::support::{Agent, KEY_32, Kind, Plan, all_alive, all_see, until};

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name).args(["-profile=local", FLAG])
}

fn owner(agent: &Agent, words: &[&str]) -> String {
    let told = agent.cli(&[&["owner"], words, &["backup"]].concat()).success();
    told.trim_end().to_owned()
}

#[test]
fn one_host_does_a_job_and_another_takes_over_when_it_fails() {
    let a = plan("a").arg("-tag=role=web").start();
    let b = plan("b").arg("-tag=role=web").join(&a).start();
    let c = plan("c").join(&a).start();
    let mut all = vec![a, b, c];
    all_alive(&all.iter().collect::<Vec<_>>());

    let first = owner(&all[0], &[]);
    for agent in &all {
        assert_eq!(owner(agent, &[]), first);
        let is_owner = agent.name() == first;
        let found = agent.cli(&["owner", "-self", "backup"]);
        assert_eq!(found.code, Some(i32::from(!is_owner)), "{found:?}");
        assert_eq!((found.stdout.as_str(), found.stderr.as_str()), ("", ""));
        let told = get(agent, "/v1/owner?key=backup").json();
        assert_eq!(told["owner"], first.as_str());
        assert_eq!(told["self"], is_owner);
    }
    let of_web = get(&all[2], "/v1/owner?key=backup&role=web").json();
    assert_eq!(of_web["owner"], owner(&all[0], &["-tag=role=web"]).as_str());
    assert!(["a", "b"].contains(&owner(&all[2], &["-tag=role=web"]).as_str()));

    // A drained host gives its jobs away.
    let place = all
        .iter()
        .position(|agent| agent.name() == first)
        .expect("an agent");
    all[place].cli(&["tags", "-set", "drain=repair"]).success();
    until("another host is the owner", || {
        owner(&all[(place + 1) % 3], &[]) != first
    });
    all[place].cli(&["tags", "-delete", "drain"]).success();

    // One of three is no half. It takes no decision for the others.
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

/// Gossip tells of some members before a member to join has told of all.
#[test]
fn members_that_are_known_by_gossip_alone_do_not_make_an_owner() {
    let agent = Plan::new(Kind::Fyrd, "a").arg("-retry-join=127.0.0.1:1").start();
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
fn a_mistake_does_not_look_like_the_turn_of_another_host() {
    let agent = plan("a").start();
    for mistake in ["-quorum=most", "-tag=role", "-tag=role=("] {
        let found = agent.cli(&["owner", "-self", mistake, "backup"]);
        assert_eq!((found.code, found.stdout.as_str()), (Some(2), ""), "{found:?}");
        assert!(!found.stderr.is_empty(), "{mistake}");
    }
}

#[test]
fn without_an_agent_the_owner_is_unknown() {
    let mut agent = plan("a").start();
    agent.kill();
    let found = agent.cli(&["owner", "-self", "backup"]);
    assert_eq!(found.code, Some(2), "{found:?}");
    assert!(
        found.stdout.is_empty() && found.stderr.contains("Error connecting"),
        "{found:?}"
    );
}

#[test]
fn a_new_host_counts_members_that_failed_before_it_joined_until_they_are_forced_to_leave() {
    let plan = |name| plan(name).key(Some(KEY_32));
    let old = plan("old").start();
    let mut spot = ["spot1", "spot2", "spot3"].map(|name| plan(name).arg("-tag=role=web").join(&old).start());
    all_alive(&[&old, &spot[0], &spot[1], &spot[2]]);
    spot.iter_mut().for_each(Agent::kill);
    until("all have failed", || {
        old.cli(&["members", "-status=failed"]).stdout.lines().count() == 3
    });
    let new = plan("new").join(&old).start();
    all_see(&[&new], &[("new", "alive"), ("old", "alive")]);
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
    let plan = |name| plan(name).key(Some(KEY_32)).arg("-snapshot=state");
    let mut agents = vec![plan("a").start()];
    for name in ["b", "c", "d", "e"] {
        agents.push(plan(name).join(&agents[0]).start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    for agent in &mut agents {
        agent.signal("TERM");
        agent.ended();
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
