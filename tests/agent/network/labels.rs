//! Labels keep clusters apart even if they share keys and a network, and both sides log the mismatch.

use std::net::UdpSocket;

use crate::support::{
    Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, http, run_in_parallel, until, wait_all_alive,
    wait_for_statuses,
};

/// A label of this length is one byte too long.
const TOO_LONG_LABEL_LEN: usize = 256;

fn builder(name: &str, key: Option<&str>, label: &str) -> AgentBuilder {
    let label = (!label.is_empty()).then(|| format!("-label={label}"));
    AgentBuilder::new(Kind::Fyrd, name)
        .key(key)
        .arg("-profile=local")
        .args(label)
}

/// The log line about a foreign label.
fn mismatch_log_line(what: &str, received: &str, own: &str) -> String {
    let own = if own.is_empty() {
        "none".to_owned()
    } else {
        format!("{own:?}")
    };
    format!(
        "discarding {what} with unacceptable label {received:?}: this cluster's label is {own} (-label) from="
    )
}

fn discarded(agent: &Agent, what: &str) -> u64 {
    let info = agent.info();
    let label = info.get("label");
    label.map_or(0, |label| label[&format!("discarded_{what}")].parse().unwrap())
}

#[test]
fn clusters_with_the_same_key_but_different_labels_do_not_merge() {
    let mut cases = Vec::new();
    for key in [None, Some(KEY_32)] {
        for labels in [("blue", "green"), ("blue", ""), ("", "green"), ("blue", "blu")] {
            cases.push((key, labels));
        }
    }

    run_in_parallel(&cases, |&(key, (label, other))| {
        let first = builder("first", key, label).start();
        let second = builder("second", key, label).join(&first).start();
        let stranger = builder("stranger", key, other).start();

        for (from, to, received, own) in [
            (&stranger, &first, other, label),
            (&first, &stranger, label, other),
        ] {
            let joined = from.cli(&["join", &to.address()]);
            let hint = if received.is_empty() {
                String::new()
            } else {
                format!("; the peer's -label may not be {received:?}")
            };
            assert!(joined.stdout.contains(&format!("EOF{hint}\n")), "{joined:?}");
            assert_eq!(joined.code, Some(1));
            to.wait_for_log(&mismatch_log_line("stream", received, own));
            assert_eq!(discarded(to, "streams"), 1);

            // The warning is logged at most once a minute.
            assert_eq!(from.cli(&["join", &to.address()]).code, Some(1));
            assert_eq!(discarded(to, "streams"), 2);
            assert_eq!(to.log_count("unacceptable label"), 1);
        }

        wait_all_alive(&[&first, &second]);
        wait_all_alive(&[&stranger]);
    });
}

/// A former member gets datagrams before it is contacted over a stream.
#[test]
fn a_member_that_restarts_with_another_label_is_rejected() {
    run_in_parallel(&[None, Some(KEY_32)], |&key| {
        let agent = |name: &str| {
            builder(name, key, "")
                .args(["-config-file=label.json", "-snapshot=snap"])
                .with_file("label.json", "{}")
                .start()
        };
        let mut stays = agent("stays");
        let mut moves = agent("moves");
        moves.cli(&["join", &stays.address()]).success();
        wait_all_alive(&[&stays, &moves]);

        // A new label takes effect only after a restart.
        let green = r#"{"label":"green"}"#;
        moves.write("label.json", green);
        moves.signal("HUP");
        moves.wait_for_log(
            "==> Warning: 'label' has changed in the configuration, but takes effect only after a restart",
        );
        moves.wait_for_log("Configuration reloaded");
        assert!(!moves.info().contains_key("label"));

        moves.kill();
        moves.restart();
        assert_eq!(moves.info()["label"]["name"], "green");
        moves.wait_for_log("                      Label: 'green'\n");
        wait_for_statuses(&[&stays], &[("stays", "alive"), ("moves", "failed")]);
        for (agent, what) in [(&moves, "packets"), (&stays, "streams")] {
            eventually(&format!("{} discards {what}", agent.name()), TIMEOUT, || {
                (discarded(agent, what) > 0)
                    .then_some(())
                    .ok_or_else(|| agent.log())
            });
        }
        moves.wait_for_log("with unacceptable label \"\": this cluster's label is \"green\" (-label) from=");
        moves.wait_for_log("; not joining it");
        assert!(
            moves
                .log()
                .contains("without answering as stays (a shutdown, congestion, or another name or -label)")
        );
        assert_eq!(moves.log_count("is not named"), 0);
        wait_all_alive(&[&moves]);

        // A member with the same label is found again from the snapshot.
        stays.kill();
        stays.write("label.json", green);
        stays.restart();
        wait_all_alive(&[&stays, &moves]);
    });
}

#[test]
fn the_metric_of_rejected_packets_counts_wrong_labels_and_malformed_packets_once_each() {
    let agent = builder("a", None, "").arg("-http-addr=unix:http.sock").start();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let malformed = b"\x00\xc1".as_slice();
    let labelled = b"\xf4\x04blue\x00".as_slice();
    for packet in [malformed, labelled, labelled] {
        socket.send_to(packet, agent.address()).unwrap();
    }
    until("the packets have arrived", || discarded(&agent, "packets") == 2);

    let metrics = http::get(&agent, "/metrics").body;
    for (reason, count) in [("unreadable", 3), ("no_key", 0)] {
        let line = format!("fyrd_packets_rejected_total{{reason=\"{reason}\"}} {count}\n");
        assert!(metrics.contains(&line), "{metrics}");
    }
}

#[test]
fn an_invalid_label_is_refused_at_the_start() {
    let refused = |label: &str, profile: &str| {
        let settings = serde_json::json!({ "label": label, "profile": profile });
        let builder = AgentBuilder::new(Kind::Fyrd, "n1")
            .with_file("label.json", &settings.to_string())
            .with_file("small.toml", "base = \"lan\"\nudp_buffer_size = 1100\n");
        let exit = builder.arg("-config-file=label.json").try_start().unwrap_err();
        assert_eq!(exit.code, Some(1));
        exit.output
    };

    let long = "x".repeat(TOO_LONG_LABEL_LEN);
    for (label, profile, reason) in [
        (
            &*long,
            "lan",
            format!("label is {TOO_LONG_LABEL_LEN} bytes long, must be at most 255: {long}"),
        ),
        (
            "two\nlines",
            "lan",
            r#"label "two\nlines" must not contain control characters"#.to_owned(),
        ),
        (
            &long[..100],
            "small.toml",
            "udp_buffer_size = 1100 in profile 'small.toml' leaves too little room after the label, must \
             be at least 1126"
                .to_owned(),
        ),
    ] {
        let output = refused(label, profile);
        let line = format!("==> Failed to start the Serf agent: Error creating Serf: {reason}\n");
        assert!(output.ends_with(&line), "{output}");
    }
}
