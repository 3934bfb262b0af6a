//! `keys use` on a host that has missed the end of a rotation. It has the cluster's key, but encrypts with a removed one.

use fyrd_keys::Key;

use super::progress::stat;
use super::survey::Survey;
use super::{USE, missed, request};
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::{Client, KeyOperation};
use crate::rpc::stats;

/// Switches to the key and joins the cluster, if `word` names the key that the agent has seen its members use, and this
/// host is in a minority. Otherwise returns false. The usual checks would fail, because those members cannot answer
/// before the switch.
pub(super) async fn with_key(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    word: &str,
) -> Result<bool, Failure> {
    let failed = rpc::failed(USE.failure);
    let fingerprint =
        Key::parse(word).map_or_else(|_| word.to_ascii_lowercase(), |key| key.fingerprint().to_string());
    if stat(client, stats::MISSED_KEY).await.map_err(&failed)? != Some(fingerprint) {
        return Ok(false);
    }
    let member = stat(client, stats::MISSED_KEY_AT).await.map_err(&failed)?;
    let survey = request::survey(terminal, client).await.map_err(&failed)?;
    let key = survey.find(word).map_err(rpc::failed(USE.failure))?;
    // Otherwise it may be the other member that has missed a change, and the usual checks protect the absent ones.
    if !is_minority(&survey) {
        return Ok(false);
    }
    let silent = missed::find_silent(terminal, client, &survey).await;
    if !(silent.is_empty() && survey.absent.is_empty()) {
        missed::tell_missing(terminal, &survey, &silent);
        terminal.help(
            "This host seems to have missed a rotation, so it switches without them. Any of them that lacks this \
             key will be locked out.\n",
        );
    }
    // Other hosts that have missed the rotation may be members, and refuse the key. This one switches all the same.
    let switched = request::perform(terminal, client, KeyOperation::Use(key.to_text()), &USE).await;
    // If this fails, the agent finds the members as well, but later.
    let _ = client.join(member.into_iter().collect(), false).await;
    switched?;
    terminal.line(format!("==> {}", USE.success));
    terminal.help(
        "This host still accepts the old key. Once it has rejoined, remove that with 'fyrd keys remove'.\n",
    );
    Ok(true)
}

/// True if this host reaches only itself, or fewer than half of the members. Answers count, not statuses: a host that
/// was suspended still lists the others as alive.
fn is_minority(survey: &Survey) -> bool {
    let reached = usize::try_from(survey.answered).unwrap_or_default();
    reached <= 1 || 2 * reached < survey.alive.len() + survey.absent.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minority_is_one_host_or_fewer_than_half() {
        for row @ (answered, alive, absent, expected) in [
            (1, 1, 0, true),
            (1, 1, 1, true),
            (2, 2, 3, true),
            (2, 5, 0, true),
            (2, 2, 2, false),
            (3, 3, 2, false),
        ] {
            let survey = Survey {
                answered,
                alive: (0..alive).map(|n| format!("up{n}")).collect(),
                absent: (0..absent)
                    .map(|n| (format!("down{n}"), "failed".to_owned()))
                    .collect(),
                ..Survey::default()
            };
            assert_eq!(is_minority(&survey), expected, "{row:?}");
        }
    }
}
