//! The request `rotate` and its answer (docs/interfaces.md).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::answers::KeyResponse;

/// The body of `rotate`. Its keys are hidden from Debug.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RotateRequest {
    /// What to do before waiting for progress.
    pub action: RotateAction,
    /// For `exclude`: hosts that get the key although they are known only since `since`.
    pub admit: Vec<String>,
    /// For `exclude`: `aes256gcm` or `chacha20poly1305`; empty to keep the cipher.
    pub cipher: String,
    /// For `switch`: a key that all members have, and return to while one of them is missing; or empty.
    pub fallback: Zeroizing<String>,
    /// For `withdraw`: true to go on without members that are not alive. For a single step: true to skip its checks.
    pub force: bool,
    /// For `switch`, the new key. For `withdraw`, the fingerprint of a held-back key. For a single step, a key or a
    /// fingerprint.
    pub key: Zeroizing<String>,
    /// For `start`, members that need not be alive. For `exclude`, the hosts that get the key.
    pub members: Vec<String>,
    /// For `switch`: the keys to remove at the end.
    pub old: Vec<Zeroizing<String>>,
    /// For `start`: how long to wait for a member that has just left, in nanoseconds; 0 to use `timeout`.
    pub rejoin_wait: u64,
    /// For a single step: true for the checks of Serf's commands.
    pub serf_form: bool,
    /// For `exclude`: the day of the theft. Only hosts that were known before it get the key.
    pub since: String,
    /// For `start` and `use`: true to go on without the members that have left and stay off, which locks them out.
    pub skip_left: bool,
    /// For the actions that start a rotation: how long each stage waits for missing members, in nanoseconds. For a
    /// single step: how long it waits for members that have just left.
    pub timeout: u64,
    /// For `exclude`: the stolen hosts.
    pub without: Vec<String>,
}

impl fmt::Debug for RotateRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut request = f.debug_struct("RotateRequest");
        request.field("action", &self.action).finish_non_exhaustive()
    }
}

/// The action of a [`RotateRequest`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RotateAction {
    /// Start an ordinary rotation.
    Start,
    /// Start a rotation whose key only the chosen hosts learn.
    Exclude,
    /// Start to withdraw a held-back key.
    Withdraw,
    /// Start a single step that installs a key.
    Install,
    /// Start a single step that makes a key the primary.
    Use,
    /// Start a single step that removes a key.
    Remove,
    /// After `surveyed`: install the new key and make it the primary.
    Switch,
    /// After `switched`: remove the old keys.
    Finish,
    /// Only report the grants, which let offline hosts fetch a recovery token.
    Grants,
    /// Only ask the members about the state of their keyrings.
    Inspect,
    /// Only wait.
    #[default]
    Wait,
}

/// The answer to `rotate`. Its keys are hidden from Debug.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RotateResponse {
    /// After `grants`: the hosts that have missed a key change without a grant, so that no later grant brings them
    /// back.
    pub behind: BTreeSet<String>,
    /// After `inspect`: the members that have a host key and cannot save their keyring file. With `stopped`: those that
    /// cannot store the new key in their snapshot.
    pub cannot_save: BTreeSet<String>,
    /// With `stopped`: why.
    pub cause: StopCause,
    /// With `waiting` and `stopped`: why members have not confirmed the stage, by name.
    pub doubts: BTreeMap<String, String>,
    /// What has happened.
    pub event: RotateEvent,
    /// After `grants`: the absent hosts that may fetch a recovery token.
    pub granted: BTreeSet<String>,
    /// With `stopped`: the number of live members that have confirmed the new key.
    pub holders: u64,
    /// With `done`: the new key.
    pub key: Zeroizing<String>,
    /// With `done` and `stopped`: the number of live members in the rotation.
    pub members: u64,
    /// After `inspect`: the fingerprints of the keys that members with several keys have installed last.
    pub newest: BTreeSet<String>,
    /// With `stopped`: the key that members encrypt with.
    pub primary: RotationPrimary,
    /// With the cause `rival`, the name of the other leader if it is known. With `superseded` and `error`, the error.
    pub reason: String,
    /// For `start`: the rejoin wait that applies, in nanoseconds.
    pub rejoin_wait: u64,
    /// In the stage `remove`: the fingerprint of the key; empty if all old keys are removed at once.
    pub removes: String,
    /// With `stopped`: the members in `doubts` that are listed as alive but have not answered.
    pub silent: BTreeSet<String>,
    /// With `began` and `stopped`: the stage.
    pub stage: RotationStage,
    /// With `stepped`: the result.
    pub step: StepResponse,
    /// With `surveyed`: the keys of all members.
    pub survey: KeyResponse,
    /// After `inspect`: the members that have failed to store their last key change.
    pub unsaved: BTreeSet<String>,
}

impl fmt::Debug for RotateResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut response = f.debug_struct("RotateResponse");
        response
            .field("event", &self.event)
            .field("doubts", &self.doubts)
            .finish_non_exhaustive()
    }
}

/// The event of a [`RotateResponse`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RotateEvent {
    /// Nothing has happened since the last answer.
    #[default]
    None,
    /// A stage has begun.
    Began,
    /// Members are missing.
    Waiting,
    /// All members have listed their keys. The rotation waits for `switch`.
    Surveyed,
    /// All members encrypt with the new key. The rotation waits for `finish`.
    Switched,
    /// The rotation is complete.
    Done,
    /// The rotation has stopped.
    Stopped,
    /// A single step has ended.
    Stepped,
}

/// The result of a single step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StepResponse {
    /// The answers of the members, unless the step was refused.
    pub answers: KeyResponse,
    /// Why the step has failed or was refused; empty after a success.
    pub error: String,
    /// True if the step was refused because no single key has its fingerprint.
    pub is_key_unknown: bool,
    /// True if the agent has changed nothing, because a member could be locked out.
    pub is_refused: bool,
    /// True if each member has said that the change survives its restart.
    pub is_stored: bool,
    /// The address of a member to join, if this host had missed the switch to the key.
    pub rejoin: String,
    /// After a refusal, or with `rejoin`: why each member is at risk, by name.
    pub risks: BTreeMap<String, String>,
    /// Those members that are listed as alive, but have not answered.
    pub silent: BTreeSet<String>,
    /// Warnings and advice for the operator.
    pub warnings: Vec<String>,
}

/// See [`Stage`](fyrd_core::rotation::Stage).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the variants are those of the core's type")]
pub enum RotationStage {
    #[default]
    Survey,
    Install,
    Use,
    Remove,
    Withdraw,
}

/// See [`Primary`](fyrd_core::rotation::Primary).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the variants are those of the core's type")]
pub enum RotationPrimary {
    #[default]
    Unchanged,
    Restored,
    Mixed,
    New,
}

/// Why a rotation has stopped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StopCause {
    /// Members have not confirmed a stage in time.
    #[default]
    Timeout,
    /// Members have refused.
    Refused,
    /// Another rotation runs at the same time.
    Rival,
    /// The new primary key would lock out hosts that are offline.
    Offline,
    /// Something else has changed the agent's keys, so the rotation must not be resumed.
    Superseded,
    /// Anything else.
    Error,
}
