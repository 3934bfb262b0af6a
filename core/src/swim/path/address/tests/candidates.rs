//! Which of the host's addresses a node may announce, test and bind to.
//!
//! In the tables, `e=10.0.0.1` is an address on the interface `e`, and `*` marks the source address of the
//! route.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::time::Duration;

use crate::swim::path::address::candidates::Candidates;
use crate::swim::path::guest::AnnouncedAddr;
use crate::swim::test_node::*;
use crate::time::Time;

fn at(seconds: u64) -> Time {
    Time::ZERO + Duration::from_secs(seconds)
}

/// Runs steps on the candidates of an encrypted node that is configured with `own`. A step is a list of
/// addresses, "seed IP", "peer IP", "choose IP", "proof" or "unencrypted". The steps are 100 s apart.
fn after(own: &str, steps: &str) -> Candidates {
    let own = member_at("me", (ip(own), 7946).into(), &[]);
    let mut candidates = Candidates::default();
    TestNode::start_as(&own, &[]).with(|_, cx| candidates.init_from_config(cx));
    let mut is_encrypted = true;
    for (index, step) in (0..).zip(steps.split(", ")) {
        let now = at(index * 100);
        match step.split_once(' ').unwrap_or((step, "")) {
            ("seed", seed) => candidates.set_route_target((ip(seed), 7946).into(), true),
            ("peer", peer) => candidates.set_route_target((ip(peer), 7946).into(), false),
            ("choose", address) => candidates.choose(now, (ip(address).into(), 7946)),
            ("proof", _) => candidates.note_address_reached(),
            ("unencrypted", _) => is_encrypted = false,
            _ => {
                candidates.update(now, local_addresses(step), is_encrypted);
            }
        }
    }
    candidates
}

fn show(homes: impl IntoIterator<Item = AnnouncedAddr>) -> String {
    Vec::from_iter(homes.into_iter().map(|(addr, _)| addr.to_string())).join(" ")
}

/// Even then it may not once a private address has worked or vanished.
#[test]
fn only_an_encrypted_node_with_a_seed_may_switch_to_a_public_address() {
    #[rustfmt::skip]
    let table = [
        ("0.0.0.0", "seed 9.9.9.9, e=8.8.8.8*", "8.8.8.8"),
        ("0.0.0.0", "seed 9.9.9.9, e=8.8.8.8", ""),
        ("0.0.0.0", "peer 9.9.9.9, e=8.8.8.8*", ""),
        ("0.0.0.0", "seed 9.9.9.9, unencrypted, e=8.8.8.8*", ""),
        ("10.0.0.1", "seed 9.9.9.9, v=10.0.0.1 e=8.8.8.8*", "10.0.0.1 8.8.8.8"),
        ("10.0.0.1", "seed 9.9.9.9, v=10.0.0.1 e=8.8.8.8*, proof", "10.0.0.1"),
        ("10.0.0.1", "seed 9.9.9.9, v=10.0.0.1, e=8.8.8.8*", ""),
        // The first choice is public, and a private fallback has come and gone without any proof.
        ("8.8.8.8", "e=8.8.8.8*, proof, v=10.0.0.1, choose 10.0.0.1, e=8.8.8.8", "8.8.8.8"),
        ("8.8.8.8", "e=8.8.8.8*, proof, v=10.0.0.1, choose 10.0.0.1, proof, e=8.8.8.8", ""),
    ];
    for (own, steps, expected) in table {
        assert_eq!(show(after(own, steps).addresses_to_test()), expected, "{steps}");
    }
}

/// The source address of the route comes third.
#[test]
fn the_preferred_address_is_checked_before_the_current_one() {
    let steps = "a=10.0.0.1*, proof, d=10.4.0.1 c=10.3.0.1* b=10.2.0.1 a=10.0.0.1, choose 10.2.0.1";
    let candidates = after("10.0.0.1", steps);
    assert_eq!(show(candidates.addresses_to_test()), "10.0.0.1 10.2.0.1 10.3.0.1");
    assert_eq!(candidates.interface(), Some("b"));
    assert!(
        candidates.is_own_socket(socket("10.4.0.1:7946"))
            && !candidates.is_own_socket(socket("10.4.0.1:7947"))
    );
    assert!(after("10.0.0.1", "proof").is_own_socket(addr(1)));
}

#[test]
fn an_untested_public_address_is_chosen_only_if_the_seed_is_public() {
    for (own, steps, expected, forbidden) in [
        ("0.0.0.0", "seed 9.9.9.9, e=8.8.8.8*", "8.8.8.8", None),
        ("0.0.0.0", "seed 10.0.0.2, e=8.8.8.8*", "", None),
        ("0.0.0.0", "seed 9.9.9.9, e=8.8.8.8* v=10.0.0.1", "10.0.0.1", None),
        ("0.0.0.0", "e=8.8.4.4 f=8.8.8.8*", "", Some(ip("8.8.8.8"))),
        ("8.8.4.4", "seed 9.9.9.9, e=8.8.4.4 f=8.8.8.8*", "8.8.8.8", None),
        ("8.8.8.8", "e=8.8.8.8*", "", None),
    ] {
        let candidates = after(own, steps);
        assert_eq!(show(candidates.best_untested_address()), expected, "{steps}");
        assert_eq!(candidates.forbidden_public_ip(), forbidden, "{steps}");
    }
}

#[test]
fn the_source_address_of_the_route_stands_in_for_a_missing_preferred_address() {
    for (steps, better, is_replaced) in [
        ("b=10.2.0.1* c=10.3.0.1, choose 10.3.0.1", "10.2.0.1", false),
        ("b=10.2.0.1 c=10.3.0.1*, choose 10.3.0.1", "", false),
        ("b=10.2.0.1* c=10.3.0.1, choose 10.3.0.1, b=10.2.0.1*", "", false),
        ("c=10.3.0.1, choose 10.3.0.1, a=10.0.0.1", "10.0.0.1", true),
        ("c=10.3.0.1, choose 10.3.0.1, c=10.3.0.2", "", true),
        ("b=10.2.0.1*", "", false),
    ] {
        let candidates = after("10.0.0.1", &format!("a=10.0.0.1*, proof, {steps}"));
        assert_eq!(show(candidates.better_address()), better, "{steps}");
        assert_eq!(candidates.has_replacement_address(), is_replaced, "{steps}");
    }
}

/// Another address is better if the tagged one has vanished, or if it is the preferred one.
#[test]
fn a_guest_updates_its_local_address_tag_only_for_a_better_address() {
    for (steps, expected) in [
        ("a=10.0.0.1 b=10.2.0.1*", ""),
        ("b=10.2.0.1 c=10.3.0.1*", "10.3.0.1"),
        ("b=10.2.0.1 c=8.8.8.8*", "10.2.0.1"),
        ("a=10.0.0.1 b=10.2.0.1*, choose 10.2.0.1", "10.0.0.1"),
    ] {
        let candidates = after("10.0.0.1", &format!("a=10.0.0.1*, {steps}"));
        assert_eq!(show(candidates.better_guest_tag_address()), expected, "{steps}");
    }
}

#[test]
fn an_unconfirmed_address_is_doubted_if_the_route_has_another_source_address() {
    for (steps, is_guess) in [
        ("a=10.0.0.1 b=10.2.0.1*", true),
        ("a=10.0.0.1 b=10.2.0.1*, proof", false),
        ("a=10.0.0.1* b=10.2.0.1", false),
        ("a=10.0.0.1 b=10.2.0.1", false),
    ] {
        assert_eq!(
            after("10.0.0.1", steps).is_unproven_off_route(),
            is_guess,
            "{steps}"
        );
    }
}

/// The address to which sockets at `bound` move, given the addresses of their interface.
fn rebind(candidates: &mut Candidates, second: u64, addresses: &str, bound: &str) -> String {
    let chosen = candidates.choose_socket(at(second), &local_addresses(addresses), ip(bound));
    chosen.map_or_default(|ip| ip.to_string())
}

/// They move back as soon as the address returns.
#[test]
fn sockets_rebind_five_seconds_after_their_address_has_vanished() {
    let mut candidates = after("10.0.0.1", "x=10.9.0.1, choose 10.9.0.1, proof");
    let all = "e=10.0.0.1 e=10.0.0.8 e=10.0.0.9*";
    assert_eq!(rebind(&mut candidates, 300, all, "10.0.0.1"), "10.0.0.1");
    candidates.note_address_reached();

    struct Case {
        second: u64,
        addresses: &'static str,
        bound: &'static str,
        expected: &'static str,
    }
    #[rustfmt::skip]
    let cases = [
        Case { second: 310, addresses: "e=10.0.0.8 e=10.0.0.9*", bound: "10.0.0.1", expected: "" },
        Case { second: 314, addresses: "e=10.0.0.8 e=10.0.0.9*", bound: "10.0.0.1", expected: "" },
        Case { second: 315, addresses: "e=10.0.0.8 e=10.0.0.9*", bound: "10.0.0.1", expected: "10.0.0.9" },
        Case { second: 316, addresses: "e=10.0.0.8* e=10.0.0.9", bound: "10.0.0.9", expected: "10.0.0.9" },
        Case { second: 317, addresses: "e=10.0.0.9* e=10.0.0.1", bound: "10.0.0.9", expected: "10.0.0.1" },
    ];

    for case in cases {
        assert_eq!(
            rebind(&mut candidates, case.second, case.addresses, case.bound),
            case.expected,
            "at {} s",
            case.second
        );
    }
}

#[test]
fn sockets_rebind_to_a_public_address_unless_a_private_one_was_confirmed_reachable() {
    for (steps, expected) in [
        ("e=10.0.0.1, proof", ""),
        ("e=10.0.0.1", "8.8.8.8"),
        ("proof", "8.8.8.8"),
    ] {
        let mut candidates = after("10.0.0.1", steps);
        rebind(&mut candidates, 300, "e=10.0.0.1 e=8.8.8.8", "10.0.0.1");
        rebind(&mut candidates, 310, "e=8.8.8.8*", "10.0.0.1");
        assert_eq!(
            rebind(&mut candidates, 320, "e=8.8.8.8*", "10.0.0.1"),
            expected,
            "{steps}"
        );
    }
}

#[test]
fn rebinding_to_a_public_address_on_the_same_interface_keeps_it_a_candidate() {
    let mut candidates = after("10.0.0.1", "seed 9.9.9.9, e=10.0.0.1");
    rebind(&mut candidates, 300, "e=10.0.0.1 e=8.8.8.8*", "10.0.0.1");
    candidates.update(at(300), local_addresses("e=8.8.8.8*"), true);
    assert_eq!(show(candidates.addresses_to_test()), "8.8.8.8");
}

#[test]
fn no_address_becomes_preferred_while_there_is_no_route_to_the_seed() {
    let steps = "a=10.0.0.1 b=10.2.0.1, proof, choose 10.2.0.1";
    assert_eq!(after("10.0.0.1", steps).fallback_from(), Some(ip("10.0.0.1")));
    assert_eq!(
        after("10.0.0.1", &format!("seed 10.9.0.1, {steps}")).fallback_from(),
        None
    );
}

#[test]
fn the_route_does_not_override_the_chosen_address_before_any_address_has_worked() {
    let candidates = after("10.0.0.1", "a=10.0.0.1*, b=10.2.0.1* c=10.3.0.1, choose 10.3.0.1");
    assert_eq!(candidates.better_address(), None);
}

#[test]
fn loopback_addresses_at_the_bound_port_are_own_sockets_only_with_a_wildcard() {
    for (bound, addr, is_own) in [
        ("0.0.0.0:7946", "127.0.1.1:7946", true),
        ("0.0.0.0:7946", "127.0.1.1:7947", false),
        ("0.0.0.0:7946", "10.9.9.9:7946", false),
        ("0.0.0.0:7946", "[::1]:7946", false),
        ("[::]:7946", "[::1]:7946", true),
        ("[::]:7946", "127.0.1.1:7946", true),
        ("127.0.0.1:7946", "127.0.1.1:7946", false),
    ] {
        let mut candidates = Candidates::default();
        candidates.set_bind_address(bound.parse().unwrap());
        assert_eq!(
            candidates.is_own_socket(addr.parse().unwrap()),
            is_own,
            "{bound} {addr}"
        );
    }
}
