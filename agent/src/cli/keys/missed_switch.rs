//! `keys use` on a host that has missed the end of a rotation. The host has the cluster's new key, but still
//! encrypts with an old one that the other members have removed.

use fyrd_keys::Key;

use super::agent_state::read_stat;
use super::messages::USE_MESSAGES;
use super::survey::Survey;
use super::{lockout_warnings, request};
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::{Client, KeyOperation};
use crate::rpc::stats;

/// Makes the key primary and rejoins the cluster, if this host is in a minority and `key_argument` names the
/// key that the agent has seen other members use. Otherwise changes nothing and returns false. This skips the
/// usual lockout checks, which would fail because those members cannot answer before the switch.
pub(super) async fn switch_if_rotation_missed(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    key_argument: &str,
) -> Result<bool, Failure> {
    let failed = rpc::failed(USE_MESSAGES.failure);
    let fingerprint = Key::parse(key_argument).map_or_else(
        |_| key_argument.to_ascii_lowercase(),
        |key| key.fingerprint().to_string(),
    );
    if read_stat(client, stats::MISSED_KEY).await.map_err(&failed)? != Some(fingerprint) {
        return Ok(false);
    }

    let member = read_stat(client, stats::MISSED_KEY_AT).await.map_err(&failed)?;
    let survey = request::list_member_keys(terminal, client)
        .await
        .map_err(&failed)?;
    let key = survey
        .resolve_key(key_argument)
        .map_err(rpc::failed(USE_MESSAGES.failure))?;
    // If this host reaches a majority, the other member may be the one that missed a change. Then the usual
    // lockout checks must apply.
    if !is_minority(&survey) {
        return Ok(false);
    }

    let silent = lockout_warnings::find_silent_members(terminal, client, &survey).await;
    if !(silent.is_empty() && survey.failed_or_leaving.is_empty()) {
        lockout_warnings::warn_of_missing_members(terminal, &survey, &silent);
        terminal.help(
            "This host seems to have missed a rotation, so it switches without them. Any of them that \
             lacks this key will be locked out.\n",
        );
    }

    // Other hosts that missed the rotation may lack the key and refuse it. This host switches regardless, so
    // join before returning the error.
    let switched =
        request::run_on_all_members(terminal, client, KeyOperation::Use(key.to_text()), &USE_MESSAGES).await;
    // Ignore a failed join: the agent reconnects by itself, only later.
    let _ = client.join(member.into_iter().collect(), false).await;
    switched?;

    terminal.line(format!("==> {}", USE_MESSAGES.success));
    terminal.help(
        "This host still accepts the old key. Once it has rejoined, find that key's fingerprint with \
         'fyrd keys list', and run 'fyrd keys remove OLD_FINGERPRINT'.\n",
    );
    Ok(true)
}

/// True if only this host, or fewer than half of the members, answered the survey. Member statuses are not
/// reliable here: a host that was suspended still lists the others as alive.
fn is_minority(survey: &Survey) -> bool {
    let reached = usize::try_from(survey.response_count).unwrap_or_default();
    reached <= 1 || 2 * reached < survey.alive.len() + survey.failed_or_leaving.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host that gets only its own answer is always in a minority.
    #[test]
    fn host_is_in_a_minority_if_fewer_than_half_the_members_answer() {
        for row @ (answered, alive, absent, expected) in [
            (1, 1, 0, true),
            (1, 1, 1, true),
            (2, 2, 3, true),
            (2, 5, 0, true),
            (2, 2, 2, false),
            (3, 3, 2, false),
        ] {
            let survey = Survey {
                response_count: answered,
                alive: (0..alive).map(|n| format!("up{n}")).collect(),
                failed_or_leaving: (0..absent)
                    .map(|n| (format!("down{n}"), "failed".to_owned()))
                    .collect(),
                ..Survey::default()
            };
            assert_eq!(is_minority(&survey), expected, "{row:?}");
        }
    }
}
