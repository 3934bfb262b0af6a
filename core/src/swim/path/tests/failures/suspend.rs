//! What a system suspend does to running connectivity checks and to timeouts.

use std::time::Duration;

use super::{ONE_ADDRESS, TWO_ADDRESSES, guest_behind_nat, running, running_with_gateway};
use crate::swim::test_node::*;

#[test]
fn a_system_suspend_discards_earlier_evidence_that_the_address_is_unreachable() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(8);

    // A short stall does not count as a suspend.
    net.suspend(Duration::from_secs(2));
    net.expect_within(2, "read list");

    net.suspend(Duration::from_secs(3));
    net.expect_no(3, "read list");
    net.expect_within(6, "push/pull NotListed")
        .and_no("echo")
        .and_no("announces");
}

#[test]
fn a_connectivity_check_interrupted_by_a_system_suspend_is_repeated_early() {
    let mut net = guest_behind_nat();
    net.skip(68);
    net.expect_within(14, "dial-back 10.0.0.1");

    net.suspend(Duration::from_secs(3));
    net.expect_no(9, "dial-back");
    net.expect_within(4, "dial-back 10.0.0.1");
}

#[test]
fn a_dial_back_that_a_suspend_has_interrupted_does_not_count() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.block("10.0.0.1");
    net.skip(15);

    net.suspend(Duration::from_secs(3));
    net.expect_quiet(3);
}

#[test]
fn time_in_system_suspend_counts_towards_the_ten_second_grace_period_of_a_vanished_address() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.set_addresses("eth1=10.1.0.1*");
    net.suspend(Duration::from_secs(60));
    net.expect_within(5, "announces 10.1.0.1");
}

/// Members always suspect a host that was suspended, so that says nothing about its address.
#[test]
fn an_address_that_worked_before_a_suspend_is_not_tested_at_the_first_suspicion() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.suspend(Duration::from_secs(60));
    net.block("10.0.0.1");

    net.expect_within(6, "push/pull NotListed").and_no("dial-back");
    net.expect_within(20, "announces g3");
}
