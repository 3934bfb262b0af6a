//! A readable account of one run, to find out why it broke a promise.

use std::collections::BTreeMap;

use super::Run;
use crate::{HostId, World};
use fyrd_core::serf::Event;
use fyrd_core::time::Time;

/// The faults of a run, and the changes of its hosts.
#[derive(Debug, Default)]
pub(super) struct Journal {
    lines: Vec<(Time, String)>,
    /// The last line about each host.
    states: BTreeMap<HostId, String>,
}

impl Journal {
    /// All lines in the order of time, together with the events that the hosts have reported.
    pub fn finish(mut self, world: &World) -> Vec<String> {
        for host in world.hosts() {
            for (at, event) in &world.host(host).events {
                if let Event::Member { kind, members } = &**event {
                    let line = members.iter().map(|member| {
                        let addr = member.addr.socket(member.port);
                        (
                            *at,
                            format!("{} reports {kind:?} of {} at {addr}", host.0, member.name),
                        )
                    });
                    self.lines.extend(line);
                } else if let Event::User { ltime, name, .. } = &**event {
                    self.lines
                        .push((*at, format!("{} handles '{name}' ({ltime})", host.0)));
                }
            }
        }

        self.lines.sort_by_key(|(at, _)| *at);
        let show = |(at, line): (Time, String)| format!("{:9.3} {line}", at.since(Time::ZERO).as_secs_f64());
        self.lines.into_iter().map(show).collect()
    }
}

impl Run {
    /// Writes a line into the journal, if the run has one.
    pub(super) fn log(&mut self, line: String) {
        if let Some(journal) = &mut self.journal {
            journal.lines.push((self.world.now(), line));
        }
    }

    /// Logs the hosts whose state has changed.
    pub(super) fn log_host_changes(&mut self) {
        let Some(journal) = &mut self.journal else { return };
        for &id in &self.hosts {
            let host = self.world.host(id);
            let power = host.power();
            let disk = self.world.disk(id);
            let blocked = host.is_blocked();
            let mut state = format!("{} is {power:?}, disk {disk:?}, I/O blocked: {blocked}", id.0);
            if let Some(node) = host.node() {
                let life = host.transport.life;
                let status = node.status_of(host.name());
                let address = node.address();
                let reach = node.reachability().reach;
                state += &format!(", life {life}, {status:?}, at {address} {reach:?}");
                state += &format!(", event floor {}", node.marks().event_floor);
            }
            if journal.states.insert(id, state.clone()).as_ref() != Some(&state) {
                journal.lines.push((self.world.now(), state));
            }
        }
    }
}
