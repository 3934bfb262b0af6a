//! The recorded history of a repeatedly killed node, and checks of the snapshot's guarantees
//! (docs/internals/storage.md#the-snapshot).
//!
//! The checks use only the [`History`], so the code that drives the node cannot influence them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A node's incarnation and Lamport clocks, which must never decrease. 0 means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clocks {
    pub incarnation: u64,
    pub member: u64,
    pub event: u64,
    pub query: u64,
}

impl Clocks {
    fn named(self) -> [(&'static str, u64); 4] {
        [
            ("incarnation", self.incarnation),
            ("member clock", self.member),
            ("event clock", self.event),
            ("query clock", self.query),
        ]
    }
}

/// A user event (`user`) or query (`query`) that a handler has handled.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandledEvent {
    pub kind: String,
    /// No two events have the same name.
    pub name: String,
    pub ltime: u64,
    /// The run of the agent that started the handler; `None` if it was killed at that moment.
    pub run: Option<usize>,
}

/// The content of a snapshot.
#[derive(Clone, Debug, Default)]
pub struct StoredState {
    pub clocks: Clocks,
    /// Name and status.
    pub members: BTreeMap<String, String>,
    /// Lamport time and name.
    pub events: BTreeSet<(u64, String)>,
    /// Lamport times.
    pub queries: BTreeSet<u64>,
}

/// Something that the test has observed about the node.
#[derive(Clone, Debug)]
pub enum Observation {
    /// The node's first response after a start.
    Started {
        clocks: Clocks,
        /// Name and status of all members.
        members: BTreeMap<String, String>,
    },
    /// The clocks as another program saw them.
    ClocksSeen { by: &'static str, clocks: Clocks },
    /// The node has accepted an event, so it has flushed this state, which it had before the request.
    Flushed {
        clocks: Clocks,
        members: BTreeMap<String, String>,
        handled: Vec<HandledEvent>,
    },
    /// The disk was so slow that the node no longer waited for it.
    DiskWasSlow,
    /// The node was killed, and left this on the disk.
    Killed { stored: StoredState },
    /// A peer fired these events, in this order, while the node was down.
    Missed { names: Vec<String> },
    /// Whether all members see each other again; if not, what they see.
    Converged(Result<(), String>),
}

/// All observations.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// In order, each with the number of the agent's run.
    pub facts: Vec<(usize, Observation)>,
    /// All events and queries that the node has handled, over all runs.
    pub handled: Vec<HandledEvent>,
}

/// What the snapshot guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// Whatever a flush covered is there after a crash.
    Kept,
    /// Clocks and incarnation never run backwards.
    Forward,
    /// Events and queries that a flush covered are not handled again.
    Once,
    /// Missed events arrive once and in order.
    Delivered,
    /// The node rejoins its cluster without help.
    Rejoined,
}

/// A violated guarantee.
#[derive(Clone, PartialEq, Eq)]
pub struct Violation {
    pub guarantee: Guarantee,
    pub run: usize,
    pub detail: String,
}

impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} in life {}: {}", self.guarantee, self.run, self.detail)
    }
}

/// Returns all violations in a history.
pub fn check(history: &History) -> Vec<Violation> {
    let checks = [
        check_durability,
        check_monotonic_clocks,
        check_no_duplicates,
        check_delivered,
        check_rejoined,
    ];
    checks.iter().flat_map(|check| check(history)).collect()
}

fn violation(guarantee: Guarantee, run: usize, detail: String) -> Violation {
    Violation {
        guarantee,
        run,
        detail,
    }
}

pub fn is_gone(status: &str) -> bool {
    matches!(status, "left" | "failed")
}

/// The snapshot and the next run have all that the node knew before a flush.
fn check_durability(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut known = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for (run, observation) in &history.facts {
        let mut kept = |detail: String| violations.push(violation(Guarantee::Kept, *run, detail));
        match observation {
            Observation::Flushed { members, handled, .. } => {
                known = members.clone();
                seen.extend(handled.iter().cloned());
            }
            Observation::Killed { stored } => {
                for (name, status) in &known {
                    match stored.members.get(name) {
                        None => kept(format!("{name}, {status}, is not stored")),
                        Some(now) if is_gone(status) && !is_gone(now) => {
                            kept(format!("{name} was {status} and is stored as {now}"));
                        }
                        Some(_) => {}
                    }
                }

                for HandledEvent {
                    kind, name, ltime, ..
                } in &seen
                {
                    let there = match kind.as_str() {
                        "user" => stored.events.contains(&(*ltime, name.clone())),
                        _ => stored.queries.contains(ltime),
                    };
                    if !there {
                        kept(format!("{kind} {name} of time {ltime} is not stored as seen"));
                    }
                }
            }
            // The node lists members that were alive only after it has met them again.
            Observation::Started { members, .. } => {
                for (name, status) in known.iter().filter(|(_, status)| is_gone(status)) {
                    if !members.get(name).is_some_and(|now| is_gone(now)) {
                        kept(format!(
                            "{name} was {status} and is {:?} after the restart",
                            members.get(name)
                        ));
                    }
                }
            }
            _ => {}
        }
    }
    violations
}

/// No clock in the snapshot or in a later run is lower than an observed one.
fn check_monotonic_clocks(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut runs: Vec<(usize, Clocks, String)> = Vec::new();
    let slow = |run: usize| {
        history
            .facts
            .iter()
            .any(|(of, observation)| *of == run && matches!(observation, Observation::DiskWasSlow))
    };
    for (run, observation) in &history.facts {
        let seen = match observation {
            Observation::ClocksSeen { by, clocks } => Some((*clocks, format!("seen by {by}"))),
            Observation::Flushed { clocks, .. } => Some((*clocks, "shown by info".to_owned())),
            Observation::Started { clocks, .. } => Some((*clocks, "first seen".to_owned())),
            _ => None,
        };
        if !slow(*run) {
            runs.extend(seen.map(|(clocks, detail)| (*run, clocks, detail)));
        }
    }

    for (run, observation) in &history.facts {
        // The snapshot belongs to the run that was killed. Each run announces a higher incarnation.
        let (starts, earlier, what, step) = match observation {
            Observation::Killed { stored } => (stored.clocks, *run + 1, "stored", 0),
            Observation::Started { clocks, .. } => (*clocks, *run, "after the restart", 1),
            _ => continue,
        };
        for (seen_in, clocks, detail) in runs.iter().filter(|(seen_in, _, _)| *seen_in < earlier) {
            for ((name, now), (_, then)) in starts.named().into_iter().zip(clocks.named()) {
                let least = if name == "incarnation" && then > 0 {
                    then + step
                } else {
                    then
                };
                if now < least {
                    let detail =
                        format!("{name} {now} {what}, but it was {then} in life {seen_in}, {detail}");
                    violations.push(violation(Guarantee::Forward, *run, detail));
                }
            }
        }
    }
    violations
}

/// No run handles anything twice, or repeats what an earlier run had handled and flushed.
fn check_no_duplicates(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut by_name: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for handled in &history.handled {
        by_name.entry(&handled.name).or_default().extend(handled.run);
    }
    for (name, runs) in &by_name {
        let distinct: BTreeSet<usize> = runs.iter().copied().collect();
        if distinct.len() < runs.len() {
            let detail = format!("{name} was handled in the lives {runs:?}");
            violations.push(violation(Guarantee::Once, runs[0], detail));
        }
    }

    let mut reported = BTreeSet::new();
    for (run, observation) in &history.facts {
        let Observation::Flushed { handled, .. } = observation else {
            continue;
        };
        for HandledEvent { name, .. } in handled {
            let again = by_name[name.as_str()].iter().find(|later| *later > run);
            if let Some(again) = again
                && reported.insert(name)
            {
                let detail = format!("{name} was handled, all was stored, and life {again} handled it again");
                violations.push(violation(Guarantee::Once, *run, detail));
            }
        }
    }
    violations
}

/// Events that were fired while the node was down are handled once, in that order.
fn check_delivered(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (run, observation) in &history.facts {
        let Observation::Missed { names } = observation else {
            continue;
        };
        let heard: Vec<&str> = history
            .handled
            .iter()
            .map(|handled| handled.name.as_str())
            .filter(|name| names.iter().any(|missed| missed == name))
            .collect();
        if heard != *names {
            let detail = format!("fired while it was down {names:?}, handled {heard:?}");
            violations.push(violation(Guarantee::Delivered, *run, detail));
        }
    }
    violations
}

fn check_rejoined(history: &History) -> Vec<Violation> {
    let agreed = history
        .facts
        .iter()
        .filter_map(|(run, observation)| match observation {
            Observation::Converged(Err(views)) => Some(violation(Guarantee::Rejoined, *run, views.clone())),
            _ => None,
        });
    agreed.collect()
}
