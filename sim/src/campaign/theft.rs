//! The last phase of some worlds: a host is stolen, and operators replace the key that it knows.
//!
//! A thief can partition a cluster, so the promises about membership do not hold here. Only those about keys are
//! checked.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{Role, Run, Theft, Trouble};
use crate::check::{Finding, ManualRekeySucceeds, Readable, TrueSuccess};
use crate::thief::{Tactic, Thief, draw_key};
use crate::{HostId, Power};
use fyrd_core::rotation::{Change, Plan, Progress, REJOIN_WAIT};

/// The faults that are injected during this phase, if the plan includes them.
const THEFT_PHASE_FAULTS: [Trouble; 4] = [
    Trouble::Loss,
    Trouble::Disorder,
    Trouble::Stalls,
    Trouble::Restarts,
];

/// The time after which operators give up a rotation.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(8);

impl Run {
    pub(super) fn steal_a_host(&mut self) {
        if self.has_failed() {
            return;
        }
        let Some(theft) = self.plan.theft else {
            return;
        };

        let mut candidates =
            self.hosts_where(|run, host| run.is_active_member(host) && run.plan_of(host).role != Role::Serf);
        candidates.shuffle(&mut self.rng);
        // The first host never crashes, and a guest is lost with its gateway.
        candidates.sort_by_key(|&host| (host.0 == 0, self.plan_of(host).role == Role::Gateway));
        if candidates.len() < 3 {
            return;
        }

        self.log(format!("{theft:?}"));
        for &host in &candidates {
            let millis = if self.rng.random_range(0..4) == 0 { 300 } else { 20 };
            self.world.host_mut(host).keys.save_time =
                Duration::from_millis(self.rng.random_range(0..millis));
        }

        if self.plan.rotates_before_theft {
            self.begin_ordinary_rotation(&mut candidates);
        }
        match theft {
            Theft::TwoOperators => self.run_competing_exclusions(&candidates),
            Theft::Active(tactic) => self.exclude_active_thief(candidates[0], &candidates[1..], tactic),
        }
    }

    /// Starts an ordinary rotation that gives its key to the stolen host and then stalls. It waits either for a crashed
    /// host, which is removed from `candidates`, or for the stolen host's slow disk.
    fn begin_ordinary_rotation(&mut self, candidates: &mut Vec<HostId>) {
        self.watch.replace(Vec::new());
        let leader = *candidates[2..].choose(&mut self.rng).expect("a leader");
        let skip = self.names_of_down_hosts();
        let key = draw_key(&mut self.rng);
        self.log(format!("{} rotates to {key:?}", leader.0));
        let plan = Plan::Ordinary {
            skip,
            rejoin_wait: REJOIN_WAIT,
            skip_left: false,
        };
        self.world.rotate(leader, plan, key, |_| {});

        let is_surveying = |run: &Run| {
            let rotation = run.world.host(leader).keys.led.last().expect("a rotation");
            let is_surveyed = |(_, progress): &(_, Progress)| matches!(progress, Progress::Surveyed(_));
            rotation.is_running() && !rotation.progress.iter().any(is_surveyed)
        };
        while is_surveying(self) {
            self.world.run_for(Duration::from_micros(100));
        }

        let may_crash =
            |&host: &HostId| host != leader && host.0 != 0 && self.plan_of(host).role != Role::Gateway;
        match candidates[2..].iter().position(may_crash) {
            Some(index) if self.rng.random() => self.world.crash(candidates.remove(2 + index)),
            _ => self.world.host_mut(candidates[0]).keys.save_time = ROTATION_TIMEOUT * 2,
        }
        self.run_under_attack(None, 0..1000);
    }

    fn run_competing_exclusions(&mut self, candidates: &[HostId]) {
        let remaining = &candidates[2..];
        self.watch.replace(vec![
            Box::new(Readable::among(remaining.to_vec())),
            Box::new(TrueSuccess::new(None)),
        ]);
        for stolen in &candidates[..2] {
            let chosen: Vec<HostId> = candidates.iter().copied().filter(|host| host != stolen).collect();
            self.start_exclusive_rotation(&chosen, remaining);
            let pause = Duration::from_millis(self.rng.random_range(0..150));
            self.watch.run_for(&mut self.world, pause);
        }
        self.await_rotations(remaining, None);
    }

    fn exclude_active_thief(&mut self, stolen: HostId, remaining: &[HostId], tactic: Tactic) {
        let mut thief = Thief::new(stolen, tactic, self.rng.random());
        self.watch.replace(vec![Box::new(TrueSuccess::new(Some(stolen)))]);
        if self.rng.random_range(0..4) > 0 {
            self.run_under_attack(Some(&mut thief), 0..300);
            self.start_exclusive_rotation(remaining, remaining);
            self.await_rotations(remaining, Some(&mut thief));
            self.run_under_attack(Some(&mut thief), 500..501);
        }

        if remaining.iter().any(|&host| {
            self.world
                .host(host)
                .keys
                .led
                .last()
                .is_some_and(|rotation| rotation.is_done() && matches!(rotation.plan, Plan::Exclusive { .. }))
        }) {
            return;
        }

        self.watch
            .replace(vec![Box::new(ManualRekeySucceeds::new(stolen))]);
        self.change_by_hand(&mut thief, remaining);
    }

    fn start_exclusive_rotation(&mut self, chosen: &[HostId], leaders: &[HostId]) {
        let hosts: BTreeSet<String> = chosen
            .iter()
            .map(|&host| self.world.host(host).name().to_owned())
            .collect();
        let key = draw_key(&mut self.rng);
        let leader = *leaders.choose(&mut self.rng).expect("a leader");
        let plan = Plan::Exclusive {
            key: key.clone(),
            hosts,
        };
        self.world.rotate(leader, plan, key, |rotation| {
            rotation.notes = vec!["revoked".to_owned()]
        });
    }

    /// Injects faults until all rotations have ended or timed out. Then ends the faults.
    fn await_rotations(&mut self, leaders: &[HostId], mut thief: Option<&mut Thief>) {
        let troubles: Vec<Trouble> = THEFT_PHASE_FAULTS
            .into_iter()
            .filter(|it| self.plan.troubles.contains(it))
            .collect();
        let end = self.world.now() + ROTATION_TIMEOUT;
        while self.world.now() < end && leaders.iter().any(|&host| self.is_leading(host)) {
            if let Some(&trouble) = troubles.choose(&mut self.rng)
                && self.rng.random_range(0..6) == 0
            {
                self.log(format!("{trouble:?}"));
                self.inject(trouble);
            }
            self.run_under_attack(thief.as_deref_mut(), 50..150);
        }

        self.restore_links();
        for &host in &self.hosts {
            self.world.thaw(host);
        }
        for &host in leaders {
            if self.world.host(host).power() == Power::Up {
                self.world.cancel_rotations(host);
            }
        }
        self.run_under_attack(thief, 300..301);
    }

    /// Runs the three rounds of `fyrd keys -here`, on one host at a time.
    fn change_by_hand(&mut self, thief: &mut Thief, hosts: &[HostId]) {
        let full = *hosts.choose(&mut self.rng).expect("a host");
        if self.rng.random() {
            let save_time = std::mem::take(&mut self.world.host_mut(full).keys.save_time);
            thief.fill_ring(&mut self.world, full);
            self.watch.run_for(&mut self.world, Duration::from_millis(1));
            self.world.host_mut(full).keys.save_time = save_time;
        }

        let key = draw_key(&mut self.rng);
        for change in [
            Change::Install(key),
            Change::Use(String::new()),
            Change::RemoveOthers,
        ] {
            for &host in hosts {
                self.world.change_by_hand(host, change.clone());
                let asked = self.world.now();
                while self
                    .world
                    .host(host)
                    .keys
                    .by_hand
                    .last()
                    .is_some_and(|(_, result)| result.is_none())
                {
                    if self.world.now().since(asked) > Duration::from_secs(1) {
                        self.findings.push(Finding {
                            at: self.world.now(),
                            promise: "a key change by hand waits for no request of a peer",
                            what: format!("{change:?} on {}", self.world.host(host).name()),
                        });
                        return;
                    }
                    self.run_under_attack(Some(thief), 10..60);
                }
                if self.rng.random_range(0..20) == 0 {
                    self.world.crash(host);
                    self.start(host);
                }
            }
            self.run_under_attack(Some(thief), 0..500);
        }
    }

    /// Runs the world for a random number of milliseconds, while the thief keeps attacking.
    fn run_under_attack(&mut self, mut thief: Option<&mut Thief>, millis: std::ops::Range<u64>) {
        self.assign_seeds();
        let end = self.world.now() + Duration::from_millis(self.rng.random_range(millis));
        while self.world.now() < end {
            if let Some(thief) = &mut thief {
                thief.strike(&mut self.world);
            }
            self.world
                .run_for(Duration::from_millis(self.rng.random_range(1..10)));
        }
        self.watch.look(&mut self.world);
    }
}
