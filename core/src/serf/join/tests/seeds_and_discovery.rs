//! Tests of joining seeds, and agents that mDNS discovery has found.

use super::*;

/// A join intent follows.
#[test]
fn discovered_agents_are_joined_in_one_batch() {
    let mut node = TestNode::new().ignoring(NOISE);
    node.wait(secs(1));
    node.serf.handle_discovered(node.now, &["a", "me"].map(addr_of));
    node.wait(millis(60));
    node.serf.handle_discovered(node.now, &["b"].map(addr_of));
    node.wait(millis(60));
    node.serf.handle_discovered(node.now, &["b"].map(addr_of));
    assert_eq!(expect_next(&mut node, &["dial a b"]), millis(40));
    succeed(&mut node, &["a", "b"]);
    node.expect(&["gossip: join me 1"]);

    // An agent that has left may have restarted without an announcement.
    node.left("b");
    node.wait(secs(60));
    node.serf.handle_discovered(node.now, &["a", "b"].map(addr_of));
    expect_next(&mut node, &["dial b"]);
}

#[test]
fn a_steady_stream_of_discoveries_is_joined_after_one_second() {
    let mut node = lone_node();
    node.wait(secs(5));
    for number in 0..20 {
        node.expect(&[]);
        node.serf
            .handle_discovered(node.now, &[addr_of(&format!("n{number}"))]);
        node.wait(millis(50));
    }
    assert_eq!(node.joins[0].1.len(), 20);
}

#[test]
fn retry_join_repeats_until_a_seed_answers_or_the_limit_is_reached() {
    let mut node = lone_node();
    start_retry_join(&mut node, Some(1));
    resolve(&mut node, &[("web", &["a", "me"])]);
    node.expect(&["dial a"]);
    node.wait(secs(1));
    fail(&mut node, Cause::Refused);
    node.expect(&["join failed, again: Some(7s)"]);
    assert_eq!(expect_next(&mut node, &["look up web"]), secs(7));
    resolve(&mut node, &[("web", &[])]);
    node.wait(secs(100));
    node.expect(&["join failed, again: None"]);

    let mut node = TestNode::start(&PersistedState::default(), |config| config.replay = true).ignoring(NOISE);
    start_retry_join(&mut node, Some(0));
    resolve(&mut node, &[("web", &["a"])]);
    node.expect(&["dial a"]);
    succeed(&mut node, &[]);
    node.expect(&["gossip: join me 1"]);
    assert!((secs(5)..=secs(15)).contains(&expect_next(&mut node, &["look up web"])));
}

/// Seeds that resolve only to this node are no failure.
#[test]
fn retry_join_gives_up_only_if_the_node_is_alone_and_a_seed_fails() {
    let mut node = lone_node();
    start_retry_join(&mut node, Some(0));
    node.wait(secs(1));
    resolve(&mut node, &[("web", &["me"])]);
    assert_eq!(expect_next(&mut node, &["look up web"]), secs(7));
    assert!(node.serf.is_seed());
    resolve(&mut node, &[("web", &["me"]), ("db", &[])]);
    node.expect(&["join failed, again: None"]);

    let mut node = lone_node();
    start_retry_join(&mut node, Some(0));
    resolve(&mut node, &[]);
    node.expect(&["join failed, again: None"]);

    let mut node = cluster(&["b"]);
    start_retry_join(&mut node, Some(0));
    resolve(&mut node, &[("web", &["a"])]);
    node.take();
    fail(&mut node, Cause::Refused);
    assert!((secs(5)..=secs(15)).contains(&expect_next(&mut node, &["look up web"])));

    let mut node = lone_node();
    start_retry_join(&mut node, Some(0));
    node.serf.begin_leave(node.now, Token(1));
    resolve(&mut node, &[("web", &[])]);
    node.wait(secs(100));
    node.expect(&[]);
}

#[test]
fn an_address_change_makes_a_lone_node_retry_at_once() {
    let mut node = lone_node();
    start_retry_join(&mut node, None);
    node.serf.retry_seeds_now(node.now);
    resolve(&mut node, &[("web", &[])]);
    node.expect(&["join failed, again: Some(0ns)", "look up web"]);
    for _ in 0..2 {
        resolve(&mut node, &[("web", &[])]);
        node.expect(&["join failed, again: Some(7s)"]);
        node.wait(secs(1));
        node.serf.retry_seeds_now(node.now);
        node.expect(&["look up web"]);
    }

    let mut node = cluster(&["a", "b"]);
    set_seeds(&mut node, &["web"]);
    node.dead("a");
    node.serf.retry_seeds_now(node.now);
    node.expect(&[]);
    node.left("b");
    node.serf.retry_seeds_now(node.now);
    node.expect(&["look up web", "dial a@a"]);

    // Before its first push/pull, a node counts as alone even if gossip has listed a member.
    let mut node = lone_node();
    node.alive("a");
    set_seeds(&mut node, &["web"]);
    node.serf.retry_seeds_now(node.now);
    node.expect(&["look up web"]);
}

#[test]
fn seeds_are_looked_up_three_times_as_often_while_one_is_missing() {
    for (members, interval) in [(&["a", "me"][..], 30), (&["x", "a"], 10), (&[], 10)] {
        let mut node = cluster(&["a"]).ignoring(&["dial"]);
        node.wait(secs(100));
        set_seeds(&mut node, &["web", "db"]);
        for _ in 0..40 {
            assert!(expect_next(&mut node, &["look up web db"]) >= secs(5));
            resolve(&mut node, &[("web", members), ("db", &["a"])]);
        }
        let mean = node.now.since(START + secs(100)) / 40;
        assert!(
            mean.abs_diff(secs(interval)) < secs(interval) / 5,
            "{members:?}: {mean:?}"
        );
    }
}

#[test]
fn a_non_member_seed_is_dialled_with_backoff_only_if_it_answers() {
    for (cause, is_dialled_again) in [(Cause::Refused, true), (Cause::Closed, false)] {
        let mut node = lone_node();
        set_seeds(&mut node, &["web"]);
        resolve(&mut node, &[("web", &["a", "me"])]);
        resolve(&mut node, &[("web", &["a", "me"])]);
        node.expect(&["dial a"]);
        fail(&mut node, cause);
        resolve(&mut node, &[("web", &["a"])]);
        assert_eq!(node.take().len(), usize::from(is_dialled_again), "{cause:?}");
    }
}

#[test]
fn the_dial_backoff_of_a_seed_is_reset_when_the_seed_becomes_a_member() {
    let mut node = cluster(&["b"]).ignoring(&["look up"]);
    set_seeds(&mut node, &["web"]);
    for (pause, is_member) in [(0, false), (75, false), (150, true), (0, false), (75, false)] {
        node.wait(secs(pause));
        resolve(&mut node, &[("web", &["a"])]);
        node.expect(&["dial a"]);
        succeed(&mut node, &["a"][..usize::from(is_member)]);
        if is_member {
            resolve(&mut node, &[("web", &["a"])]);
            node.left("a");
        }
    }
}

#[test]
fn a_discovered_member_that_leaves_is_dialled_again_without_backoff() {
    let mut node = lone_node().ignoring(&["gossip"]);
    let discover = |node: &mut TestNode| {
        node.serf.handle_discovered(node.now, &[addr_of("a")]);
        node.wait(secs(1));
        node.take().len()
    };
    assert_eq!(discover(&mut node), 1);
    succeed(&mut node, &["a"]);
    assert_eq!(discover(&mut node), 0);
    node.left("a");
    assert_eq!(discover(&mut node), 1);
    succeed(&mut node, &[]);

    // An address that backs off does not delay the join of another one.
    node.serf.handle_discovered(node.now, &[addr_of("b")]);
    node.wait(millis(60));
    node.serf.handle_discovered(node.now, &[addr_of("a")]);
    assert_eq!(expect_next(&mut node, &["dial b"]), millis(40));
}

#[test]
fn at_most_4096_discovered_addresses_are_remembered() {
    let mut node = lone_node();
    for batch in 0..33 {
        let numbers = batch * 128..(batch + 1) * 128;
        let addrs: Vec<_> = numbers.map(|number| addr_of(&format!("n{number}"))).collect();
        node.serf.handle_discovered(node.now, &addrs);
        node.wait(millis(100));
        let (id, _) = node.joins.pop_front().unwrap();
        node.serf.join_ended(node.now, id, 0, Vec::new());
    }
    assert_eq!(node.length("dial targets"), 4096);
}

#[test]
fn retry_join_without_seeds_starts_nothing() {
    let mut node = lone_node();
    let retry = RetryJoin {
        names: Vec::new(),
        every: secs(7),
        max: Some(0),
    };
    let seeds = Seeds {
        joined: Vec::new(),
        retry: Some(retry),
    };
    node.serf.handle_seeds(node.now, seeds);
    expect_next(&mut node, &[]);
}

#[test]
fn rejoining_a_seed_by_ip_address_expects_the_same_node_name() {
    for (seed, dial) in [
        ("web", "dial a"),
        ("10.0.0.97", "dial a@a"),
        ("10.0.0.97:7946", "dial a@a"),
    ] {
        let mut node = cluster(&["a"]);
        set_seeds(&mut node, &[seed]);
        resolve(&mut node, &[(seed, &["a"])]);
        node.expect(&[]);
        node.left("a");
        resolve(&mut node, &[(seed, &["a"])]);
        node.expect(&[dial]);
        succeed(&mut node, &[]);
        node.expect(&[]);
    }
}

#[test]
fn a_failed_dns_lookup_keeps_the_previous_seed_addresses() {
    let mut node = cluster(&["a", "b"]);
    let are_seeds = |node: &TestNode| ["a", "b"].map(|name| node.serf.is_encrypted_seed(addr_of(name)));
    set_seeds(&mut node, &["web"]);
    resolve(&mut node, &[("web", &["a"])]);
    assert_eq!(are_seeds(&node), [false, false], "this node accepts plaintext");
    node.serf.set_encrypted(true);
    resolve(&mut node, &[("web", &[])]);
    set_seeds(&mut node, &["web", "db"]);
    assert_eq!(are_seeds(&node), [true, false]);
    resolve(&mut node, &[("web", &["b"])]);
    assert_eq!(are_seeds(&node), [false, true]);
    set_seeds(&mut node, &[]);
    assert_eq!(are_seeds(&node), [false, false]);
}

#[test]
fn a_seed_at_a_members_lan_address_is_recognised_as_that_member() {
    let mut node = cluster(&["a", "b"]);
    for (name, local) in [("me", "w"), ("a", "x"), ("b", "y")] {
        let inside = format!("{}/dc", addr_of(local));
        let facts = facts_with_tags(name, &[("dc", "east"), (INSIDE, &inside)]);
        node.serf.member_updated(node.now, &facts);
    }
    node.left("b");
    set_seeds(&mut node, &["web"]);
    resolve(&mut node, &[("web", &["x", "y"])]);
    node.expect(&["dial y"]);
    assert!(!node.serf.is_seed());
    resolve(&mut node, &[("web", &["w"])]);
    resolve(&mut node, &[("web", &["x"])]);
    node.expect(&[]);
    assert!(node.serf.is_seed());
}

/// A new node whose only seed is a load balancer at a local address, which has picked the node itself.
fn joined_to_itself() -> TestNode {
    let mut node = lone_node();
    start_retry_join(&mut node, None);
    resolve(&mut node, &[("web", &[ALIAS])]);
    node.expect(&["dial v"]);
    succeed(&mut node, &[]);
    node
}

/// Answers a periodic look-up with the node's alias, and returns true if the node dials that.
fn dials_alias(node: &mut TestNode) -> bool {
    resolve(node, &[("web", &[ALIAS])]);
    node.take();
    let mut dialled = node.joins.iter().flat_map(|(_, targets)| targets);
    dialled.any(|target| target.addr == addr_of(ALIAS))
}

#[test]
fn a_node_that_has_only_reached_itself_dials_its_alias_again() {
    assert!(dials_alias(&mut joined_to_itself()));
}

#[test]
fn a_node_that_knows_a_live_or_failed_member_does_not_dial_its_alias() {
    let mut node = joined_to_itself();
    node.alive("a");
    assert!(!dials_alias(&mut node));

    node.dead("a");
    assert!(!dials_alias(&mut node));
}

#[test]
fn an_alias_that_retry_join_has_skipped_is_not_dialled_later() {
    let mut node = lone_node();
    start_retry_join(&mut node, None);
    resolve(&mut node, &[("web", &[ALIAS, "a"])]);
    node.expect(&["dial a"]);
    fail(&mut node, Cause::Refused);
    assert!(!dials_alias(&mut node));
}
