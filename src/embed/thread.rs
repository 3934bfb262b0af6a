//! The thread that runs the agent of a program.

use std::sync::Arc;
use std::time::Duration;

use fyrd_core::endpoint::{Config, NatMode};
use fyrd_core::node::{Input, NodeConfig};
use fyrd_core::serf::{Event, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_keys::Keyring;
use fyrd_keys::text::Text;
use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::warn;

use super::settings::Settings;
use super::view::View;
use super::{Agent, Error, JoinRequest};
use fyrd_runtime::address::{self, DEFAULT_PORT};
use fyrd_runtime::blocking;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{
    AddressError, AddressSettings, DriverConfig, Handle, LinkScope, MissingAddressPolicy, Node, Sockets,
    StopReason,
};
use fyrd_runtime::host_keys::{self, HostKeys};
use fyrd_runtime::instance::Instance;
use fyrd_runtime::members::reserved::ADDRESS_TAGS;
use fyrd_runtime::panics::{self, isolate_task, supervise};
use fyrd_runtime::problem::Problem;
use fyrd_runtime::queue::{Next, Receiver};
use fyrd_runtime::seeds::{self, SeedJoiner, resolve_name};
use fyrd_runtime::snapshot::{PendingSnapshot, Rejoin, SeedsHash, SnapshotConfig};

/// The maximum time that the start waits for the first join. Then the program continues without an answer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that the remaining seeds get once a member has answered. It is short because a seed that is down would need
/// more than [`JOIN_TIMEOUT`].
const REMAINING_SEEDS_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval for polling the result of the name conflict check. That takes a round trip, or half a second if the
/// other address does not respond.
const NAME_CONFLICT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pause between two attempts to join, until an attempt succeeds.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long shutdown waits for running name lookups.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The capacity of this thread's event queue. The thread forwards events immediately.
const EVENT_QUEUE_LEN: usize = 1 << 20;

/// The error for a new key, in a program that would lose it at its next start.
const NO_KEY_STORAGE_ERROR: &str = "this program has nowhere to keep a new key. Give its agent a snapshot or a keyring \
    file, or call stores_keys_itself";

/// Starts a thread with an agent. Returns when the agent runs.
pub(super) async fn start(settings: Settings) -> Result<Agent, Error> {
    let (started, agent) = oneshot::channel();
    let thread = std::thread::Builder::new().name("fyrd".to_owned());
    // Bare spawn: this thread supervises the others. If it panics, all calls return `Stopped`.
    thread.spawn(move || run(settings, started))?;
    agent.await.map_err(|_| Error::Stopped)?
}

fn run(settings: Settings, mut started: oneshot::Sender<Result<Agent, Error>>) {
    let runtime = blocking::keep_thread()
        .and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = started.send(Err(error.into()));
            return;
        }
    };

    runtime.block_on(supervise("the main task", async {
        match RunningAgent::begin(settings).await {
            Ok((mut running, agent)) => {
                let joined = tokio::select! {
                    joined = running.join_seeds() => joined,
                    // The caller has dropped the future, so the agent is not needed any more.
                    () = started.closed() => Err(Error::Stopped),
                    _ = panics::failure() => Err(Error::Stopped),
                };
                match joined {
                    Ok(()) => {
                        let _ = started.send(Ok(agent));
                        running.serve().await;
                    }
                    Err(error) => {
                        // Dropping the agent ends its node. The port is then free for another attempt.
                        drop(agent);
                        running.serve().await;
                        let _ = started.send(Err(error));
                    }
                }
            }
            Err(error) => {
                let _ = started.send(Err(error));
            }
        }
    }));
    drop(runtime);
    blocking::finish(RUNTIME_SHUTDOWN_TIMEOUT);
}

/// The state that the agent's thread owns.
struct RunningAgent {
    seed_joiner: SeedJoiner,
    seeds: Vec<String>,
    view: Arc<View>,
    joins: mpsc::UnboundedReceiver<JoinRequest>,
    node: JoinHandle<StopReason>,
    event_forwarder: JoinHandle<()>,
}

impl RunningAgent {
    /// Opens files and sockets, and starts the node. The order decides which error is reported first.
    async fn begin(mut settings: Settings) -> Result<(RunningAgent, Agent), Error> {
        let bind = address::parse(&settings.bind, Some(DEFAULT_PORT)).map_err(setting_error("bind"))?;
        let bind = address::with_scope(bind, "").map_err(setting_error("bind"))?;
        // Port 0 stands for the bound port.
        let advertise = settings.advertise.as_deref();
        let advertise = advertise.map(|address| address::parse_announced(address, 0));
        let advertise = advertise.transpose().map_err(setting_error("advertise"))?;

        // A free port that the system has chosen for this agent says nothing about the port of other members.
        let seed_port = if bind.port() == 0 {
            DEFAULT_PORT
        } else {
            bind.port()
        };
        for seed in &settings.join {
            let split = seeds::split(seed, seed_port);
            split.map_err(|problem| setting_error("join")(problem.about(format_args!("'{seed}'"))))?;
        }

        let profile = read_profile(&settings.profile)?;
        let keyring = load_keyring(&mut settings)?;
        let seed = SysRng.try_next_u64().map_err(std::io::Error::other)?;
        settings
            .tags
            .retain(|name, _| !ADDRESS_TAGS.contains(&name.as_str()));

        let node = NodeConfig {
            tags: settings.tags,
            ..NodeConfig::new(&settings.name, bind, profile, seed)
        };

        let mut snapshot = PendingSnapshot::prepare(settings.snapshot.map(|path| SnapshotConfig {
            // Programs leave at each clean exit.
            rejoin: Rejoin::Always,
            ..SnapshotConfig::new(&path, &node.name)
        }))?;
        let nat_mode = if settings.follow_network {
            NatMode::Auto
        } else {
            NatMode::Off
        };
        let endpoint = Config::new(node)
            .with_keyring(keyring)
            .with_label(settings.label)
            .with_nat_mode(nat_mode);
        let mut config = DriverConfig {
            link_scope: LinkScope::from_addresses(std::iter::once(bind).chain(advertise)),
            keyring_file: settings.keyring_file,
            has_seeds: !settings.join.is_empty(),
            seeds_hash: SeedsHash::of(settings.join.iter().map(String::as_str)),
            ..DriverConfig::new(endpoint)
        };

        let address = AddressSettings {
            bind,
            interface: None,
            advertise,
            follows_network: settings.follow_network,
            if_missing: if config.has_seeds {
                MissingAddressPolicy::Wait
            } else {
                MissingAddressPolicy::Fail
            },
        };
        let chosen = config.choose_address(address, || snapshot.find_members_to_rejoin());
        let bind = chosen.map_err(|error| match error {
            AddressError::Missing(problem) => setting_error("bind")(problem),
            AddressError::Snapshot(error) => error.into(),
        })?;

        let refused = |problem: Problem| Error::Refused(problem.to_string());
        let sockets = Sockets::open(bind).await?;
        config.check().map_err(refused)?;

        // The snapshot and the host key come last, so that a failed start does not change them.
        config.restored = snapshot.open()?;
        let instance = Instance::create(sockets, &mut config, seed_port, resolve_name).map_err(refused)?;

        let handle = instance.handle.clone();
        if !settings.stores_keys_itself {
            handle
                .key_store()
                .refuse_new_keys(NO_KEY_STORAGE_ERROR.to_owned());
        }
        let hosts = instance.hosts.clone();
        let view = Arc::new(View::new(Arc::clone(handle.peer_search())));
        let events = handle.subscribe(EVENT_QUEUE_LEN).await?;
        let event_forwarder = tokio::spawn(supervise(
            "the event loop",
            forward_events(Arc::clone(&view), handle.clone(), events, hosts),
        ));

        let (sender, joins) = mpsc::unbounded_channel();
        let agent = Agent::new(settings.name.into(), handle, Arc::clone(&view), sender);
        let running = RunningAgent {
            seed_joiner: instance.seed_joiner.clone(),
            seeds: settings.join,
            view,
            joins,
            node: instance.start().await,
            event_forwarder,
        };
        Ok((running, agent))
    }

    /// Joins the cluster through the seeds, and then hands them to the node for later retries.
    ///
    /// # Errors
    /// If each member that has answered refuses this agent.
    async fn join_seeds(&mut self) -> Result<(), Error> {
        let names = std::mem::take(&mut self.seeds);
        if !names.is_empty() {
            let seed_joiner = self.seed_joiner.clone();
            let seeds = names.clone();
            let join = async move { seed_joiner.join_seeds(&seeds, false).await };
            let others = async {
                self.view.wait_for_peer().await;
                sleep(REMAINING_SEEDS_TIMEOUT).await;
            };
            tokio::select! {
                // The join runs in a task of its own. After a timeout it goes on, so that its errors appear in the log.
                _ = tokio::spawn(isolate_task("a join", join)) => {}
                () = others => {}
                () = sleep(JOIN_TIMEOUT) => {}
            }
        }

        // An error means that the agent has ended. The agent reports the reason to the program.
        let _ = self.view.refresh(&self.seed_joiner.driver).await;
        if names.is_empty() {
            return Ok(());
        }
        self.check_refusal().await?;

        // If this node knows no other live member, the only seed that has answered may be the node itself.
        let seeds = if self.view.members().alive().len() > 1 {
            Seeds {
                joined: names,
                retry: None,
            }
        } else {
            Seeds {
                joined: Vec::new(),
                retry: Some(RetryJoin {
                    names,
                    every: JOIN_RETRY_INTERVAL,
                    max: None,
                }),
            }
        };

        // An error means that the node has ended. Then the agent ends as well.
        let _ = self.seed_joiner.driver.send_input(Input::Seeds(seeds)).await;
        Ok(())
    }

    /// Fails if another member has this agent's name, or if the agent is alone because its keys are wrong. After a
    /// restart with a new address, the name may still stand for the program's old address. So the node first asks
    /// whether a member answers there.
    async fn check_refusal(&self) -> Result<(), Error> {
        let read_refusal = |node: &Node| {
            let refusal = node.mismatch().map(|refusal| refusal.to_string());
            (node.has_rival(), node.local_name().to_owned(), refusal)
        };
        loop {
            let Ok((has_rival, name, refusal)) = self.seed_joiner.driver.read(read_refusal).await else {
                // The agent has ended, and reports the reason to the program itself.
                return Ok(());
            };
            match (has_rival, refusal) {
                (None, _) => sleep(NAME_CONFLICT_POLL_INTERVAL).await,
                (Some(true), _) => return Err(Error::NameTaken(name)),
                (Some(false), Some(refusal)) => return Err(Error::Encryption(refusal)),
                (Some(false), None) => return Ok(()),
            }
        }
    }

    /// Serves the program until the program drops the agent or the node ends.
    async fn serve(mut self) {
        loop {
            tokio::select! {
                join = self.joins.recv() => match join {
                    Some((names, joined)) => {
                        let seed_joiner = self.seed_joiner.clone();
                        let view = Arc::clone(&self.view);
                        tokio::spawn(isolate_task("a join", async move {
                            let driver = seed_joiner.driver.clone();
                            let result = seed_joiner.join(&names, false).await.map(|joined| joined.contacted);
                            let _ = view.refresh(&driver).await;
                            joined.send(result)
                        }));
                    }
                    None => {
                        self.seed_joiner.driver.stop().await;
                        break;
                    }
                },
                _ = panics::failure() => {
                    self.seed_joiner.driver.stop().await;
                    break;
                }
                ended = &mut self.node => {
                    if let Ok(StopReason::LostNameConflict) = ended {
                        self.view.record_name_conflict();
                    }
                    break;
                }
            }
        }

        // Waits until the program has all events up to the end.
        let _ = (&mut self.event_forwarder).await;
        // Another thread may send a request at this moment. The loop drops such requests, because otherwise they would
        // stay in the closed channel without an answer.
        self.joins.close();
        while self.joins.recv().await.is_some() {}
    }
}

impl Drop for RunningAgent {
    /// Ends the program's event streams, even after a panic.
    fn drop(&mut self) {
        self.view.close();
    }
}

/// Passes the node's events to the program until the node ends. The member list is updated before the events, so that a
/// reader of an event finds the change in the list.
async fn forward_events(
    view: Arc<View>,
    driver: Handle,
    mut events: Receiver<Arc<Event>>,
    hosts: Option<Arc<HostKeys>>,
) {
    let start = clock::now();
    loop {
        let event = match events.next().await {
            Next::Item(event) => event,
            Next::Woken => {
                view.add_lost(events.take_lost());
                // A member that begins to leave causes no event.
                let _ = view.refresh(&driver).await;
                continue;
            }
            Next::End => break,
        };

        let mut all = vec![event];
        while let Ok(event) = events.try_recv() {
            all.push(event);
        }
        if all.iter().any(|event| matches!(**event, Event::Member { .. })) {
            // An error means that the node has ended. The list then stays as it is.
            let _ = view.refresh(&driver).await;
        }

        for event in &all {
            if let (Event::Member { kind, members }, Some(hosts)) = (&**event, &hosts) {
                hosts.handle_member_event(*kind, members);
            }
            let uptime = clock::now().since(start);
            match host_keys::answer_status_query(event, &driver, hosts.as_ref(), None, uptime) {
                Some(answer) => {
                    tokio::spawn(isolate_task("a status query", answer));
                }
                None => view.publish(event),
            }
        }
    }
}

fn setting_error(setting: &'static str) -> impl Fn(Problem) -> Error {
    move |problem| Error::Setting {
        setting,
        reason: problem.to_string(),
    }
}

fn load_keyring(settings: &mut Settings) -> Result<Option<Keyring>, Error> {
    match (settings.key.take(), &settings.keyring_file) {
        (Some(_), Some(_)) => Err(Error::Setting {
            setting: "key",
            reason: "the keys already come from the keyring file".to_owned(),
        }),
        (Some(key), None) => Ok(Some(Keyring::new(key))),
        (None, Some(path)) => {
            // Completes or undoes a change of the file that a crash has interrupted.
            if let Err(error) = fyrd_keys::file::tidy(path) {
                warn!(target: "agent", "The keyring {} could not be restored: {error}", path.display());
            }
            Ok(Some(fyrd_keys::file::load(path)?))
        }
        (None, None) => Ok(None),
    }
}

fn read_profile(name: &str) -> Result<Profile, Error> {
    if let Some(profile) = Profile::builtin(name) {
        return Ok(profile);
    }
    let refused = |reason: String| Error::Setting {
        setting: "profile",
        reason,
    };
    if !name.ends_with(".toml") {
        return Err(refused(format!(
            "unknown profile '{name}'; use lan, wan, local, or a .toml file"
        )));
    }
    let content = Text::read(name).map_err(|error| refused(format!("{name}: {error}")))?;
    Profile::parse(name, content.as_str()).map_err(|error| refused(error.to_string()))
}
