//! `owner`: names the owner of a job that only one of many hosts should do.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::Command;

use super::{FAILED, Failure, Terminal, flags, report_result, rpc};
use crate::go::printable;
use crate::rpc::client::Client;
use crate::rpc::stats;
use crate::rpc::types::MembersFilteredRequest;
use fyrd_runtime::members::owner::{Candidate, Quorum, owner};

/// The exit code if the owner is unknown.
const OWNER_UNKNOWN: u8 = 2;

pub(super) fn define() -> Command {
    Command::new("owner")
        .about("Pick one member to run a job")
        .long_about(
            "Print the member that owns a key, such as the name of a cron job that should run on only one \
             host. All hosts with the same member list pick the same owner. This is not a lock: after a \
             failure or during a network partition, there can briefly be two owners, or none.\n\n\
             The exit code is 2 after a usage error, or if the owner cannot be determined: the agent does \
             not answer, is isolated or has not reached a seed yet; no candidate is alive; or there is no \
             quorum. The reason is printed to stderr.\n\n\
             An agent that restarts with live members in its snapshot names no owner until it reaches \
             another member. If they are all gone for good, remove its retry_join seeds and restart it. Then run \
             'fyrd join' with its own bind address, and wait up to a minute. Do not do that during a network \
             outage, because jobs would then have two owners.",
        )
        .after_help(
            "# In the crontab of every host: run the backup on only one of them\n\
             fyrd owner -self backup && /usr/local/bin/backup",
        )
        .override_usage("owner [options] key")
        .args([
            flags::boolean(
                "self",
                "Print nothing. Exit with 0 if this host is the owner, and with 1 if another host is.",
            ),
            flags::list(
                "tag",
                "<key>=<regexp>",
                "Consider only members whose tag matches. Can be repeated; all tags must match.",
            ),
            flags::string(
                "quorum",
                "half|majority",
                "Pick an owner only if at least half, or a majority, of the candidates are alive. Members \
                 that have left do not count.",
            ),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    // Errors go to stderr with their own exit code. Scripts compare stdout with a name, and must be able to tell an
    // error from "another host is the owner".
    match report_owner(terminal, words) {
        Err(Failure::Error(problem)) => {
            terminal.help(&format!("{problem}\n"));
            Err(Failure::Exit(OWNER_UNKNOWN))
        }
        Err(wrong @ (Failure::Usage(_) | Failure::Flags(_))) => {
            report_result(Err(wrong), define, words, terminal);
            Err(Failure::Exit(OWNER_UNKNOWN))
        }
        result => result,
    }
}

fn report_owner(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    let [key] = flags.words() else {
        return Err(Failure::Usage(Some("Exactly one key must be specified.")));
    };
    let key = rpc::utf8_argument(key)?;
    let quorum = flags.string("quorum").unwrap_or_default();
    let quorum = Quorum::parse(quorum)
        .ok_or_else(|| Failure::Error(format!("Error: -quorum={quorum}: must be half or majority").into()))?;
    let tags = rpc::key_values(&flags.list("tag"))?;
    let asks_self = flags.is_set("self");

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let (owner, me) = find_owner(&mut client, &key, tags.clone(), quorum).await?;
        if !asks_self {
            terminal.line(printable::word(&owner));
            Ok(())
        } else if owner == me {
            Ok(())
        } else {
            Err(Failure::Exit(FAILED))
        }
    })
}

/// Returns the name of the owner, and the name of the agent's node.
async fn find_owner(
    client: &mut Client,
    key: &str,
    tags: BTreeMap<String, String>,
    quorum: Quorum,
) -> Result<(String, String), Failure> {
    let stats = client
        .stats()
        .await
        .map_err(rpc::failed("Error retrieving stats"))?;
    if let Some(warning) = stats::DOUBTS.get(&stats) {
        let warning = printable::word(warning);
        return Err(Failure::Error(
            format!("The owner is not known: {warning}").into(),
        ));
    }

    let filter = MembersFilteredRequest {
        tags,
        ..MembersFilteredRequest::default()
    };
    let members = client.counted_members(filter).await;
    let members = members.map_err(rpc::failed("Error retrieving members"))?;
    let candidates: Vec<Candidate<'_>> = members
        .all()
        .map(|member| Candidate {
            name: &member.name,
            status: &member.status,
            tags: &member.tags,
        })
        .collect();

    let owner = owner(key, &candidates, quorum).map_err(|reason| {
        let failed = members
            .inherited
            .iter()
            .filter(|member| member.status == "failed");
        let reason = reason.explain(failed.map(|member| member.name.as_str()));
        Failure::Error(format!("There is no owner: {reason}").into())
    })?;

    let own_name = stats::NAME.get(&stats).unwrap_or_default();
    Ok((owner.to_owned(), own_name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_usage_error_exits_with_the_owner_unknown_code() {
        for words in [
            &["-slef", "backup"][..],
            &["-self", "backup", "-tag=role=db"],
            &["-self"],
        ] {
            let (mut out, mut err) = (Vec::new(), Vec::new());
            let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
            let words: Vec<OsString> = words.iter().map(OsString::from).collect();
            assert_eq!(
                run(&mut terminal, &words),
                Err(Failure::Exit(OWNER_UNKNOWN)),
                "{words:?}"
            );
            assert!(
                String::from_utf8(out).unwrap().contains("Usage: fyrd owner"),
                "{words:?}"
            );
        }
    }
}
