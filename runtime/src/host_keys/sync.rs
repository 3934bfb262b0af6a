//! Keeps the file `known-hosts` and the core's exchange of host keys in step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::NaiveDate;
use fyrd_keys::{Fingerprint, HostFileError, HostId, KnownHosts};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::list::{Answer, List};
use super::listing::{Listing, View};
use super::statement::Statement;
use super::trust::{Basis, Trust};
use super::{Hosts, Members, delivery, grants, identity, lock, today};
use crate::clock;
use crate::driver::{KeyUpdate, Node};
use crate::problem::Problem;
use fyrd_core::serf::host_keys::{Directory, Event, Input, Peer};
use fyrd_core::serf::{Member, MemberEventKind, MemberStatus};

/// The pause between two background updates of the file, for each host. An update takes a few µs for each, so this
/// bounds their share of the CPU while a cluster forms or restarts. Commands update the file without a pause, and keys
/// that a crash loses are requested again.
const PAUSE_PER_HOST: Duration = Duration::from_millis(50);
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// A new member that has not answered yet raises no alert for this time.
const GRACE: Duration = Duration::from_secs(600);

/// The time after which the file is read again without a reason, to notice edits, a new day, and a repaired disk.
const REFRESH: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct State {
    /// The list after the last update.
    list: Arc<List>,
    /// What has happened since, and cannot be read from the node later.
    unsaved: Observed,
    /// What is wrong with the file.
    troubles: Vec<String>,
    problems: usize,
}

impl State {
    pub fn new(list: List) -> State {
        State {
            list: Arc::new(list),
            ..State::default()
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Observed {
    left: Vec<Arc<str>>,
    primaries: Vec<Fingerprint>,
    /// The statements of rotations, each with the name and key of its leader.
    statements: Vec<(String, HostId, Statement)>,
}

impl Hosts {
    /// Runs the exchange of host keys until the node ends.
    pub async fn learn(self: Arc<Self>) {
        let Ok(mut news) = self.driver.subscribe_key_updates().await else {
            return;
        };
        let listen = async {
            while let Some(news) = news.recv().await {
                if let Some(input) = self.react(news).await {
                    // An error means that the node has ended, and so do the news.
                    let _ = self.driver.send_host_key_input(input).await;
                }
            }
        };
        let save = async {
            loop {
                // The log has the error.
                let members = self.read().await.map_or(0, |(_, members)| members.len());
                let hosts = u32::try_from(members.max(self.cached().seen.len())).unwrap_or(u32::MAX);
                sleep(
                    PAUSE_PER_HOST
                        .saturating_mul(hosts)
                        .clamp(SHORTEST_PAUSE, LONGEST_PAUSE),
                )
                .await;
                let _ = timeout(REFRESH, self.changed.notified()).await;
            }
        };
        tokio::select! {
            () = listen => {}
            _ = save => {}
        }
    }

    /// Call this for each event about members.
    pub fn note_members(&self, kind: MemberEventKind, members: &[Arc<Member>]) {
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

    async fn react(&self, news: KeyUpdate) -> Option<Input> {
        match news {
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
            KeyUpdate::Exchange(Event::Token { token, replaces }) => self.use_fetched(&token, replaces).await,
            KeyUpdate::Exchange(_) => {}
            KeyUpdate::Primary(fingerprint) => {
                lock(&self.state).unsaved.primaries.push(fingerprint);
                // Records who is absent at this moment. The log has the error.
                let _ = self.read().await;
            }
        }
        self.changed.notify_one();
        None
    }

    pub(super) fn cached(&self) -> Arc<List> {
        Arc::clone(&lock(&self.state).list)
    }

    pub(super) fn listing(&self, list: &List, members: &Members, basis: Basis<'_>) -> Listing {
        let mut listing = View::new(list, members, (&self.name, self.own()), basis).listing();
        listing.problems.extend(lock(&self.state).troubles.clone());
        listing
    }

    /// The current list. A full disk does not prevent this.
    pub(super) async fn read(&self) -> Result<(Arc<List>, Members), Problem> {
        let (list, members, _) = self.update(|_, _| Ok(())).await?;
        Ok((list, members))
    }

    /// Adds a statement of a rotation's leader. A full disk does not prevent this, so that it protects no stolen host.
    pub(super) async fn take_from_leader(&self, leader: &str, statement: Statement) -> Result<(), Problem> {
        let (list, _) = self.read().await?;
        let by = list
            .presented(leader)
            .or(list.first.get(leader).map(|host| host.id));
        let by = by.ok_or_else(|| format!("the host key of {leader} is unknown to this agent"))?;
        if Trust::of(&list, Basis::All).needs(by, &statement) {
            // The update then changes the tables in place, instead of copying them.
            drop(list);
            lock(&self.state)
                .unsaved
                .statements
                .push((leader.to_owned(), by, statement));
            self.read().await?;
        }
        Ok(())
    }

    /// Changes the current list. Succeeds only if the change is on the disk.
    pub(super) async fn change(
        &self,
        change: impl FnOnce(&mut List, &str) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        self.update(change).await?.2
    }

    /// Reads the file if it has changed, adds what the node has learned, applies `change` and saves the list. Also returns
    /// the result of saving.
    async fn update(
        &self,
        change: impl FnOnce(&mut List, &str) -> Result<(), Problem>,
    ) -> Result<(Arc<List>, Members, Result<(), Problem>), Problem> {
        let _file = self.file.lock().await;
        let path = KnownHosts::path(&self.keyring);
        let today = today();
        let source = path.clone();
        let cached = self.cached();
        let loaded = blocking(move || {
            (!cached.is_current(&source))
                .then(|| List::load(&source))
                .transpose()
        });
        let loaded = loaded
            .await
            .inspect_err(|error| self.note_troubles(vec![error.to_string()]))?;
        let observed = lock(&self.state).unsaved.clone();
        let (members, newcomers, learned) = self
            .driver
            .read(look)
            .await
            .map_err(|stopped| stopped.to_string())?;
        let keys = self.driver.keys().await.map_err(|stopped| stopped.to_string())?;
        let ring = self.settled_ring().await.ok();

        // The tables of hosts change in place. Only `change` works on a copy, because other tasks must not send
        // statements that are not stored.
        let (changed, mut list) = {
            let mut state = lock(&self.state);
            if let Some(loaded) = loaded {
                state.list = Arc::new(loaded);
            }
            let list = Arc::make_mut(&mut state.list);
            identity::note_owner(list, &self.name, &self.key_pair(), &today.to_string())?;
            let changed = note_answers(list, &learned, today);
            note_presence(list, &members, &observed.left, today);
            let current = keys.as_ref().map(|keys| &keys.fingerprint);
            for primary in observed.primaries.iter().chain(current) {
                note_primary(list, &members, &primary.to_string());
            }
            for (leader, by, statement) in &observed.statements {
                delivery::store(list, leader, *by, statement, &today.to_string());
            }
            if let Some(ring) = &ring {
                grants::drop_useless(list, ring);
            }
            list.make_room();
            (changed, list.clone())
        };
        change(&mut list, &today.to_string())?;

        let target = path.clone();
        let (list, saved) = match blocking(move || list.save(&target).map(|()| list)).await {
            Ok(list) => (Arc::new(list), Ok(())),
            Err(error) => (self.cached(), Err(error)),
        };
        let invalid = list.invalid.iter().map(|(number, _)| {
            format!(
                "ignoring invalid line {number} of {}: correct or remove it",
                path.display()
            )
        });
        self.note_troubles(
            saved
                .as_ref()
                .err()
                .map(ToString::to_string)
                .into_iter()
                .chain(invalid)
                .collect(),
        );
        if saved.is_ok() {
            warn_of_changes(&list, &changed);
            let unsaved = &mut lock(&self.state).unsaved;
            unsaved.left.drain(..observed.left.len());
            unsaved.primaries.drain(..observed.primaries.len());
            unsaved.statements.drain(..observed.statements.len());
        }
        let mut settled = members.clone();
        settled.retain(|name, _| !newcomers.contains(name) || list.first.get(name).is_some());
        let problems = View::count_problems(&list, &settled, (&self.name, self.own()));
        // The core keeps what it has learned until a directory has it, so that must not name unsaved keys.
        let stored = match saved {
            Ok(()) => Arc::clone(&list),
            Err(_) => Arc::new(blocking(move || List::load(&path)).await?),
        };
        let directory = self.directory(&stored, list.serial());
        {
            let mut state = lock(&self.state);
            state.list = Arc::clone(&list);
            state.problems = problems + state.troubles.len();
        }
        let tickets = ring.map(|ring| grants::tickets(&list, ring.primary()));
        // An error shows in the next call.
        let _ = self
            .driver
            .send_host_key_input(Input::Tickets(tickets.unwrap_or_default()))
            .await;
        let told = self.driver.send_host_key_input(Input::Stored(directory)).await;
        told.map_err(|stopped| stopped.to_string())?;
        Ok((list, members, saved))
    }

    /// Logs each trouble once.
    fn note_troubles(&self, troubles: Vec<String>) {
        let mut state = lock(&self.state);
        for trouble in troubles
            .iter()
            .filter(|trouble| !state.troubles.contains(trouble))
            .take(10)
        {
            warn!(target: "agent", "The list of host keys needs attention: {trouble}");
        }
        state.problems = state.problems.max(troubles.len());
        state.troubles = troubles;
    }

    /// The list as the core needs it. Hosts whose keys are in doubt are left out, so that the core asks them again.
    fn directory(&self, list: &List, serial: u64) -> Directory {
        let trust = Trust::of(list, Basis::All);
        let listed = list.first.iter().map(|(name, _)| name);
        let unlisted = list.seen.keys().filter(|name| list.first.get(name).is_none());
        let names = listed.chain(unlisted.map(|name| &**name));
        let peers = names.filter_map(|name| {
            let key = list.presented(name);
            let delivered = list.seen.get(name).map_or(0, |seen| seen.delivered);
            (key.is_none() || key == trust.key(name))
                .then(|| (list.first.share_name(name), Peer::new(key, delivered)))
        });
        Directory::new(self.own(), serial, Arc::new(peers.collect()))
    }
}

/// Runs work on files in a thread of its own.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, HostFileError> + Send + 'static,
) -> Result<T, Problem> {
    let result = tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| error.to_string())?;
    Ok(result.map_err(|error| error.to_string())?)
}

/// The members, those of them that have joined recently, and what the exchange has learned.
fn look(node: &Node) -> (Members, BTreeSet<Arc<str>>, BTreeMap<Arc<str>, Peer>) {
    let members = node.members().into_iter();
    let members: Members = members
        .map(|member| (Arc::clone(&member.name), member.status))
        .collect();
    let now = clock::now();
    let is_new = |name: &&Arc<str>| node.since(name).is_some_and(|since| now.since(since) < GRACE);
    let newcomers = members.keys().filter(is_new).cloned().collect();
    let learned = node.host_keys().map(|exchange| exchange.unsaved().clone());
    (members, newcomers, learned.unwrap_or_default())
}

/// Adds the answers of hosts. Returns the hosts that have answered with another key than before.
fn note_answers<'n>(
    list: &mut List,
    learned: &'n BTreeMap<Arc<str>, Peer>,
    today: NaiveDate,
) -> Vec<&'n str> {
    let mut changed = Vec::new();
    for (name, peer) in learned {
        if !KnownHosts::can_list(name) || list.is_mistyped(name) {
            continue;
        }
        match (peer.key, list.first.get(name)) {
            (Some(key), None) => {
                let _ = Arc::make_mut(&mut list.first).insert(name, key, &today.to_string());
            }
            (Some(key), Some(_)) if list.presented(name) != Some(key) => changed.push(&**name),
            _ => {}
        }
        let first = list.first.get(name).map(|host| host.id);
        let seen = list.seen_mut(name, today);
        seen.answer = match peer.key {
            None => Answer::NoKey,
            Some(key) if Some(key) == first => Answer::First,
            Some(key) => Answer::Other(key),
        };
        seen.delivered = peer.delivered;
    }
    changed
}

/// Notes the key that this host encrypts with. If it is a new one, the hosts that are not alive have missed it.
fn note_primary(list: &mut List, members: &Members, primary: &str) {
    let absent = Arc::make_mut(&mut list.absent);
    if let Some(old) = list.primaries.last().filter(|old| *old != primary) {
        let old: Arc<str> = old.as_str().into();
        let names = list.first.iter().map(|(name, _)| list.first.share_name(name));
        let mut all: BTreeMap<_, _> = names.map(|name| (name, Arc::clone(&old))).collect();
        // Hosts that were absent before keep their key.
        all.append(absent);
        *absent = all;
    }
    absent.retain(|name, _| members.get(name) != Some(&MemberStatus::Alive));
    list.note_primaries([primary]);
}

/// Notes which hosts are alive, and which have left.
fn note_presence(list: &mut List, members: &Members, left: &[Arc<str>], today: NaiveDate) {
    let left = left.iter().map(|name| (name, &MemberStatus::Left));
    for (name, status) in left.chain(members) {
        if list.first.get(name).is_none() {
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
        if seen.answer == Answer::NoKey && members.get(name) == Some(&MemberStatus::Alive) {
            seen.day = today;
        }
        seen.day == today || list.first.get(name).is_some()
    });
}

fn warn_of_changes(list: &List, changed: &[&str]) {
    let trust = Trust::of(list, Basis::All);
    for name in changed {
        if let Some(key) = list.presented(name).filter(|key| trust.key(name) != Some(*key)) {
            warn!(
                target: "agent",
                "The host key of {name} has changed. If the host was reinstalled, run this on one host: fyrd keys \
                 trust {}",
                key.fingerprint()
            );
        }
    }
}
