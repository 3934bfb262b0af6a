//! A test fixture: the event handlers of one host, with a real node and a snapshot.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::stored::handler_id;
use super::{Handlers, Order, Readiness};
use crate::events::spec::HandlerSpec;
use crate::events::test_node::TestNode;
use crate::scripts::shell::{Shell, quoted};
use fyrd_core::serf::{Event, Member, MemberEventKind, MemberStatus, Origin, RawAddr, Tags};
use fyrd_runtime::clock;
use fyrd_runtime::snapshot::{Restored, Run, RunId, SnapshotConfig, Stage, Watch};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The state of the cluster as a test host sees it at its start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ClusterState {
    /// The host has no seeds and no other members.
    Single,
    /// The host has seeds, and none of them answers.
    Unreachable,
    /// The two other members have failed.
    MostlyFailed,
}

pub(super) struct TestHost {
    pub handlers: Handlers,
    pub node: TestNode,
    snapshot: Watch,
    directory: TempDir,
}

impl TestHost {
    pub async fn start(name: &str, cluster: ClusterState, specs: &[&HandlerSpec]) -> TestHost {
        let directory = tempfile::tempdir().unwrap();
        let mut snapshot = None;
        let failed: &[&str] = match cluster {
            ClusterState::MostlyFailed => &["x", "y"],
            _ => &[],
        };
        let node = TestNode::start(name, failed, |config| {
            config.restored =
                Restored::open(SnapshotConfig::new(&directory.path().join("snapshot"), name)).unwrap();
            config.has_seeds = cluster == ClusterState::Unreachable;
            snapshot = config.restored.watch.clone();
        });
        let node = node.await;

        let mut handlers = Handlers::new(node.handle.clone(), name.to_owned(), None);
        if cluster == ClusterState::Unreachable {
            Rc::get_mut(&mut handlers.shared).unwrap().rejoin_timeout = Duration::from_millis(10);
        }
        let snapshot = snapshot.unwrap();
        handlers.attach_snapshot(&snapshot);

        let host = TestHost {
            handlers,
            node,
            snapshot,
            directory,
        };
        host.reload(specs);
        host
    }

    pub fn reload(&self, specs: &[&HandlerSpec]) {
        let specs = specs.iter().copied().cloned().collect();
        self.handlers.replace_configured(specs, Order::Sequential, None);
    }

    /// Passes an event to the handlers, as the event loop does.
    pub async fn deliver(&self, event: &Arc<Event>) {
        match **event {
            Event::Query { .. } => self.handlers.handle_query(event, false),
            Event::User { .. } => {
                self.handlers
                    .handle(event, self.handlers.reserve_runs(event).await)
                    .await
            }
            _ => self.handlers.handle(event, Default::default()).await,
        }
    }

    pub fn store_run(&self, run: Run) -> RunId {
        self.snapshot.backlog().edit(|edit| edit.add(run)).unwrap()
    }

    /// Stores a run and resumes it, as if it had been in the snapshot at the start.
    pub fn resume(&self, run: Run) {
        self.handlers
            .resume(vec![(self.store_run(run.clone()), Arc::new(run))]);
    }

    pub fn become_ready(&self) {
        assert!(self.handlers.update_readiness(Readiness {
            is_booting: false,
            is_alone: false,
            uptime: Duration::ZERO,
        }));
    }

    /// The stages of the handlers' runs in the snapshot, which the agent would find after a restart.
    pub fn stored_stages(&self) -> Vec<Stage> {
        let runs = self.snapshot.backlog().edit(|edit| edit.open());
        let matched = runs.iter().filter(|(_, run)| run.handler.is_some());
        matched.map(|(_, run)| run.stage.clone()).collect()
    }

    /// Takes over all runs that `previous` has stored, as after a restart.
    pub fn resume_from(&self, previous: &TestHost) {
        let runs = previous.snapshot.backlog().edit(|edit| edit.open());
        let copies = runs
            .into_iter()
            .map(|(_, run)| (self.store_run((*run).clone()), run));
        self.handlers.resume(copies.collect());
    }

    /// The number of entries in the snapshot, including events that are not matched against the handlers yet.
    pub fn entry_count(&self) -> usize {
        self.snapshot.backlog().edit(|edit| edit.open()).len()
    }

    /// A command line that appends `text` to this host's [`TestHost::journal`]. The shell expands `text`.
    pub fn journal_command(&self, text: &str) -> String {
        let path = self.directory.path().join("journal");
        format!("echo {text} >>{}", quoted(&path.to_string_lossy()))
    }

    /// The lines that scripts have written with [`TestHost::journal_command`].
    pub fn journal(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.directory.path().join("journal"));
        text.unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// Waits until all runs that can start have finished, and returns the total number of successful runs.
    pub async fn settle(&self) -> u64 {
        let exited = timeout(TIMEOUT, self.handlers.wait_until_all_exited()).await;
        exited.expect("the handlers are still busy");
        self.handlers
            .statistics()
            .values()
            .map(|statistics| statistics.succeeded)
            .sum()
    }

    /// A command line that runs until [`TestHost::stop`], or until a failed test removes its directory.
    pub fn slow_command(&self) -> String {
        let marker = quoted(&self.marker_path().to_string_lossy());
        format!(": >{marker}; while [ -e {marker} ]; do sleep 0.01; done")
    }

    pub async fn wait_for_slow_command(&self) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.marker_path().exists() {
            assert!(Instant::now() < deadline, "the script has not started");
            sleep(Duration::from_millis(2)).await;
        }
    }

    pub async fn stop(self) {
        let _ = std::fs::remove_file(self.marker_path());
        self.settle().await;
        self.node.stop().await;
    }

    fn marker_path(&self) -> PathBuf {
        self.directory.path().join("running")
    }
}

/// Parses a handler from a JSON object, as in the `event_handlers` setting.
pub(super) fn handler_spec(object: Value) -> HandlerSpec {
    HandlerSpec::parse(&object.to_string(), Shell::System).unwrap()
}

/// A stored run of this handler for [`user_event`].
pub(super) fn stored_run_of(spec: &HandlerSpec, stage: Stage) -> Run {
    Run {
        handler: Some(handler_id(spec)),
        stage,
        ..Run::waiting(&user_event(1)).unwrap()
    }
}

pub(super) fn user_event(ltime: u64) -> Arc<Event> {
    Arc::new(Event::User {
        ltime,
        name: "deploy".into(),
        payload: Vec::new(),
        coalesce: false,
        origin: Default::default(),
    })
}

/// An event with the stamp 1000, which otherwise equals the [`user_event`] with Lamport time 1.
pub(super) fn user_event_from(sender: &str, age: Duration) -> Arc<Event> {
    Arc::new(Event::User {
        ltime: 1,
        name: "deploy".into(),
        payload: Vec::new(),
        coalesce: false,
        origin: Origin {
            id: Default::default(),
            stamp: 1000,
            sender: Some(sender.into()),
            sent_at: clock::now() - age,
        },
    })
}

/// The leave of the host `a`. That host does not store its runs for it.
pub(super) fn member_event() -> Arc<Event> {
    let member = Member {
        name: "a".into(),
        addr: RawAddr::V4([127, 0, 0, 1]),
        port: 7946,
        tags: Tags::new(),
        status: MemberStatus::Left,
        protocol: [1, 5, 2],
        delegate: [2, 5, 5],
    };
    Arc::new(Event::Member {
        kind: MemberEventKind::Leave,
        members: vec![Arc::new(member)],
    })
}

pub(super) fn query() -> Arc<Event> {
    Arc::new(Event::Query {
        ltime: 1,
        id: 1,
        name: "load".into(),
        payload: Vec::new(),
        source: "a".into(),
    })
}
