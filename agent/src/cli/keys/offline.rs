//! `keys rotate -offline=DURATION`: rotates without the members that have failed, and lets them return.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use super::hosts::{print_tokens, state};
use super::names::some;
use super::progress;
use crate::cli::flags::Flags;
use crate::cli::{Failure, Terminal, table};
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::types::{HostReport, HostsRequest, RotateAction};

/// The number of former members that are named, the last seen first.
const FORMER_MEMBERS: usize = 50;

/// The error if the agent has no host key.
pub(super) const NO_KEYRING_FILE: &str = "-offline needs host keys, and this agent has no keyring_file or cannot \
    write to that file's directory. Rotate without -offline: first start the failed members, or remove them with \
    'fyrd force-leave NAME' and configure the new key on them later";

/// Reads the flag.
pub(super) fn duration(flags: &Flags) -> Result<Option<Duration>, Failure> {
    let nanos = flags
        .duration("offline")
        .map(|duration| u64::try_from(duration.nanos));
    let nanos = nanos
        .transpose()
        .map_err(|_| Failure::Usage(Some("-offline cannot be negative.")))?;
    Ok(nanos.map(Duration::from_nanos))
}

/// Warns on stderr if a rotation without `-offline` would cancel grants.
pub(super) async fn warn_of_grants(terminal: &mut Terminal<'_>, client: &mut Client) {
    // The next request of the rotation reports an error, if there is one.
    let grants = progress::report(client, RotateAction::Grants)
        .await
        .unwrap_or_default();
    let names: Vec<String> = grants
        .granted
        .iter()
        .map(|name| word(name).into_owned())
        .collect();
    if !names.is_empty() {
        terminal.help(&format!(
            "Warning: the new key cancels the pending grants of {}. To return, each will need a token from 'fyrd \
             keys token NAME'.\n",
            some(&names, " and ")
        ));
    }
}

/// Names the hosts that have left or were reaped from the member list, because they get no grant.
fn tell_former<'h>(terminal: &mut Terminal<'_>, hosts: impl Iterator<Item = &'h HostReport>) {
    let mut former: Vec<&HostReport> = hosts.filter(|host| state(host) == "trusted").collect();
    former.sort_by_key(|host| Reverse(&host.last_seen));
    let names: Vec<_> = former
        .iter()
        .take(FORMER_MEMBERS)
        .map(|host| word(&host.name))
        .collect();
    if names.is_empty() {
        return;
    }
    terminal.help(&format!(
        "Hosts that have left or are no longer members do not return by themselves. After the rotation, this prints \
         their tokens:\n    fyrd keys token {}\n",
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
pub(super) struct Offline {
    pub failed: BTreeSet<String>,
    /// Those of them that can get a token.
    known: Vec<String>,
    /// True if one of those can fetch its token.
    any_returns: bool,
    /// The time for which they can fetch it; `None` without the flag.
    duration: Option<Duration>,
}

impl Offline {
    /// Finds and lists the failed members, if the flag is set.
    pub async fn list(
        terminal: &mut Terminal<'_>,
        client: &mut Client,
        duration: Option<Duration>,
    ) -> Result<Offline, ClientError> {
        let mut offline = Offline::default();
        if duration.is_none() {
            return Ok(offline);
        }
        let members = client.counted_members(Default::default()).await?;
        let failed = members.all().filter(|member| member.status == "failed");
        offline.failed = failed.map(|member| member.name.clone()).collect();
        let hosts = client.hosts(HostsRequest::default()).await?.hosts;
        let grants = progress::report(client, RotateAction::Grants).await?;
        let mut rows = Vec::new();
        for name in &offline.failed {
            let host = hosts.iter().find(|host| host.name == *name);
            let fate = match host {
                Some(host) if state(host) == "trusted" => {
                    offline.known.push(name.clone());
                    offline.any_returns |= !grants.behind.contains(name);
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
            rows.push(vec!["offline:".to_owned(), name.clone(), fate]);
        }
        if !rows.is_empty() {
            terminal.line(table::cells(&rows));
        }
        let present = members.all().filter(|member| member.status != "left");
        let present: BTreeSet<&String> = present
            .map(|member| &member.name)
            .chain(&grants.granted)
            .collect();
        tell_former(
            terminal,
            hosts.iter().filter(|host| !present.contains(&host.name)),
        );
        Ok(Offline { duration, ..offline })
    }

    /// Prints the tokens, and lets the hosts fetch them. Call this when all members use the new key, and still have the
    /// old one.
    pub async fn provide(&self, terminal: &mut Terminal<'_>, client: &mut Client) -> Result<(), ClientError> {
        let Some(duration) = self.duration else {
            return Ok(());
        };
        let request = HostsRequest {
            tokens: self.known.clone(),
            grant: Some(duration.as_secs()),
            ..HostsRequest::default()
        };
        let tokens = client.hosts(request).await?.tokens;
        if self.any_returns && duration.as_secs() > 0 {
            terminal.line(
                "==> Offline hosts that return in time fetch the new key automatically. Hosts that return \
                 later, have missed an earlier key change, or run an older Fyrd, need a token.",
            );
        }
        print_tokens(terminal, &tokens);
        Ok(())
    }
}
