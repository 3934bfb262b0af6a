//! Records observations of the subject, and waits for the cluster to reach a state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use fyrd_agent::rpc::client::ClientError;
use fyrd_agent::rpc::types::Member;

use super::cluster::{Cluster, event, handler_log_path};
use super::history::{Clocks, HandledEvent, Observation, Violation, check, is_gone};
use super::subject::{SUBJECT, read_handled};
use crate::support::{TIMEOUT, eventually};

/// The pause between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Cluster {
    /// Waits until the subject has stored all that it knows.
    pub fn wait_until_stored(&mut self) {
        // An earlier run may have been killed before it stored what it had handled.
        let run = self.subject.run();
        let mut handled = self.subject.handled();
        handled.retain(|handled| handled.run == Some(run));

        let marker = event(&self.name("flush"));
        let mut client = self.subject.client(&self.runtime);
        let (members, clocks) = self.runtime.block_on(async {
            let members = client.members().await.expect("members");
            let clocks = client.stats().await.expect("info");
            // An event succeeds once it is stored, and so is all earlier state.
            client.event(marker).await.expect("an event");
            (members, clocks)
        });
        let serf = &clocks["serf"];
        let clock = |key: &str| serf[key].parse().expect("a Lamport time");
        let clocks = Clocks {
            incarnation: 0,
            member: clock("member_time"),
            event: clock("event_time"),
            query: clock("query_time"),
        };

        let mut members = statuses(Ok(members));
        members.remove(SUBJECT);
        self.note(Observation::Flushed {
            clocks,
            members,
            handled,
        });
    }

    /// Asks for the subject's state, and kills it at the last byte of the answer.
    pub fn observe_and_kill(&mut self) {
        let state = self.observer.fetch_state(self.subject.addr());
        self.subject.kill();
        self.client = None;
        let clocks = state.expect("its state").clocks(SUBJECT);
        self.note(Observation::ClocksSeen {
            by: "the observer",
            clocks,
        });

        for index in 0..self.peers.len() {
            let addr: SocketAddr = self.peers[index].0.address().parse().expect("its address");
            let incarnation = self
                .observer
                .fetch_state(addr)
                .expect("a peer's state")
                .incarnation(SUBJECT);
            let clocks = Clocks {
                incarnation,
                ..Clocks::default()
            };
            self.note(Observation::ClocksSeen { by: "a peer", clocks });
        }
    }

    /// Reads the snapshot that the kill has left.
    pub fn record_snapshot(&mut self) {
        if self.subject.disk_was_slow() {
            self.note(Observation::DiskWasSlow);
        }
        let stored = self.subject.stored();
        self.note(Observation::Killed { stored });
    }

    /// Waits until the subject and its peers see each other, with the same tags, and records whether they do.
    pub fn wait_for_convergence(&mut self, timeout: Duration) {
        self.wait_for_convergence_and(timeout, |_| Ok(()));
    }

    /// Like [`Cluster::wait_for_convergence`], but the subject must have rejoined by itself. A peer that never noticed
    /// the crash could otherwise reconnect by chance.
    pub fn wait_for_rejoin(&mut self, timeout: Duration) {
        self.wait_for_convergence_and(timeout, |cluster| {
            let line = "Re-joined to previously known node";
            let rejoined = cluster.subject.log().contains(line);
            rejoined
                .then_some(())
                .ok_or_else(|| format!("{SUBJECT} has rejoined no member"))
        });
    }

    fn wait_for_convergence_and(&mut self, timeout: Duration, more: impl Fn(&Cluster) -> Result<(), String>) {
        let started_at = Instant::now();
        let agreed = loop {
            match self.compare_views().and_then(|()| more(self)) {
                Ok(()) => break Ok(()),
                Err(views) if started_at.elapsed() > timeout => {
                    break Err(format!("not together after {timeout:?}: {views}"));
                }
                Err(_) => std::thread::sleep(POLL_INTERVAL),
            }
        };
        self.note(Observation::Converged(agreed));
    }

    fn compare_views(&mut self) -> Result<(), String> {
        let Cluster {
            runtime,
            client,
            peers,
            ..
        } = self;
        let own = runtime
            .block_on(client.as_mut().expect("it runs").members())
            .map_err(|error| error.to_string())?;
        let tags = |members: &[Member], name: &str| {
            members
                .iter()
                .find(|member| member.name == name && member.status == "alive")
                .map(|member| (member.port, member.tags.clone()))
        };

        for (peer, client) in peers {
            let theirs = runtime
                .block_on(client.members())
                .map_err(|error| error.to_string())?;
            for name in [SUBJECT, peer.name()] {
                let (own, theirs) = (tags(&own, name), tags(&theirs, name));
                if own.is_none() || own != theirs {
                    let who = peer.name();
                    return Err(format!(
                        "{name} is {own:?} for {SUBJECT} and {theirs:?} for {who}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Waits until the missed events are handled and stored. After a kill before that, they may be handled
    /// again.
    pub fn wait_for_missed_events(&mut self, has_missed: bool, timeout: Duration) {
        let missed = self
            .history
            .facts
            .iter()
            .rev()
            .find_map(|(_, observation)| match observation {
                Observation::Missed { names } => Some(names.clone()),
                _ => None,
            });
        if !has_missed {
            return;
        }
        let Some(missed) = missed else {
            return;
        };

        let started_at = Instant::now();
        let heard = |handled: &[HandledEvent]| {
            missed
                .iter()
                .all(|name| handled.iter().any(|handled| handled.name == *name))
        };
        while !heard(&self.subject.handled()) && started_at.elapsed() < timeout {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.wait_until_stored();
    }

    /// Waits until the cluster has converged, and returns the violations.
    pub fn finish(mut self) -> Vec<Violation> {
        if let Some(mut agent) = self.transient.take() {
            agent.kill();
            self.gone.push(agent);
        }
        self.wait_for_equal_member_lists();
        self.wait_until_stored();
        self.report();
        self.check_history()
    }

    pub fn check_history(mut self) -> Vec<Violation> {
        self.history.handled = self.subject.handled();
        self.record_peer_observations();
        let violations = check(&self.history);
        if !violations.is_empty() && std::env::var_os("FYRD_CRASH_KEEP").is_some() {
            self.subject.keep_files();
        }
        violations
    }

    /// All members agree about the members that they know. The subject does not know those that came and went
    /// while it was down, and neither would a new member.
    fn wait_for_equal_member_lists(&mut self) {
        let Cluster {
            runtime,
            client,
            peers,
            ..
        } = self;
        let own = client.as_mut().expect("it runs");

        eventually("all views are the same", TIMEOUT, || {
            let own = statuses(runtime.block_on(own.members()));
            for (peer, client) in peers.iter_mut() {
                let theirs = statuses(runtime.block_on(client.members()));
                let differ = |(name, status): &(&String, &String)| theirs.get(*name) != Some(*status);
                let unknown =
                    |(name, status): &(&String, &String)| !is_gone(status) && !own.contains_key(*name);
                if own.iter().any(|member| differ(&member)) || theirs.iter().any(|member| unknown(&member)) {
                    return Err(format!(
                        "{SUBJECT} sees {own:#?}, {} sees {theirs:#?}",
                        peer.name()
                    ));
                }
            }
            Ok(())
        });
    }

    /// Records the Lamport times of the subject's events and queries that its peers have handled, as observations of
    /// the run that sent them.
    fn record_peer_observations(&mut self) {
        for index in 0..self.peers.len() {
            for HandledEvent {
                kind, name, ltime, ..
            } in read_handled(&handler_log_path(&self.peers[index].0), |_| None)
            {
                let Some((run, _)) = name.strip_prefix("own").and_then(|rest| rest.split_once('-')) else {
                    continue;
                };
                let clocks = match kind.as_str() {
                    "user" => Clocks {
                        event: ltime + 1,
                        ..Clocks::default()
                    },
                    _ => Clocks {
                        query: ltime + 1,
                        ..Clocks::default()
                    },
                };
                let run = run.parse().expect("a life");
                self.history.facts.push((
                    run,
                    Observation::ClocksSeen {
                        by: "a peer's handler",
                        clocks,
                    },
                ));
            }
        }
    }

    /// Prints statistics on what the test has covered.
    fn report(&self) {
        let handled = self.subject.handled();
        let count = |kind: &str| handled.iter().filter(|handled| handled.kind == kind).count();
        let facts = &self.history.facts;
        let seen = facts
            .iter()
            .filter(|(_, observation)| matches!(observation, Observation::ClocksSeen { .. }))
            .count();
        let settled = facts
            .iter()
            .filter(|(_, observation)| matches!(observation, Observation::Flushed { .. }))
            .count();
        let slow = facts
            .iter()
            .filter(|(_, observation)| matches!(observation, Observation::DiskWasSlow))
            .count();
        let again = {
            let mut names: Vec<&str> = handled.iter().map(|handled| handled.name.as_str()).collect();
            names.sort_unstable();
            names.windows(2).filter(|pair| pair[0] == pair[1]).count()
        };

        println!(
            "{} lives, {seen} looks, {settled} settled points, {} events and {} queries handled, of which {again} again \
             because nothing was stored before the kill; {slow} lives met a slow disk",
            self.subject.run() + 1,
            count("user"),
            count("query"),
        );
    }
}

pub fn statuses(members: Result<Vec<Member>, ClientError>) -> BTreeMap<String, String> {
    let members = members.expect("members");
    members
        .into_iter()
        .map(|member| (member.name, member.status))
        .collect()
}
