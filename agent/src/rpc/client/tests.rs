//! Tests of the RPC client against a scripted agent.

use std::assert_matches;

use tokio::io::{AsyncReadExt, DuplexStream};

use super::*;
use crate::rpc::codec::encode_into;

/// An agent that accepts a number of requests and then sends prepared bytes.
struct FakeAgent(DuplexStream);

impl FakeAgent {
    async fn handshake() -> (Client, FakeAgent) {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let mut agent = FakeAgent(theirs);
        agent.answer(1, "").await;
        (Client::over(Box::new(ours), None).await.unwrap(), agent)
    }

    async fn send(&mut self, body: &(impl serde::Serialize + Sync)) {
        let mut bytes = Vec::new();
        encode_into(body, &mut bytes).unwrap();
        self.0.write_all(&bytes).await.unwrap();
    }

    async fn answer(&mut self, seq: u64, error: &str) {
        self.send(&ResponseHeader {
            error: error.to_owned(),
            seq,
        })
        .await;
    }
}

fn log(text: &str) -> LogRecord {
    LogRecord { log: text.to_owned() }
}

#[tokio::test]
async fn a_call_sends_its_request_and_returns_the_response() {
    let (mut client, mut agent) = FakeAgent::handshake().await;
    agent.answer(2, "").await;
    let joined = JoinResponse {
        advice: String::new(),
        num: 3,
        failed: vec!["b".into()],
    };
    agent.send(&joined).await;

    assert_eq!(client.join(vec!["a".into()], false).await.unwrap(), joined);

    let mut sent = [0; 200];
    let length = agent.0.read(&mut sent).await.unwrap();
    let mut expected = Request::Handshake(HandshakeRequest { version: 1 })
        .encode(1)
        .unwrap()
        .to_vec();
    let join = JoinRequest {
        detail: true,
        existing: vec!["a".into()],
        replay: false,
    };
    expected.extend_from_slice(&Request::Join(join).encode(2).unwrap());
    assert_eq!(sent[..length], expected);
}

#[tokio::test]
async fn records_that_arrive_during_a_call_are_buffered() {
    let (mut client, mut agent) = FakeAgent::handshake().await;
    agent.answer(2, "").await;
    assert_eq!(client.monitor("INFO".into()).await.unwrap(), 2);

    agent.answer(2, "").await;
    agent.send(&log("one")).await;
    agent.answer(3, "").await;
    client.force_leave("x".into(), false).await.unwrap();
    agent.answer(2, "").await;
    agent.send(&log("two")).await;

    assert_eq!(
        client.next_record().await.unwrap(),
        (2, Record::Log("one".into()))
    );
    assert_eq!(
        client.next_record().await.unwrap(),
        (2, Record::Log("two".into()))
    );
}

#[tokio::test]
async fn next_record_is_cancel_safe() {
    let (mut client, mut agent) = FakeAgent::handshake().await;
    agent.answer(2, "").await;
    client.monitor("INFO".into()).await.unwrap();

    agent.answer(2, "").await;
    tokio::select! {
        biased;
        record = client.next_record() => panic!("{record:?}"),
        () = tokio::task::yield_now() => {}
    }

    agent.send(&log("one")).await;
    assert_eq!(
        client.next_record().await.unwrap(),
        (2, Record::Log("one".into()))
    );
}

#[tokio::test]
async fn records_of_a_stopped_stream_are_dropped() {
    let (mut client, mut agent) = FakeAgent::handshake().await;
    agent.answer(2, "").await;
    client.monitor("INFO".into()).await.unwrap();

    agent.answer(2, "").await;
    agent.send(&log("late")).await;
    agent.answer(3, "").await;
    client.stop(2).await.unwrap();

    drop(agent);
    assert_matches!(client.next_record().await, Err(ClientError::Closed));
}

#[tokio::test]
async fn a_record_without_a_sender_ends_a_query() {
    let (mut client, mut agent) = FakeAgent::handshake().await;
    agent.answer(2, "").await;
    client.query(QueryRequest::default()).await.unwrap();

    let spurious = QueryRecord {
        r#type: QueryRecordKind::Ack,
        ..QueryRecord::default()
    };
    for _ in 0..2 {
        agent.answer(2, "").await;
        agent.send(&spurious).await;
    }

    assert_eq!(
        client.next_record().await.unwrap(),
        (2, Record::Query(QueryRecord::default()))
    );
    drop(agent);
    assert_matches!(client.next_record().await, Err(ClientError::Closed));
}

#[tokio::test]
async fn the_client_reports_an_error_response_with_or_without_a_body() {
    let (mut client, mut agent) = FakeAgent::handshake().await;
    agent.answer(2, "cannot join").await;
    agent.send(&JoinResponse::default()).await;
    assert_eq!(
        client.join(vec![], false).await.unwrap_err().to_string(),
        "cannot join"
    );

    agent.answer(3, "Authentication required").await;
    assert_eq!(
        client.members().await.unwrap_err().to_string(),
        "Authentication required"
    );

    agent.answer(4, "1/2 nodes reported failure").await;
    agent
        .send(&KeyResponse {
            num_err: 1,
            ..KeyResponse::default()
        })
        .await;
    let (response, error) = client.keys(KeyOperation::List).await.unwrap();
    assert_eq!(
        (response.num_err, error.as_str()),
        (1, "1/2 nodes reported failure")
    );

    let fail_and_close = async {
        agent.answer(5, "last words").await;
        drop(agent);
    };
    let (result, ()) = tokio::join!(client.stats(), fail_and_close);
    assert_eq!(result.unwrap_err().to_string(), "last words");
}

#[tokio::test]
async fn a_closed_connection_and_malformed_bytes_are_different_errors() {
    let (mut client, mut agent) = FakeAgent::handshake().await;
    agent.answer(9, "").await;
    assert_matches!(client.leave().await, Err(ClientError::UnexpectedSeq(9)));

    let (mut client, mut agent) = FakeAgent::handshake().await;
    agent.0.write_all(&[0xc1]).await.unwrap();
    assert_matches!(client.leave().await, Err(ClientError::Malformed(_)));

    let (mut client, agent) = FakeAgent::handshake().await;
    let waiting = client.leave();
    let close = async { drop(agent) };
    let (result, ()) = tokio::join!(waiting, close);
    assert_eq!(result.unwrap_err().to_string(), "client closed");
}
