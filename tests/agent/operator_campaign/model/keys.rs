//! Which keys a host may have, and when it may be locked out (docs/keys.md).
//!
//! Keys are numbered. Each rotation goes from the cluster's key to the next number, so a lower number is an older key.

use std::time::{Duration, Instant};

use super::super::actions::KeyStep;
use super::super::findings::{Finding, Violation};

/// A member that left up to two minutes ago gets 30 s to return. These leave a margin for a busy machine.
const RECENT_LEAVE: Duration = Duration::from_secs(90);
const QUICK_RETURN: Duration = Duration::from_secs(15);

/// The keys of a host, the primary one first.
pub type Ring = Vec<usize>;

#[derive(Default)]
pub struct Keys {
    /// The only key of the first cluster when it last settled, or when its lone host finished a rotation.
    pub current: usize,
    hosts: Vec<Host>,
    /// The key commands since then.
    commands: Vec<Command>,
}

#[derive(Default)]
struct Host {
    /// The oldest key that the host had when it was added or last observed.
    oldest: usize,
    /// It runs Serf, is new, or has lost its snapshot, so no command has to know of it.
    is_exempt: bool,
    /// The only key that it can have after the deletion of its stored keyring.
    stale_key: Option<usize>,
    /// Its latest start, if that was after the cluster settled.
    started: Option<Instant>,
    /// It has left by itself, and nobody has run `force-leave` for it.
    left: Option<Instant>,
    /// It has returned while a command had to wait for it.
    is_awaited: bool,
    is_failed: bool,
    is_removed: bool,
    is_warned: bool,
    must_recover: bool,
}

struct Command {
    step: KeyStep,
    leader: usize,
    leader_started: Option<Instant>,
    began: Instant,
    ended: Option<Instant>,
    has_failed: bool,
}

/// Model updates for the operator's actions.
impl Keys {
    pub fn add_host(&mut self) {
        self.hosts.push(Host {
            oldest: self.current,
            is_exempt: true,
            ..Host::default()
        });
    }

    pub fn stop(&mut self, host: usize, leaves: bool, now: Instant) {
        self.hosts[host].left = leaves.then_some(now);
        self.hosts[host].is_awaited = false;
        // A command whose agent stops fails visibly, which counts as a warning about all hosts.
        if self
            .commands
            .last()
            .is_some_and(|last| last.leader == host && last.ended.is_none())
        {
            self.hosts.iter_mut().for_each(|host| host.is_warned = true);
        }
    }

    pub fn start(&mut self, host: usize, now: Instant) {
        let host = &mut self.hosts[host];
        host.is_awaited = host.left.take().is_some_and(|left| {
            let mut waiting = self
                .commands
                .iter()
                .filter(|command| command.step != KeyStep::Install);
            let first = waiting.find(|command| command.ended.is_none_or(|ended| ended > left));
            first.is_some_and(|command| {
                command.leader_started < Some(left)
                    && command.began < left + RECENT_LEAVE
                    && now < command.began + QUICK_RETURN
            })
        });
        host.started = Some(now);
    }

    pub fn force_leave(&mut self, host: usize) {
        self.hosts[host].left = None;
        self.hosts[host].is_removed = true;
    }

    /// The leader of the next command lists this host as failed.
    pub fn fail(&mut self, host: usize) {
        self.hosts[host].is_failed = true;
    }

    /// The host has lost its snapshot, and with it the stored keyring if it has no keyring file.
    pub fn lose_snapshot(&mut self, host: usize) {
        self.hosts[host] = Host {
            is_exempt: true,
            ..Host::default()
        };
    }

    /// The host has no stored keyring, so it starts with this configured key.
    pub fn fall_back(&mut self, host: usize, key: usize) {
        self.hosts[host].stale_key = (key < self.current).then_some(key);
    }

    pub fn replace_key(&mut self, host: usize) {
        self.hosts[host].stale_key = None;
    }

    pub fn is_exempt(&self, host: usize) -> bool {
        self.hosts[host].is_exempt
    }

    /// Whether a rotation has begun since the cluster settled.
    pub fn is_rotating(&self) -> bool {
        !self.commands.is_empty()
    }

    pub fn has_failed_command(&self) -> bool {
        self.commands.iter().any(|command| command.has_failed)
    }

    pub fn begin_command(&mut self, leader: usize, step: KeyStep, now: Instant) {
        let leader_started = self.hosts[leader].started;
        self.commands.push(Command {
            step,
            leader,
            leader_started,
            began: now,
            ended: None,
            has_failed: false,
        });
    }

    /// `named` are the hosts that the command has warned about. If it has succeeded, that excuses the lock-out of a host
    /// only if the operator has removed it, or has skipped it with `-offline`.
    pub fn end_command(&mut self, has_succeeded: bool, named: &[usize], now: Instant) {
        let command = self.commands.last_mut().expect("a command");
        command.ended = Some(now);
        command.has_failed = !has_succeeded;
        for (number, host) in self.hosts.iter_mut().enumerate() {
            host.must_recover |= host.is_failed && has_succeeded && command.step == KeyStep::RotateOffline;
            host.is_warned |=
                named.contains(&number) && (!has_succeeded || host.is_removed || host.must_recover);
        }
    }

    /// A lone host has finished the rotation. Hosts that are down still have their old keys.
    pub fn advance(&mut self) {
        self.current += 1;
        self.commands.clear();
    }

    /// All hosts have only this key. `serf` is the host that runs Serf.
    pub fn settle(&mut self, key: usize, serf: Option<usize>) {
        self.current = key;
        self.commands.clear();
        for (number, host) in self.hosts.iter_mut().enumerate() {
            *host = Host {
                oldest: key,
                is_exempt: serf == Some(number),
                ..Host::default()
            };
        }
    }
}

/// The invariants. `rings` has the hosts of the first cluster with their keys.
impl Keys {
    /// Checks the keys that a Fyrd host has now.
    pub fn observe(&mut self, host: usize, ring: &Ring) -> Option<Finding> {
        let state = &mut self.hosts[host];
        if let Some(key) = state.stale_key.take().filter(|key| *ring != [*key]) {
            let detail = format!("it has the keys {ring:?} instead of the configured key {key}");
            return Some(Finding::new(Violation::KeysSurviveDeletion, host, detail));
        }

        let oldest = *ring.iter().min().expect("a key");
        let is_retired = oldest < state.oldest;
        state.oldest = oldest;
        let detail = format!("its keys {ring:?} include the removed key {oldest}");
        is_retired.then(|| Finding::new(Violation::RetiredKey, host, detail))
    }

    /// The newest key that is in use.
    pub fn newest(&self, rings: &[(usize, Ring)]) -> usize {
        rings
            .iter()
            .map(|(_, ring)| ring[0])
            .fold(self.current, usize::max)
    }

    /// Whether a host with these keys cannot talk to all hosts that use the newest key.
    pub fn is_locked_out(&self, ring: &Ring, rings: &[(usize, Ring)]) -> bool {
        let newest = self.newest(rings);
        let rejects = |(_, other): &(usize, Ring)| other[0] == newest && !other.contains(&ring[0]);
        !ring.contains(&newest) || rings.iter().any(rejects)
    }

    /// Whether this host must get the new key by itself.
    pub fn must_recover(&self, host: usize) -> bool {
        self.hosts[host].must_recover
    }

    /// Checks that this host may be locked out.
    pub fn check_lockout(&self, host: usize) -> Option<Finding> {
        let state = &self.hosts[host];
        let (violation, detail) = if state.is_exempt || (state.is_warned && !state.is_awaited) {
            return None;
        } else if state.is_awaited {
            (Violation::RestartNotAwaited, "a restart has locked it out")
        } else {
            (
                Violation::SilentLockout,
                "no command has failed for it, and it was neither removed nor skipped",
            )
        };
        Some(Finding::new(violation, host, detail.to_owned()))
    }

    /// Checks the log of a locked-out host since its start. `cause` is what it must say if it has the new key.
    pub fn check_lockout_log(&self, host: usize, log: &str, cause: Option<&str>) -> Option<Finding> {
        let texts = cause.map_or(
            vec!["different key", "No installed keys could decrypt"],
            |cause| vec![cause],
        );
        let is_fine = self.hosts[host].is_exempt || texts.iter().any(|text| log.contains(text));
        (!is_fine).then(|| {
            Finding::pending(
                Violation::CauseNotNamed,
                host,
                format!("its log has none of {texts:?}"),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two hosts with the key 1.
    fn settled() -> Keys {
        let mut model = Keys::default();
        for _ in 0..2 {
            model.add_host();
        }
        model.settle(1, None);
        model
    }

    fn violation(finding: Option<Finding>) -> Option<Violation> {
        finding.map(|finding| finding.violation)
    }

    #[test]
    fn a_new_host_may_get_the_next_key_but_no_removed_one() {
        for (ring, expected) in [(vec![2, 3], None), (vec![2, 1], Some(Violation::RetiredKey))] {
            let mut model = settled();
            model.advance();
            model.add_host();
            assert_eq!(violation(model.observe(2, &ring)), expected);
        }
    }

    #[test]
    fn a_removed_key_may_be_primary_only_after_the_loss_of_the_snapshot() {
        assert_eq!(violation(settled().observe(0, &vec![1, 2])), None);
        assert_eq!(
            violation(settled().observe(0, &vec![0, 1])),
            Some(Violation::RetiredKey)
        );
        for (key, expected) in [(0, None), (1, Some(Violation::KeysSurviveDeletion))] {
            let mut model = settled();
            model.lose_snapshot(0);
            model.fall_back(0, 0);
            assert_eq!(violation(model.observe(0, &vec![key])), expected);
        }
    }

    #[test]
    fn the_model_allows_a_lockout_only_with_a_removal_a_warning_and_a_logged_cause() {
        for (named, is_removed, seconds, expected) in [
            (&[1][..], true, 60, None),
            (&[1], false, 60, Some(Violation::SilentLockout)),
            (&[], true, 60, Some(Violation::SilentLockout)),
            (&[1], false, 5, Some(Violation::RestartNotAwaited)),
        ] {
            let mut model = settled();
            let now = Instant::now();
            model.stop(1, true, now);
            if is_removed {
                model.force_leave(1);
            }
            model.begin_command(0, KeyStep::Rotate, now);
            model.end_command(true, named, now + Duration::from_secs(1));
            model.start(1, now + Duration::from_secs(seconds));
            assert_eq!(violation(model.check_lockout(1)), expected);
        }

        assert_eq!(
            violation(settled().check_lockout_log(1, "h0 uses a different key", None)),
            None
        );
        assert_eq!(
            violation(settled().check_lockout_log(1, "Join failed", None)),
            Some(Violation::CauseNotNamed)
        );
    }
}
