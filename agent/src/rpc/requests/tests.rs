//! Tests of the RPC wire format, mostly against bytes recorded from Serf.

use proptest::prelude::*;
use serde::de::DeserializeOwned;

use super::*;
use crate::rpc::frame;
use crate::rpc::types::*;

fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.bytes().filter(|byte| byte.is_ascii_hexdigit()).collect();
    digits
        .chunks(2)
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

fn strings(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

fn key(text: &str) -> KeyRequest {
    KeyRequest {
        key: Zeroizing::new(text.to_owned()),
    }
}

/// Requests of Serf 0.9.4's own client, recorded from the socket.
fn recorded_requests() -> Vec<(u64, Request, &'static str)> {
    vec![
        (
            1,
            Request::Handshake(HandshakeRequest { version: 1 }),
            "82a7436f6d6d616e64a968616e647368616b65a35365710181a756657273696f6e01",
        ),
        (
            2,
            Request::Auth(AuthRequest {
                auth_key: Zeroizing::new("tok".into()),
            }),
            "82a7436f6d6d616e64a461757468a35365710281a7417574684b6579a3746f6b",
        ),
        (
            2,
            Request::Event(EventRequest {
                coalesce: true,
                name: "deploy".into(),
                payload: b"v1".to_vec(),
            }),
            "82a7436f6d6d616e64a56576656e74a35365710283a8436f616c65736365c3a44e616d65a66465706c6f79a75061796c6f6164c4027631",
        ),
        (
            2,
            Request::Event(EventRequest {
                coalesce: true,
                name: "deploy".into(),
                payload: vec![],
            }),
            "82a7436f6d6d616e64a56576656e74a35365710283a8436f616c65736365c3a44e616d65a66465706c6f79a75061796c6f6164c0",
        ),
        (
            4,
            Request::Members,
            "82a7436f6d6d616e64a76d656d62657273a353657104",
        ),
        (
            2,
            Request::MembersFiltered(MembersFilteredRequest {
                inherited: false,
                name: "n1".into(),
                status: "alive".into(),
                tags: strings(&[("role", "web")]),
            }),
            "82a7436f6d6d616e64b06d656d626572732d66696c7465726564a35365710283a44e616d65a26e31a6537461747573a5616c697665a45461677381a4726f6c65a3776562",
        ),
        (
            2,
            Request::MembersFiltered(MembersFilteredRequest::default()),
            "82a7436f6d6d616e64b06d656d626572732d66696c7465726564a35365710283a44e616d65a0a6537461747573a0a45461677380",
        ),
        (
            2,
            Request::Tags(TagsRequest {
                tags: strings(&[("a", "b")]),
                ..TagsRequest::default()
            }),
            "82a7436f6d6d616e64a474616773a35365710282aa44656c65746554616773c0a45461677381a161a162",
        ),
        (
            2,
            Request::Tags(TagsRequest {
                delete_tags: vec!["a".into()],
                ..TagsRequest::default()
            }),
            "82a7436f6d6d616e64a474616773a35365710282aa44656c6574655461677391a161a45461677380",
        ),
        (
            2,
            Request::Join(JoinRequest {
                existing: vec!["127.0.0.1:1".into()],
                ..JoinRequest::default()
            }),
            "82a7436f6d6d616e64a46a6f696ea35365710282a84578697374696e6791ab3132372e302e302e313a31a65265706c6179c2",
        ),
        (
            2,
            Request::Query(QueryRequest {
                name: "load".into(),
                request_ack: true,
                timeout: 700_000_000,
                ..QueryRequest::default()
            }),
            "82a7436f6d6d616e64a57175657279a35365710287ab46696c7465724e6f646573c0aa46696c7465725461677380a44e616d65a46c6f6164a75061796c6f6164c0\
             ab52656c6179466163746f7200aa5265717565737441636bc3a754696d656f7574ce29b92700",
        ),
        (
            2,
            Request::Query(QueryRequest {
                filter_nodes: vec!["n1".into()],
                filter_tags: strings(&[("dc", "east")]),
                name: "load".into(),
                payload: b"hi".to_vec(),
                reasons: false,
                relay_factor: 0,
                request_ack: true,
                timeout: 300_000_000,
            }),
            "82a7436f6d6d616e64a57175657279a35365710287ab46696c7465724e6f64657391a26e31aa46696c7465725461677381a26463a465617374a44e616d65a46c6f6164\
             a75061796c6f6164c4026869ab52656c6179466163746f7200aa5265717565737441636bc3a754696d656f7574ce11e1a300",
        ),
        (
            50,
            Request::Stream(StreamRequest {
                r#type: "member-join,user:deploy,query".into(),
            }),
            "82a7436f6d6d616e64a673747265616da35365713281a454797065bd6d656d6265722d6a6f696e2c757365723a6465706c6f792c7175657279",
        ),
        (
            51,
            Request::Respond(RespondRequest {
                id: 1,
                payload: b"my response".to_vec(),
            }),
            "82a7436f6d6d616e64a7726573706f6e64a35365713382a2494401a75061796c6f6164c40b6d7920726573706f6e7365",
        ),
        (
            3,
            Request::Monitor(MonitorRequest {
                log_level: "INFO".into(),
            }),
            "82a7436f6d6d616e64a76d6f6e69746f72a35365710381a84c6f674c6576656ca4494e464f",
        ),
        (
            4,
            Request::Stop(StopRequest { stop: 3 }),
            "82a7436f6d6d616e64a473746f70a35365710481a453746f7003",
        ),
        (
            2,
            Request::ListKeys,
            "82a7436f6d6d616e64a96c6973742d6b657973a353657102",
        ),
        (
            2,
            Request::InstallKey(key("YWJj")),
            "82a7436f6d6d616e64ab696e7374616c6c2d6b6579a35365710281a34b6579a459574a6a",
        ),
        (
            2,
            Request::RemoveKey(key("YWJj")),
            "82a7436f6d6d616e64aa72656d6f76652d6b6579a35365710281a34b6579a459574a6a",
        ),
        (2, Request::Stats, "82a7436f6d6d616e64a57374617473a353657102"),
        (
            3,
            Request::GetCoordinate(CoordinateRequest {
                node: "nosuch".into(),
            }),
            "82a7436f6d6d616e64ae6765742d636f6f7264696e617465a35365710381a44e6f6465a66e6f73756368",
        ),
        (
            2,
            Request::ForceLeave(ForceLeaveRequest {
                node: "xx".into(),
                prune: false,
            }),
            "82a7436f6d6d616e64ab666f7263652d6c65617665a35365710282a44e6f6465a27878a55072756e65c2",
        ),
    ]
}

#[test]
fn requests_encode_to_and_decode_from_the_golden_bytes() {
    for (seq, request, hex) in recorded_requests() {
        let expected = bytes(hex);
        assert_eq!(*request.encode(seq).unwrap(), expected, "{request:?}");

        let mut scan = frame::scan(1 << 20);
        let length = scan.advance(&expected).unwrap().unwrap();
        let (header, body) = expected.split_at(length);
        let header = RequestHeader::decode_after(&RequestHeader::default(), header).unwrap();
        assert_eq!((header.command.as_str(), header.seq), (request.command(), seq));
        assert_eq!(Request::has_body(&header.command), Some(!body.is_empty()));
        assert_eq!(Request::decode(&header.command, body), Ok(Some(request)));
    }

    assert_eq!(Request::decode("bogus", &[]), Ok(None));
    assert_eq!(Request::has_body("bogus"), None);
}

fn assert_wire_format<T: DeserializeOwned + Serialize + PartialEq + fmt::Debug>(value: &T, hex: &str) {
    assert_wire_format_with(value, hex, decode);
}

fn assert_wire_format_with<T: Serialize + PartialEq + fmt::Debug>(
    value: &T,
    hex: &str,
    decode: impl Fn(&[u8]) -> Result<T, CodecError>,
) {
    let expected = bytes(hex);
    let mut encoded = Vec::new();
    encode_into(value, &mut encoded).unwrap();
    assert_eq!(encoded, expected, "{value:?}");
    assert_eq!(&decode(&expected).unwrap(), value);
}

fn assert_event_format(record: &EventRecord, hex: &str) {
    assert_wire_format_with(record, hex, EventRecord::decode);
}

#[test]
fn responses_encode_to_and_decode_from_the_golden_bytes() {
    assert_wire_format(
        &ResponseHeader {
            error: String::new(),
            seq: 1,
        },
        "82a54572726f72a0a353657101",
    );
    assert_wire_format(
        &ResponseHeader {
            error: "Invalid authentication token".into(),
            seq: 2,
        },
        "82a54572726f72bc496e76616c69642061757468656e7469636174696f6e20746f6b656ea353657102",
    );
    assert_wire_format(
        &ResponseHeader {
            error: "illegal base64 data at input byte 0".into(),
            seq: 2,
        },
        "82a54572726f72d923696c6c6567616c20626173653634206461746120617420696e70757420627974652030a353657102",
    );
    assert_wire_format(&JoinResponse::default(), "81a34e756d00");
    assert_wire_format(&MembersResponse::default(), "81a74d656d6265727390");
    assert_wire_format(
        &KeyResponse {
            num_nodes: 2,
            num_resp: 2,
            ..KeyResponse::default()
        },
        "85a44b657973c0a84d6573736167657380a64e756d45727200a84e756d4e6f64657302a74e756d5265737002",
    );
    assert_wire_format(
        &KeyResponse {
            keys: Some(vec![(Zeroizing::new("YWJj".into()), 2)]),
            num_nodes: 2,
            num_resp: 2,
            ..KeyResponse::default()
        },
        "85a44b65797381a459574a6a02a84d6573736167657380a64e756d45727200a84e756d4e6f64657302a74e756d5265737002",
    );
    assert_wire_format(
        &CoordinateResponse::default(),
        "82a5436f6f726484aa41646a7573746d656e74cb0000000000000000a54572726f72cb0000000000000000\
         a6486569676874cb0000000000000000a3566563c0a24f6bc2",
    );
    assert_wire_format(
        &StatsResponse(BTreeMap::from([
            ("agent".into(), strings(&[("name", "n1")])),
            ("tags".into(), strings(&[])),
        ])),
        "82a56167656e7481a46e616d65a26e31a47461677380",
    );
}

#[test]
fn members_encode_to_and_decode_from_the_golden_bytes() {
    let member = Member {
        addr: vec![127, 0, 0, 1],
        delegate_cur: 5,
        delegate_max: 5,
        delegate_min: 2,
        name: "n1".into(),
        port: 17997,
        protocol_cur: 2,
        protocol_max: 5,
        protocol_min: 1,
        status: "alive".into(),
        tags: strings(&[("role", "web")]),
    };
    let hex = "8ba441646472c4047f000001ab44656c656761746543757205ab44656c65676174654d617805ab44656c65676174654d696e02\
         a44e616d65a26e31a4506f7274cd464dab50726f746f636f6c43757202ab50726f746f636f6c4d617805ab50726f746f636f6c4d696e01\
         a6537461747573a5616c697665a45461677381a4726f6c65a3776562";

    assert_wire_format(&member, hex);
    assert_wire_format(
        &MembersResponse {
            members: vec![member.clone()],
        },
        &format!("81a74d656d6265727391{hex}"),
    );
    let joined = MemberEventRecord {
        event: "member-join".into(),
        members: vec![member],
    };
    assert_event_format(
        &EventRecord::Member(joined),
        &format!("82a54576656e74ab6d656d6265722d6a6f696ea74d656d6265727391{hex}"),
    );
}

#[test]
fn stream_records_encode_to_and_decode_from_the_golden_bytes() {
    assert_event_format(
        &EventRecord::User(UserEventRecord {
            coalesce: false,
            event: "user".into(),
            l_time: 5,
            name: "deploy".into(),
            payload: b"9c45b87".to_vec(),
        }),
        "85a8436f616c65736365c2a54576656e74a475736572a54c54696d6505a44e616d65a66465706c6f79a75061796c6f6164c40739633435623837",
    );
    assert_event_format(
        &EventRecord::Query(QueryEventRecord {
            event: "query".into(),
            id: 1,
            l_time: 8,
            name: "ask".into(),
            payload: b"15m".to_vec(),
        }),
        "85a54576656e74a57175657279a2494401a54c54696d6508a44e616d65a361736ba75061796c6f6164c40331356d",
    );

    let answer = |kind, from: &str, payload: &[u8]| QueryRecord {
        from: from.into(),
        payload: payload.to_vec(),
        r#type: kind,
    };
    assert_wire_format(
        &answer(QueryRecordKind::Ack, "n1", b""),
        "83a446726f6da26e31a75061796c6f6164c0a454797065a361636b",
    );
    assert_wire_format(
        &answer(QueryRecordKind::Response, "n1", b"hi\n"),
        "83a446726f6da26e31a75061796c6f6164c40368690aa454797065a8726573706f6e7365",
    );
    assert_wire_format(
        &answer(QueryRecordKind::Done, "", b""),
        "83a446726f6da0a75061796c6f6164c0a454797065a4646f6e65",
    );
    assert_wire_format(&LogRecord { log: "x".into() }, "81a34c6f67a178");
}

#[test]
fn a_request_header_inherits_missing_fields_from_the_previous_header() {
    let previous = RequestHeader {
        command: "members".into(),
        seq: 7,
    };
    let after = |hex: &str| RequestHeader::decode_after(&previous, &bytes(hex)).unwrap();

    assert_eq!(after("80"), previous);
    assert_eq!(
        after("81a353657109"),
        RequestHeader {
            command: "members".into(),
            seq: 9
        }
    );
    assert_eq!(
        after("81a3536571c0"),
        RequestHeader {
            command: "members".into(),
            seq: 0
        }
    );
    assert_eq!(
        after("92a57374617473 05"),
        RequestHeader {
            command: "stats".into(),
            seq: 5
        }
    );
    assert_eq!(after("c0"), RequestHeader::default());
    assert!(RequestHeader::decode_after(&previous, &bytes("81a3536571ff")).is_err());
}

#[test]
fn request_bodies_may_use_arrays_nil_unknown_fields_and_compatible_types() {
    let event = |hex: &str| decode::<EventRequest>(&bytes(hex)).unwrap();
    let expected = EventRequest {
        coalesce: true,
        name: "d".into(),
        payload: b"x".to_vec(),
    };
    assert_eq!(
        event("93a164 a178 01"),
        expected,
        "by position, string for bytes, 1 for true"
    );
    assert_eq!(
        event("84 a5626f677573 05 a75061796c6f6164a178 a44e616d65c40164 a8436f616c65736365c3"),
        expected
    );
    assert_eq!(event("c0"), EventRequest::default());

    assert!(
        decode::<QueryRequest>(&bytes("81ab52656c6179466163746f72cd012c")).is_err(),
        "relay factor 300"
    );
    assert!(
        decode::<JoinRequest>(&bytes("81a84578697374696e67a161")).is_err(),
        "a string for a list"
    );
    assert!(
        decode::<QueryRecord>(&bytes("81a446726f6da26e31")).is_err(),
        "a record of no kind"
    );
}

#[test]
fn secrets_are_hidden_from_debug() {
    let shown = format!(
        "{:?} {:?} {:?}",
        Request::InstallKey(key("topsecret")),
        Request::Auth(AuthRequest {
            auth_key: Zeroizing::new("topsecret".into())
        }),
        KeyResponse {
            keys: Some(vec![(Zeroizing::new("topsecret".into()), 1)]),
            ..KeyResponse::default()
        }
    );
    assert!(!shown.contains("topsecret"), "{shown}");
}

proptest! {
    #[test]
    fn encoded_requests_are_decoded_unchanged(
        name: String,
        addr: Vec<u8>,
        port: u16,
        tags: BTreeMap<String, String>,
        timeout: i64,
        numbers in any::<[u8; 3]>(),
    ) {
        let [delegate_cur, protocol_cur, relay_factor] = numbers;
        let member =
            Member { addr: addr.clone(), delegate_cur, name: name.clone(), port, protocol_cur, tags: tags.clone(), ..Member::default() };
        let query =
            QueryRequest { filter_tags: tags, name, payload: addr, relay_factor, timeout, ..QueryRequest::default() };

        let mut encoded = Vec::new();
        encode_into(&member, &mut encoded).unwrap();
        prop_assert_eq!(decode::<Member>(&encoded).unwrap(), member);

        encoded.clear();
        encode_into(&query, &mut encoded).unwrap();
        prop_assert_eq!(decode::<QueryRequest>(&encoded).unwrap(), query);
    }

    #[test]
    fn decoding_a_corrupted_request_never_panics(which: proptest::sample::Index, at: proptest::sample::Index, byte: u8) {
        let requests = recorded_requests();
        let (seq, request, _) = which.get(&requests);
        let mut encoded = request.encode(*seq).unwrap().to_vec();
        *at.get_mut(&mut encoded) = byte;

        let mut scan = frame::scan(1 << 20);
        if let Ok(Some(length)) = scan.advance(&encoded) {
            let (header, body) = encoded.split_at(length);
            let _ = RequestHeader::decode_after(&RequestHeader::default(), header);
            for (_, other, _) in &requests {
                let _ = Request::decode(other.command(), body);
            }
        }
    }
}
