//! The library API: agents embedded in the test process, used without an async runtime.

use std::assert_matches;
use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::Arc;
use std::task::Context;
use std::thread;
use std::time::{Duration, Instant};

use fyrd::{
    Agent, Builder, Change, ChangeKind, Error, Event, Events, Job, Key, Member, MemberStatus, Query,
    Question, Quorum,
};

use crate::support::embedded::{Unpark, block_on, builder_on};
use crate::support::port::Port;
use crate::support::{KEY_16, KEY_32, TIMEOUT, eventually, until};

/// Skips events until `accept` returns `Some`.
fn next_matching<T>(events: &mut Events, mut accept: impl FnMut(Event) -> Option<T>) -> T {
    loop {
        let event = block_on(events.next()).expect("the agent runs");
        if let Some(found) = accept(event) {
            return found;
        }
    }
}

#[test]
fn events_sent_at_once_reach_every_member_in_order() {
    let ports: Vec<Port> = (0..4).map(|_| Port::reserve()).collect();
    let mut agents: Vec<Agent> = Vec::new();
    for (number, port) in ports.iter().enumerate() {
        let seed = agents.first().map(|first| first.address().to_string());
        let agent = builder_on(port, &format!("order-{number}")).join(seed);
        agents.push(block_on(agent.start()).unwrap());
    }
    until("all know each other", || {
        agents.iter().all(|agent| agent.members().alive().len() == 4)
    });

    let mut streams: Vec<_> = agents.iter().map(Agent::events).collect();
    // Gossip sends the longest message first.
    for length in 1..=50 {
        block_on(agents[0].user_event("deploy", "x".repeat(length))).unwrap();
    }

    for events in &mut streams {
        for length in 1..=50 {
            let payload = next_matching(events, |event| match event {
                Event::User(event) => Some(event.payload),
                _ => None,
            });
            assert_eq!(payload.len(), length);
        }
    }
}

#[test]
fn concurrent_event_bursts_from_three_members_reach_all_six_exactly_once() {
    const EVENTS_PER_SENDER: usize = 3000;
    let ports: Vec<Port> = (0..6).map(|_| Port::reserve()).collect();
    let mut agents: Vec<Agent> = Vec::new();
    for (number, port) in ports.iter().enumerate() {
        let seed = agents.first().map(|first| first.address().to_string());
        let agent = builder_on(port, &format!("burst-{number}")).join(seed);
        agents.push(block_on(agent.start()).unwrap());
    }
    until("all know each other", || {
        agents.iter().all(|agent| agent.members().alive().len() == 6)
    });

    let started_at = Instant::now();
    let readers: Vec<_> = agents
        .iter()
        .map(|agent| {
            let mut events = agent.events();
            thread::spawn(move || {
                let mut heard = BTreeSet::new();
                while heard.len() < 3 * EVENTS_PER_SENDER {
                    let payload = next_matching(&mut events, |event| match event {
                        Event::User(event) => Some(event.payload),
                        Event::Lost(lost) => panic!("{lost} lost"),
                        _ => None,
                    });
                    assert!(heard.insert(payload), "an event came twice");
                }
            })
        })
        .collect();

    let senders: Vec<_> = agents[..3]
        .iter()
        .map(|agent| {
            let agent = agent.clone();
            thread::spawn(move || {
                for number in 0..EVENTS_PER_SENDER {
                    let payload = format!("{} {number:022}", agent.name());
                    block_on(agent.user_event("changed", payload)).unwrap();
                }
            })
        })
        .collect();

    for thread in senders.into_iter().chain(readers) {
        thread.join().unwrap();
    }
    println!(
        "{} events a second",
        (3 * EVENTS_PER_SENDER) as f64 / started_at.elapsed().as_secs_f64()
    );
}

#[test]
fn embedded_agents_support_events_queries_tags_keys_and_leave() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let old = Key::parse(KEY_16).unwrap();
    let new = Key::parse(KEY_32).unwrap();
    let a = block_on(
        builder_on(&one, "a")
            .key(old.clone())
            .stores_keys_itself()
            .start(),
    )
    .unwrap();
    let seed = a.address().to_string();
    let b = builder_on(&two, "b")
        .key(old.clone())
        .stores_keys_itself()
        .tag("role", "cache")
        .join([seed]);
    let b = block_on(b.start()).unwrap();
    assert_eq!(
        b.members().alive().len(),
        2,
        "the start waits until a seed has answered"
    );
    until("a knows b", || a.members().role("cache").len() == 1);

    // The member list already reflects an event when it is delivered.
    let mut events = a.events();
    next_matching(&mut events, |event| match event {
        Event::Members(changes) => {
            let is_b = changes.iter().any(|change| change.member.name() == "b");
            is_b.then(|| assert!(a.members().get("b").is_some()))
        }
        _ => None,
    });
    block_on(b.user_event("deploy", "v2")).unwrap();
    let event = next_matching(&mut events, |event| match event {
        Event::User(event) if event.name == "deploy" => Some(event),
        _ => None,
    });
    assert_eq!(event, fyrd::UserEvent::new("deploy", "v2"));
    assert!(event.stamp > 0 && event.age < TIMEOUT, "{event:?}");

    let asking = thread::spawn({
        let b = b.clone();
        move || {
            let question = Question::new("load").timeout(TIMEOUT);
            let mut answers = block_on(b.query(question)).unwrap();
            block_on(answers.next()).map(|answer| (answer.from, answer.payload))
        }
    });
    let query = next_matching(&mut events, |event| match event {
        Event::Query(query) => Some(query),
        _ => None,
    });
    assert_eq!((query.name.as_str(), query.from.as_str()), ("load", "b"));
    block_on(query.answer("3.28")).unwrap();
    assert_matches!(block_on(query.answer("again")), Err(Error::Refused(_)));
    assert_eq!(asking.join().unwrap(), Some(("a".to_owned(), b"3.28".to_vec())));

    block_on(a.set_tags([("role", "cache"), ("size", "3")])).unwrap();
    assert_eq!(a.tags().len(), 2, "the new tags are there at once");
    until("b sees the tags of a", || b.members().tag("size", "3").len() == 1);
    for job in ["backup", "report", "cleaning"] {
        let owner = block_on(a.owner(job)).unwrap();
        assert_eq!(owner, block_on(b.owner(job)).unwrap());
        assert_eq!(a.members().owner(job), Some(&owner));
    }
    let job = Job::new("backup").tag("size", "3").quorum(Quorum::Majority);
    assert_eq!(block_on(b.owner(job)).unwrap().name(), "a");

    block_on(a.keys().install(&new)).unwrap();
    block_on(a.keys().use_key(&new)).unwrap();
    block_on(b.keys().remove(&old)).unwrap();
    let keys = block_on(b.keys().list()).unwrap();
    assert_matches!(&keys[..], [only] if only.key == new && only.members == 2 && only.writers == 2,
        "{keys:?}"
    );

    let other = thread::spawn({
        let b = b.clone();
        move || block_on(b.leave())
    });
    block_on(b.leave()).unwrap();
    other.join().unwrap().unwrap();
    block_on(b.leave()).expect("it has left already");
    assert_matches!(block_on(b.user_event("late", "")), Err(Error::Stopped));
    until("a knows that b has left", || {
        a.members().get("b").map(Member::status) == Some(MemberStatus::Left)
    });
    // Dropping the last handle stops the agent and ends its event streams.
    drop(a);
    while block_on(events.next()).is_some() {}
    block_on(builder_on(&one, "c").start()).expect("the port is free again");
}

/// Members cannot remove their primary key, and the others would be unable to decrypt their messages.
#[test]
fn a_key_that_is_primary_on_some_member_cannot_be_removed() {
    let directory = tempfile::tempdir().unwrap();
    let ring = |name: &str, keys: [&str; 2]| {
        let file = directory.path().join(name);
        std::fs::write(&file, keys.join("\n")).unwrap();
        file
    };
    let (one, two) = (Port::reserve(), Port::reserve());
    let a = builder_on(&one, "a").keyring_file(ring("a", [KEY_32, KEY_16]));
    let a = block_on(a.start()).unwrap();
    let b = builder_on(&two, "b").keyring_file(ring("b", [KEY_16, KEY_32]));
    let b = block_on(b.join([a.address().to_string()]).start()).unwrap();
    until("a knows b", || a.members().alive().len() == 2);

    let removed = block_on(a.keys().remove(&Key::parse(KEY_16).unwrap()));
    assert_matches!(removed, Err(Error::Refused(_)));
    let keys = block_on(b.keys().list()).unwrap();
    assert!(
        keys.len() == 2 && keys.iter().all(|key| key.members == 2),
        "{keys:?}"
    );
}

#[test]
fn members_can_start_in_any_order() {
    let (first, second) = (Port::reserve(), Port::reserve());
    let seed = format!("127.0.0.1:{}", second.number());
    let a = block_on(builder_on(&first, "a").join([seed]).start()).unwrap();
    assert_matches!(block_on(a.owner("backup")), Err(Error::Alone), "{a:?}");
    let b = block_on(builder_on(&second, "b").start()).unwrap();
    until("both are there", || {
        [&a, &b].iter().all(|agent| agent.members().alive().len() == 2)
    });
    assert!(block_on(a.owner("backup")).is_ok());
}

#[test]
fn an_agent_with_another_key_does_not_start() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let right = Key::parse(KEY_16).unwrap();
    let wrong = Key::parse(KEY_32).unwrap();
    let a = block_on(builder_on(&one, "a").key(right.clone()).start()).unwrap();
    // A seed that accepts connections and says nothing, and this host itself.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = format!("127.0.0.1:{}", two.number()).parse().unwrap();
    let seeds = [silent.local_addr().unwrap(), own, a.address()];
    let start = |builder: Builder| block_on(builder.profile("local").join(seeds).start());

    for builder in [builder_on(&two, "b").key(wrong), builder_on(&two, "b")] {
        let error = start(builder).expect_err("no member lets it in");
        assert_matches!(error, Error::Encryption(_), "{error}");
        assert!(error.to_string().contains(&a.address().to_string()), "{error}");
    }
    let b = start(builder_on(&two, "b").key(right)).expect("the port is free again");
    assert_eq!(b.members().alive().len(), 2);
}

#[test]
fn an_agent_whose_name_is_taken_does_not_start() {
    let ports = [(); 3].map(|()| Port::reserve());
    let [first, second, third] = &ports;
    let start = |port, name, seeds: &[&Agent]| {
        let seeds = seeds.iter().map(|agent| agent.address());
        block_on(builder_on(port, name).profile("local").join(seeds).start())
    };
    let a = start(first, "a", &[]).unwrap();
    let taken = |started| matches!(started, Err(Error::NameTaken(name)) if name == "a");
    assert!(taken(start(second, "a", &[&a])), "its owner says so");
    let b = start(second, "b", &[&a]).expect("the port is free again");
    assert!(taken(start(third, "a", &[&b])), "another member says so");
    assert_eq!(a.members().alive().len(), 2);
}

#[test]
fn a_program_that_has_crashed_can_come_back_at_another_address() {
    let ports = [(); 3].map(|()| Port::reserve());
    let [first, old, new] = &ports;
    let a = block_on(builder_on(first, "a").start()).unwrap();
    let start = |port| block_on(builder_on(port, "b").join([a.address()]).start()).unwrap();
    block_on(start(old).stop());
    let b = start(new);
    assert_eq!(b.members().alive().len(), 2);
    until("a lists the new address", || {
        a.members().get("b").map(Member::address) == Some(b.address())
    });
}

#[test]
fn a_seed_that_is_down_does_not_hold_up_the_start() {
    let port = Port::reserve();
    let a = block_on(builder_on(&port, "a").start()).unwrap();
    // It accepts connections and says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let seeds = [silent.local_addr().unwrap(), a.address()];
    let started_at = Instant::now();
    let b = block_on(Agent::builder("b").bind("127.0.0.1:0").join(seeds).start()).unwrap();
    assert_eq!(b.members().alive().len(), 2);
    // Such a connection times out after 10 s.
    assert!(
        started_at.elapsed() < Duration::from_secs(10),
        "{:?}",
        started_at.elapsed()
    );
}

#[test]
fn the_advertised_port_defaults_to_the_bound_port() {
    let port = Port::reserve();
    let bound = format!("127.0.0.2:{}", port.number());
    for (advertise, announced) in [("127.0.0.2", &*bound), ("127.0.0.2:9", "127.0.0.2:9")] {
        let agent = block_on(builder_on(&port, "a").advertise(advertise).start()).unwrap();
        assert_eq!(agent.address().to_string(), announced);
        assert_eq!(agent.members()[0].address(), agent.address());
        block_on(agent.stop());
    }
}

#[test]
fn a_slow_reader_is_told_how_many_events_it_has_lost() {
    let port = Port::reserve();
    let agent = block_on(builder_on(&port, "a").start()).unwrap();
    let sent = 8000;
    for _ in 0..sent {
        block_on(agent.user_event("n", [0; 400])).unwrap();
    }

    let mut events = agent.events();
    let (mut read, mut lost) = (0, 0);
    while read + lost < sent {
        match block_on(events.next()).expect("the agent runs") {
            Event::User(_) => read += 1,
            Event::Lost(count) => lost += count,
            _ => {}
        }
    }
    assert!(read > 1000 && lost > 100, "{read} {lost}");
}

fn user_event_name(event: Event) -> Option<String> {
    match event {
        Event::User(event) => Some(event.name),
        _ => None,
    }
}

fn wait_for_status(agent: &Agent, name: &str, status: MemberStatus) {
    until(&format!("{name} is {status:?}"), || {
        agent.members().get(name).map(Member::status) == Some(status)
    });
}

#[test]
fn a_restarted_program_gets_the_events_that_it_has_missed() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let directory = tempfile::tempdir().unwrap();
    let a = block_on(builder_on(&one, "a").start()).unwrap();
    let start = || {
        block_on(
            builder_on(&two, "b")
                .snapshot(directory.path().join("members"))
                .start(),
        )
        .unwrap()
    };
    let mut b = start();
    block_on(b.join([a.address().to_string()])).unwrap();
    block_on(a.user_event("heard", "")).unwrap();
    assert_eq!(next_matching(&mut b.events(), user_event_name), "heard");

    for leaves in [false, true] {
        if leaves {
            block_on(b.leave()).unwrap();
        } else {
            block_on(b.stop());
        }
        let missed: Vec<String> = (0..10)
            .map(|number| format!("missed {leaves} {number}"))
            .collect();
        missed
            .iter()
            .for_each(|name| block_on(a.user_event(name, "")).unwrap());
        b = start();
        let mut events = b.events();
        for name in missed {
            assert_eq!(next_matching(&mut events, user_event_name), name);
        }
    }
}

#[test]
fn an_agent_that_left_owns_no_job_until_it_rejoins_or_loses_its_snapshot() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("members");
    let a = block_on(builder_on(&one, "a").start()).unwrap();
    let start = || block_on(builder_on(&two, "b").snapshot(&snapshot).start()).unwrap();
    let b = start();
    block_on(b.join([a.address()])).unwrap();
    block_on(b.leave()).unwrap();
    block_on(a.stop());

    let b = start();
    assert_matches!(block_on(b.owner("backup")), Err(Error::Alone));
    block_on(b.leave()).unwrap();
    std::fs::remove_dir_all(&snapshot).unwrap();
    assert_eq!(block_on(start().owner("backup")).unwrap().name(), "b");
}

#[test]
fn unread_events_can_be_read_after_a_leave_and_do_not_come_again() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let directory = tempfile::tempdir().unwrap();
    let a = block_on(builder_on(&one, "a").start()).unwrap();
    let start = || {
        block_on(
            builder_on(&two, "b")
                .snapshot(directory.path())
                .join([a.address()])
                .start(),
        )
        .unwrap()
    };
    let b = start();
    let (mut slow, mut quick) = (b.events(), b.events());
    let names: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    names
        .iter()
        .for_each(|name| block_on(a.user_event(name, "")).unwrap());
    while next_matching(&mut quick, user_event_name) != "19" {}

    block_on(b.leave()).unwrap();
    let unread = std::iter::from_fn(|| block_on(slow.next()));
    assert_eq!(unread.filter_map(user_event_name).collect::<Vec<_>>(), names);

    let b = start();
    block_on(a.user_event("new", "")).unwrap();
    assert_eq!(next_matching(&mut b.events(), user_event_name), "new");
}

#[test]
fn each_step_of_a_rotation_waits_for_a_member_that_restarts() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let directory = tempfile::tempdir().unwrap();
    let old = Key::parse(KEY_16).unwrap();
    let new = Key::parse(KEY_32).unwrap();
    let a = block_on(
        builder_on(&one, "a")
            .key(old.clone())
            .stores_keys_itself()
            .start(),
    )
    .unwrap();
    let b = builder_on(&two, "b").key(old.clone()).snapshot(directory.path());
    let start = || block_on(b.clone().join([a.address()]).start()).unwrap();
    let mut b = start();

    for step in ["install", "use", "remove"] {
        wait_for_status(&a, "b", MemberStatus::Alive);
        block_on(b.leave()).unwrap();
        wait_for_status(&a, "b", MemberStatus::Left);
        b = thread::scope(|scope| {
            let (done, result) = std::sync::mpsc::channel();
            let keys = a.keys();
            let old = &old;
            let new = &new;
            scope.spawn(move || {
                done.send(match step {
                    "install" => block_on(keys.install(new)),
                    "use" => block_on(keys.use_key(new)),
                    _ => block_on(keys.remove(old)),
                })
            });
            assert!(
                result.recv_timeout(Duration::from_secs(1)).is_err(),
                "{step} does not wait"
            );
            let b = start();
            result.recv().unwrap().unwrap();
            b
        });
    }

    let keys = block_on(b.keys().list()).unwrap();
    assert_matches!(&keys[..], [only] if only.key == new && only.writers == 2,
        "{keys:?}"
    );
}

#[test]
fn a_program_that_would_lose_a_new_key_refuses_it() {
    let port = Port::reserve();
    let old = Key::parse(KEY_16).unwrap();
    let agent = block_on(builder_on(&port, "a").key(old.clone()).start()).unwrap();

    let refused = block_on(agent.keys().install(&Key::parse(KEY_32).unwrap())).unwrap_err();
    assert!(
        format!("{refused:?}").contains("stores_keys_itself"),
        "{refused:?}"
    );
    let keys = block_on(agent.keys().list()).unwrap();
    assert_matches!(&keys[..], [only] if only.key == old, "{keys:?}");
}

#[test]
fn a_rotation_waits_only_once_for_a_member_that_stays_away() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let old = Key::parse(KEY_16).unwrap();
    let new = Key::parse(KEY_32).unwrap();
    let a = block_on(
        builder_on(&one, "a")
            .key(old.clone())
            .stores_keys_itself()
            .start(),
    )
    .unwrap();
    let b = block_on(builder_on(&two, "b").key(old.clone()).join([a.address()]).start()).unwrap();
    block_on(b.leave()).unwrap();
    wait_for_status(&a, "b", MemberStatus::Left);

    let started_at = Instant::now();
    block_on(a.keys().install(&new)).unwrap();
    block_on(a.keys().skip_left().use_key(&new)).unwrap();
    block_on(a.keys().remove(&old)).unwrap();
    assert!(
        (30..60).contains(&started_at.elapsed().as_secs()),
        "{:?}",
        started_at.elapsed()
    );
}

#[test]
fn a_key_change_waits_for_a_member_that_left_while_this_agent_was_down() {
    let ports = [(); 3].map(|()| Port::reserve());
    let directory = tempfile::tempdir().unwrap();
    let builder_on = |port, name| builder_on(port, name).key(Key::parse(KEY_16).unwrap());
    let seed = block_on(builder_on(&ports[0], "seed").stores_keys_itself().start()).unwrap();
    let start = |port, name| {
        let builder = builder_on(port, name).snapshot(directory.path().join(name));
        block_on(builder.join([seed.address()]).start()).unwrap()
    };
    let b = start(&ports[2], "b");
    let a = start(&ports[1], "a");
    wait_for_status(&a, "b", MemberStatus::Alive);
    block_on(a.leave()).unwrap();
    block_on(b.leave()).unwrap();
    wait_for_status(&seed, "b", MemberStatus::Left);

    let a = start(&ports[1], "a");
    let new = Key::parse(KEY_32).unwrap();
    thread::scope(|scope| {
        let (done, result) = std::sync::mpsc::channel();
        let keys = a.keys();
        scope.spawn(move || done.send(block_on(keys.install(&new))));
        assert!(
            result.recv_timeout(Duration::from_secs(3)).is_err(),
            "it does not wait"
        );

        let b = start(&ports[2], "b");
        result.recv().unwrap().unwrap();
        let keys = block_on(b.keys().list()).unwrap();
        assert!(keys.iter().all(|key| key.members == 3), "{keys:?}");
    });
}

#[test]
fn a_member_that_is_forced_to_leave_counts_for_no_quorum_and_delays_no_key_change() {
    let ports = [(); 4].map(|()| Port::reserve());
    let builder_on = |port, name| {
        builder_on(port, name)
            .profile("local")
            .key(Key::parse(KEY_16).unwrap())
            .stores_keys_itself()
    };
    let a = block_on(builder_on(&ports[0], "a").start()).unwrap();
    let start = |port, name| block_on(builder_on(port, name).join([a.address()]).start()).unwrap();
    let b = start(&ports[1], "b");
    let crashed = start(&ports[2], "c");
    let gone = start(&ports[3], "d");
    wait_for_status(&b, "c", MemberStatus::Alive);

    block_on(gone.leave()).unwrap();
    block_on(crashed.stop());
    wait_for_status(&a, "c", MemberStatus::Failed);
    wait_for_status(&a, "d", MemberStatus::Left);
    let job = || Job::new("backup").quorum(Quorum::Majority);

    block_on(a.force_leave("c")).unwrap();
    assert_eq!(a.members().get("c").map(Member::status), Some(MemberStatus::Left));
    wait_for_status(&b, "c", MemberStatus::Left);
    block_on(a.force_leave("d")).unwrap();
    let started_at = Instant::now();
    block_on(a.keys().install(&Key::parse(KEY_32).unwrap())).unwrap();
    assert!(started_at.elapsed() < Duration::from_secs(30));

    // One of two is no majority.
    block_on(b.stop());
    wait_for_status(&a, "b", MemberStatus::Failed);
    assert!(block_on(a.owner(job())).is_err());
    block_on(a.force_leave("b")).unwrap();
    until("a is the majority", || block_on(a.owner(job())).is_ok());
}

#[test]
fn invalid_settings_give_distinct_errors() {
    let port = Port::reserve();
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("members");
    let agent = block_on(builder_on(&port, "a").snapshot(&snapshot).start()).unwrap();
    let other = Port::reserve();
    let failed = |builder: Builder| block_on(builder.start()).expect_err("it cannot start");
    let other = || builder_on(&other, "b");

    assert_matches!(failed(builder_on(&port, "b")), Error::Bind(_));
    assert_matches!(failed(other().snapshot(&snapshot)), Error::Snapshot(_));
    assert_matches!(failed(other().keyring_file("/nonexistent")), Error::Keyring(_));

    for (builder, setting, reason) in [
        (other().profile("moon"), "profile", "unknown profile 'moon'"),
        (other().bind("127.0.0.1:http"), "bind", "unknown port"),
        (other().advertise("127.0.0.1:x"), "advertise", "unknown port"),
        (
            other().advertise("0.0.0.0"),
            "advertise",
            "peers need a specific host address",
        ),
        (
            other().join(["127.0.0.1", "127.0.0.1:x"]),
            "join",
            "'127.0.0.1:x': address tcp/x: unknown port",
        ),
        (
            other().key(Key::parse(KEY_16).unwrap()).keyring_file("keys"),
            "key",
            "the keyring file",
        ),
    ] {
        let error = failed(builder).to_string();
        assert!(
            error.starts_with(&format!("{setting}: ")) && error.contains(reason),
            "{error}"
        );
    }
    for builder in [
        other().tag("x", "y".repeat(600)),
        Agent::builder("a\0")
            .bind("127.0.0.1:0")
            .tag("x", "y".repeat(600)),
    ] {
        let error = failed(builder);
        assert_matches!(error, Error::Refused(_), "{error}");
    }

    let malformed = block_on(agent.query(Question::new("load").tag("role", "(")));
    let error = malformed.expect_err("it would match no member");
    assert!(
        error.to_string().contains("pattern '(' for the tag 'role'"),
        "{error}"
    );
}

#[test]
fn a_cancelled_start_frees_its_port() {
    let port = Port::reserve();
    // A seed that accepts connections and says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap();
    let mut start = Box::pin(builder_on(&port, "a").join([seed]).start());
    let waker = Arc::new(Unpark(thread::current())).into();
    assert!(start.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    silent.accept().expect("the agent joins");

    drop(start);
    let again = || block_on(builder_on(&port, "a").start());
    // The agent would wait 10 s for the answer.
    eventually("the port is free", Duration::from_secs(8), || {
        again().map_err(|error| error.to_string())
    });
}

#[test]
fn the_member_list_reflects_a_call_as_soon_as_it_returns() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let a = block_on(builder_on(&one, "a").profile("local").start()).unwrap();
    let b = block_on(builder_on(&two, "b").profile("local").start()).unwrap();
    assert_eq!(block_on(b.join([a.address()])).unwrap(), 1);
    assert_eq!(b.members().alive().len(), 2);
    for number in 0..5 {
        block_on(a.set_tags([("number", number)])).unwrap();
        assert_eq!(a.tags()["number"], number.to_string());
    }
}

#[test]
fn a_query_ends_when_all_have_answered_and_names_who_has_not() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let a = block_on(builder_on(&one, "a").start()).unwrap();
    let b = block_on(
        builder_on(&two, "b")
            .tag("role", "web")
            .join([a.address()])
            .start(),
    )
    .unwrap();
    let reply = |agent: &Agent| {
        let query = next_matching(&mut agent.events(), |event| match event {
            Event::Query(query) => Some(query),
            _ => None,
        });
        block_on(query.answer(agent.name())).unwrap();
    };

    // If the query did not end early, the test would time out.
    let ask = |question: Question| block_on(a.query(question.timeout(2 * TIMEOUT))).unwrap();
    let mut answers = ask(Question::new("load"));
    reply(&b);
    assert_eq!(
        block_on(answers.next()).map(|answer| answer.from),
        Some("b".to_owned())
    );
    assert_eq!(answers.silent().collect::<Vec<_>>(), ["a"]);
    reply(&a);
    assert_eq!(
        block_on(answers.next()).map(|answer| answer.from),
        Some("a".to_owned())
    );
    assert_eq!(block_on(answers.next()), None);
    assert_eq!(answers.reached().collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(answers.silent().count(), 0);

    let mut events = b.events();
    let mut answers = ask(Question::new("web").tag("role", "^web$"));
    let query = next_matching(&mut events, |event| match event {
        Event::Query(query) => Some(query),
        _ => None,
    });
    block_on(query.answer("yes")).unwrap();
    assert!(block_on(answers.next()).is_some());
    assert_eq!(block_on(answers.next()), None, "a was not asked");
}

#[test]
fn queries_and_events_can_be_constructed_and_serialised() {
    let (sender, answers) = std::sync::mpsc::channel();
    let query = Query::new("size", "all", move |answer| sender.send(answer.to_vec()).unwrap());
    assert_eq!(
        serde_json::to_value(&query).unwrap(),
        serde_json::json!({"name": "size", "payload": b"all", "from": "test"})
    );
    block_on(query.answer("12")).unwrap();
    assert_eq!(answers.recv().unwrap(), b"12");

    let tags = [("role".to_owned(), "web".to_owned())].into();
    let member = Member::new("a", ([10, 0, 0, 1], 7946).into(), MemberStatus::Alive, tags);
    let event = Event::Members(vec![Change::new(ChangeKind::Join, member)]);
    assert_eq!(
        serde_json::to_value(&event).unwrap(),
        serde_json::json!({"members": [{
            "kind": "member-join",
            "member": {"name": "a", "addr": "10.0.0.1:7946", "tags": {"role": "web"}, "status": "alive"},
        }]})
    );
    assert_ne!(Key::random().unwrap(), Key::random().unwrap());
}

#[test]
fn answering_a_query_after_its_timeout_is_not_an_error() {
    let port = Port::reserve();
    let agent = block_on(builder_on(&port, "a").start()).unwrap();
    let question = Question::new("load").timeout(Duration::from_millis(10));
    let mut answers = block_on(agent.query(question)).unwrap();
    assert_eq!(block_on(answers.next()), None, "the time is over");
    let query = next_matching(&mut agent.events(), |event| match event {
        Event::Query(query) => Some(query),
        _ => None,
    });
    block_on(query.answer("3.28")).unwrap();
}

#[test]
fn an_agent_that_loses_a_name_conflict_reports_name_taken() {
    let ports = [(); 4].map(|()| Port::reserve());
    let [first, second, third, fourth] = &ports;
    let a = block_on(builder_on(first, "a").profile("local").start()).unwrap();
    let start = |port, name| {
        block_on(
            builder_on(port, name)
                .profile("local")
                .join([a.address()])
                .start(),
        )
        .unwrap()
    };
    let others = [start(second, "b"), start(third, "c")];

    let late = block_on(builder_on(fourth, "b").profile("local").start()).unwrap();
    block_on(late.join([a.address()])).unwrap();
    let mut events = late.events();
    while block_on(events.next()).is_some() {}
    let error = block_on(late.leave()).expect_err("it has not left");
    assert_matches!(&error, Error::NameTaken(name) if name == "b", "{error}");
    drop(others);
}
