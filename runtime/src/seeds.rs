//! Resolves seed names, and joins the cluster through them (docs/internals/protocol.md#a14-joining).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use fyrd_core::envelope::Mismatch;
use fyrd_core::node::{Input, Node};
use fyrd_core::serf::dial::{OTHER_KEY_ADVICE, join_errors, list_errors};
use fyrd_core::serf::keyring::MissedPrimaryKeyChange;
use fyrd_core::serf::{Answer, Command, JoinTarget, LookedUp};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{info, warn};

use crate::address;
use crate::blocking;
use crate::driver::{Handle, LinkScope, Stopped};
use crate::go;
use crate::panics::{isolate, supervise};
use crate::problem::Problem;

/// The timeout for resolving a name. The system's resolver asks its second server after 5 s and its third after 10 s.
/// For a short name, it asks all of them again with each search domain.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for further lookups, so that their addresses are joined in one batch.
const LOOKUP_BATCH_WINDOW: Duration = Duration::from_millis(200);

/// The result of a join.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Joined {
    /// The number of addresses that answered.
    pub contacted: usize,
    /// The errors of the addresses that did not answer.
    pub failed: Vec<String>,
}

/// The reason why no member was joined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The agent has stopped, or is stopping.
    #[error("Serf can't Join after Leave or Shutdown")]
    Stopped,
    /// The node has refused the join.
    #[error("{0}")]
    Refused(String),
    /// No address answered. The list has an error for each address.
    #[error("{}", list_errors(.0))]
    Unreachable(Vec<String>),
    /// Like [`JoinError::Unreachable`], but one of the addresses uses a different key.
    #[error("{}", list_errors(.errors))]
    OtherKey {
        /// An error for each address.
        errors: Vec<String>,
        /// Set if this node has that key, but not as its primary key.
        missed: Option<MissedPrimaryKeyChange>,
    },
}

impl From<JoinError> for Problem {
    fn from(error: JoinError) -> Problem {
        let problem = Problem::from(error.to_string());
        let JoinError::OtherKey { missed, .. } = error else {
            return problem;
        };
        match missed {
            Some(missed) => problem.with_advice(missed.to_string()),
            None => problem.with_advice(OTHER_KEY_ADVICE),
        }
    }
}

/// Resolves seed names, and joins the cluster through them. Lookups run concurrently, so that a slow one does not
/// delay the others.
#[derive(Clone, Debug)]
pub struct SeedJoiner {
    /// The node that joins.
    pub driver: Handle,
    /// The port for seeds without one.
    pub port: u16,
    /// The network link to which link-local addresses of members belong.
    pub link_scope: LinkScope,
    /// Finds the addresses of a configured seed. Such a seed may also name a program that prints addresses.
    pub resolve_seed: Resolve,
}

/// A function that resolves a seed to all its addresses. The second argument is the default port.
pub type Resolve = fn(Arc<str>, u16) -> Targets;

/// Makes the command for a join from its targets and `ignore_old`.
type JoinCommand = fn(Vec<JoinTarget>, bool) -> Command;

/// A future that returns the addresses of a seed.
pub type Targets = Pin<Box<dyn Future<Output = Result<Vec<JoinTarget>, Problem>> + Send>>;

impl SeedJoiner {
    /// Joins the cluster through members of the form `[NAME/]HOST[:PORT]`. If a host has several addresses, all are
    /// contacted. With `replay`, the node also gets events from before the join.
    ///
    /// # Errors
    /// If no address answers. The error has a message for each address.
    pub async fn join(&self, names: &[String], replay: bool) -> Result<Joined, JoinError> {
        let command = |targets, ignore_old| Command::Join { targets, ignore_old };
        self.join_and_log(names, replay, resolve_name, command).await
    }

    /// Like [`SeedJoiner::join`], but for seeds from the configuration.
    ///
    /// # Errors
    /// Like [`SeedJoiner::join`].
    pub async fn join_seeds(&self, names: &[String], replay: bool) -> Result<Joined, JoinError> {
        let command = |targets, ignore_old| Command::JoinSeeds { targets, ignore_old };
        self.join_and_log(names, replay, self.resolve_seed, command).await
    }

    async fn join_and_log(
        &self,
        names: &[String],
        replay: bool,
        resolve: Resolve,
        command: JoinCommand,
    ) -> Result<Joined, JoinError> {
        info!(target: "agent", "joining: [{}] replay: {replay}", names.join(" "));
        let result = self.resolve_and_join(names, replay, resolve, command).await;
        match &result {
            Ok(Joined { contacted: 0, .. }) => {}
            Ok(Joined { contacted, failed }) => {
                info!(target: "agent", "joined: {contacted} nodes");
                if !failed.is_empty() {
                    warn!(target: "agent", "error joining others: {}", list_errors(failed));
                }
            }
            Err(reason) => warn!(target: "agent", "error joining: {reason}"),
        }
        result
    }

    async fn resolve_and_join(
        &self,
        names: &[String],
        replay: bool,
        resolve: Resolve,
        command: JoinCommand,
    ) -> Result<Joined, JoinError> {
        let mut lookups = JoinSet::new();
        for (index, name) in names.iter().enumerate() {
            let look_up = self.clone().look_up(name.as_str().into(), resolve);
            lookups.spawn(supervise(
                "the seed resolver",
                async move { (index, look_up.await) },
            ));
        }

        let mut found = Vec::new();
        let _ = timeout(LOOKUP_BATCH_WINDOW, async {
            while let Some(next) = lookups.join_next().await {
                found.extend(next);
            }
        })
        .await;

        let mut joins = JoinSet::new();
        joins.spawn(isolate(
            "a join",
            join_addresses(self.driver.clone(), resolved_targets(&found), replay, command),
        ));
        let mut contacted = 0;
        let mut failures = Vec::new();
        let mut refusal = None;

        loop {
            tokio::select! {
                Some(next) = lookups.join_next() => {
                    let next = Vec::from_iter(next);
                    let join = join_addresses(self.driver.clone(), resolved_targets(&next), replay, command);
                    joins.spawn(isolate("a join", join));
                    found.extend(next);
                }
                Some(joined) = joins.join_next() => match joined {
                    Ok(Ok(Ok((number, errors)))) => {
                        contacted += number;
                        failures.extend(errors);
                    }
                    Ok(Ok(Err(error))) => refusal = Some(error),
                    Ok(Err(panicked)) => refusal = Some(JoinError::Refused(panicked.to_string())),
                    Err(_) => refusal = Some(JoinError::Stopped),
                },
                else => break,
            }
        }

        found.sort_unstable_by_key(|(index, _)| *index);
        let looked_up: Vec<LookedUp> = found.into_iter().map(|(_, found)| found).collect();
        let failed = join_errors(&looked_up, &failures);
        match refusal {
            _ if contacted > 0 => Ok(Joined { contacted, failed }),
            Some(refusal) => Err(refusal),
            None if failed.is_empty() => Ok(Joined::default()),
            None if self.has_met_other_key(&failures).await => Err(JoinError::OtherKey {
                errors: failed,
                missed: self.missed_key_change(&failures).await,
            }),
            None => Err(JoinError::Unreachable(failed)),
        }
    }

    /// True if the node is alone, and has found a different key at one of these addresses.
    async fn has_met_other_key(&self, failures: &[(SocketAddr, String)]) -> bool {
        let Ok(Some(refusal)) = self.driver.read(Node::mismatch).await else {
            return false;
        };
        refusal.mismatch == Mismatch::OtherKey
            && failures.iter().any(|(addr, _)| addr.to_string() == *refusal.name)
    }

    /// The evidence that this node has missed a key change, if it comes from one of these addresses.
    async fn missed_key_change(&self, failures: &[(SocketAddr, String)]) -> Option<MissedPrimaryKeyChange> {
        let missed = self.driver.read(Node::missed_primary_key_change).await.ok()?;
        missed.filter(|missed| failures.iter().any(|(addr, _)| *addr == missed.member))
    }

    /// Serves the node's requests to resolve seeds. Once some names are resolved, it replies without waiting for slow
    /// lookups, whose results go into the next reply.
    pub(crate) async fn serve_name_lookups(self, mut requests: mpsc::Receiver<Vec<Arc<str>>>) {
        let mut lookups = JoinSet::new();
        let mut pending = BTreeSet::new();
        let mut resolved = BTreeMap::new();
        while let Some(names) = requests.recv().await {
            for name in &names {
                if !resolved.contains_key(name) && pending.insert(Arc::clone(name)) {
                    lookups.spawn(supervise(
                        "the seed resolver",
                        self.clone().look_up(Arc::clone(name), self.resolve_seed),
                    ));
                }
            }

            let mut deadline = None;
            while names.iter().any(|name| pending.contains(name)) {
                let next = match deadline {
                    Some(deadline) => timeout_at(deadline, lookups.join_next()).await,
                    None => Ok(lookups.join_next().await),
                };
                let Ok(Some(next)) = next else { break };
                if let Ok(LookedUp { name, found }) = next {
                    if found.is_ok() {
                        deadline.get_or_insert_with(|| Instant::now() + LOOKUP_BATCH_WINDOW);
                    }
                    pending.remove(&name);
                    resolved.insert(name, found);
                }
            }

            let still_pending = |name: &str| Err(format!("lookup {name}: still in progress"));
            let looked_up = names.into_iter().map(|name| LookedUp {
                found: resolved
                    .get(&name)
                    .cloned()
                    .unwrap_or_else(|| still_pending(&name)),
                name,
            });
            let looked_up = looked_up.collect();
            resolved.clear();
            if self.driver.send_input(Input::LookedUp(looked_up)).await.is_err() {
                return;
            }
        }
    }

    async fn look_up(self, name: Arc<str>, resolve: Resolve) -> LookedUp {
        let found = isolate("a name lookup", resolve(Arc::clone(&name), self.port)).await;
        let mut found = found.unwrap_or_else(|panicked| Err(panicked.into()));
        for target in found.iter_mut().flatten() {
            target.addr = self.link_scope.strip_scope(target.addr);
        }
        // The core only needs the error message.
        let found = found.map_err(|problem| problem.to_string());
        LookedUp { name, found }
    }
}

/// Finds the addresses of a seed that is a host name or an address, and not a program.
pub fn resolve_name(name: Arc<str>, port: u16) -> Targets {
    Box::pin(async move { resolve(&name, port).await })
}

fn resolved_targets(found: &[(usize, LookedUp)]) -> Vec<JoinTarget> {
    let found = found.iter().filter_map(|(_, seed)| seed.found.as_ref().ok());
    found.flatten().cloned().collect()
}

/// Joins the cluster through these addresses. Returns the number of addresses that answered, and the errors of the
/// remaining ones.
async fn join_addresses(
    driver: Handle,
    targets: Vec<JoinTarget>,
    replay: bool,
    command: JoinCommand,
) -> Result<(usize, Vec<(SocketAddr, String)>), JoinError> {
    if targets.is_empty() {
        return Ok((0, Vec::new()));
    }

    match driver.command(command(targets, !replay)).await {
        Err(Stopped) => Err(JoinError::Stopped),
        Ok(Answer::Joined { contacted, errors }) => Ok((contacted, errors)),
        Ok(Answer::Failed(reason)) => Err(JoinError::Refused(reason)),
        Ok(Answer::Done | Answer::Keys(_) | Answer::QueryStarted { .. }) => Ok((0, Vec::new())),
    }
}

/// Splits `[NAME/]HOST[:PORT]` into its parts.
pub fn split(text: &str, default_port: u16) -> Result<(Option<String>, String, u16), Problem> {
    let (name, host) = match text.split_once('/') {
        Some(("", _)) => return Err("empty node name provided".into()),
        Some((name, host)) => (Some(name.to_string()), host),
        None => (None, text),
    };
    let (host, port) = address::split(host, Some(default_port))?;
    if host.is_empty() {
        return Err("missing host, as in 10.1.2.3:7946".into());
    }
    Ok((name, host, port))
}

/// Resolves `[NAME/]HOST[:PORT]` to all its addresses.
pub async fn resolve(text: &str, default_port: u16) -> Result<Vec<JoinTarget>, Problem> {
    let (name, host, port) = split(text, default_port)?;
    let targets = |addrs: &mut dyn Iterator<Item = SocketAddr>| -> Vec<JoinTarget> {
        addrs
            .map(|addr| JoinTarget {
                name: name.clone(),
                addr,
            })
            .collect()
    };

    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(targets(&mut std::iter::once(SocketAddr::new(ip, port))));
    }
    if host.contains('%') {
        // Addresses with a zone need no lookup.
        return Ok(targets(&mut std::iter::once(address::parse(
            &format!("[{host}]:{port}"),
            None,
        )?)));
    }

    let found = timeout(LOOKUP_TIMEOUT, blocking::lookup_host((host.clone(), port)))
        .await
        .map_err(|_| format!("lookup {host}: timed out after {LOOKUP_TIMEOUT:?}"))?
        .map_err(|e| go::lookup_error(&host, &e))?;
    let mut addrs: Vec<SocketAddr> = Vec::new();
    for addr in found {
        if !addrs.contains(&addr) {
            addrs.push(addr);
        }
    }

    if addrs.is_empty() {
        Err(format!("lookup {host}: no such host").into())
    } else {
        Ok(targets(&mut addrs.into_iter()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a lookup, and returns its addresses as strings.
    fn run_lookup(
        look_up: impl Future<Output = Result<Vec<JoinTarget>, Problem>>,
    ) -> Result<Vec<String>, Problem> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let show = |t: &JoinTarget| {
            let name = t.name.as_deref().map_or(String::new(), |name| format!("{name}/"));
            format!("{name}{}", t.addr)
        };
        Ok(runtime.block_on(look_up)?.iter().map(show).collect())
    }

    #[test]
    fn seeds_parse_with_optional_node_name_port_brackets_and_ipv6_zone() {
        #[rustfmt::skip]
        let table = [
            ("127.0.0.1", Ok("127.0.0.1:7000")), ("127.0.0.1:5", Ok("127.0.0.1:5")), ("::1", Ok("[::1]:7000")),
            ("[::1]", Ok("[::1]:7000")), ("[::1]:5", Ok("[::1]:5")), ("n1/127.0.0.1:5", Ok("n1/127.0.0.1:5")),
            ("n1/::1", Ok("n1/[::1]:7000")), ("fe80::1%3", Ok("[fe80::1%3]:7000")),
            ("/127.0.0.1", Err("empty node name provided")),
            ("n1/", Err("missing host, as in 10.1.2.3:7946")),
            ("", Err("missing host, as in 10.1.2.3:7946")),
            ("127.0.0.1:x", Err("address tcp/x: unknown port")),
            ("a:b:c", Err("address a:b:c: too many colons in address")),
        ];

        for (text, expected) in table {
            let expected = expected.map(|one| vec![one.to_string()]).map_err(Problem::from);
            assert_eq!(run_lookup(resolve(text, 7000)), expected, "{text}");
        }
    }
}
