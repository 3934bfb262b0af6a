//! Rotates through the key commands of RPC, for an agent that cannot lead a rotation: Serf, or an older release.
//!
//! ```text
//! all answer -> install new -> all have it? -> use new -> all still have it? -> remove old
//! ```
//!
//! The next step begins only after all known members have confirmed the current one. Until then, the step is repeated,
//! at most for the timeout. While the old key is installed, all members can read each other's messages. Every step
//! can be repeated without harm, so a second run of the command continues where the first one stopped.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fyrd_keys::Key;

use super::super::missed;
use super::super::progress::ABANDONED;
use super::super::survey::{Survey, name};
use super::outcome::{self, Stop, switching};
use super::{Choice, Options};
use crate::cli::Terminal;
use crate::go::printable::word;
use crate::rpc::client::{Client, KeyOperation};

/// The interval at which the agent's member list is checked, and the shortest pause between two attempts. An attempt
/// takes up to the query timeout if a member does not answer.
const PAUSE: Duration = Duration::from_millis(500);
/// The longest pause between two attempts while the member list stays the same. Each attempt asks the whole cluster.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The number of attempts to return to the old key. A single lost datagram must not prevent the return.
const GO_BACK_TRIES: usize = 3;

/// Rotates the key. `again` becomes the command that continues the rotation.
pub(super) async fn rotate(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    options: &Options,
    again: &mut String,
) -> Result<(), Stop> {
    let mut rotation = Rotation {
        deadline: Instant::now() + options.timeout,
        timeout: options.timeout,
        told: String::new(),
        pause: PAUSE,
        removed: 0,
        expected: Vec::new(),
        left: BTreeSet::new(),
        terminal,
        client,
    };
    let choice = rotation.prepare(options).await?;
    rotation.expected = [&choice.old[..], &choice.kept, std::slice::from_ref(&choice.new)].concat();
    let result = rotation.run(&choice, options.print).await;
    *again = outcome::again(Some(&choice), options, rotation.removed);
    result
}

struct Rotation<'r, 't> {
    terminal: &'r mut Terminal<'t>,
    client: &'r mut Client,
    deadline: Instant,
    timeout: Duration,
    /// The last line about waiting members. It is not printed twice in a row.
    told: String,
    /// The pause before the next attempt. A change of the member list ends it early.
    pause: Duration,
    /// The number of old keys that all members have removed.
    removed: usize,
    /// The keys that members may have; empty until the keys are chosen.
    expected: Vec<Key>,
    /// The members that are known to have left.
    left: BTreeSet<String>,
}

impl Rotation<'_, '_> {
    /// Waits until all members answer, and chooses the keys. This changes no key.
    async fn prepare(&mut self, options: &Options) -> Result<Choice, Stop> {
        let survey = loop {
            let survey = self.list().await?;
            if survey.is_unanimous() {
                break survey;
            }
            if survey.is_refused() || !self.wait_for(&survey).await {
                let what = if survey.is_refused() {
                    "some members refused to list their keys".to_owned()
                } else {
                    format!("not every member answered{}", self.waited())
                };
                let state = outcome::UNCHANGED.to_owned();
                return Err(self.doubt(&survey, what, state).await);
            }
        };
        super::begin(self.terminal, self.client, &survey, options, &mut self.left).await
    }

    /// Gives the next step the full timeout. In a large cluster, the steps before may have taken longer than that.
    fn begin_step(&mut self) {
        self.deadline = Instant::now() + self.timeout;
        self.pause = PAUSE;
    }

    async fn run(&mut self, choice: &Choice, print: bool) -> Result<(), Stop> {
        self.begin_step();
        self.switch(choice).await?;
        for key in &choice.old {
            self.begin_step();
            self.terminal
                .line(format!("==> Removing key {} from all members...", name(key)));
            self.remove(key, choice).await?;
            self.removed += 1;
        }
        let survey = self.list().await?;
        missed::tell_left(self.terminal, self.client, &mut self.left).await;
        outcome::celebrate(self.terminal, survey.alive.len(), &choice.new, print);
        Ok(())
    }

    /// Installs the new key and makes it the primary one. Repeats both until every member encrypts with the new key.
    async fn switch(&mut self, choice: &Choice) -> Result<(), Stop> {
        let mut went_back = None;
        loop {
            let covered = self.install(choice, went_back).await?;
            self.terminal.line("==> Changing primary key on all members...");
            let mut survey = Survey::take(self.client, KeyOperation::Use(choice.new.to_text())).await?;
            if survey.is_unanimous() && survey.alive.is_subset(&covered) {
                // A member that has restarted in the meantime may have come back with the old keys.
                survey = self.list().await?;
                if survey.is_unanimous() && survey.all_hold(&choice.new) {
                    return Ok(());
                }
            }
            // A member that joined after the installation understands only the old key, so all members return to that.
            went_back = Some(self.go_back(choice).await);
            if !self.wait_for(&survey).await {
                let what = format!("not every member uses the new key{}", self.waited());
                let state = switching(choice, went_back == Some(true));
                return Err(self.doubt(&survey, what, state).await);
            }
            self.list().await?;
        }
    }

    /// Installs the new key on all members. Repeats this until every member holds the key, and returns the members'
    /// names. `went_back` is `None` if the new key was not used yet. Otherwise it tells whether all members have
    /// returned to the old key.
    async fn install(&mut self, choice: &Choice, went_back: Option<bool>) -> Result<BTreeSet<String>, Stop> {
        let key = &choice.new;
        self.terminal
            .line(format!("==> Installing key {} on all members...", name(key)));
        loop {
            let mut survey = Survey::take(self.client, KeyOperation::Install(key.to_text())).await?;
            if survey.is_unanimous() {
                survey = self.list().await?;
                if survey.is_unanimous() && survey.all_hold(key) {
                    if went_back.is_none() {
                        self.begin_step();
                    }
                    return Ok(survey.alive);
                }
            }
            if survey.is_refused() || !self.wait_for(&survey).await {
                let what = format!("not every member has the new key{}", self.waited());
                let listed = self.list().await?;
                let state = match went_back {
                    Some(went_back) => switching(choice, went_back),
                    None => outcome::unused(key, listed.holders(key), listed.asked),
                };
                return Err(self.doubt(&survey, what, state).await);
            }
            self.list().await?;
        }
    }

    /// Makes the old key the primary one again. Returns true if all live members have done so.
    async fn go_back(&mut self, choice: &Choice) -> bool {
        let Some(old) = &choice.fallback else { return false };
        for _ in 0..GO_BACK_TRIES {
            let used = Survey::take(self.client, KeyOperation::Use(old.to_text())).await;
            if used.is_ok_and(|survey| survey.error.is_empty()) {
                return true;
            }
        }
        false
    }

    /// Removes the old key from all members. Before each attempt, all members must have confirmed the new key.
    async fn remove(&mut self, old: &Key, choice: &Choice) -> Result<(), Stop> {
        let new = &choice.new;
        loop {
            let mut survey = self.list().await?;
            if survey.is_unanimous() && survey.all_hold(new) {
                if survey.holders(old) == 0 {
                    return Ok(());
                }
                survey = Survey::take(self.client, KeyOperation::Remove(old.to_text())).await?;
                if survey.is_unanimous() {
                    continue;
                }
            }
            if survey.is_refused() || !self.wait_for(&survey).await {
                let what = format!("not every member has removed the old key{}", self.waited());
                let listed = self.list().await?;
                // A member that comes back may have only the old key. The cluster can return to that key while all
                // members hold it.
                let state = if listed.all_hold(old) && self.go_back(choice).await {
                    switching(choice, true)
                } else {
                    format!(
                        "The others encrypt with {}; {} is still installed on {} of {} members.",
                        name(new),
                        name(old),
                        listed.holders(old),
                        listed.asked
                    )
                };
                return Err(self.doubt(&survey, what, state).await);
            }
        }
    }

    /// Lists the keys, and stops the rotation if another one has brought a key. Call this after each wait, before the
    /// next change.
    async fn list(&mut self) -> Result<Survey, Stop> {
        let survey = Survey::take(self.client, KeyOperation::List).await?;
        let listed = survey.keys.iter().filter_map(|listed| listed.key.as_ref());
        let foreign = listed.filter(|key| !self.expected.contains(key)).map(name);
        let held = survey.held.iter().map(|key| key.fingerprint.clone());
        let foreign: Vec<String> = foreign.chain(held).collect();
        if self.expected.is_empty() || foreign.is_empty() {
            return Ok(survey);
        }
        let foreign = foreign.join(" and ");
        let problem = format!("another rotation or command has installed {foreign}.\n{ABANDONED}");
        Err(Stop::Error(problem.into()))
    }

    /// Waits for the members in doubt. The wait ends when the agent's member list changes, or after a pause that
    /// doubles each time. Returns false if the timeout is reached.
    async fn wait_for(&mut self, survey: &Survey) -> bool {
        if Instant::now() + PAUSE >= self.deadline {
            return false;
        }
        let absent: Vec<String> = survey
            .absent
            .iter()
            .map(|(name, status)| format!("{} ({status})", word(name)))
            .collect();
        let told = if absent.is_empty() {
            "members that do not answer".to_owned()
        } else {
            absent.join(", ")
        };
        if told != self.told {
            self.terminal.line(format!("    waiting for {told}"));
            self.told = told;
            self.pause = PAUSE;
        }
        // Leaves room for a last attempt before the timeout.
        let last = self.deadline.checked_sub(PAUSE).unwrap_or(self.deadline);
        let next = (Instant::now() + self.pause).min(last);
        self.pause = (2 * self.pause).min(LONGEST_PAUSE);
        loop {
            tokio::time::sleep(PAUSE).await;
            if Instant::now() >= next {
                return true;
            }
            if !survey.still_holds(self.client).await.unwrap_or(false) {
                // An error means that the agent is gone. The next attempt reports it.
                self.pause = PAUSE;
                return true;
            }
        }
    }

    async fn doubt(&mut self, survey: &Survey, what: String, state: String) -> Stop {
        let silent = survey.silent(self.client).await;
        Stop::Doubt {
            rows: survey.doubts(&silent),
            refused: survey.is_refused(),
            what,
            state,
        }
    }

    fn waited(&self) -> String {
        if Instant::now() + PAUSE < self.deadline {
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
    use super::super::choice::tests::{keys, options};
    use super::*;
    use crate::cli::Failure;
    use crate::rpc::codec::encode_into;
    use crate::rpc::frame::{FrameReader, MAX_REQUEST_BYTES};
    use crate::rpc::types::{KeyResponse, Member, MembersResponse, Request, RequestHeader, ResponseHeader};

    /// A member of the simulated cluster: its keys, the primary one first.
    #[derive(Clone)]
    struct Node {
        name: String,
        ring: Vec<Key>,
        is_up: bool,
    }

    /// A cluster as the agent `n1` sees it.
    struct Model {
        nodes: Vec<Node>,
        operations: usize,
        /// The fault, and the operation before which it happens.
        fault: (Fault, usize),
        /// The time that each operation takes.
        pace: Duration,
        /// The old keys that the user names.
        old: &'static [&'static str],
    }

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Fault {
        None,
        /// A member with only the old key joins.
        Newcomer,
        /// A member loses all but the old key.
        Forgets,
        /// A member fails for good.
        Crash,
        /// A member is down during three operations.
        Absence,
        /// A member does not answer once.
        Silence,
        /// Another rotation installs its key.
        Rival,
        /// One member is down, and another rotation leaves only its key on the others.
        Replacement,
        /// The agent asks no member.
        Refusal,
        /// A member reports an error from then on.
        Rejection,
        /// All members lose all but the old key.
        Reset,
    }

    impl Model {
        fn new(fault: Fault, at: usize) -> Model {
            let node = |name: &str| Node {
                name: name.to_owned(),
                ring: keys(&[K1]),
                is_up: true,
            };
            Model {
                nodes: ["n1", "n2", "n3"].map(node).into(),
                operations: 0,
                fault: (fault, at),
                pace: Duration::ZERO,
                old: &[],
            }
        }

        fn strike(&mut self) {
            let (fault, at) = self.fault;
            let (now, old) = (self.operations, keys(&[K1]));
            match fault {
                // A member that shares no key with the others cannot join.
                Fault::Newcomer if now == at && self.nodes[0].ring[0] == old[0] => {
                    self.nodes.push(Node {
                        name: "n4".to_owned(),
                        ring: old,
                        is_up: true,
                    });
                }
                Fault::Forgets if now == at => self.nodes[2].ring = old,
                Fault::Reset if now == at => self.nodes.iter_mut().for_each(|node| node.ring = old.clone()),
                Fault::Rival if now == at => {
                    let install = |node: &mut Node| node.ring.extend(keys(&[K3]));
                    self.nodes.iter_mut().for_each(install);
                }
                Fault::Replacement if now == at + 1 => {
                    self.nodes[..2]
                        .iter_mut()
                        .for_each(|node| node.ring = keys(&[K3]));
                }
                Fault::Crash | Fault::Absence | Fault::Replacement if now == at => {
                    self.nodes[2].is_up = false
                }
                Fault::Absence if now == at + 3 => self.nodes[2].is_up = true,
                _ => {}
            }
        }

        /// True if both nodes can decrypt each other's messages.
        fn talk(&self, a: &Node, b: &Node) -> bool {
            a.is_up && b.is_up && a.ring.contains(&b.ring[0]) && b.ring.contains(&a.ring[0])
        }

        fn perform(&mut self, operation: &Request) -> (String, KeyResponse) {
            self.operations += 1;
            self.strike();
            let mut response = KeyResponse::default();
            if self.fault == (Fault::Refusal, self.operations) {
                return ("query exceeds limit".to_owned(), response);
            }
            let mut counts: Vec<(Zeroizing<String>, i64)> = Vec::new();
            for index in 0..self.nodes.len() {
                let silent = self.fault == (Fault::Silence, self.operations) && index == 2;
                let (agent, node) = (&self.nodes[0], &self.nodes[index]);
                response.num_nodes += i64::from(self.talk(agent, node));
                if silent || !self.talk(agent, node) {
                    continue;
                }
                response.num_resp += 1;
                let ring = &mut self.nodes[index].ring;
                match operation {
                    _ if self.fault.0 == Fault::Rejection
                        && self.operations >= self.fault.1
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
                if self.talk(&self.nodes[0], node) {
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

        /// Answers requests until the client is gone.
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
                        tokio::time::sleep(self.pace).await;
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
    async fn rotate_model(model: &mut Model, millis: u64) -> (bool, String) {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
        let options = Options {
            timeout: Duration::from_millis(millis),
            ..options(Some(K2), model.old)
        };
        let rotating = async {
            let mut client = Client::over(Box::new(ours), None).await.unwrap();
            let mut again = String::new();
            let result = rotate(&mut terminal, &mut client, &options, &mut again).await;
            result.map_err(|stop| stop.report(&mut terminal, &again, false))
        };
        let (result, ()) = tokio::join!(rotating, model.serve(theirs));
        let mut said = String::from_utf8(out).unwrap();
        if let Err(Failure::Error(problem)) = &result {
            said.push_str(&problem.to_string());
        }
        (result.is_ok(), said)
    }

    /// Rotates with a fault. Returns whether the rotation succeeded.
    async fn survives(fault: Fault, at: usize) -> bool {
        let mut model = Model::new(fault, at);
        let (done, said) = rotate_model(&mut model, 700).await;
        let up: Vec<&Node> = model.nodes.iter().filter(|node| node.is_up).collect();
        for (a, b) in up.iter().flat_map(|a| up.iter().map(move |b| (a, b))) {
            let (one, other) = (&a.name, &b.name);
            assert!(model.talk(a, b), "{fault:?} at {at}: {one} and {other}\n{said}");
        }
        if done {
            assert!(fault != Fault::Crash, "{fault:?} at {at}: {said}");
            let rotated = up.iter().all(|node| node.ring == keys(&[K2]));
            assert!(rotated, "{fault:?} at {at}: {said}");
            return false;
        }
        assert!(said.contains("in doubt:"), "{fault:?} at {at}: {said}");
        model.fault = (Fault::None, 0);
        model.nodes.iter_mut().for_each(|node| node.is_up = true);
        let (done, said) = rotate_model(&mut model, 5000).await;
        assert!(done, "{fault:?} at {at}, once more: {said}");
        true
    }

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(future)
    }

    /// While one member stays away, the others must not be asked twice a second.
    #[test]
    fn the_pause_between_tries_grows() {
        let mut model = Model::new(Fault::Crash, 1);
        let (done, said) = block_on(rotate_model(&mut model, 4000));
        assert!(!done && said.contains("waiting for n3 (failed)"), "{said}");
        // At the start, and after 0.5, 1.5 and 3.5 s.
        assert!((3..=4).contains(&model.operations), "{} tries", model.operations);
    }

    /// In a large cluster, the steps together take longer than a member may be missing.
    #[test]
    fn each_step_has_the_whole_time_to_wait() {
        // The removal of the old key is the seventh operation.
        let mut model = Model::new(Fault::Silence, 7);
        model.pace = Duration::from_millis(400);
        let (done, said) = block_on(rotate_model(&mut model, 2800));
        assert!(done && said.contains("waiting for"), "{said}");
    }

    #[test]
    fn the_command_to_go_on_names_the_old_keys_again() {
        let mut model = Model::new(Fault::Crash, 2);
        let add = |node: &mut Node| node.ring.extend(keys(&[K3]));
        model.nodes.iter_mut().for_each(add);
        model.old = &[K1];
        let (done, said) = block_on(rotate_model(&mut model, 700));
        let old = keys(model.old)[0].fingerprint();
        assert!(
            !done && said.contains(&format!(" -old={old}' to resume")),
            "{said}"
        );
    }

    #[test]
    fn the_error_of_the_agent_itself_is_shown() {
        let (done, said) = block_on(rotate_model(&mut Model::new(Fault::Refusal, 1), 700));
        assert!(!done && said.contains("query exceeds limit"), "{said}");
    }

    /// Each of two rotations would remove the old key and leave the other's new one.
    #[test]
    fn another_rotation_at_the_same_time_is_an_error() {
        let (done, said) = block_on(rotate_model(&mut Model::new(Fault::Rival, 2), 700));
        assert!(!done && said.contains("another rotation"), "{said}");
    }

    #[test]
    fn a_waiting_rotation_does_not_install_its_key_again_after_another_has_replaced_it() {
        let mut model = Model::new(Fault::Replacement, 2);
        let (done, said) = block_on(rotate_model(&mut model, 2000));
        assert_eq!(model.nodes[0].ring, keys(&[K3]), "{said}");
        assert!(
            !done && said.contains(ABANDONED) && !said.contains("resume"),
            "{said}"
        );
    }

    /// With any fault at any step, the rotation either succeeds on the whole cluster, or stops while all
    /// running members can still talk to each other. It can be completed once the fault is gone.
    #[test]
    fn a_fault_at_any_step_cuts_no_member_off() {
        use Fault::{Absence, Crash, Forgets, Newcomer, Silence};
        // A member that loses the new key after the old one was removed cannot come back.
        let cases = [
            (Newcomer, 9),
            (Forgets, 6),
            (Crash, 8),
            (Absence, 8),
            (Silence, 9),
        ];
        let stopped: Vec<bool> = std::thread::scope(|scope| {
            let running: Vec<_> = cases
                .iter()
                .flat_map(|(fault, points)| (1..=*points).map(move |at| (*fault, at)))
                .map(|(fault, at)| scope.spawn(move || block_on(survives(fault, at))))
                .collect();
            running.into_iter().map(|case| case.join().unwrap()).collect()
        });
        assert!(
            stopped.contains(&true) && stopped.contains(&false),
            "faults stop some rotations: {stopped:?}"
        );
        let (done, said) = block_on(rotate_model(&mut Model::new(Fault::None, 0), 5000));
        assert!(done && !said.contains("waiting"), "{said}");
    }

    #[test]
    fn a_refusal_stops_the_rotation_at_once_and_no_rollback_is_claimed() {
        // The survey, the installation, and the list before the removal.
        for at in [1, 2, 6] {
            let (done, said) = block_on(rotate_model(&mut Model::new(Fault::Rejection, at), 2000));
            assert!(!done && said.contains("I/O error"), "{at}: {said}");
            assert!(
                !said.contains("waiting") && !said.contains("Rolled back"),
                "{at}: {said}"
            );
        }
    }

    #[test]
    fn no_step_begins_unless_the_list_before_it_shows_the_new_key_on_all_members() {
        for (at, next) in [
            (3, "Changing primary key"),
            (5, "Removing key"),
            (6, "Successfully"),
        ] {
            for fault in [Fault::Crash, Fault::Forgets, Fault::Reset] {
                let mut model = Model::new(fault, at);
                let (done, said) = block_on(rotate_model(&mut model, 0));
                assert!(!done && !said.contains(next), "{fault:?} at {at}: {said}");
                assert!(
                    model
                        .nodes
                        .iter()
                        .all(|node| node.ring.starts_with(&keys(&[K1])) || !node.is_up)
                );
            }
        }
    }

    fn primary_keys(model: &Model) -> Vec<Key> {
        model.nodes.iter().map(|node| node.ring[0].clone()).collect()
    }

    #[test]
    fn rotation_without_faults_removes_the_old_key_without_waiting() {
        let mut model = Model::new(Fault::None, 0);
        let (done, output) = block_on(rotate_model(&mut model, 0));
        assert!(done && output.contains("==> Removing key"), "{output}");
        assert!(model.nodes.iter().all(|node| node.ring == keys(&[K2])));
    }

    #[test]
    fn unconfirmed_step_leaves_all_members_on_the_same_primary_key() {
        // Operation 2 installs the new key, 4 makes it the primary key, and 7 removes the old one.
        for (at, primary, state) in [
            (2, K1, "is installed on 3 of 3 members but is not in use"),
            (4, K1, "Rolled back"),
            (7, K2, "is still installed on 1 of 3 members"),
        ] {
            let mut model = Model::new(Fault::Silence, at);
            model.nodes[2].ring = keys(&[K1, K2]);
            let (done, output) = block_on(rotate_model(&mut model, 0));
            assert!(!done && output.contains(state), "{at}: {output}");
            assert!(output.contains("(waited for 0 s)"), "{at}: {output}");
            assert_eq!(primary_keys(&model), keys(&[primary; 3]), "{at}");
        }
    }

    #[test]
    fn member_error_is_not_reported_as_a_timeout() {
        let (_, output) = block_on(rotate_model(&mut Model::new(Fault::Rejection, 2), 60_000));
        assert!(output.contains("not every member has the new key\n"), "{output}");
    }

    #[test]
    fn resume_command_omits_the_old_keys_that_are_already_removed() {
        // Operation 10 removes the second old key.
        let mut model = Model::new(Fault::Silence, 10);
        for node in &mut model.nodes {
            node.ring = keys(&[K1, K3]);
        }
        model.old = &[K1, K3];
        let (_, output) = block_on(rotate_model(&mut model, 0));
        let [new, remaining] = [K2, K3].map(|key| keys(&[key])[0].fingerprint());
        assert!(
            output.contains(&format!("rotate {new} -old={remaining}' to resume")),
            "{output}"
        );
    }

    #[test]
    fn rotation_that_is_superseded_during_its_rollback_does_not_reinstall_its_key() {
        let mut model = Model::new(Fault::Replacement, 4);
        let (done, output) = block_on(rotate_model(&mut model, 60_000));
        assert!(!done && output.contains(ABANDONED), "{output}");
        assert!(output.contains("waiting for n3 (failed)"), "{output}");
        assert_eq!(model.nodes[0].ring, keys(&[K3]));
    }
}
