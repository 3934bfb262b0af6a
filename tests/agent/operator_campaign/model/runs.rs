//! The script of both handlers, and the record of their runs that it keeps.

/// Takes the handler's name and version. While the file `hold` exists, a run of `deploy` lasts until it is released.
pub const SCRIPT: &str = r#"#!/bin/sh
read -r event
echo "begin $$ $1 $2 $event $SERF_USER_LTIME ${SERF_TAG_START:-normal}" >>runs
while [ "$1" = deploy ] && [ -e hold ] && [ ! -e "release-$event" ]; do sleep 0.2; done
echo "end $$" >>runs
"#;

/// The flag that marks the runs of a start that is going to fail.
pub const FAILING_START: &str = "-tag=start=failing";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Handler {
    Deploy,
    Audit,
}

#[derive(Clone, Debug)]
pub struct Run {
    pub handler: Handler,
    /// Runs of different versions belong to different command lines, which share no queue.
    pub version: u32,
    pub event: usize,
    pub ltime: u64,
    pub is_in_failed_start: bool,
    /// The line of the record in which it began.
    pub began: usize,
    /// The line in which it ended, if it has.
    pub ended: Option<usize>,
    pid: u32,
}

/// Reads the record. The runs are in the order in which they began.
pub fn parse(record: &str) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    let lines = record.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    for (number, line) in lines.enumerate() {
        match *line.split_whitespace().collect::<Vec<_>>() {
            ["begin", pid, handler, version, event, ltime, start] => runs.push(Run {
                handler: if handler == "deploy" {
                    Handler::Deploy
                } else {
                    Handler::Audit
                },
                version: version.parse().expect("a version"),
                event: event.parse().expect("an event's number"),
                ltime: ltime.parse().expect("a Lamport time"),
                is_in_failed_start: start == "failing",
                began: number,
                ended: None,
                pid: pid.parse().expect("a process ID"),
            }),
            // The agent died before it wrote the payload.
            ["begin", _, _, _, _, _] => {}
            ["end", pid] => {
                let run = runs.iter_mut().rfind(|run| pid.parse() == Ok(run.pid));
                if let Some(run) = run {
                    run.ended.get_or_insert(number);
                }
            }
            _ => panic!("the handler has written {line:?}"),
        }
    }
    runs
}
