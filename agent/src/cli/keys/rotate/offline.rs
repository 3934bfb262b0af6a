//! `keys rotate -offline=DURATION`: rotates without waiting for failed members. Each of them gets a recovery
//! token with the new key, and a grant: permission to fetch that token automatically within the duration.
//!
//! A token is encrypted for its recipient's public *host key*, so only hosts whose host key is trusted get
//! one.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::cli::flags::Flags;
use crate::cli::keys::agent_state;
use crate::cli::keys::hosts::print_tokens;
use crate::cli::keys::names::join_names;
use crate::cli::output::table;
use crate::cli::{Failure, Terminal};
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::types::{HostReport, HostsRequest, RotateAction};

/// The maximum number of former members that the warning lists. The most recently seen ones come first.
const MAX_FORMER_MEMBERS_SHOWN: usize = 50;

/// The error if the agent has no host key.
pub const NO_HOST_KEYS_ERROR: &str = "-offline needs host keys, and this agent has neither a snapshot nor a \
    keyring_file, or cannot write its host key there. Rotate without -offline: first start the failed members, or remove them with \
    'fyrd force-leave NAME' and bring them back later with 'fyrd keys recover'";

/// Reads the value of `-offline`; `None` if the flag is not given.
pub fn duration_from_flags(flags: &Flags) -> Result<Option<Duration>, Failure> {
    let nanos = flags
        .duration("offline")
        .map(|duration| u64::try_from(duration.nanos));
    let nanos = nanos
        .transpose()
        .map_err(|_| Failure::Usage(Some("-offline cannot be negative.")))?;
    Ok(nanos.map(Duration::from_nanos))
}

/// Warns on stderr if offline hosts are still waiting to fetch the key of an earlier rotation. A rotation
/// without `-offline` cancels their grants.
pub async fn warn_if_offline_hosts_await_key(terminal: &mut Terminal<'_>, client: &mut Client) {
    // The next request of the rotation reports an error, if there is one.
    let grants = agent_state::query_rotation_state(client, RotateAction::Grants)
        .await
        .unwrap_or_default();
    let names: Vec<String> = grants
        .granted
        .iter()
        .map(|name| word(name).into_owned())
        .collect();
    if !names.is_empty() {
        terminal.help(&format!(
            "Warning: the new key cancels the pending grants of {}. To return, each will need a token \
             from 'fyrd keys token NAME'.\n",
            join_names(&names, " and ")
        ));
    }
}

/// Warns about the trusted hosts that have left or were reaped, because they cannot fetch the new key.
fn warn_of_former_members<'h>(terminal: &mut Terminal<'_>, hosts: impl Iterator<Item = &'h HostReport>) {
    let mut former: Vec<&HostReport> = hosts.filter(|host| host.state == "trusted").collect();
    former.sort_by_key(|host| Reverse(&host.last_seen));
    let names: Vec<_> = former
        .iter()
        .take(MAX_FORMER_MEMBERS_SHOWN)
        .map(|host| word(&host.name))
        .collect();
    if names.is_empty() {
        return;
    }

    terminal.help(&format!(
        "Hosts that have left or are no longer members do not return by themselves. After the rotation, \
         this prints their tokens:\n    fyrd keys token {}\n",
        names.join(" ")
    ));
    if former.len() > names.len() {
        terminal.help(&format!(
            "'fyrd keys hosts' lists {} more.\n",
            former.len() - names.len()
        ));
    }
}

/// The members that a rotation does not wait for.
#[derive(Debug, Default)]
pub struct OfflineMembers {
    pub failed: BTreeSet<String>,
    /// The failed members whose host key is trusted, so that a recovery token can be encrypted for them.
    token_recipients: Vec<String>,
    /// True if at least one recipient can fetch its token automatically: it has missed no earlier key change.
    can_any_fetch_token: bool,
    /// How long the recipients may fetch their tokens; `None` if `-offline` is not given.
    token_fetch_window: Option<Duration>,
}

impl OfflineMembers {
    /// Finds the failed members, and prints how each will get the new key. Finds none if `duration` is
    /// `None`.
    pub async fn find_and_print(
        terminal: &mut Terminal<'_>,
        client: &mut Client,
        duration: Option<Duration>,
    ) -> Result<OfflineMembers, ClientError> {
        let mut offline = OfflineMembers::default();
        if duration.is_none() {
            return Ok(offline);
        }

        let members = client.counted_members(Default::default()).await?;
        let failed = members.all().filter(|member| member.status == "failed");
        offline.failed = failed.map(|member| member.name.clone()).collect();
        let hosts = client.hosts(HostsRequest::default()).await?.hosts;
        let grants = agent_state::query_rotation_state(client, RotateAction::Grants).await?;

        let mut rows = Vec::new();
        for name in &offline.failed {
            let host = hosts.iter().find(|host| host.name == *name);
            let delivery = match host {
                Some(host) if host.state == "trusted" => {
                    offline.token_recipients.push(name.clone());
                    offline.can_any_fetch_token |= !grants.behind.contains(name);
                    let remark = if grants.behind.contains(name) {
                        "needs its recovery token: it has missed an earlier key change, and cannot fetch it"
                    } else {
                        "gets a recovery token"
                    };
                    remark.to_owned()
                }
                Some(host) => format!("needs the new key by hand: {}", host.remark),
                None => "needs the new key by hand: its host key is not known here".to_owned(),
            };
            rows.push(vec!["offline:".to_owned(), name.clone(), delivery]);
        }
        if !rows.is_empty() {
            terminal.line(table::cells(&rows));
        }

        let present = members.all().filter(|member| member.status != "left");
        let present: BTreeSet<&String> = present
            .map(|member| &member.name)
            .chain(&grants.granted)
            .collect();
        warn_of_former_members(
            terminal,
            hosts.iter().filter(|host| !present.contains(&host.name)),
        );
        Ok(OfflineMembers {
            token_fetch_window: duration,
            ..offline
        })
    }

    /// Creates and prints the recovery tokens, and allows the hosts to fetch them. Call this when all live
    /// members use the new key and still have the old one.
    pub async fn issue_tokens(
        &self,
        terminal: &mut Terminal<'_>,
        client: &mut Client,
    ) -> Result<(), ClientError> {
        let Some(duration) = self.token_fetch_window else {
            return Ok(());
        };

        let request = HostsRequest {
            tokens: self.token_recipients.clone(),
            grant: Some(duration.as_secs()),
            ..HostsRequest::default()
        };
        let tokens = client.hosts(request).await?.tokens;

        if self.can_any_fetch_token && duration.as_secs() > 0 {
            terminal.line(
                "==> Offline hosts that return in time fetch the new key automatically. Hosts that return \
                 later, or have missed an earlier key change, need a token.",
            );
        }
        print_tokens(terminal, &tokens);
        Ok(())
    }
}
