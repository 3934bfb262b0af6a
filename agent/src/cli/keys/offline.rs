//! `keys rotate -offline=DURATION`: rotates without the members that have failed, and lets them return.

use std::collections::BTreeSet;
use std::time::Duration;

use super::hosts::{print_tokens, state};
use crate::cli::flags::Flags;
use crate::cli::{Failure, Terminal, table};
use crate::rpc::client::{Client, ClientError};
use crate::rpc::types::HostsRequest;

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

/// The members that a rotation does not wait for.
#[derive(Debug, Default)]
pub(super) struct Offline {
    pub failed: BTreeSet<String>,
    /// Those of them that can get a token.
    known: Vec<String>,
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
        let mut rows = Vec::new();
        for name in &offline.failed {
            let host = hosts.iter().find(|host| host.name == *name);
            let fate = match host {
                Some(host) if state(host) == "trusted" => {
                    offline.known.push(name.clone());
                    "gets a recovery token".to_owned()
                }
                Some(host) => format!("needs the new key by hand: {}", host.remark),
                None => "needs the new key by hand: its host key is not known here".to_owned(),
            };
            rows.push(vec!["offline:".to_owned(), name.clone(), fate]);
        }
        if !rows.is_empty() {
            terminal.line(table::cells(&rows));
        }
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
        if !tokens.is_empty() && duration.as_secs() > 0 {
            terminal.line(
                "==> Offline hosts that return in time fetch the new key automatically. Hosts that return \
                 later, or run an older Fyrd, need a token.",
            );
        }
        print_tokens(terminal, &tokens);
        Ok(())
    }
}
