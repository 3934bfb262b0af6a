//! `keys rotate -without`, which excludes a stolen host. That host is an agent that keeps running and answers all
//! queries.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use fyrd_agent::rpc::client::Client;
use fyrd_agent::rpc::types::{RotateAction, RotateEvent, RotateRequest, RotationStage};
use fyrd_core::serf::host_keys::ticket;
use fyrd_keys::packet::stream_block_len;
use fyrd_keys::{HostKey, Key, Keyring, KnownHosts, STREAM_HEADER_LEN};

use crate::support::embedded::{block_on, builder_on};
use crate::support::port::Port;
use crate::support::rough::LossyProxy;
use crate::support::theft::{
    assert_excluded, cluster, exclusion_request, keys, rotate, rotate_until, with_known_hosts,
};
use crate::support::{Agent, AgentBuilder, KEY_32, run_in_parallel, until, wait_all_alive};

#[test]
fn a_stolen_host_does_not_get_the_key_of_a_rotation() {
    let [lead, n2, n3, lost] = cluster();
    let refused = rotate(&lead, &["-without=lots"]);
    let output = format!("{}{}", refused.stdout, refused.stderr);
    assert!(
        refused.code == Some(1) && output.contains("no host 'lots'"),
        "{output}"
    );

    let unconfirmed = lead.cli(&["keys", "rotate", "-without=lost"]);
    assert!(
        unconfirmed.code == Some(1)
            && unconfirmed
                .stdout
                .contains("Continue? (yes/no)\nNothing was changed."),
        "{unconfirmed:?}"
    );
    assert_eq!(keys(&lead), [KEY_32]);

    // The rotation can lock the thief out before its thread has sent a query, so the first listing comes before both.
    let mut heard = lost.cli(&["keys", "list", "-print"]).success();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // The thief keeps listing keys, while the others keep sending events.
        let thief = scope.spawn(|| {
            while !is_done.load(Relaxed) {
                let output = lost.cli(&["keys", "list", "-print"]);
                heard.push_str(&format!("{}{}", output.stdout, output.stderr));
            }
            heard
        });
        let worker = scope.spawn(|| {
            let mut sent = 0;
            while !is_done.load(Relaxed) {
                n2.cli(&["event", &format!("job-{sent}.")]).success();
                sent += 1;
            }
            sent
        });

        let output = rotate(&lead, &["-without=lost"]);
        is_done.store(true, Relaxed);
        assert!(
            output.stderr.contains("stays in the member list until"),
            "{}",
            output.stderr
        );
        assert!(
            !output.stderr.contains("To bring another host back"),
            "{}",
            output.stderr
        );
        let output = output.success();
        assert!(output.ends_with("the only key on 3 hosts.\n"), "{output}");

        let heard = thief.join().expect("the thief");
        assert!(
            heard.contains(KEY_32) && !heard.contains(&keys(&lead)[0]),
            "{heard}"
        );
        for event in 0..worker.join().expect("the worker") {
            for agent in [&lead, &n3] {
                agent.wait_for_log_count(&format!("user-event: job-{event}."), 1);
            }
        }
    });
    assert_excluded(&lost, KEY_32, &[&lead, &n2, &n3]);

    // The next rotation, on another host.
    let old = keys(&n3).remove(0);
    let rotated = rotate(&n3, &["-without=n2", "-print"]).success();
    assert!(rotated.contains(&keys(&n3)[0]), "{rotated}");
    assert_excluded(&n2, &old, &[&lead, &n3]);
}

#[test]
fn an_interrupted_exclusion_can_be_finished_from_another_host() {
    let [lead, n2, n3, lost] = cluster();
    n3.signal("STOP");
    let stopped = rotate(&lead, &["-without=lost", "-timeout=1s"]);
    n3.signal("CONT");
    let output = format!("{}{}", stopped.stdout, stopped.stderr);
    assert!(stopped.code == Some(1) && output.contains("n3"), "{output}");
    assert!(output.contains("all hosts can still communicate"), "{output}");
    wait_all_alive(&[&lead, &n2, &n3, &lost]);
    assert!(
        !lost
            .cli(&["keys", "list", "-print"])
            .stdout
            .contains(&keys(&lead)[1])
    );

    rotate(&n2, &["-without=lost"]).success();
    assert_excluded(&lost, KEY_32, &[&lead, &n2, &n3]);
}

/// The leader is killed while `n3` has yet to install the new key or to remove the old one, or between these steps.
#[test]
fn another_host_can_finish_an_exclusion_after_a_leader_crash_at_any_step() {
    use RotationStage::{Install, Remove, Use};

    run_in_parallel(&[Install, Use, Remove], |&stage| {
        let [mut lead, n2, n3, lost] = cluster();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let address = format!("127.0.0.1:{}", lead.rpc_port());
            let mut client = Client::connect(&address, None).await.expect("the agent");
            if stage == Install {
                n3.signal("STOP");
                rotate_until(&mut client, exclusion_request(), |_| keys(&n2).len() == 2).await;
            } else {
                rotate_until(&mut client, exclusion_request(), |event| {
                    event == RotateEvent::Switched
                })
                .await;
            }
            if stage == Remove {
                n3.signal("STOP");
                let finish = RotateRequest {
                    action: RotateAction::Finish,
                    ..RotateRequest::default()
                };
                rotate_until(&mut client, finish, |_| keys(&n2).len() == 1).await;
            }
            lead.kill();
        });

        n3.signal("CONT");
        lead.restart();
        let others = [&lead, &n2, &n3];
        until("all others see each other", || {
            others.iter().all(|agent| {
                let seen = agent.statuses().unwrap_or_default();
                others
                    .iter()
                    .all(|other| seen.get(other.name()).is_some_and(|status| status == "alive"))
            })
        });

        let output = rotate(&n3, &["-without=lost"]).success();
        assert!(output.contains("the only key on 3 hosts"), "{output}");
        assert_excluded(&lost, KEY_32, &others);
    });
}

#[test]
fn an_embedded_agent_gets_the_new_key_when_a_rotation_excludes_a_stolen_host() {
    let mut builders = with_known_hosts(&["lead", "lost"]).into_iter();
    let lead = builders.next().expect("a plan").start();
    let lost = builders.next().expect("a plan").join(&lead).start();
    let port = Port::reserve();
    let directory = tempfile::tempdir().expect("a directory");
    let ring = directory.path().join("ring");
    std::fs::write(&ring, KEY_32).expect("a keyring");
    let program = builder_on(&port, "program")
        .keyring_file(&ring)
        .join([lead.address()]);
    let program = block_on(program.start()).expect("the program's agent");

    let knows = |agent: &Agent| agent.cli(&["keys", "hosts"]).success();
    until("both know each other's hosts", || {
        let known = KnownHosts::load(&KnownHosts::path(&ring)).expect("a list");
        known.get("lead").is_some() && knows(&lead).lines().any(|line| line.starts_with("program  20"))
    });

    let output = rotate(&lead, &["-without=lost", "-trust=program"]).success();
    assert!(output.contains("the only key on 2 hosts"), "{output}");
    let new = keys(&lead);
    assert_ne!(new, [KEY_32]);
    let own = fyrd_keys::file::load(&ring).expect("the keyring");
    let own: Vec<String> = own.keys().map(|key| key.to_text().to_string()).collect();
    assert_eq!(own, new);
    assert_eq!(keys(&lost), [KEY_32]);

    block_on(program.user_event("still-here", "")).expect("an event");
    lead.wait_for_log("user-event: still-here");
}

/// Decrypts a captured datagram or stream.
fn decrypt(ring: &Keyring, packet: &[u8]) -> Option<Vec<u8>> {
    let mut packet = packet.to_vec();
    let opened = match packet.split_first_chunk_mut::<STREAM_HEADER_LEN>() {
        Some((header, rest)) if header[0] == 10 => {
            let block = rest.get_mut(..stream_block_len(header).ok()?)?;
            ring.open_stream(header, b"", block, None)
        }
        _ => ring.open_datagram(b"", &mut packet, None),
    };
    opened.ok().map(|(plain, _)| plain.to_vec())
}

/// The `len` bytes after each occurrence of `mark`.
fn bytes_after<'t>(texts: &'t [Vec<u8>], mark: &'t [u8], len: usize) -> impl Iterator<Item = &'t [u8]> {
    texts.iter().flat_map(move |text| {
        let marks = (0..text.len()).filter(move |&at| text[at..].starts_with(mark));
        marks.filter_map(move |at| text.get(at + mark.len()..at + mark.len() + len))
    })
}

/// All keys that a host can recover from its files, and from the HPKE-sealed keys in the captured messages.
fn recoverable_keys(host: &Agent, plain: &[Vec<u8>]) -> Vec<Key> {
    let files = ["ring", "ring.host-key", "ring.known-hosts"]
        .map(|file| host.read(file))
        .join(" ");
    let words = files.split(|sign: char| sign.is_whitespace() || "\"[]:,".contains(sign));
    let mut found: Vec<Key> = words.filter_map(|word| Key::parse(word).ok()).collect();

    let pair = HostKey::open(&host.file("ring")).expect("a key pair");
    let known = KnownHosts::load(&host.file("ring.known-hosts")).expect("a list");
    // Challenges come in query responses, and sealed keys in queries.
    let challenges: Vec<&[u8]> = bytes_after(plain, b"Payload\xb0", 16).collect();
    for sealed in bytes_after(plain, b"rotate=", 32 + KEY_32.len() + 16) {
        for (challenge, (leader, from)) in challenges
            .iter()
            .flat_map(|&one| known.iter().map(move |host| (one, host)))
        {
            let mut context = b"fyrd rotation\0".to_vec();
            for part in [
                b"key".as_slice(),
                b"",
                b"install",
                leader.as_bytes(),
                host.name().as_bytes(),
                challenge,
            ] {
                context.extend((part.len() as u64).to_be_bytes());
                context.extend(part);
            }
            let text = pair.open_sealed(&from.id, &context, sealed);
            found.extend(
                text.map(|text| Key::parse(std::str::from_utf8(&text).expect("a text")).expect("a key")),
            );
        }
    }
    found
}

#[test]
fn captured_traffic_and_the_stolen_files_decrypt_no_later_packet() {
    let proxy = LossyProxy::new(1);
    let start = |builder: AgentBuilder| {
        let agent = builder
            .args(["-advertise=127.0.0.2:{port}", "-disable-compression"])
            .start();
        let public = SocketAddr::from(([127, 0, 0, 2], agent.gossip_port()));
        proxy.add(public, agent.address().parse().expect("an address"));
        agent
    };
    let names = ["lead", "n2", "n3", "lost"];
    let [lead, n2, n3, mut lost] = with_known_hosts(&names)
        .try_into()
        .map(|builders: [AgentBuilder; 4]| builders.map(start))
        .expect("four");
    for agent in [&n2, &n3, &lost] {
        agent
            .cli(&["join", &format!("127.0.0.2:{}", lead.gossip_port())])
            .success();
    }
    wait_all_alive(&[&lead, &n2, &n3, &lost]);

    rotate(&lead, &["-without=lost"]).success();
    // From here on, all packets are those of the others.
    lost.kill();
    let before = proxy.recorded();
    n2.cli(&["event", "secret"]).success();
    n3.wait_for_log("user-event: secret");
    until("the others have talked on", || {
        proxy.recorded().len() > before.len() + 20
    });
    let after = proxy.recorded().split_off(before.len());

    let old = Keyring::new(Key::parse(KEY_32).expect("a key"));
    let plain: Vec<Vec<u8>> = before.iter().filter_map(|packet| decrypt(&old, packet)).collect();
    let new = Key::parse(&keys(&lead)[0]).expect("a key");
    // As a control, the same search recovers the key for a legitimate host, even without its keyring.
    n2.write("ring", "");
    assert!(recoverable_keys(&n2, &plain).contains(&new));

    let ring = Keyring::from_keys(recoverable_keys(&lost, &plain)).expect("keys");
    assert!(ring.len() > 4 && ring.contains(old.primary()));
    assert!(plain.len() > 20, "{} of {}", plain.len(), before.len());
    let is_leaked = |secret: &[u8]| {
        plain
            .iter()
            .any(|text| text.windows(secret.len()).any(|part| part == secret))
    };
    assert!(!is_leaked(new.to_text().as_bytes()) && !is_leaked(&new.to_wire()));

    // A member whose key the stolen host has rejected asks it for a token, under a key derived from the new one.
    let current = Keyring::from_keys(vec![ticket(&new), new]).expect("keys");
    for packet in after {
        assert_eq!(decrypt(&ring, &packet), None);
        assert!(decrypt(&current, &packet).is_some());
    }
}
