//! `keys use` on a host that has missed the end of a rotation. It has the cluster's key, but encrypts with a removed one.

use fyrd_keys::Key;

use super::progress::stat;
use super::survey::Survey;
use super::{USE, perform};
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::{Client, KeyOperation};
use crate::rpc::stats;

/// Switches to the key and joins the cluster, if `word` names the key that the agent has seen its members use. Returns
/// false if it does not. The usual checks would fail, because those members cannot answer before the switch.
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
    let survey = Survey::take(client, KeyOperation::List).await.map_err(&failed)?;
    let key = survey.find(word).map_err(rpc::failed(USE.failure))?;
    // In a cluster that works, it is the other member that has missed a change, and no live member must be locked out.
    let is_minority = survey.alive.len() <= survey.absent.len().max(1);
    if !is_minority && survey.holders(&key) < survey.answered {
        return Ok(false);
    }
    // Other hosts that have missed the rotation may be members, and refuse the key. This one switches all the same.
    let switched = perform(terminal, client, KeyOperation::Use(key.to_text()), &USE).await;
    // If this fails, the agent finds the members as well, but later.
    let _ = client.join(member.into_iter().collect(), false).await;
    switched?;
    terminal.line(format!("==> {}", USE.success));
    terminal.help(
        "This host still accepts the old key. Once it has rejoined, remove that with 'fyrd keys remove'.\n",
    );
    Ok(true)
}
