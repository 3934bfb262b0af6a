//! The library: agents as parts of this very process, without any runtime around them.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use fyrd::{
    Agent, Builder, Change, ChangeKind, Error, Event, Events, Job, Key, Member, MemberStatus, Query,
    Question, Quorum,
};

use crate::support::port::Port;
use crate::support::{KEY_16, KEY_32, TIMEOUT, eventually, until};

/// Wakes a thread that waits for a future.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Waits for a future. No runtime is needed. Runtimes with several threads need futures that can move between them.
pub fn wait<F: Future + Send>(future: F) -> F::Output {
    let mut future = pin!(future);
    let waker = Arc::new(Unpark(thread::current())).into();
    let begun = Instant::now();
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => thread::park_timeout(TIMEOUT),
        }
        assert!(
            begun.elapsed() < TIMEOUT,
            "the future is not ready within {TIMEOUT:?}"
        );
    }
}

pub fn on(port: &Port, name: &str) -> Builder {
    Agent::builder(name).bind(format!("127.0.0.1:{}", port.number()))
}

/// The next event that this accepts.
fn next<T>(events: &mut Events, mut accept: impl FnMut(Event) -> Option<T>) -> T {
    loop {
        let event = wait(events.next()).expect("the agent runs");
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
        let agent = on(port, &format!("order-{number}")).join(seed);
        agents.push(wait(agent.start()).unwrap());
    }
    until("all know each other", || {
        agents.iter().all(|agent| agent.members().alive().len() == 4)
    });
    let mut streams: Vec<_> = agents.iter().map(Agent::events).collect();
    // Gossip sends the longest message first.
    for length in 1..=50 {
        wait(agents[0].user_event("deploy", "x".repeat(length))).unwrap();
    }
    for events in &mut streams {
        for length in 1..=50 {
            let payload = next(events, |event| match event {
                Event::User(event) => Some(event.payload),
                _ => None,
            });
            assert_eq!(payload.len(), length);
        }
    }
}

#[test]
fn bursts_of_three_members_at_once_reach_all_six() {
    const EACH: usize = 3000;
    let ports: Vec<Port> = (0..6).map(|_| Port::reserve()).collect();
    let mut agents: Vec<Agent> = Vec::new();
    for (number, port) in ports.iter().enumerate() {
        let seed = agents.first().map(|first| first.address().to_string());
        let agent = on(port, &format!("burst-{number}")).join(seed);
        agents.push(wait(agent.start()).unwrap());
    }
    until("all know each other", || {
        agents.iter().all(|agent| agent.members().alive().len() == 6)
    });
    let begun = Instant::now();
    let readers: Vec<_> = agents
        .iter()
        .map(|agent| {
            let mut events = agent.events();
            thread::spawn(move || {
                let mut heard = BTreeSet::new();
                while heard.len() < 3 * EACH {
                    let payload = next(&mut events, |event| match event {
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
                for number in 0..EACH {
                    let payload = format!("{} {number:022}", agent.name());
                    wait(agent.user_event("changed", payload)).unwrap();
                }
            })
        })
        .collect();
    for thread in senders.into_iter().chain(readers) {
        thread.join().unwrap();
    }
    println!(
        "{} events a second",
        (3 * EACH) as f64 / begun.elapsed().as_secs_f64()
    );
}

#[test]
fn agents_of_one_process_are_a_cluster() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let (old, new) = (Key::parse(KEY_16).unwrap(), Key::parse(KEY_32).unwrap());
    let a = wait(on(&one, "a").key(old.clone()).start()).unwrap();
    let seed = a.address().to_string();
    let b = on(&two, "b").key(old.clone()).tag("role", "cache").join([seed]);
    let b = wait(b.start()).unwrap();
    assert_eq!(
        b.members().alive().len(),
        2,
        "the start waits until a seed has answered"
    );
    until("a knows b", || a.members().role("cache").len() == 1);

    // Each sees the event of the other, and the list is never behind the events.
    let mut events = a.events();
    next(&mut events, |event| match event {
        Event::Members(changes) => {
            let is_b = changes.iter().any(|change| change.member.name() == "b");
            is_b.then(|| assert!(a.members().get("b").is_some()))
        }
        _ => None,
    });
    wait(b.user_event("deploy", "v2")).unwrap();
    let payload = next(&mut events, |event| match event {
        Event::User(event) if event.name == "deploy" => Some(event.payload),
        _ => None,
    });
    assert_eq!(payload, b"v2");

    let asking = thread::spawn({
        let b = b.clone();
        move || {
            let question = Question::new("load").timeout(TIMEOUT);
            let mut answers = wait(b.query(question)).unwrap();
            wait(answers.next()).map(|answer| (answer.from, answer.payload))
        }
    });
    let query = next(&mut events, |event| match event {
        Event::Query(query) => Some(query),
        _ => None,
    });
    assert_eq!((query.name.as_str(), query.from.as_str()), ("load", "b"));
    wait(query.answer("3.28")).unwrap();
    assert!(matches!(wait(query.answer("again")), Err(Error::Refused(_))));
    assert_eq!(asking.join().unwrap(), Some(("a".to_owned(), b"3.28".to_vec())));

    wait(a.set_tags([("role", "cache"), ("size", "3")])).unwrap();
    assert_eq!(a.tags().len(), 2, "the new tags are there at once");
    until("b sees the tags of a", || b.members().tag("size", "3").len() == 1);
    for job in ["backup", "report", "cleaning"] {
        let owner = wait(a.owner(job)).unwrap();
        assert_eq!(owner, wait(b.owner(job)).unwrap());
        assert_eq!(a.members().owner(job), Some(&owner));
    }
    let job = Job::new("backup").tag("size", "3").quorum(Quorum::Majority);
    assert_eq!(wait(b.owner(job)).unwrap().name(), "a");

    wait(a.keys().install(&new)).unwrap();
    wait(a.keys().use_key(&new)).unwrap();
    wait(b.keys().remove(&old)).unwrap();
    let keys = wait(b.keys().list()).unwrap();
    assert!(
        matches!(&keys[..], [only] if only.key == new && only.members == 2 && only.writers == 2),
        "{keys:?}"
    );

    let other = thread::spawn({
        let b = b.clone();
        move || wait(b.leave())
    });
    wait(b.leave()).unwrap();
    other.join().unwrap().unwrap();
    wait(b.leave()).expect("it has left already");
    assert!(matches!(wait(b.user_event("late", "")), Err(Error::Stopped)));
    until("a knows that b has left", || {
        a.members().get("b").map(Member::status) == Some(MemberStatus::Left)
    });
    // The last handle ends the agent, and with it the events.
    drop(a);
    while wait(events.next()).is_some() {}
    wait(on(&one, "c").start()).expect("the port is free again");
}

/// Members that write with a key would keep it, and the others could not read them without it.
#[test]
fn a_key_that_only_some_members_write_with_stays() {
    let folder = tempfile::tempdir().unwrap();
    let ring = |name: &str, keys: [&str; 2]| {
        let file = folder.path().join(name);
        std::fs::write(&file, keys.join("\n")).unwrap();
        file
    };
    let (one, two) = (Port::reserve(), Port::reserve());
    let a = on(&one, "a").keyring_file(ring("a", [KEY_32, KEY_16]));
    let a = wait(a.start()).unwrap();
    let b = on(&two, "b").keyring_file(ring("b", [KEY_16, KEY_32]));
    let b = wait(b.join([a.address().to_string()]).start()).unwrap();
    until("a knows b", || a.members().alive().len() == 2);
    let removed = wait(a.keys().remove(&Key::parse(KEY_16).unwrap()));
    assert!(matches!(removed, Err(Error::Refused(_))), "{removed:?}");
    let keys = wait(b.keys().list()).unwrap();
    assert!(
        keys.len() == 2 && keys.iter().all(|key| key.members == 2),
        "{keys:?}"
    );
}

#[test]
fn members_can_start_in_any_order() {
    let (first, second) = (Port::reserve(), Port::reserve());
    let seed = format!("127.0.0.1:{}", second.number());
    let a = wait(on(&first, "a").join([seed]).start()).unwrap();
    assert!(matches!(wait(a.owner("backup")), Err(Error::Alone)), "{a:?}");
    let b = wait(on(&second, "b").start()).unwrap();
    until("both are there", || {
        [&a, &b].iter().all(|agent| agent.members().alive().len() == 2)
    });
    assert!(wait(a.owner("backup")).is_ok());
}

#[test]
fn an_agent_with_another_key_does_not_start() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let (right, wrong) = (Key::parse(KEY_16).unwrap(), Key::parse(KEY_32).unwrap());
    let a = wait(on(&one, "a").key(right.clone()).start()).unwrap();
    // A seed that accepts connections and says nothing, and this host itself.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = format!("127.0.0.1:{}", two.number()).parse().unwrap();
    let seeds = [silent.local_addr().unwrap(), own, a.address()];
    let start = |builder: Builder| wait(builder.profile("local").join(seeds).start());
    for builder in [on(&two, "b").key(wrong), on(&two, "b")] {
        let error = start(builder).expect_err("no member lets it in");
        assert!(matches!(error, Error::Encryption(_)), "{error}");
        assert!(error.to_string().contains(&a.address().to_string()), "{error}");
    }
    let b = start(on(&two, "b").key(right)).expect("the port is free again");
    assert_eq!(b.members().alive().len(), 2);
}

#[test]
fn an_agent_whose_name_is_taken_does_not_start() {
    let ports = [(); 3].map(|()| Port::reserve());
    let [first, second, third] = &ports;
    let start = |port, name, seeds: &[&Agent]| {
        let seeds = seeds.iter().map(|agent| agent.address());
        wait(on(port, name).profile("local").join(seeds).start())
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
    let a = wait(on(first, "a").start()).unwrap();
    let start = |port| wait(on(port, "b").join([a.address()]).start()).unwrap();
    wait(start(old).stop());
    let b = start(new);
    assert_eq!(b.members().alive().len(), 2);
    until("a lists the new address", || {
        a.members().get("b").map(Member::address) == Some(b.address())
    });
}

#[test]
fn a_seed_that_is_down_does_not_hold_up_the_start() {
    let port = Port::reserve();
    let a = wait(on(&port, "a").start()).unwrap();
    // It accepts connections and says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let seeds = [silent.local_addr().unwrap(), a.address()];
    let begun = Instant::now();
    let b = wait(Agent::builder("b").bind("127.0.0.1:0").join(seeds).start()).unwrap();
    assert_eq!(b.members().alive().len(), 2);
    // The agent gives up such a connection after 10 s.
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
}

#[test]
fn an_announced_address_has_the_bound_port_unless_it_has_its_own() {
    let port = Port::reserve();
    let bound = format!("127.0.0.2:{}", port.number());
    for (advertise, announced) in [("127.0.0.2", &*bound), ("127.0.0.2:9", "127.0.0.2:9")] {
        let agent = wait(on(&port, "a").advertise(advertise).start()).unwrap();
        assert_eq!(agent.address().to_string(), announced);
        assert_eq!(agent.members()[0].address(), agent.address());
        wait(agent.stop());
    }
}

#[test]
fn a_slow_reader_is_told_how_many_events_it_has_lost() {
    let port = Port::reserve();
    let agent = wait(on(&port, "a").start()).unwrap();
    let sent = 8000;
    for _ in 0..sent {
        wait(agent.user_event("n", [0; 400])).unwrap();
    }
    let mut events = agent.events();
    let (mut read, mut lost) = (0, 0);
    while read + lost < sent {
        match wait(events.next()).expect("the agent runs") {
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

fn until_listed(agent: &Agent, name: &str, status: MemberStatus) {
    until(&format!("{name} is {status:?}"), || {
        agent.members().get(name).map(Member::status) == Some(status)
    });
}

#[test]
fn a_restarted_program_gets_the_events_that_it_has_missed() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let folder = tempfile::tempdir().unwrap();
    let a = wait(on(&one, "a").start()).unwrap();
    let start = || wait(on(&two, "b").snapshot(folder.path().join("members")).start()).unwrap();
    let mut b = start();
    wait(b.join([a.address().to_string()])).unwrap();
    wait(a.user_event("heard", "")).unwrap();
    assert_eq!(next(&mut b.events(), user_event_name), "heard");
    for leaves in [false, true] {
        if leaves {
            wait(b.leave()).unwrap();
        } else {
            wait(b.stop());
        }
        let missed: Vec<String> = (0..10)
            .map(|number| format!("missed {leaves} {number}"))
            .collect();
        missed
            .iter()
            .for_each(|name| wait(a.user_event(name, "")).unwrap());
        b = start();
        let mut events = b.events();
        for name in missed {
            assert_eq!(next(&mut events, user_event_name), name);
        }
    }
}

#[test]
fn a_program_that_has_left_owns_no_job_until_it_has_rejoined_or_lost_its_snapshot() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let folder = tempfile::tempdir().unwrap();
    let snapshot = folder.path().join("members");
    let a = wait(on(&one, "a").start()).unwrap();
    let start = || wait(on(&two, "b").snapshot(&snapshot).start()).unwrap();
    let b = start();
    wait(b.join([a.address()])).unwrap();
    wait(b.leave()).unwrap();
    wait(a.stop());
    let b = start();
    assert!(matches!(wait(b.owner("backup")), Err(Error::Alone)));
    wait(b.leave()).unwrap();
    std::fs::remove_dir_all(&snapshot).unwrap();
    assert_eq!(wait(start().owner("backup")).unwrap().name(), "b");
}

#[test]
fn unread_events_can_be_read_after_a_leave_and_do_not_come_again() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let folder = tempfile::tempdir().unwrap();
    let a = wait(on(&one, "a").start()).unwrap();
    let start = || wait(on(&two, "b").snapshot(folder.path()).join([a.address()]).start()).unwrap();
    let b = start();
    let (mut slow, mut quick) = (b.events(), b.events());
    let names: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    names
        .iter()
        .for_each(|name| wait(a.user_event(name, "")).unwrap());
    while next(&mut quick, user_event_name) != "19" {}
    wait(b.leave()).unwrap();
    let unread = std::iter::from_fn(|| wait(slow.next()));
    assert_eq!(unread.filter_map(user_event_name).collect::<Vec<_>>(), names);
    let b = start();
    wait(a.user_event("new", "")).unwrap();
    assert_eq!(next(&mut b.events(), user_event_name), "new");
}

#[test]
fn each_step_of_a_rotation_waits_for_a_member_that_restarts() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let folder = tempfile::tempdir().unwrap();
    let (old, new) = (Key::parse(KEY_16).unwrap(), Key::parse(KEY_32).unwrap());
    let a = wait(on(&one, "a").key(old.clone()).start()).unwrap();
    let b = on(&two, "b").key(old.clone()).snapshot(folder.path());
    let start = || wait(b.clone().join([a.address()]).start()).unwrap();
    let mut b = start();
    for step in ["install", "use", "remove"] {
        until_listed(&a, "b", MemberStatus::Alive);
        wait(b.leave()).unwrap();
        until_listed(&a, "b", MemberStatus::Left);
        b = thread::scope(|scope| {
            let (done, result) = std::sync::mpsc::channel();
            let (keys, old, new) = (a.keys(), &old, &new);
            scope.spawn(move || {
                done.send(match step {
                    "install" => wait(keys.install(new)),
                    "use" => wait(keys.use_key(new)),
                    _ => wait(keys.remove(old)),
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
    let keys = wait(b.keys().list()).unwrap();
    assert!(
        matches!(&keys[..], [only] if only.key == new && only.writers == 2),
        "{keys:?}"
    );
}

#[test]
fn a_rotation_waits_only_once_for_a_member_that_stays_away() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let (old, new) = (Key::parse(KEY_16).unwrap(), Key::parse(KEY_32).unwrap());
    let a = wait(on(&one, "a").key(old.clone()).start()).unwrap();
    let b = wait(on(&two, "b").key(old.clone()).join([a.address()]).start()).unwrap();
    wait(b.leave()).unwrap();
    until_listed(&a, "b", MemberStatus::Left);
    let begun = Instant::now();
    wait(a.keys().install(&new)).unwrap();
    wait(a.keys().use_key(&new)).unwrap();
    wait(a.keys().remove(&old)).unwrap();
    assert!(
        (30..60).contains(&begun.elapsed().as_secs()),
        "{:?}",
        begun.elapsed()
    );
}

#[test]
fn a_member_that_is_forced_to_leave_counts_for_no_quorum_and_delays_no_key_change() {
    let ports = [(); 4].map(|()| Port::reserve());
    let on = |port, name| on(port, name).profile("local").key(Key::parse(KEY_16).unwrap());
    let a = wait(on(&ports[0], "a").start()).unwrap();
    let start = |port, name| wait(on(port, name).join([a.address()]).start()).unwrap();
    let (b, crashed, gone) = (
        start(&ports[1], "b"),
        start(&ports[2], "c"),
        start(&ports[3], "d"),
    );
    until_listed(&b, "c", MemberStatus::Alive);
    wait(gone.leave()).unwrap();
    wait(crashed.stop());
    until_listed(&a, "c", MemberStatus::Failed);
    until_listed(&a, "d", MemberStatus::Left);
    let job = || Job::new("backup").quorum(Quorum::Majority);
    wait(a.force_leave("c")).unwrap();
    assert_eq!(a.members().get("c").map(Member::status), Some(MemberStatus::Left));
    until_listed(&b, "c", MemberStatus::Left);
    wait(a.force_leave("d")).unwrap();
    let begun = Instant::now();
    wait(a.keys().install(&Key::parse(KEY_32).unwrap())).unwrap();
    assert!(begun.elapsed() < Duration::from_secs(30));
    // One of two is no majority.
    wait(b.stop());
    until_listed(&a, "b", MemberStatus::Failed);
    assert!(wait(a.owner(job())).is_err());
    wait(a.force_leave("b")).unwrap();
    until("a is the majority", || wait(a.owner(job())).is_ok());
}

#[test]
fn mistakes_are_errors_that_a_program_can_tell_apart() {
    let port = Port::reserve();
    let folder = tempfile::tempdir().unwrap();
    let snapshot = folder.path().join("members");
    let agent = wait(on(&port, "a").snapshot(&snapshot).start()).unwrap();
    let other = Port::reserve();
    let failed = |builder: Builder| wait(builder.start()).expect_err("it cannot start");
    let other = || on(&other, "b");
    assert!(matches!(failed(on(&port, "b")), Error::Bind(_)));
    assert!(matches!(failed(other().snapshot(&snapshot)), Error::Snapshot(_)));
    assert!(matches!(
        failed(other().keyring_file("/nonexistent")),
        Error::Keyring(_)
    ));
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
        assert!(matches!(error, Error::Refused(_)), "{error}");
    }
    let malformed = wait(agent.query(Question::new("load").tag("role", "(")));
    let error = malformed.expect_err("it would match no member");
    assert!(
        error.to_string().contains("pattern '(' for the tag 'role'"),
        "{error}"
    );
}

#[test]
fn a_start_that_is_given_up_frees_its_port() {
    let port = Port::reserve();
    // A seed that accepts connections and says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap();
    let mut start = Box::pin(on(&port, "a").join([seed]).start());
    let waker = Arc::new(Unpark(thread::current())).into();
    assert!(start.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    silent.accept().expect("the agent joins");
    drop(start);
    let again = || wait(on(&port, "a").start());
    // The agent would wait 10 s for the answer.
    eventually("the port is free", Duration::from_secs(8), || {
        again().map_err(|error| error.to_string())
    });
}

#[test]
fn what_a_call_has_changed_is_in_the_list_of_members_at_once() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let a = wait(on(&one, "a").profile("local").start()).unwrap();
    let b = wait(on(&two, "b").profile("local").start()).unwrap();
    assert_eq!(wait(b.join([a.address()])).unwrap(), 1);
    assert_eq!(b.members().alive().len(), 2);
    for number in 0..5 {
        wait(a.set_tags([("number", number)])).unwrap();
        assert_eq!(a.tags()["number"], number.to_string());
    }
}

#[test]
fn a_query_ends_when_all_have_answered_and_names_who_has_not() {
    let (one, two) = (Port::reserve(), Port::reserve());
    let a = wait(on(&one, "a").start()).unwrap();
    let b = wait(on(&two, "b").tag("role", "web").join([a.address()]).start()).unwrap();
    let reply = |agent: &Agent| {
        let query = next(&mut agent.events(), |event| match event {
            Event::Query(query) => Some(query),
            _ => None,
        });
        wait(query.answer(agent.name())).unwrap();
    };
    // Without an early end, the test would wait for longer than it may.
    let ask = |question: Question| wait(a.query(question.timeout(2 * TIMEOUT))).unwrap();
    let mut answers = ask(Question::new("load"));
    reply(&b);
    assert_eq!(
        wait(answers.next()).map(|answer| answer.from),
        Some("b".to_owned())
    );
    assert_eq!(answers.silent().collect::<Vec<_>>(), ["a"]);
    reply(&a);
    assert_eq!(
        wait(answers.next()).map(|answer| answer.from),
        Some("a".to_owned())
    );
    assert_eq!(wait(answers.next()), None);
    assert_eq!(answers.reached().collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(answers.silent().count(), 0);
    let mut events = b.events();
    let mut answers = ask(Question::new("web").tag("role", "^web$"));
    let query = next(&mut events, |event| match event {
        Event::Query(query) => Some(query),
        _ => None,
    });
    wait(query.answer("yes")).unwrap();
    assert!(wait(answers.next()).is_some());
    assert_eq!(wait(answers.next()), None, "a was not asked");
}

#[test]
fn a_program_can_test_its_answers_and_write_events_as_json() {
    let (sender, answers) = std::sync::mpsc::channel();
    let query = Query::new("size", "all", move |answer| sender.send(answer.to_vec()).unwrap());
    assert_eq!(
        serde_json::to_value(&query).unwrap(),
        serde_json::json!({"name": "size", "payload": b"all", "from": "test"})
    );
    wait(query.answer("12")).unwrap();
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
fn an_answer_that_comes_too_late_is_no_error() {
    let port = Port::reserve();
    let agent = wait(on(&port, "a").start()).unwrap();
    let question = Question::new("load").timeout(Duration::from_millis(10));
    let mut answers = wait(agent.query(question)).unwrap();
    assert_eq!(wait(answers.next()), None, "the time is over");
    let query = next(&mut agent.events(), |event| match event {
        Event::Query(query) => Some(query),
        _ => None,
    });
    wait(query.answer("3.28")).unwrap();
}

#[test]
fn an_agent_that_loses_its_name_says_so() {
    let ports = [(); 4].map(|()| Port::reserve());
    let [first, second, third, fourth] = &ports;
    let a = wait(on(first, "a").profile("local").start()).unwrap();
    let start = |port, name| wait(on(port, name).profile("local").join([a.address()]).start()).unwrap();
    let others = [start(second, "b"), start(third, "c")];
    let late = wait(on(fourth, "b").profile("local").start()).unwrap();
    wait(late.join([a.address()])).unwrap();
    let mut events = late.events();
    while wait(events.next()).is_some() {}
    let error = wait(late.leave()).expect_err("it has not left");
    assert!(matches!(&error, Error::NameTaken(name) if name == "b"), "{error}");
    drop(others);
}
