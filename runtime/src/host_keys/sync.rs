//! Synchronises the file `known-hosts` with the core's host key exchange.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Fingerprint, HostFileError, HostId, KnownHosts};
use jiff::civil::Date;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::list::{HostList, PresentedKey};
use super::listing::{Listing, ListingBuilder};
use super::statement::Statement;
use super::trust::{Trust, TrustPolicy};
use super::{HostKeys, Members, delivery, grants, identity, lock, today};
use crate::blocking;
use crate::clock;
use crate::driver::{KeyUpdate, Node};
use crate::problem::Problem;
use fyrd_core::serf::host_keys::{Directory, Event, Input, Peer};
use fyrd_core::serf::{Member, MemberEventKind, MemberStatus};

/// The interval between background updates of the file, per known host. An update takes a few µs per host, so this
/// bounds the CPU use while a cluster forms or restarts. Commands update the file immediately, and keys that a crash
/// loses are requested again.
const UPDATE_INTERVAL_PER_HOST: Duration = Duration::from_millis(50);
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
const MAX_UPDATE_INTERVAL: Duration = Duration::from_secs(60);

/// How long a new member may take to present its key before that raises an alert.
const NEW_MEMBER_GRACE_PERIOD: Duration = Duration::from_secs(600);

/// The interval at which the file is reread while idle, to detect edits, a date change, and a repaired disk.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct State {
    /// The list after the last update.
    list: Arc<HostList>,
    /// The events that are not in the file yet, and cannot be read from the node later.
    unsaved: UnsavedEvents,
    /// The errors from the last attempt to read, parse and save the file.
    file_errors: Vec<String>,
    problems: usize,
}

impl State {
    pub fn new(list: HostList) -> State {
        State {
            list: Arc::new(list),
            ..State::default()
        }
    }
}

#[derive(Clone, Debug, Default)]
struct UnsavedEvents {
    left: Vec<Arc<str>>,
    primaries: Vec<Fingerprint>,
    /// The statements of rotations and the cancellations of grants, each with the name and key of its author.
    statements: Vec<(String, HostId, Statement)>,
}

impl HostKeys {
    /// Starts the exchange with the list that [`HostKeys::open`] has read. Call this before the driver runs: a node
    /// without the exchange answers with its member report, so its peers would postpone their statements for hours.
    pub(crate) async fn start_key_exchange(&self) {
        let list = self.cached_list();
        // The list has no owner if its file is unreadable. The first successful update then starts the exchange.
        if list.owner.is_some() {
            let directory = self.key_directory(&list, list.serial());
            // This fails only after the driver has stopped.
            let _ = self.driver.send_host_key_input(Input::Stored(directory)).await;
        }
    }

    /// Runs the host key exchange and keeps the file up to date, until the driver stops.
    pub async fn run_key_exchange(self: Arc<Self>) {
        let Ok(mut updates) = self.driver.subscribe_key_updates().await else {
            return;
        };

        let listen = async {
            while let Some(update) = updates.recv().await {
                if let Some(input) = self.handle_key_update(update).await {
                    // This fails only after the driver has stopped.
                    let _ = self.driver.send_host_key_input(input).await;
                }
            }
        };

        let save = async {
            loop {
                // A file error has already been logged.
                let members = self.refresh().await.map_or(0, |(_, members)| members.len());
                let hosts = u32::try_from(members.max(self.cached_list().seen.len())).unwrap_or(u32::MAX);
                sleep(
                    UPDATE_INTERVAL_PER_HOST
                        .saturating_mul(hosts)
                        .clamp(MIN_UPDATE_INTERVAL, MAX_UPDATE_INTERVAL),
                )
                .await;
                let _ = timeout(IDLE_REFRESH_INTERVAL, self.changed.notified()).await;
            }
        };

        tokio::select! {
            () = listen => {}
            _ = save => {}
        }
    }

    /// Records leaves, and schedules an update of the file. Call this for each member event.
    pub fn handle_member_event(&self, kind: MemberEventKind, members: &[Arc<Member>]) {
        if kind == MemberEventKind::Leave {
            let names = members.iter().map(|member| Arc::clone(&member.name));
            lock(&self.state).unsaved.left.extend(names);
        }
        if kind != MemberEventKind::Update {
            self.changed.notify_one();
        }
    }

    /// The number of [problems](Listing::problems) at the last update, apart from new members that have not answered yet.
    pub fn problems(&self) -> usize {
        lock(&self.state).problems
    }

    async fn handle_key_update(&self, update: KeyUpdate) -> Option<Input> {
        match update {
            KeyUpdate::Exchange(Event::Due {
                name,
                key,
                delivered,
                takes_statements,
            }) => {
                return self.deliver(name, key, delivered, takes_statements);
            }
            KeyUpdate::Exchange(Event::Message { from, body }) => return self.receive(from, &body).await,
            KeyUpdate::Exchange(Event::TokenWanted { stream, name, ticket }) => {
                let token = self.granted_token(&name, &ticket).await;
                return Some(Input::Token { stream, token });
            }
            KeyUpdate::Exchange(Event::Token { token, replaces }) => {
                self.install_fetched_token(&token, replaces).await
            }
            KeyUpdate::Exchange(Event::Removed { name, is_local }) => {
                self.cancel_grants(&name, is_local).await;
                return None;
            }
            KeyUpdate::Exchange(_) => {}
            KeyUpdate::Primary(fingerprint) => {
                lock(&self.state).unsaved.primaries.push(fingerprint);
                // Update now, to record which hosts are offline at the key change. A file error is logged there.
                let _ = self.refresh().await;
            }
        }

        self.changed.notify_one();
        None
    }

    pub(super) fn cached_list(&self) -> Arc<HostList> {
        Arc::clone(&lock(&self.state).list)
    }

    /// True if the known-hosts file lists this key as a primary key of this host, or will after its next update.
    pub(crate) fn was_primary(&self, key: Fingerprint) -> bool {
        let state = lock(&self.state);
        state.list.primaries.contains(&key.to_string()) || state.unsaved.primaries.contains(&key)
    }

    pub(super) fn listing(&self, list: &HostList, members: &Members, basis: TrustPolicy<'_>) -> Listing {
        let mut listing = ListingBuilder::new(list, members, (&self.name, self.own()), basis).listing();
        listing.problems.extend(lock(&self.state).file_errors.clone());
        listing
    }

    /// Brings the list up to date, and returns it with the members. Succeeds even if the list cannot be saved.
    pub(super) async fn refresh(&self) -> Result<(Arc<HostList>, Members), Problem> {
        let (list, members, _) = self.update(|_, _| Ok(())).await?;
        Ok((list, members))
    }

    /// Adds a statement from a rotation's leader. Succeeds even on a full disk, which must not keep a stolen host
    /// trusted.
    pub(super) async fn store_from_leader(&self, leader: &str, statement: Statement) -> Result<(), Problem> {
        let (list, _) = self.refresh().await?;
        let by = list
            .presented_key(leader)
            .or(list.first_keys.get(leader).map(|host| host.id));
        let by = by.ok_or_else(|| format!("the host key of {leader} is unknown to this agent"))?;

        if Trust::of(&list, TrustPolicy::All).should_store(by, &statement) {
            // Release this reference, so that the update changes the tables in place instead of copying them.
            drop(list);
            self.keep_statement(leader, by, statement).await?;
        }
        Ok(())
    }

    /// Adds a statement that this host does not deliver. It applies even on a full disk, and the write is retried.
    pub(super) async fn keep_statement(
        &self,
        from: &str,
        by: HostId,
        statement: Statement,
    ) -> Result<(), Problem> {
        lock(&self.state)
            .unsaved
            .statements
            .push((from.to_owned(), by, statement));
        self.refresh().await?;
        Ok(())
    }

    /// Changes the current list. Succeeds only if the change is on the disk.
    pub(super) async fn change(
        &self,
        change: impl FnOnce(&mut HostList, &str) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        self.update(change).await?.2
    }

    /// Reads the file if it has changed, adds what the node has learned, applies `change` and saves the list. Also
    /// returns the result of saving.
    async fn update(
        &self,
        change: impl FnOnce(&mut HostList, &str) -> Result<(), Problem>,
    ) -> Result<(Arc<HostList>, Members, Result<(), Problem>), Problem> {
        let _file = self.file.lock().await;
        let path = self.files.known_hosts.clone();
        let today = today();

        let source = path.clone();
        let cached = self.cached_list();
        let loaded = run_blocking(move || {
            (!cached.is_current(&source))
                .then(|| HostList::load(&source))
                .transpose()
        });
        let loaded = loaded
            .await
            .inspect_err(|error| self.set_file_errors(vec![error.to_string()]))?;

        let observed = lock(&self.state).unsaved.clone();
        let (members, newcomers, learned) = self
            .driver
            .read(read_node_state)
            .await
            .map_err(|stopped| stopped.to_string())?;
        let keys = self.driver.keys().await.map_err(|stopped| stopped.to_string())?;
        let ring = self.shareable_keyring().await.ok();

        // The tables of hosts change in place. Only `change` works on a copy, because other tasks must not send
        // statements that are not stored.
        let (changed, mut list) = {
            let mut state = lock(&self.state);
            if let Some(loaded) = loaded {
                state.list = Arc::new(loaded);
            }

            let list = Arc::make_mut(&mut state.list);
            identity::record_owner(list, &self.name, &self.key_pair(), &today.to_string())?;
            let changed = record_presented_keys(list, &learned, today);
            record_presence(list, &members, &observed.left, today);
            let current = keys.as_ref().map(|keys| &keys.fingerprint);
            for primary in observed.primaries.iter().chain(current) {
                record_primary_key(list, &members, &primary.to_string());
            }
            for (leader, by, statement) in &observed.statements {
                delivery::store(list, leader, *by, statement, &today.to_string());
            }

            if let Some(ring) = &ring {
                grants::prune_expired(list, ring);
            }
            list.evict_excess_hosts();
            (changed, list.clone())
        };
        change(&mut list, &today.to_string())?;

        let target = path.clone();
        let (list, saved) = match run_blocking(move || list.save(&target).map(|()| list)).await {
            Ok(list) => (Arc::new(list), Ok(())),
            Err(error) => (self.cached_list(), Err(error)),
        };

        let invalid = list.invalid.iter().map(|(number, _)| {
            format!(
                "ignoring invalid line {number} of {}: correct or remove it",
                path.display()
            )
        });
        self.set_file_errors(
            saved
                .as_ref()
                .err()
                .map(ToString::to_string)
                .into_iter()
                .chain(invalid)
                .collect(),
        );

        if saved.is_ok() {
            warn_of_changed_keys(&list, &changed);
            let unsaved = &mut lock(&self.state).unsaved;
            unsaved.left.drain(..observed.left.len());
            unsaved.primaries.drain(..observed.primaries.len());
            unsaved.statements.drain(..observed.statements.len());
        }

        let mut checked_members = members.clone();
        checked_members.retain(|name, _| !newcomers.contains(name) || list.first_keys.get(name).is_some());
        let problems = ListingBuilder::count_problems(&list, &checked_members, (&self.name, self.own()));

        // The core discards a learned key once it is reported as stored, so report only what is on the disk.
        let stored = match saved {
            Ok(()) => Arc::clone(&list),
            Err(_) => Arc::new(run_blocking(move || HostList::load(&path)).await?),
        };
        let directory = self.key_directory(&stored, list.serial());
        {
            let mut state = lock(&self.state);
            state.list = Arc::clone(&list);
            state.problems = problems + state.file_errors.len();
        }

        let tickets = ring.map(|ring| grants::tickets(&list, ring.primary()));
        // If the driver has stopped, the next call reports it.
        let _ = self
            .driver
            .send_host_key_input(Input::Tickets(tickets.unwrap_or_default()))
            .await;
        let sent = self.driver.send_host_key_input(Input::Stored(directory)).await;
        sent.map_err(|stopped| stopped.to_string())?;
        Ok((list, members, saved))
    }

    /// Replaces the current file errors, and logs those that are new.
    fn set_file_errors(&self, file_errors: Vec<String>) {
        let mut state = lock(&self.state);
        for error in file_errors
            .iter()
            .filter(|error| !state.file_errors.contains(error))
            .take(10)
        {
            warn!(target: "agent", "The list of host keys needs attention: {error}");
        }
        state.problems = state.problems.max(file_errors.len());
        state.file_errors = file_errors;
    }

    /// Converts the list for the core. Hosts that presented an unconfirmed key are omitted, so that the core asks
    /// them again.
    fn key_directory(&self, list: &HostList, serial: u64) -> Directory {
        let trust = Trust::of(list, TrustPolicy::All);
        let listed = list.first_keys.iter().map(|(name, _)| name);
        let unlisted = list
            .seen
            .keys()
            .filter(|name| list.first_keys.get(name).is_none());
        let names = listed.chain(unlisted.map(|name| &**name));
        let peers = names.filter_map(|name| {
            let key = list.presented_key(name);
            let delivered = list.seen.get(name).map_or(0, |seen| seen.delivered);
            (key.is_none() || key == trust.key(name))
                .then(|| (list.first_keys.share_name(name), Peer::new(key, delivered)))
        });
        Directory::new(self.own(), serial, Arc::new(peers.collect()))
    }
}

/// Runs file I/O on a blocking thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, HostFileError> + Send + 'static,
) -> Result<T, Problem> {
    let result = blocking::run(work).await.map_err(|error| error.to_string())?;
    Ok(result.map_err(|error| error.to_string())?)
}

/// Returns the members, the names of those that joined recently, and the host keys that are not saved yet.
fn read_node_state(node: &Node) -> (Members, BTreeSet<Arc<str>>, BTreeMap<Arc<str>, Peer>) {
    let members = node.members().into_iter();
    let members: Members = members
        .map(|member| (Arc::clone(&member.name), member.status))
        .collect();
    let now = clock::now();
    let is_new = |name: &&Arc<str>| {
        node.since(name)
            .is_some_and(|since| now.since(since) < NEW_MEMBER_GRACE_PERIOD)
    };
    let newcomers = members.keys().filter(is_new).cloned().collect();
    let learned = node.host_keys().map(|exchange| exchange.unsaved().clone());
    (members, newcomers, learned.unwrap_or_default())
}

/// Records the keys that hosts have presented. Returns the hosts whose key has changed.
fn record_presented_keys<'n>(
    list: &mut HostList,
    learned: &'n BTreeMap<Arc<str>, Peer>,
    today: Date,
) -> Vec<&'n str> {
    let mut changed = Vec::new();
    for (name, peer) in learned {
        if !KnownHosts::can_list(name) || list.has_invalid_line(name) {
            continue;
        }

        match (peer.key, list.first_keys.get(name)) {
            (Some(key), None) => {
                let _ = Arc::make_mut(&mut list.first_keys).insert(name, key, &today.to_string());
            }
            (Some(key), Some(_)) if list.presented_key(name) != Some(key) => changed.push(&**name),
            _ => {}
        }

        let first = list.first_keys.get(name).map(|host| host.id);
        let seen = list.seen_mut(name, today);
        seen.presented = match peer.key {
            None => PresentedKey::NoKey,
            Some(key) if Some(key) == first => PresentedKey::First,
            Some(key) => PresentedKey::Other(key),
        };
        seen.delivered = peer.delivered;
    }
    changed
}

/// Records the primary key. If it has changed, marks the hosts that are not alive as having missed it.
fn record_primary_key(list: &mut HostList, members: &Members, primary: &str) {
    let absent = Arc::make_mut(&mut list.absent);
    if let Some(old) = list.primaries.last().filter(|old| *old != primary) {
        let old: Arc<str> = old.as_str().into();
        let names = list
            .first_keys
            .iter()
            .map(|(name, _)| list.first_keys.share_name(name));
        let mut all: BTreeMap<_, _> = names.map(|name| (name, Arc::clone(&old))).collect();
        // Hosts that were already offline keep their earlier fingerprint.
        all.append(absent);
        *absent = all;
    }
    absent.retain(|name, _| members.get(name) != Some(&MemberStatus::Alive));
    list.record_primary_keys([primary]);
}

/// Records which hosts are alive, and which have left.
fn record_presence(list: &mut HostList, members: &Members, left: &[Arc<str>], today: Date) {
    let left = left.iter().map(|name| (name, &MemberStatus::Left));
    for (name, status) in left.chain(members) {
        if list.first_keys.get(name).is_none() {
            continue;
        }
        let seen = list.seen_mut(name, today);
        match status {
            MemberStatus::Alive => {
                seen.day = today;
                seen.has_left = false;
            }
            MemberStatus::Left => seen.has_left = true,
            _ => {}
        }
    }

    // After a restart the member list fills slowly, so a member without a key is kept until the day is over.
    Arc::make_mut(&mut list.seen).retain(|name, seen| {
        if seen.presented == PresentedKey::NoKey && members.get(name) == Some(&MemberStatus::Alive) {
            seen.day = today;
        }
        seen.day == today || list.first_keys.get(name).is_some()
    });
}

fn warn_of_changed_keys(list: &HostList, changed: &[&str]) {
    let trust = Trust::of(list, TrustPolicy::All);
    for name in changed {
        if let Some(key) = list
            .presented_key(name)
            .filter(|key| trust.key(name) != Some(*key))
        {
            warn!(
                target: "agent",
                "The host key of {name} has changed. If the host was reinstalled, run this on one host: fyrd keys \
                 trust {}",
                key.fingerprint()
            );
        }
    }
}
