//! An agent keeps all that it has confirmed over a power cut that discards unsynced writes.
//!
//! On ext4, the sync of one file also commits the renames of others. `sync_order.rs` finds the bugs that this hides.

use std::fs;

use crate::support::device::Device;
use crate::support::keys::{
    OTHER_KEY as BY_HAND, fingerprint, keys_here, own_fingerprint, wait_for_host_entry,
};
use crate::support::theft::with_keyring;
use crate::support::{Agent, AgentBuilder, KEY_16, KEY_24, KEY_32, Kind, until};

const CONFIGURED_KEY: &str = "-encrypt={key}";
const KEYRING_FILE: &str = "-keyring-file={disk}/ring";
const SNAPSHOT: &str = "-snapshot={disk}/snapshot";
const TAGS_FILE: &str = "-tags-file={disk}/tags";

/// An agent whose state is on a device. Its first key is [`KEY_32`].
struct Host {
    agent: Agent,
    device: Device,
}

impl Host {
    fn boot(flags: &[&str]) -> Host {
        let device = Device::format();
        fs::write(device.path().join("ring"), format!("[\"{KEY_32}\"]")).expect("a keyring file");
        device.sync();
        let disk = device.path().display().to_string();
        let flags = flags
            .iter()
            .map(|flag| flag.replace("{disk}", &disk).replace("{key}", KEY_32));
        let agent = AgentBuilder::new(Kind::Fyrd, "a")
            .arg("-profile=local")
            .args(flags)
            .start();
        Host { agent, device }
    }

    fn cut_power(&mut self) {
        self.agent.kill();
        self.device.cut_power();
    }

    /// Runs a command, cuts the power as soon as it has succeeded, and boots again.
    #[track_caller]
    fn cut_after(&mut self, command: &[&str]) {
        match command {
            ["keys", step, "-here"] => keys_here(&self.agent, &[step]).success(),
            _ => self.agent.cli(command).success(),
        };
        self.cut_power();
        self.agent.restart();
    }

    /// Overwrites a file of the snapshot.
    fn damage(&self, name: &str) {
        let path = self.device.path().join("snapshot").join(name);
        let len = fs::read(&path).expect(name).len();
        fs::write(path, vec![7; len]).expect(name);
    }

    /// Checks the whole keyring. The primary key comes first.
    #[track_caller]
    fn assert_keys(&self, keys: &[&str], case: &str) {
        let info = &self.agent.info()["encryption"];
        assert_eq!(info["primary_key"], fingerprint(keys[0]), "{case}");
        let listed = self.agent.cli(&["keys", "list", "-here"]).success();
        for key in [KEY_16, KEY_24, KEY_32, BY_HAND] {
            assert_eq!(
                listed.contains(&fingerprint(key)),
                keys.contains(&key),
                "{case}: {listed}"
            );
        }
    }

    fn send(&self, name: &str, payload: &str) {
        self.agent
            .cli(&["event", "-coalesce=false", name, payload])
            .success();
    }

    /// Waits until all changes so far are flushed. A flush is known to be complete once the next has begun.
    fn wait_for_flush(&self) {
        for marker in ["first-marker", "second-marker"] {
            self.send("flush", marker);
            until("the event is in the snapshot's log", || {
                let log = fs::read(self.device.path().join("snapshot/essence-1")).expect("the log");
                String::from_utf8_lossy(&log).contains(marker)
            });
        }
    }
}

#[test]
#[ignore = "root"]
fn each_confirmed_key_change_survives_a_power_cut() {
    let steps: [(&[&str], &[&str]); 7] = [
        (&["keys", "install", KEY_16], &[KEY_32, KEY_16]),
        (&["keys", "use", KEY_16], &[KEY_16, KEY_32]),
        (&["keys", "remove", KEY_32], &[KEY_16]),
        (&["keys", "rotate", KEY_24], &[KEY_24]),
        (&["keys", "install", "-here"], &[KEY_24, BY_HAND]),
        (&["keys", "use", "-here"], &[BY_HAND, KEY_24]),
        (&["keys", "remove", "-here"], &[BY_HAND]),
    ];
    // Test the keyring file without a snapshot, whose flushes would commit the journal and hide a missing sync.
    for flags in [&[CONFIGURED_KEY, SNAPSHOT][..], &[KEYRING_FILE]] {
        let mut host = Host::boot(flags);
        for (command, keys) in steps {
            host.cut_after(command);
            host.assert_keys(keys, &format!("{flags:?}, {command:?}"));
        }
    }
}

#[test]
#[ignore = "root"]
fn trusted_and_renewed_host_keys_survive_a_power_cut() {
    let mut host = Host::boot(&[KEYRING_FILE]);
    let first = own_fingerprint(&host.agent);
    let mut peer = with_keyring("b").arg("-profile=local").join(&host.agent).start();
    wait_for_host_entry(&host.agent, "b", &own_fingerprint(&peer));

    peer.kill();
    fs::remove_file(peer.file("ring.host-key")).expect("a host key");
    peer.restart();
    let reinstalled = own_fingerprint(&peer);
    wait_for_host_entry(&host.agent, "b", &reinstalled);

    // After the power cut, only the disk has this key.
    drop(peer);
    host.cut_after(&["keys", "trust", &reinstalled]);
    let listed = host.agent.cli(&["keys", "hosts"]).success();
    assert!(
        listed.contains(&reinstalled) && !listed.contains("not trusted"),
        "{listed}"
    );
    assert_eq!(own_fingerprint(&host.agent), first);

    let output = host.agent.cli(&["keys", "renew"]).success();
    host.cut_power();
    host.agent.restart();
    let renewed = own_fingerprint(&host.agent);
    assert!(
        renewed != first && output.contains(&renewed),
        "{renewed}: {output}"
    );
}

#[test]
#[ignore = "root"]
fn confirmed_tags_and_drains_survive_a_power_cut() {
    let steps: [(&[&str], &str, Option<&str>); 4] = [
        (&["drain", "-wait=0s", "-reason=disk"], "drain", Some("disk")),
        (&["drain", "-off"], "drain", None),
        (&["tags", "-set", "role=web"], "role", Some("web")),
        (&["tags", "-delete", "role"], "role", None),
    ];
    for (flag, steps) in [(TAGS_FILE, &steps[..]), (SNAPSHOT, &steps[..2])] {
        let mut host = Host::boot(&[flag]);
        for &(command, tag, value) in steps {
            host.cut_after(command);
            let tags = &host.agent.info()["tags"];
            assert_eq!(tags.get(tag).map(String::as_str), value, "{flag}, {command:?}");
        }
    }
}

#[test]
#[ignore = "root"]
fn queued_runs_and_keys_survive_even_if_one_copy_is_damaged_afterwards() {
    const HANDLER: &str = "-event-handler=user:deploy=cat >>runs; while [ -e hold ]; do sleep 0.05; done";
    for (key, damaged) in [
        (KEYRING_FILE, &[][..]),
        (
            CONFIGURED_KEY,
            &["gen-000001/db", ".keyring-1", ".keyring-slots-1"],
        ),
        (CONFIGURED_KEY, &["essence-1", ".keyring-2", ".keyring-slots-2"]),
    ] {
        let mut host = Host::boot(&[key, SNAPSHOT, HANDLER]);
        host.agent.cli(&["keys", "rotate", KEY_16]).success();
        host.agent.write("hold", "");
        host.send("deploy", "v1");
        until("the first run starts", || host.agent.lines("runs") == ["v1"]);
        host.send("deploy", "v2");
        host.send("deploy", "v3");
        host.wait_for_flush();

        host.cut_power();
        damaged.iter().for_each(|name| host.damage(name));
        fs::remove_file(host.agent.file("hold")).expect("a file");
        host.agent.restart();

        host.assert_keys(&[KEY_16], &format!("{damaged:?}"));
        host.send("deploy", "v4");
        until("the last run starts", || host.agent.read("runs").contains("v4\n"));
        assert_eq!(host.agent.lines("runs"), ["v1", "v2", "v3", "v4"], "{damaged:?}");
    }
}
