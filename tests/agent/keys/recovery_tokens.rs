//! A host that is offline during a rotation returns with a recovery token.

use crate::support::keys::install_token;
use crate::support::theft::{cluster, keys, rotate, with_keyring};
use crate::support::{Agent, KEY_32, until};

#[track_caller]
fn assert_token_refused(agent: &Agent, token: &str, why: &str) {
    let old = keys(agent);
    let refused = install_token(agent, token);
    assert!(
        refused.code == Some(1) && refused.stdout.contains(why),
        "{refused:?}"
    );
    assert_eq!(keys(agent), old);
}

#[test]
fn a_host_that_slept_through_rotations_comes_back_by_their_tokens() {
    let [lead, n2, laptop, _lost] = cluster();
    laptop.signal("STOP");
    let sleeps = |by: &Agent| by.statuses().is_ok_and(|seen| seen["n3"] != "alive");
    until("the laptop sleeps", || sleeps(&lead) && sleeps(&n2));

    let first = rotate(&lead, &["-without=lost"]).success();
    assert!(
        first.contains("gets a recovery token") && first.contains("the only key on 2 hosts"),
        "{first}"
    );
    let middle = keys(&lead);
    let second = rotate(&lead, &["-without=n2"]).success();
    let last = keys(&lead);
    laptop.signal("CONT");

    assert_token_refused(&n2, &first, "the token is for n3, and this host is n2");
    assert_token_refused(
        &laptop,
        &first.replacen("KEY-----\n", "KEY-----\nx", 1),
        "damaged",
    );
    let known = laptop.read("ring.known-hosts");
    laptop.write("ring.known-hosts", &known.replace(" lead\n", " other\n"));
    assert_token_refused(&laptop, &first, "the host key of lead is unknown to this agent");
    laptop.write("ring.known-hosts", &known);

    let quoted = first.replace('\n', "\r\n> ");
    install_token(&laptop, &quoted).success();
    assert_eq!(keys(&laptop), middle);
    install_token(&laptop, &second).success();
    assert_eq!(keys(&laptop), last);
    until("the laptop is back", || {
        let sees = |agent: &Agent, other| agent.statuses().is_ok_and(|seen| seen[other] == "alive");
        sees(&lead, "n3") && sees(&laptop, "lead")
    });
    assert_token_refused(&laptop, &first, "a different rotation");

    let output = format!("{first}{second}{}{}", lead.log(), laptop.log());
    for key in [KEY_32, &middle[0], &last[0]] {
        assert!(
            !output.contains(key),
            "the text is no secret, and the log neither"
        );
    }
}

/// The thief still has the old key, and so has a laptop that wakes up.
#[test]
fn a_thief_impersonating_the_leader_cannot_block_recovery() {
    let [lead, n2, laptop, lost] = cluster();
    laptop.signal("STOP");
    until("the laptop sleeps", || {
        lead.statuses().is_ok_and(|seen| seen["n3"] != "alive")
    });

    let token = rotate(&lead, &["-without=lost"]).success();
    laptop.signal("CONT");
    until("the laptop misses the leader", || {
        laptop.statuses().is_ok_and(|seen| seen["lead"] != "alive")
    });
    let _thief = with_keyring("lead").join(&lost).start();
    laptop.wait_for_log("The host key of lead has changed");

    install_token(&laptop, &token).success();
    until("the laptop is back", || {
        let sees = |agent: &Agent, other| agent.statuses().is_ok_and(|seen| seen[other] == "alive");
        sees(&lead, "n3") && sees(&n2, "n3") && sees(&laptop, "n2") && sees(&laptop, "lead")
    });
}
