//! The last phase of some worlds: a host is stolen, and operators replace the key that it knows.
//!
//! A thief can partition a cluster, so the promises about membership do not hold here. Only those about keys are
//! checked.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{Role, Run, Theft, Trouble};
use crate::check::{Finding, HandWins, Readable, TrueSuccess};
use crate::thief::{Tactic, Thief, draw_key};
use crate::{HostId, Power};
use fyrd_core::rotation::{Change, Plan, Progress};

/// The faults of this act, if the plan has them.
const TROUBLES: [Trouble; 4] = [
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
        let mut able =
            self.hosts_where(|run, host| run.is_citizen(host) && run.plan_of(host).role != Role::Serf);
        able.shuffle(&mut self.rng);
        // The first host never crashes, and a guest is lost with its gateway.
        able.sort_by_key(|&host| (host.0 == 0, self.plan_of(host).role == Role::Gateway));
        if able.len() < 3 {
            return;
        }
        self.note(format!("{theft:?}"));
        for &host in &able {
            let millis = if self.rng.random_range(0..4) == 0 { 300 } else { 20 };
            self.world.host_mut(host).keys.save_time =
                Duration::from_millis(self.rng.random_range(0..millis));
        }
        if self.plan.rotates_before_theft {
            self.begin_ordinary_rotation(&mut able);
        }
        match theft {
            Theft::TwoOperators => self.rotate_twice(&able),
            Theft::Active(tactic) => self.fight_thief(able[0], &able[1..], tactic),
        }
    }

    /// Starts an ordinary rotation that gives its key to the stolen host, and then waits: for a host that crashes, which
    /// is taken out of `able`, or for the stolen host itself.
    fn begin_ordinary_rotation(&mut self, able: &mut Vec<HostId>) {
        self.watch.replace(Vec::new());
        let leader = *able[2..].choose(&mut self.rng).expect("a leader");
        let skip = self.names_of_down_hosts();
        let key = draw_key(&mut self.rng);
        self.note(format!("{} rotates to {key:?}", leader.0));
        self.world.rotate(leader, Plan::Ordinary { skip }, key, |_| {});
        let is_surveying = |run: &Run| {
            let led = run.world.host(leader).keys.led.last().expect("a rotation");
            let is_surveyed = |(_, progress): &(_, Progress)| matches!(progress, Progress::Surveyed(_));
            led.is_running() && !led.progress.iter().any(is_surveyed)
        };
        while is_surveying(self) {
            self.world.run_for(Duration::from_micros(100));
        }
        let may_crash =
            |&host: &HostId| host != leader && host.0 != 0 && self.plan_of(host).role != Role::Gateway;
        match able[2..].iter().position(may_crash) {
            Some(place) if self.rng.random() => self.world.crash(able.remove(2 + place)),
            _ => self.world.host_mut(able[0]).keys.save_time = ROTATION_TIMEOUT * 2,
        }
        self.interfere(None, 0..1000);
    }

    fn rotate_twice(&mut self, able: &[HostId]) {
        let remaining = &able[2..];
        self.watch.replace(vec![
            Box::new(Readable::among(remaining.to_vec())),
            Box::new(TrueSuccess::new(None)),
        ]);
        for stolen in &able[..2] {
            let chosen: Vec<HostId> = able.iter().copied().filter(|host| host != stolen).collect();
            self.exclude_all_but(&chosen, remaining);
            let pause = Duration::from_millis(self.rng.random_range(0..150));
            self.watch.run_for(&mut self.world, pause);
        }
        self.await_rotations(remaining, None);
    }

    fn fight_thief(&mut self, stolen: HostId, remaining: &[HostId], tactic: Tactic) {
        let mut thief = Thief::new(stolen, tactic, self.rng.random());
        self.watch.replace(vec![Box::new(TrueSuccess::new(Some(stolen)))]);
        if self.rng.random_range(0..4) > 0 {
            self.interfere(Some(&mut thief), 0..300);
            self.exclude_all_but(remaining, remaining);
            self.await_rotations(remaining, Some(&mut thief));
            self.interfere(Some(&mut thief), 500..501);
        }
        if remaining.iter().any(|&host| {
            self.world
                .host(host)
                .keys
                .led
                .last()
                .is_some_and(|led| led.is_done() && matches!(led.plan, Plan::Exclusive { .. }))
        }) {
            return;
        }
        self.watch.replace(vec![Box::new(HandWins::new(stolen))]);
        self.change_by_hand(&mut thief, remaining);
    }

    fn exclude_all_but(&mut self, chosen: &[HostId], leaders: &[HostId]) {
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
        self.world
            .rotate(leader, plan, key, |led| led.notes = vec!["revoked".to_owned()]);
    }

    /// Lets faults strike until no operator waits for a rotation any more. Then the faults end.
    fn await_rotations(&mut self, leaders: &[HostId], mut thief: Option<&mut Thief>) {
        let troubles: Vec<Trouble> = TROUBLES
            .into_iter()
            .filter(|it| self.plan.troubles.contains(it))
            .collect();
        let end = self.world.now() + ROTATION_TIMEOUT;
        while self.world.now() < end && leaders.iter().any(|&host| self.is_leading(host)) {
            if let Some(&trouble) = troubles.choose(&mut self.rng)
                && self.rng.random_range(0..6) == 0
            {
                self.note(format!("{trouble:?}"));
                self.inject(trouble);
            }
            self.interfere(thief.as_deref_mut(), 50..150);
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
        self.interfere(thief, 300..301);
    }

    /// The three rounds of `fyrd keys -here`, one host after the other.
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
                    self.interfere(Some(thief), 10..60);
                }
                if self.rng.random_range(0..20) == 0 {
                    self.world.crash(host);
                    self.start(host);
                }
            }
            self.interfere(Some(thief), 0..500);
        }
    }

    /// Runs the world for a random number of milliseconds, while the thief strikes again and again.
    fn interfere(&mut self, mut thief: Option<&mut Thief>, millis: std::ops::Range<u64>) {
        self.name_seeds();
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
