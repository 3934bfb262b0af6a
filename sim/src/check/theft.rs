//! Checks the two ways to replace the key of a stolen host. Packet capture must be on.

use fyrd_keys::{Key, Keyring};

use super::{Checker, WorldView};
use crate::HostId;
use crate::host::keys::RotationRun;
use crate::transport::open_stream;
use fyrd_core::rotation::{Change, Plan};

/// Promises that a thief can make a rotation fail, but never falsely succeed: after a reported success, each chosen
/// host has only the new key, and no excluded host learns that key.
#[derive(Debug)]
pub struct TrueSuccess {
    thief: Option<HostId>,
    leak_detector: KeyLeakDetector,
}

impl TrueSuccess {
    /// Watches the exclusive rotations of all hosts but the thief's.
    pub fn new(thief: Option<HostId>) -> TrueSuccess {
        TrueSuccess {
            thief,
            leak_detector: KeyLeakDetector::default(),
        }
    }
}

impl Checker for TrueSuccess {
    fn promise(&self) -> &'static str {
        "a thief never makes a rotation falsely succeed"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let world = view.world;
        let honest = world.hosts().filter(|id| Some(*id) != self.thief);
        let rotations = honest.flat_map(|id| world.host(id).keys.led.iter().map(move |run| (id, run)));
        let exclusive = rotations.filter(|(_, run)| matches!(run.plan, Plan::Exclusive { .. }));
        let rotations: Vec<(HostId, &RotationRun)> = exclusive.collect();
        // Another operator's rotation may follow at once.
        let is_honest = |key: &Key| rotations.iter().any(|(_, run)| run.key == *key);

        for (leader, run) in &rotations {
            let Plan::Exclusive { hosts, .. } = &run.plan else {
                continue;
            };
            let is_chosen = |id: &HostId| id == leader || hosts.contains(view.name(*id));
            let (chosen, excluded): (Vec<HostId>, Vec<HostId>) = world.hosts().partition(is_chosen);
            self.leak_detector.check(view, &excluded, &run.key, report);
            if !run.is_done() {
                continue;
            }
            for id in chosen {
                view.count(1);
                let mut keys = world.host(id).keyring().into_iter().flat_map(Keyring::keys);
                if let Some(key) = keys.find(|key| !is_honest(key)) {
                    report.push(format!(
                        "{} has {key:?} after the rotation to {:?}",
                        view.name(id),
                        run.key
                    ));
                }
            }
        }
    }
}

/// Promises that the three rounds of `fyrd keys -here` succeed whatever a thief does: no round fails, the key stays,
/// no other key is left or comes back, and the thief does not learn the key.
#[derive(Debug)]
pub struct ManualRekeySucceeds {
    thief: HostId,
    leak_detector: KeyLeakDetector,
}

impl ManualRekeySucceeds {
    /// Checks the manual key changes on all hosts.
    pub fn new(thief: HostId) -> ManualRekeySucceeds {
        ManualRekeySucceeds {
            thief,
            leak_detector: KeyLeakDetector::default(),
        }
    }
}

impl Checker for ManualRekeySucceeds {
    fn promise(&self) -> &'static str {
        "a key change by hand always succeeds"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let mut secret = None;
        for id in view.world.hosts() {
            let host = view.world.host(id);
            let name = view.name(id);
            let mut installed = None;
            let mut is_complete = false;
            for (change, result) in &host.keys.by_hand {
                match (change, result) {
                    (_, Some(Err(reason))) => report.push(format!("{change:?} failed on {name}: {reason}")),
                    (Change::Install(key), Some(_)) => installed = Some(key),
                    (Change::RemoveOthers, Some(_)) => is_complete = true,
                    _ => {}
                }
            }
            if let Some((key, ring)) = installed.zip(host.keyring()) {
                view.count(1);
                secret = Some(key);
                if !ring.contains(key) || is_complete && ring.len() > 1 {
                    report.push(format!("{name} has {ring:?} instead of {key:?}"));
                }
            }
        }

        if let Some(key) = secret {
            self.leak_detector.check(view, &[self.thief], key, report);
        }
    }
}

/// Finds a key in the rings of hosts that must not have it, and in all packets that they could decrypt.
#[derive(Debug, Default)]
struct KeyLeakDetector {
    /// Each key that a host has had, with that host.
    known: Vec<(HostId, Key)>,
}

impl KeyLeakDetector {
    fn check(&mut self, view: &WorldView<'_>, excluded: &[HostId], secret: &Key, report: &mut Vec<String>) {
        for &id in excluded {
            for key in view.world.host(id).keyring().into_iter().flat_map(Keyring::keys) {
                if key == secret {
                    report.push(format!("{} has learned {secret:?}", view.name(id)));
                }
                if !self.known.iter().any(|(host, known)| *host == id && known == key) {
                    self.known.push((id, key.clone()));
                }
            }
        }

        let forms = [secret.to_wire().to_vec(), secret.to_text().as_bytes().to_vec()];
        for packet in view.packets {
            let shows = |form: &Vec<u8>| {
                packet
                    .plain
                    .windows(form.len())
                    .any(|part| part == form.as_slice())
            };
            if !forms.iter().any(shows) {
                continue;
            }
            let sender = view.world.host(packet.from);
            let mut envelope = sender.envelope(&view.world.net);
            for (id, key) in self.known.iter().filter(|(id, _)| excluded.contains(id)) {
                *envelope.keyring_mut() = Some(Keyring::new(key.clone()));
                let opens =
                    |label| open_stream(&envelope, sender.addr(), label, packet.bytes.clone()).is_ok();
                let is_readable = if packet.is_datagram {
                    envelope
                        .open_datagram(sender.addr(), &mut packet.bytes.clone())
                        .is_ok()
                } else {
                    opens(Some(envelope.label())) || opens(None)
                };
                if is_readable {
                    report.push(format!(
                        "{} can read {secret:?} in a packet of {}",
                        view.name(*id),
                        sender.name()
                    ));
                }
            }
        }
    }
}
