//! Runs a rotation step by step from the CLI, with the basic key commands of the RPC protocol. This is for an
//! agent that cannot run a rotation itself: Serf, or an older release.
//!
//! ```text
//! all answer -> install new -> all have it? -> use new -> all still have it? -> remove old
//! ```
//!
//! The next step begins only after all known members have confirmed the current one. Until then, the step is
//! repeated, at most for the timeout. While the old key is installed, all members can decrypt each other's
//! messages. Every step can be repeated without harm, so a second run of the command continues where the
//! first one stopped.
//!
//! A *held-back* key is the key of an unfinished rotation, which members have installed but list only by
//! fingerprint.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fyrd_keys::Key;

use super::super::missed;
use super::super::progress::ABANDONED_ADVICE;
use super::super::survey::{Survey, display_name};
use super::outcome::{self, RotationError, describe_interrupted_switch};
use super::{Options, RotationKeys};
use crate::cli::Terminal;
use crate::go::printable::word;
use crate::rpc::client::{Client, KeyOperation};

/// The interval at which the agent's member list is checked, and the shortest pause between two attempts. An attempt
/// takes up to the query timeout if a member does not answer.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest pause between two attempts while the member list stays the same. Each attempt asks the whole cluster.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The number of attempts to roll back to the old key, so that a single lost packet does not prevent it.
const ROLLBACK_ATTEMPTS: usize = 3;

/// Rotates the key. Sets `resume_command` to the command line that continues the rotation if it stops.
pub(super) async fn rotate(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    options: &Options,
    resume_command: &mut String,
) -> Result<(), RotationError> {
    let mut rotation = Rotation {
        deadline: Instant::now() + options.timeout,
        timeout: options.timeout,
        last_waiting_for: String::new(),
        retry_interval: MIN_RETRY_INTERVAL,
        removed_key_count: 0,
        expected_keys: Vec::new(),
        reported_left_members: BTreeSet::new(),
        terminal,
        client,
    };
    let choice = rotation.prepare(options).await?;
    rotation.expected_keys = [&choice.old[..], &choice.kept, std::slice::from_ref(&choice.new)].concat();
    let result = rotation.run(&choice, options.print_key).await;
    *resume_command = outcome::resume_command(Some(&choice), options, rotation.removed_key_count);
    result
}

struct Rotation<'r, 't> {
    terminal: &'r mut Terminal<'t>,
    client: &'r mut Client,
    deadline: Instant,
    timeout: Duration,
    /// The members named in the last "waiting for" line, so that the same line is not printed twice in a row.
    last_waiting_for: String,
    /// The pause before the next attempt. A change of the member list ends it early.
    retry_interval: Duration,
    /// The number of old keys that all members have removed.
    removed_key_count: usize,
    /// The keys that members may legitimately have. Any other key comes from a concurrent rotation. Empty
    /// until the keys are chosen.
    expected_keys: Vec<Key>,
    /// The members that have left the cluster and have already been named in a warning.
    reported_left_members: BTreeSet<String>,
}

impl Rotation<'_, '_> {
    /// Waits until all members answer, and chooses the keys. This changes no key.
    async fn prepare(&mut self, options: &Options) -> Result<RotationKeys, RotationError> {
        let survey = loop {
            let survey = self.list_keys().await?;
            if survey.is_confirmed_by_all() {
                break survey;
            }
            if survey.has_refusals() || !self.wait_before_retry(&survey).await {
                let what = if survey.has_refusals() {
                    "some members refused to list their keys".to_owned()
                } else {
                    format!("not every member answered{}", self.timeout_suffix())
                };
                let state = outcome::NOTHING_CHANGED.to_owned();
                return Err(self.unconfirmed_error(&survey, what, state).await);
            }
        };
        super::choose_and_announce_keys(
            self.terminal,
            self.client,
            &survey,
            options,
            &mut self.reported_left_members,
        )
        .await
    }

    /// Resets the deadline and the retry interval. Each step gets the full timeout, because in a large
    /// cluster the earlier steps alone may take longer than that.
    fn begin_step(&mut self) {
        self.deadline = Instant::now() + self.timeout;
        self.retry_interval = MIN_RETRY_INTERVAL;
    }

    async fn run(&mut self, choice: &RotationKeys, print_key: bool) -> Result<(), RotationError> {
        self.begin_step();
        self.install_and_use(choice).await?;
        for key in &choice.old {
            self.begin_step();
            self.terminal.line(format!(
                "==> Removing key {} from all members...",
                display_name(key)
            ));
            self.remove(key, choice).await?;
            self.removed_key_count += 1;
        }
        let survey = self.list_keys().await?;
        missed::warn_of_left_members(self.terminal, self.client, &mut self.reported_left_members).await;
        outcome::print_success(self.terminal, survey.alive.len(), &choice.new, print_key);
        Ok(())
    }

    /// Installs the new key and makes it the primary one. Repeats both until every member encrypts with the new key.
    async fn install_and_use(&mut self, choice: &RotationKeys) -> Result<(), RotationError> {
        let mut rolled_back = None;
        loop {
            let installed_on = self.install(choice, rolled_back).await?;
            self.terminal.line("==> Changing primary key on all members...");
            let mut survey = Survey::perform(self.client, KeyOperation::Use(choice.new.to_text())).await?;
            if survey.is_confirmed_by_all() && survey.alive.is_subset(&installed_on) {
                // A member that has restarted in the meantime may have come back with the old keys.
                survey = self.list_keys().await?;
                if survey.is_confirmed_by_all() && survey.all_members_hold_key(&choice.new) {
                    return Ok(());
                }
            }
            // A member that joined after the installation has only the old key, so roll all members back to
            // it.
            rolled_back = Some(self.roll_back(choice).await);
            if !self.wait_before_retry(&survey).await {
                let what = format!("not every member uses the new key{}", self.timeout_suffix());
                let state = describe_interrupted_switch(choice, rolled_back == Some(true));
                return Err(self.unconfirmed_error(&survey, what, state).await);
            }
            self.list_keys().await?;
        }
    }

    /// Installs the new key on all members. Repeats this until every member holds the key, and returns the
    /// members' names. `rolled_back` is `None` if the new key has not been primary yet. Otherwise it says
    /// whether the rollback to the old key succeeded on all members.
    async fn install(
        &mut self,
        choice: &RotationKeys,
        rolled_back: Option<bool>,
    ) -> Result<BTreeSet<String>, RotationError> {
        let key = &choice.new;
        self.terminal.line(format!(
            "==> Installing key {} on all members...",
            display_name(key)
        ));
        loop {
            let mut survey = Survey::perform(self.client, KeyOperation::Install(key.to_text())).await?;
            if survey.is_confirmed_by_all() {
                survey = self.list_keys().await?;
                if survey.is_confirmed_by_all() && survey.all_members_hold_key(key) {
                    if rolled_back.is_none() {
                        self.begin_step();
                    }
                    return Ok(survey.alive);
                }
            }
            if survey.has_refusals() || !self.wait_before_retry(&survey).await {
                let what = format!("not every member has the new key{}", self.timeout_suffix());
                let listed = self.list_keys().await?;
                let state = match rolled_back {
                    Some(went_back) => describe_interrupted_switch(choice, went_back),
                    None => outcome::describe_unused_key(key, listed.holder_count(key), listed.queried_count),
                };
                return Err(self.unconfirmed_error(&survey, what, state).await);
            }
            self.list_keys().await?;
        }
    }

    /// Makes the old key the primary one again. Returns true if all live members have done so.
    async fn roll_back(&mut self, choice: &RotationKeys) -> bool {
        let Some(old) = &choice.rollback_key else {
            return false;
        };
        for _ in 0..ROLLBACK_ATTEMPTS {
            let used = Survey::perform(self.client, KeyOperation::Use(old.to_text())).await;
            if used.is_ok_and(|survey| survey.error.is_empty()) {
                return true;
            }
        }
        false
    }

    /// Removes the old key from all members. Before each attempt, all members must have confirmed the new key.
    async fn remove(&mut self, old: &Key, choice: &RotationKeys) -> Result<(), RotationError> {
        let new = &choice.new;
        loop {
            let mut survey = self.list_keys().await?;
            if survey.is_confirmed_by_all() && survey.all_members_hold_key(new) {
                if survey.holder_count(old) == 0 {
                    return Ok(());
                }
                survey = Survey::perform(self.client, KeyOperation::Remove(old.to_text())).await?;
                if survey.is_confirmed_by_all() {
                    continue;
                }
            }
            if survey.has_refusals() || !self.wait_before_retry(&survey).await {
                let what = format!(
                    "not every member has removed the old key{}",
                    self.timeout_suffix()
                );
                let listed = self.list_keys().await?;
                // A member that returns may have only the old key. So roll back to that key, provided that
                // all live members still hold it.
                let state = if listed.all_members_hold_key(old) && self.roll_back(choice).await {
                    describe_interrupted_switch(choice, true)
                } else {
                    format!(
                        "The others encrypt with {}; {} is still installed on {} of {} members.",
                        display_name(new),
                        display_name(old),
                        listed.holder_count(old),
                        listed.queried_count
                    )
                };
                return Err(self.unconfirmed_error(&survey, what, state).await);
            }
        }
    }

    /// Lists the keys of all members. Fails if there is an unexpected or held-back key, which indicates a
    /// concurrent rotation. Call this after each wait, before the next change.
    async fn list_keys(&mut self) -> Result<Survey, RotationError> {
        let survey = Survey::perform(self.client, KeyOperation::List).await?;
        let listed = survey.keys.iter().filter_map(|listed| listed.key.as_ref());
        let foreign = listed
            .filter(|key| !self.expected_keys.contains(key))
            .map(display_name);
        let held = survey.held_back.iter().map(|key| key.fingerprint.clone());
        let foreign: Vec<String> = foreign.chain(held).collect();
        if self.expected_keys.is_empty() || foreign.is_empty() {
            return Ok(survey);
        }
        let foreign = foreign.join(" and ");
        let problem = format!("another rotation or command has installed {foreign}.\n{ABANDONED_ADVICE}");
        Err(RotationError::Other(problem.into()))
    }

    /// Waits before a step is retried for unconfirmed members. The wait ends when the agent's member list
    /// changes, or after an interval that doubles each time. Returns false if the step's timeout is reached.
    async fn wait_before_retry(&mut self, survey: &Survey) -> bool {
        if Instant::now() + MIN_RETRY_INTERVAL >= self.deadline {
            return false;
        }
        let absent: Vec<String> = survey
            .failed_or_leaving
            .iter()
            .map(|(name, status)| format!("{} ({status})", word(name)))
            .collect();
        let waiting_for = if absent.is_empty() {
            "members that do not answer".to_owned()
        } else {
            absent.join(", ")
        };
        if waiting_for != self.last_waiting_for {
            self.terminal.line(format!("    waiting for {waiting_for}"));
            self.last_waiting_for = waiting_for;
            self.retry_interval = MIN_RETRY_INTERVAL;
        }
        // End the wait early enough for one last attempt before the timeout.
        let last = self
            .deadline
            .checked_sub(MIN_RETRY_INTERVAL)
            .unwrap_or(self.deadline);
        let next = (Instant::now() + self.retry_interval).min(last);
        self.retry_interval = (2 * self.retry_interval).min(MAX_RETRY_INTERVAL);
        loop {
            tokio::time::sleep(MIN_RETRY_INTERVAL).await;
            if Instant::now() >= next {
                return true;
            }
            if !survey
                .is_member_list_unchanged(self.client)
                .await
                .unwrap_or(false)
            {
                // An error means that the agent is gone. The next attempt reports it.
                self.retry_interval = MIN_RETRY_INTERVAL;
                return true;
            }
        }
    }

    async fn unconfirmed_error(
        &mut self,
        survey: &Survey,
        problem: String,
        cluster_state: String,
    ) -> RotationError {
        let silent = survey.find_silent_members(self.client).await;
        RotationError::Unconfirmed {
            rows: survey.unconfirmed_rows(&silent),
            is_refused: survey.has_refusals(),
            has_silent_member: !silent.is_empty(),
            problem,
            cluster_state,
        }
    }

    /// The text " (waited for N s)" for an error message, or an empty string if the timeout has not been
    /// reached.
    fn timeout_suffix(&self) -> String {
        if Instant::now() + MIN_RETRY_INTERVAL < self.deadline {
            return String::new();
        }
        format!(" (waited for {} s)", self.timeout.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, DuplexStream};
    use zeroize::Zeroizing;

    use super::super::super::survey::tests::{K1, K2, K3};
    use super::super::choice::tests::{options, parse_keys};
    use super::*;
    use crate::cli::Failure;
    use crate::rpc::codec::encode_into;
    use crate::rpc::frame::{FrameReader, MAX_REQUEST_BYTES};
    use crate::rpc::types::{KeyResponse, Member, MembersResponse, Request, RequestHeader, ResponseHeader};

    /// A member of the simulated cluster.
    #[derive(Clone)]
    struct Node {
        name: String,
        /// The member's keys, the primary key first.
        keyring: Vec<Key>,
        is_up: bool,
    }

    /// A simulated cluster, behind a mock RPC server that plays the agent `n1`.
    struct MockCluster {
        nodes: Vec<Node>,
        operation_count: usize,
        /// The fault to inject, and the number of the key operation (from 1) before which it happens.
        fault: (Fault, usize),
        /// The time that each operation takes.
        operation_duration: Duration,
        /// The values of the `-old` flag.
        old_flags: &'static [&'static str],
    }

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Fault {
        None,
        /// A member with only the old key joins.
        MemberJoins,
        /// A member loses all but the old key.
        MemberLosesKeys,
        /// A member fails permanently.
        Crash,
        /// A member is down during three operations.
        BriefOutage,
        /// A member does not answer once.
        LostAnswer,
        /// Another rotation installs its key.
        ConcurrentRotation,
        /// One member is down, and another rotation leaves only its key on the others.
        KeysReplaced,
        /// The agent rejects the operation without asking any member.
        AgentError,
        /// A member answers this and every later operation with an error.
        MemberError,
        /// All members lose all but the old key.
        AllLoseKeys,
    }

    impl MockCluster {
        fn new(fault: Fault, at: usize) -> MockCluster {
            let node = |name: &str| Node {
                name: name.to_owned(),
                keyring: parse_keys(&[K1]),
                is_up: true,
            };
            MockCluster {
                nodes: ["n1", "n2", "n3"].map(node).into(),
                operation_count: 0,
                fault: (fault, at),
                operation_duration: Duration::ZERO,
                old_flags: &[],
            }
        }

        fn inject_fault(&mut self) {
            let (fault, at) = self.fault;
            let (now, old) = (self.operation_count, parse_keys(&[K1]));
            match fault {
                // A member that shares no key with the others cannot join.
                Fault::MemberJoins if now == at && self.nodes[0].keyring[0] == old[0] => {
                    self.nodes.push(Node {
                        name: "n4".to_owned(),
                        keyring: old,
                        is_up: true,
                    });
                }
                Fault::MemberLosesKeys if now == at => self.nodes[2].keyring = old,
                Fault::AllLoseKeys if now == at => {
                    self.nodes.iter_mut().for_each(|node| node.keyring = old.clone())
                }
                Fault::ConcurrentRotation if now == at => {
                    let install = |node: &mut Node| node.keyring.extend(parse_keys(&[K3]));
                    self.nodes.iter_mut().for_each(install);
                }
                Fault::KeysReplaced if now == at + 1 => {
                    self.nodes[..2]
                        .iter_mut()
                        .for_each(|node| node.keyring = parse_keys(&[K3]));
                }
                Fault::Crash | Fault::BriefOutage | Fault::KeysReplaced if now == at => {
                    self.nodes[2].is_up = false
                }
                Fault::BriefOutage if now == at + 3 => self.nodes[2].is_up = true,
                _ => {}
            }
        }

        /// True if both nodes can decrypt each other's messages.
        fn can_communicate(&self, a: &Node, b: &Node) -> bool {
            a.is_up && b.is_up && a.keyring.contains(&b.keyring[0]) && b.keyring.contains(&a.keyring[0])
        }

        fn perform(&mut self, operation: &Request) -> (String, KeyResponse) {
            self.operation_count += 1;
            self.inject_fault();
            let mut response = KeyResponse::default();
            if self.fault == (Fault::AgentError, self.operation_count) {
                return ("query exceeds limit".to_owned(), response);
            }
            let mut counts: Vec<(Zeroizing<String>, i64)> = Vec::new();
            for index in 0..self.nodes.len() {
                let silent = self.fault == (Fault::LostAnswer, self.operation_count) && index == 2;
                let (agent, node) = (&self.nodes[0], &self.nodes[index]);
                response.num_nodes += i64::from(self.can_communicate(agent, node));
                if silent || !self.can_communicate(agent, node) {
                    continue;
                }
                response.num_resp += 1;
                let ring = &mut self.nodes[index].keyring;
                match operation {
                    _ if self.fault.0 == Fault::MemberError
                        && self.operation_count >= self.fault.1
                        && index == 2 =>
                    {
                        response.num_err += 1;
                        response.messages.insert("n3".to_owned(), "I/O error".to_owned());
                    }
                    Request::InstallKey(body) if !ring.contains(&body.key.parse().unwrap()) => {
                        ring.push(body.key.parse().unwrap());
                    }
                    Request::UseKey(body) => {
                        let key: Key = body.key.parse().unwrap();
                        match ring.iter().position(|own| *own == key) {
                            Some(at) => ring.swap(0, at),
                            None => response.num_err += 1,
                        }
                    }
                    Request::RemoveKey(body) => ring.retain(|own| own.to_text() != body.key),
                    _ => {}
                }
                for key in ring.iter() {
                    match counts.iter_mut().find(|(text, _)| *text == key.to_text()) {
                        Some((_, count)) => *count += 1,
                        None => counts.push((key.to_text(), 1)),
                    }
                }
            }
            response.keys = Some(counts);
            let error = if response.num_resp == response.num_nodes && response.num_err == 0 {
                String::new()
            } else {
                "not all".to_owned()
            };
            (error, response)
        }

        fn members(&self) -> MembersResponse {
            let seen = |node: &Node| {
                if self.can_communicate(&self.nodes[0], node) {
                    "alive"
                } else {
                    "failed"
                }
            };
            let member = |node: &Node| Member {
                name: node.name.clone(),
                status: seen(node).to_owned(),
                ..Member::default()
            };
            MembersResponse {
                members: self.nodes.iter().map(member).collect(),
            }
        }

        /// Answers RPC requests until the client disconnects.
        async fn serve(&mut self, stream: DuplexStream) {
            let (reader, mut writer) = tokio::io::split(stream);
            let mut frames = FrameReader::new(reader, MAX_REQUEST_BYTES);
            while let Ok(Some(frame)) = frames.next().await {
                let header = RequestHeader::decode_after(&RequestHeader::default(), frame).unwrap();
                let body = match Request::has_body(&header.command) {
                    Some(true) => frames.next().await.unwrap().unwrap().to_vec(),
                    _ => Vec::new(),
                };
                let request = Request::decode(&header.command, &body).unwrap().unwrap();
                let mut bytes = Vec::new();
                let mut answer = ResponseHeader {
                    error: String::new(),
                    seq: header.seq,
                };
                match &request {
                    Request::Members | Request::MembersFiltered(_) => {
                        encode_into(&answer, &mut bytes).unwrap();
                        encode_into(&self.members(), &mut bytes).unwrap();
                    }
                    Request::Handshake(_) => encode_into(&answer, &mut bytes).unwrap(),
                    Request::Query(_) => {
                        answer.error = "no pings here".to_owned();
                        encode_into(&answer, &mut bytes).unwrap();
                    }
                    operation => {
                        tokio::time::sleep(self.operation_duration).await;
                        let (error, response) = self.perform(operation);
                        answer.error = error;
                        encode_into(&answer, &mut bytes).unwrap();
                        encode_into(&response, &mut bytes).unwrap();
                    }
                }
                writer.write_all(&bytes).await.unwrap();
            }
        }
    }

    /// Rotates from K1 to K2 in the simulated cluster. Returns whether it succeeded, and the output.
    async fn run_rotation(model: &mut MockCluster, timeout_ms: u64) -> (bool, String) {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
        let options = Options {
            timeout: Duration::from_millis(timeout_ms),
            ..options(Some(K2), model.old_flags)
        };
        let rotating = async {
            let mut client = Client::over(Box::new(ours), None).await.unwrap();
            let mut again = String::new();
            let result = rotate(&mut terminal, &mut client, &options, &mut again).await;
            result.map_err(|stop| stop.report(&mut terminal, &again, false))
        };
        let (result, ()) = tokio::join!(rotating, model.serve(theirs));
        let mut output = String::from_utf8(out).unwrap();
        if let Err(Failure::Error(problem)) = &result {
            output.push_str(&problem.to_string());
        }
        (result.is_ok(), output)
    }

    /// Rotates with a fault, and asserts that all running members can still communicate. Returns true if the
    /// rotation stopped and a second run had to complete it.
    async fn rotate_with_fault(fault: Fault, at: usize) -> bool {
        let mut model = MockCluster::new(fault, at);
        let (done, output) = run_rotation(&mut model, 700).await;
        let up: Vec<&Node> = model.nodes.iter().filter(|node| node.is_up).collect();
        for (a, b) in up.iter().flat_map(|a| up.iter().map(move |b| (a, b))) {
            let (one, other) = (&a.name, &b.name);
            assert!(
                model.can_communicate(a, b),
                "{fault:?} at {at}: {one} and {other}\n{output}"
            );
        }
        if done {
            assert!(fault != Fault::Crash, "{fault:?} at {at}: {output}");
            let rotated = up.iter().all(|node| node.keyring == parse_keys(&[K2]));
            assert!(rotated, "{fault:?} at {at}: {output}");
            return false;
        }
        assert!(output.contains("in doubt:"), "{fault:?} at {at}: {output}");
        model.fault = (Fault::None, 0);
        model.nodes.iter_mut().for_each(|node| node.is_up = true);
        let (done, output) = run_rotation(&mut model, 5000).await;
        assert!(done, "{fault:?} at {at}, once more: {output}");
        true
    }

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(future)
    }

    /// While one member stays down, the whole cluster must not be queried twice a second.
    #[test]
    fn retry_interval_grows_while_a_member_stays_failed() {
        let mut model = MockCluster::new(Fault::Crash, 1);
        let (done, output) = block_on(run_rotation(&mut model, 4000));
        assert!(!done && output.contains("waiting for n3 (failed)"), "{output}");
        // At the start, and after 0.5, 1.5 and 3.5 s.
        assert!(
            (3..=4).contains(&model.operation_count),
            "{} tries",
            model.operation_count
        );
    }

    /// In a large cluster, the steps together take longer than the timeout for a missing member.
    #[test]
    fn timeout_applies_to_each_step_separately() {
        // The removal of the old key is the seventh operation.
        let mut model = MockCluster::new(Fault::LostAnswer, 7);
        model.operation_duration = Duration::from_millis(400);
        let (done, output) = block_on(run_rotation(&mut model, 2800));
        assert!(done && output.contains("waiting for"), "{output}");
    }

    #[test]
    fn suggested_resume_command_repeats_the_old_key_flag() {
        let mut model = MockCluster::new(Fault::Crash, 2);
        let add = |node: &mut Node| node.keyring.extend(parse_keys(&[K3]));
        model.nodes.iter_mut().for_each(add);
        model.old_flags = &[K1];
        let (done, output) = block_on(run_rotation(&mut model, 700));
        let old = parse_keys(model.old_flags)[0].fingerprint();
        assert!(
            !done && output.contains(&format!(" -old={old}' to resume")),
            "{output}"
        );
    }

    #[test]
    fn error_from_the_local_agent_is_shown() {
        let (done, output) = block_on(run_rotation(&mut MockCluster::new(Fault::AgentError, 1), 700));
        assert!(!done && output.contains("query exceeds limit"), "{output}");
    }

    /// Otherwise both rotations would report success, although each leaves the other's new key installed.
    #[test]
    fn concurrent_rotation_is_an_error() {
        let (done, output) = block_on(run_rotation(
            &mut MockCluster::new(Fault::ConcurrentRotation, 2),
            700,
        ));
        assert!(!done && output.contains("another rotation"), "{output}");
    }

    #[test]
    fn superseded_rotation_does_not_reinstall_its_key() {
        let mut model = MockCluster::new(Fault::KeysReplaced, 2);
        let (done, output) = block_on(run_rotation(&mut model, 2000));
        assert_eq!(model.nodes[0].keyring, parse_keys(&[K3]), "{output}");
        assert!(
            !done && output.contains(ABANDONED_ADVICE) && !output.contains("resume"),
            "{output}"
        );
    }

    /// With any fault at any step, the rotation either succeeds on the whole cluster, or stops while all
    /// running members can still talk to each other. It can be completed once the fault is gone.
    #[test]
    fn fault_at_any_step_locks_no_member_out() {
        use Fault::{BriefOutage, Crash, LostAnswer, MemberJoins, MemberLosesKeys};
        // A member that loses the new key after the old one was removed cannot come back.
        let cases = [
            (MemberJoins, 9),
            (MemberLosesKeys, 6),
            (Crash, 8),
            (BriefOutage, 8),
            (LostAnswer, 9),
        ];
        let stopped: Vec<bool> = std::thread::scope(|scope| {
            let running: Vec<_> = cases
                .iter()
                .flat_map(|(fault, points)| (1..=*points).map(move |at| (*fault, at)))
                .map(|(fault, at)| scope.spawn(move || block_on(rotate_with_fault(fault, at))))
                .collect();
            running.into_iter().map(|case| case.join().unwrap()).collect()
        });
        assert!(
            stopped.contains(&true) && stopped.contains(&false),
            "faults stop some rotations: {stopped:?}"
        );
        let (done, output) = block_on(run_rotation(&mut MockCluster::new(Fault::None, 0), 5000));
        assert!(done && !output.contains("waiting"), "{output}");
    }

    /// The output does not claim a rollback.
    #[test]
    fn error_from_a_member_stops_the_rotation_without_retries() {
        // Operations 1, 2 and 6 are the first key listing, the installation, and the listing before the
        // removal.
        for at in [1, 2, 6] {
            let (done, output) = block_on(run_rotation(&mut MockCluster::new(Fault::MemberError, at), 2000));
            assert!(!done && output.contains("I/O error"), "{at}: {output}");
            assert!(
                !output.contains("waiting") && !output.contains("Rolled back"),
                "{at}: {output}"
            );
        }
    }

    #[test]
    fn rotation_proceeds_to_the_next_step_only_if_all_members_have_the_new_key() {
        for (at, next) in [
            (3, "Changing primary key"),
            (5, "Removing key"),
            (6, "Successfully"),
        ] {
            for fault in [Fault::Crash, Fault::MemberLosesKeys, Fault::AllLoseKeys] {
                let mut model = MockCluster::new(fault, at);
                let (done, output) = block_on(run_rotation(&mut model, 0));
                assert!(!done && !output.contains(next), "{fault:?} at {at}: {output}");
                assert!(
                    model
                        .nodes
                        .iter()
                        .all(|node| node.keyring.starts_with(&parse_keys(&[K1])) || !node.is_up)
                );
            }
        }
    }

    fn primary_keys(model: &MockCluster) -> Vec<Key> {
        model.nodes.iter().map(|node| node.keyring[0].clone()).collect()
    }

    #[test]
    fn rotation_without_faults_removes_the_old_key_without_waiting() {
        let mut model = MockCluster::new(Fault::None, 0);
        let (done, output) = block_on(run_rotation(&mut model, 0));
        assert!(done && output.contains("==> Removing key"), "{output}");
        assert!(model.nodes.iter().all(|node| node.keyring == parse_keys(&[K2])));
    }

    #[test]
    fn unconfirmed_step_leaves_all_members_on_the_same_primary_key() {
        // Operation 2 installs the new key, 4 makes it the primary key, and 7 removes the old one.
        for (at, primary, state) in [
            (2, K1, "is installed on 3 of 3 members but is not in use"),
            (4, K1, "Rolled back"),
            (7, K2, "is still installed on 1 of 3 members"),
        ] {
            let mut model = MockCluster::new(Fault::LostAnswer, at);
            model.nodes[2].keyring = parse_keys(&[K1, K2]);
            let (done, output) = block_on(run_rotation(&mut model, 0));
            assert!(!done && output.contains(state), "{at}: {output}");
            assert!(output.contains("(waited for 0 s)"), "{at}: {output}");
            assert_eq!(primary_keys(&model), parse_keys(&[primary; 3]), "{at}");
        }
    }

    #[test]
    fn member_error_is_not_reported_as_a_timeout() {
        let (_, output) = block_on(run_rotation(&mut MockCluster::new(Fault::MemberError, 2), 60_000));
        assert!(output.contains("not every member has the new key\n"), "{output}");
    }

    #[test]
    fn resume_command_omits_the_old_keys_that_are_already_removed() {
        // Operation 10 removes the second old key.
        let mut model = MockCluster::new(Fault::LostAnswer, 10);
        for node in &mut model.nodes {
            node.keyring = parse_keys(&[K1, K3]);
        }
        model.old_flags = &[K1, K3];
        let (_, output) = block_on(run_rotation(&mut model, 0));
        let [new, remaining] = [K2, K3].map(|key| parse_keys(&[key])[0].fingerprint());
        assert!(
            output.contains(&format!("rotate {new} -old={remaining}' to resume")),
            "{output}"
        );
    }

    #[test]
    fn rotation_superseded_during_rollback_does_not_reinstall_its_key() {
        let mut model = MockCluster::new(Fault::KeysReplaced, 4);
        let (done, output) = block_on(run_rotation(&mut model, 60_000));
        assert!(!done && output.contains(ABANDONED_ADVICE), "{output}");
        assert!(output.contains("waiting for n3 (failed)"), "{output}");
        assert_eq!(model.nodes[0].keyring, parse_keys(&[K3]));
    }
}
