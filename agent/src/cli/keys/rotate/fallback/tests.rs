//! Tests of CLI-driven key rotation, against a mock cluster with injected faults.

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
    fault: Fault,
    /// The number of the key operation (from 1) before which the fault is injected.
    fault_at: usize,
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
            fault,
            fault_at: at,
            operation_duration: Duration::ZERO,
            old_flags: &[],
        }
    }

    fn inject_fault(&mut self) {
        let fault = self.fault;
        let at = self.fault_at;
        let now = self.operation_count;
        let old = parse_keys(&[K1]);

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
                for node in &mut self.nodes {
                    node.keyring = old.clone();
                }
            }
            Fault::ConcurrentRotation if now == at => {
                for node in &mut self.nodes {
                    node.keyring.extend(parse_keys(&[K3]));
                }
            }
            Fault::KeysReplaced if now == at + 1 => {
                for node in &mut self.nodes[..2] {
                    node.keyring = parse_keys(&[K3]);
                }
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
        if self.fault == Fault::AgentError && self.fault_at == self.operation_count {
            return ("query exceeds limit".to_owned(), response);
        }

        let mut counts: Vec<(Zeroizing<String>, i64)> = Vec::new();
        for index in 0..self.nodes.len() {
            let silent =
                self.fault == Fault::LostAnswer && self.fault_at == self.operation_count && index == 2;
            let agent = &self.nodes[0];
            let node = &self.nodes[index];
            response.num_nodes += i64::from(self.can_communicate(agent, node));
            if silent || !self.can_communicate(agent, node) {
                continue;
            }

            response.num_resp += 1;
            let ring = &mut self.nodes[index].keyring;
            match operation {
                _ if self.fault == Fault::MemberError
                    && self.operation_count >= self.fault_at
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
    let mut out = Vec::new();
    let mut err = Vec::new();
    let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
    let options = Options {
        timeout: Some(Duration::from_millis(timeout_ms)),
        ..options(Some(K2), model.old_flags)
    };

    let rotating = async {
        let mut client = Client::over(Box::new(ours), None).await.unwrap();
        let mut again = None;
        let result = rotate(&mut terminal, &mut client, &options, &mut again).await;
        result.map_err(|stop| stop.report(&mut terminal, again.as_deref(), outcome::Remedy::Remove))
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
        let one = &a.name;
        let other = &b.name;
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
    model.fault = Fault::None;
    model.fault_at = 0;
    for node in &mut model.nodes {
        node.is_up = true;
    }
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
    for node in &mut model.nodes {
        node.keyring.extend(parse_keys(&[K3]));
    }
    model.old_flags = &[K1];
    let (done, output) = block_on(run_rotation(&mut model, 700));
    let old = parse_keys(model.old_flags)[0].fingerprint();
    assert!(
        !done && output.contains(&format!(" -old={old} -timeout=0.7s' to resume")),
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
        output.contains(&format!("rotate {new} -old={remaining} -timeout=0s' to resume")),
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
