use proptest::prelude::*;

use super::*;
use crate::testing::{CIPHERS, K1, K2, hex, key, unhex};
use crate::{Cipher, Keyring};

const NONCE: [u8; NONCE_LEN] = [0xa5; NONCE_LEN];

/// A packet that a real agent sent or accepted, without the header of its label.
struct Vector {
    name: &'static str,
    key: &'static str,
    label: &'static [u8],
    packet: &'static str,
    plain_len: usize,
    /// The plaintext, or how it begins if it is long.
    plain: &'static str,
}

const DATAGRAMS: &[Vector] = &[
    Vector {
        name: "udp_enc_ping",
        key: K1,
        label: b"",
        packet: "01a42ca8ebe33d45b1d7807ca21fbe5bd761b387bb9c7e5e88e0636126c2858f9ce33c480bf3941c1ce59c322d56\
         3795ca5d0fc892ba7f8c7ec4d3836e7597f9fdff3dd73ff62be704b71e370e73886edb75f2fbb86489e94339c1e8\
         7b0452",
        plain_len: 66,
        plain: "0085a44e6f6465a5616c706861a55365714e6f01aa536f7572636541646472a47f000001aa536f757263654e6f64\
         65a462657461aa536f75726365506f7274cd6d2a",
    },
    Vector {
        name: "udp_enc_user_event",
        key: K1,
        label: b"",
        packet: "0102fb660adfcf52c3591d7ba121d7e89f14d3beaedf5ddbf049172d733e59b3a66c271afe681df729ea9017f86f\
         df194d320513c28f4913a6cf2b234fd880d587937934c7ec48",
        plain_len: 42,
        plain: "0ce980d486080384a24343c3a54c54696d6501a44e616d65a66465706c6f79a75061796c6f6164a27631",
    },
    Vector {
        name: "udp_enc_list_keys_response_key2",
        key: K2,
        label: b"",
        packet: "01ea74ad1e0566ba883ef6eab1fcdbffc72fc3960ceb91067f9b46696f831cc8a34fcdc85544d475b58f000eb41b\
         8405799a77954bb2cdaba3dfea16fc1723a7f922fd6b6603b345175af5b3f2b690b28972ca06ec4a5b30fe92de3d\
         082f684e1ca529171d52adc2d810b50300d933c2a3e959a70fd7f85bb872028ec74179665a24e974ba27bd8a0eb2\
         fc8eef98f9fc1bb20e7bb16c324b0d77e7e847e83c6d2af172e3162708e398f9ba6b238f3af318d3c0e8773fbe00\
         e611e97a349f179ae08bab356b12f18f6ce340e751fc50143b",
        plain_len: 180,
        plain: "080585a5466c61677300a446726f6da5616c706861a24944ce196823aba54c54696d6504a7506179",
    },
    Vector {
        name: "udp_label_enc_compound",
        key: K1,
        label: b"lab1",
        packet: "0105e575f08086afebe55ec9c6f2500c835978dfe17effef9c67fd6a9a6b15ea080f55c2d4d42d1d6b9c812e83b8\
         757a7b54407bbc20d876bce73c071901bb745f6e61b1e6c1a8a4c4ab3f301f789ea43294ccdf849071650e3e3a98\
         debcdf9272af4d2b92a7399a67108f76b1732b00b6df2cd72b5e289967d22186eb8a7f875a963ecd0aab94f389a2\
         d52e019aeb64cdc04cc9f1b678b1205a8bdd51063ec9a5e37de31bc6918a9f5c96f22c296af0e3d99504",
        plain_len: 151,
        plain: "0cf520ad340702004600460486a441646472a47f000001ab496e6361726e6174696f6e01a44d6574",
    },
    Vector {
        name: "udp_enc_v0_ping_synthetic",
        key: K1,
        label: b"",
        packet: "00000102030405060708090a0b47807255aa81a7beec2de7e3d04c2b08f298e833fc775370346be98911650cbec7\
         1e0f3f7c645a3df6445b04cf4cf4e7",
        plain_len: 20,
        plain: "0082a44e6f6465a5616c706861a55365714e6f07",
    },
];

const STREAMS: &[Vector] = &[
    Vector {
        name: "tcp_enc_err_response",
        key: K1,
        label: b"",
        packet: "0a000000620125889f5267d1fa1a901a79bcc62325ca7ad893ecbc399371e6e649a3f6213e6e29ef6b5daf9fee7a\
         cc05abd1089095aef9067d5afbbc3c8cc8b8911fafeaefac28ee1d3d32515d4b4f1118988739ac4d58b93535b727\
         276b76d378057635c7afce",
        plain_len: 69,
        plain: "0d81a54572726f72da003a456e6372797074696f6e20697320636f6e66696775726564206275742072656d6f7465\
         207374617465206973206e6f7420656e63727970746564",
    },
    Vector {
        name: "tcp_enc_pushpull_response_compressed",
        key: K1,
        label: b"",
        packet: "0a0000010201b8947e7d043fc44a326a926d6b8c3c3b3a99b187edfc1d0ead3f70658c19d101705885a5c069c374\
         2b881667950cba1cca1608921775c70f8d772bedf3d77e1394a3c9fc73ddd7d0afbce8516bee477a0110a9a9bab0\
         c59ddc373bd87de9c0225ad1a0760b58a652fc1ff2055358d3e138e4b0de9197beb9021a1de21ec34ae041acd3bb\
         b652f0d9e1b9d4815a23603585663b18ae1685deb1b3c88963e00288b2d9d580188a29c887b3d8856b189360db0e\
         6bc6619e71ed83e6c2d129c6251e8c283cad924b876cec59a150b204d6821491ca134dabbf7622b02a80b05b964d\
         49a62a988d88b878fa4cf431a791fc31ce03841f59351e59535ebabdb0b5d23fc9",
        plain_len: 229,
        plain: "0982a4416c676f00a3427566da00d6000d0c22a5e44d1a37c34a397943a6cc9c00acaacc2923670a",
    },
    Vector {
        name: "tcp_label_enc_pushpull_response",
        key: K1,
        label: b"lab1",
        packet: "0a000002d4013c2ed12f72f1ba54547609787cc7848a35166a6c18cbae6662c9252e802fb1becfe7bbbfbd241010\
         6976cf453a8129658e70fe37df975a28b7eeba375ec8cbec837d6cd5246f013056e8a4ab8911e17b9263f8dd4130\
         3120de1c82cfe19d37f699e977affc79f99e6b6bb87e6a829c3a1d24343b65c07a479c1254c9b5143105411449b5\
         d0c1d0aee9e5e758508d83af20b55de96f4dea96fe32c4e3a00f3a91924093b7a0a42e5858c8a20e43b344cac0ea\
         14a129d32f8c5198d84f66daaf07cad3af0fa693d828fc8e57772bcc87eb091d607db9a8bd39fb639e39ef9eb6c3\
         e564651ffad85bdf52dd076896d900ed69f7fb0f4970ad8fe5ad979f4c91fb21fa991041d15be138d88d43aabf2e\
         43afb3e8c5ba147ebcc8902e158a3778bdebf6580862a7725760e8fc2330f7a19c8d768e7ba39ca772e9307b7459\
         10eed98c202fa01daee39b3dbb6273b2749be5489ac315ebf796bf792c646ed69c24d6934f11d89c46820ac246f4\
         41c73ce4ed1be46ed275c1c2d94d4845f08692c6601e73444b586b1c1eee9e77b144fc02791226d27b76ec7e708e\
         7ea4e75b43da3574ab2d07994c594a7b0a310beb6189b438f871023d1ea4b57ca5cedbbcbab3e9a197caa25ea6e1\
         a3d599be6f497e42915114c8ffe614ddb19ca1f496a305141f234f6fb01f7df39c5e9109662639a71eaffc63f6cc\
         a49d16ff116517c25a994eb18670551ff5c02e5b02091314f080b69b3d0782c30af54d7fb7ab5548e8e1ed9d6f5e\
         cf03bc8f9071d6ae59db5d0f9fd781f0a02e04cef8af6ff034cb1d47c0c0517efef1d05b96fe1f2c761fc3af36f6\
         2f5e855b7508e869677b4823ca7796ad2a92a087dccd646b71148bd810b648bc8beccd788c9d2bec867c971ee6b3\
         fc8bb4d890f350ed1a5de37ba3eee613492b26fdc7e58b62f3da9671737c6e6c4ec4f8e3becac62d508e21508fd3\
         e2ad2c8cfd86ea9ce22d5810e5bd83ed937eff79e5cd75aab1c4d5e650673c305ca7cca2ed4a05",
        plain_len: 695,
        plain: "0683a44a6f696ec3a54e6f64657301ac5573657253746174654c656ed1024c87a441646472a47f00",
    },
    Vector {
        name: "tcp_enc_v0_ping_synthetic",
        key: K1,
        label: b"",
        packet: "0a0000003d00000102030405060708090a0b47807255aa81a7beec2de7e3d04c2b08f298e833fc775370346be989\
         11650cbe3c822c9577139941c6d32eb2ccfd4d9b",
        plain_len: 20,
        plain: "0082a44e6f6465a5616c706861a55365714e6f07",
    },
];

fn ring_of(keys: &[Key]) -> Keyring {
    Keyring::from_keys(keys.to_vec()).unwrap()
}

fn sealed(ring: &Keyring, label: &[u8], plain: &[u8]) -> Vec<u8> {
    let mut packet = plain.to_vec();
    ring.seal_datagram(&NONCE, label, &mut packet);
    packet
}

/// Encrypts as version 0, which this crate otherwise only decrypts. The caller supplies the padding.
fn sealed_v0(ring: &Keyring, padded: &[u8]) -> Vec<u8> {
    let mut packet = sealed(ring, b"", padded);
    packet[0] = 0;
    packet
}

#[test]
fn captured_serf_packets_decrypt() {
    for vector in DATAGRAMS {
        let ring = Keyring::new(vector.key.parse().unwrap());
        let mut packet = unhex(vector.packet);
        let (plain, opened_by) = ring.open_datagram(vector.label, &mut packet, None).unwrap();
        assert_eq!(plain.len(), vector.plain_len, "{}", vector.name);
        assert!(hex(plain).starts_with(vector.plain), "{}", vector.name);
        assert_eq!(opened_by, ring.primary().fingerprint());
    }

    for vector in STREAMS {
        let ring = Keyring::new(vector.key.parse().unwrap());
        let mut stream = unhex(vector.packet);
        let (header, block) = stream.split_first_chunk_mut().unwrap();
        assert_eq!(stream_block_len(header), Ok(block.len()), "{}", vector.name);
        let (plain, opened_by) = ring.open_stream(header, vector.label, block, None).unwrap();
        assert_eq!(plain.len(), vector.plain_len, "{}", vector.name);
        assert!(hex(plain).starts_with(vector.plain), "{}", vector.name);
        assert_eq!(opened_by, ring.primary().fingerprint());
    }
}

#[test]
fn encryption_reproduces_captured_serf_packets() {
    for vector in DATAGRAMS.iter().filter(|vector| !vector.packet.starts_with("00")) {
        let ring = Keyring::new(vector.key.parse().unwrap());
        let mut packet = unhex(vector.packet);
        let nonce = packet[1..HEADROOM].try_into().unwrap();
        let plain = ring.open_datagram(vector.label, &mut packet, None).unwrap().0;
        let mut again = plain.to_vec();
        ring.seal_datagram(&nonce, vector.label, &mut again);
        assert_eq!(hex(&again), vector.packet, "{}", vector.name);
    }

    for vector in STREAMS
        .iter()
        .filter(|vector| !vector.packet[10..].starts_with("00"))
    {
        let ring = Keyring::new(vector.key.parse().unwrap());
        let mut stream = unhex(vector.packet);
        let nonce = stream[6..18].try_into().unwrap();
        let (header, block) = stream.split_first_chunk_mut().unwrap();
        let plain = ring.open_stream(header, vector.label, block, None).unwrap().0;
        let again = ring.seal_stream(&nonce, vector.label, plain).unwrap();
        assert_eq!(hex(&again), vector.packet, "{}", vector.name);
    }
}

#[test]
fn the_version_byte_identifies_the_cipher() {
    for cipher in CIPHERS {
        let packet = sealed(&Keyring::new(key(cipher, 1)), b"", b"plain");
        assert_eq!(packet[0], cipher.version());
        assert_eq!(packet[1..HEADROOM], NONCE);
        assert_eq!(packet.len(), 5 + OVERHEAD);
    }
}

#[test]
fn bytes_before_the_block_are_left_alone() {
    let ring = Keyring::new(key(Cipher::Aes256Gcm, 1));
    let mut packet = b"\xf4\x02ab".to_vec();
    packet.extend([0xee; HEADROOM]);
    packet.extend(b"plain");
    packet.reserve_exact(TAG_LEN);
    let place = packet.as_ptr();

    ring.seal_datagram_in(&NONCE, b"ab", &mut packet, 4);

    assert_eq!(packet.as_ptr(), place, "nothing was allocated");
    assert_eq!(packet[..4], *b"\xf4\x02ab");
    assert_eq!(packet[4..], sealed(&ring, b"ab", b"plain"));
}

#[test]
#[should_panic(expected = "13 bytes of headroom at 4")]
fn encrypting_without_headroom_panics() {
    let ring = Keyring::new(key(Cipher::Aes256Gcm, 1));
    ring.seal_datagram_in(&NONCE, b"", &mut vec![0; 16], 4);
}

#[test]
fn a_flip_of_any_bit_is_refused_and_changes_nothing() {
    for cipher in CIPHERS {
        let ring = ring_of(&[
            key(cipher, 1),
            key(Cipher::Aes192Gcm, 2),
            key(Cipher::ChaCha20Poly1305, 3),
        ]);
        let packet = sealed(&ring, b"lab", b"a message of no more than three blocks");

        for bit in 0..packet.len() * 8 {
            let mut flipped = packet.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let before = flipped.clone();
            let opened = ring.open_datagram(b"lab", &mut flipped, None).map(|_| ());
            match opened {
                Err(OpenError::NoKey) => {}
                // Version 1 became 0, whose packets are authenticated alike; see the padding tests.
                Err(OpenError::BadPadding) if bit == 0 && cipher.version() == 1 => continue,
                Err(OpenError::UnknownVersion { .. }) => assert!(bit < 8),
                other => panic!("{cipher}, bit {bit}: {other:?}"),
            }
            assert_eq!(flipped, before, "{cipher}, bit {bit}");
        }
    }
}

#[test]
fn a_flip_of_any_bit_of_a_stream_is_refused() {
    for cipher in CIPHERS {
        let ring = Keyring::new(key(cipher, 1));
        let stream = ring.seal_stream(&NONCE, b"lab", b"some state").unwrap();
        for bit in 0..stream.len() * 8 {
            let mut flipped = stream.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let (header, block) = flipped.split_first_chunk_mut().unwrap();
            let header = *header;
            assert!(
                ring.open_stream(&header, b"lab", block, None).is_err(),
                "{cipher}, bit {bit}"
            );
        }
    }
}

#[test]
fn a_wrong_label_or_key_is_refused() {
    for cipher in CIPHERS {
        let ring = Keyring::new(key(cipher, 1));
        let packet = sealed(&ring, b"lab1", b"plain");
        for label in [&b""[..], b"lab2", b"lab", b"lab11"] {
            assert_eq!(
                ring.open_datagram(label, &mut packet.clone(), None),
                Err(OpenError::NoKey)
            );
        }

        let stranger = Keyring::new(key(cipher, 2));
        let error = stranger
            .open_datagram(b"lab1", &mut packet.clone(), None)
            .unwrap_err();
        assert_eq!(error.to_string(), "No installed keys could decrypt the message");
        assert!(ring.open_datagram(b"lab1", &mut packet.clone(), None).is_ok());

        let mut stream = ring.seal_stream(&NONCE, b"lab1", b"plain").unwrap();
        let (header, block) = stream.split_first_chunk_mut().unwrap();
        assert_eq!(ring.open_stream(header, b"", block, None), Err(OpenError::NoKey));
        assert_eq!(
            stranger.open_stream(header, b"lab1", block, None),
            Err(OpenError::NoKey)
        );
        assert!(ring.open_stream(header, b"lab1", block, None).is_ok());
    }
}

#[test]
fn a_datagram_does_not_decrypt_as_a_stream() {
    let ring = Keyring::new(key(Cipher::Aes256Gcm, 1));
    let mut packet = sealed(&ring, b"", b"plain");
    let header = stream_header(packet.len() as u32);
    assert_eq!(
        ring.open_stream(&header, b"", &mut packet, None),
        Err(OpenError::NoKey)
    );
}

#[test]
fn a_keyring_with_mixed_ciphers_decrypts_with_any_key() {
    let keys: Vec<Key> = CIPHERS
        .into_iter()
        .flat_map(|cipher| [key(cipher, 1), key(cipher, 2)])
        .collect();
    let ring = ring_of(&keys);

    for sealer in &keys {
        let packet = sealed(&Keyring::new(sealer.clone()), b"lab", b"plain");
        for hint in std::iter::once(None).chain(keys.iter().map(|key| Some(key.fingerprint()))) {
            let mut packet = packet.clone();
            let opened = ring.open_datagram(b"lab", &mut packet, hint);
            assert_eq!(
                opened,
                Ok((&b"plain"[..], sealer.fingerprint())),
                "{sealer:?}, hint {hint:?}"
            );
        }
    }
}

#[test]
fn version_0_needs_an_aes_key_and_strict_padding() {
    let ring = ring_of(&[key(Cipher::ChaCha20Poly1305, 1), key(Cipher::Aes128Gcm, 1)]);
    let aes = Keyring::new(key(Cipher::Aes128Gcm, 1));
    let good: [(&[u8], usize); 4] = [
        (&[16; 16], 0),
        (b"fifteen bytes..\x01", 15),
        (
            b"\x05\x05\x05\x03\x03\x03\x03\x03\x03\x03\x03\x03\x03\x03\x03\x01",
            15,
        ),
        (&[16; 32], 16),
    ];
    for (padded, plain_len) in good {
        let mut packet = sealed_v0(&aes, padded);
        assert_eq!(
            ring.open_datagram(b"", &mut packet, None).unwrap().0,
            &padded[..plain_len]
        );
    }

    let bad: [&[u8]; 6] = [
        &[0; 16],
        &[17; 32],
        &[255; 16],
        // One byte of the padding differs from the others.
        b"twelve bytes\x04\x03\x04\x04",
        // Right at the end, but not a multiple of the block.
        b"seventeen bytes..\x01",
        b"no padding at all, none at all!!",
    ];
    for padded in bad {
        let mut packet = sealed_v0(&aes, padded);
        assert_eq!(
            ring.open_datagram(b"", &mut packet, None),
            Err(OpenError::BadPadding),
            "{padded:?}"
        );
    }

    let mut packet = sealed_v0(&Keyring::new(key(Cipher::ChaCha20Poly1305, 1)), &[16; 16]);
    assert_eq!(ring.open_datagram(b"", &mut packet, None), Err(OpenError::NoKey));
}

#[test]
fn short_blocks_and_unknown_versions_give_specific_errors() {
    let ring = ring_of(&[K1.parse().unwrap(), K2.parse().unwrap()]);
    assert_eq!(
        ring.open_datagram(b"", &mut [], None),
        Err(OpenError::TooShort { len: 0, min: 29 })
    );

    for (version, min) in [(0, 45), (1, 29), (2, 29)] {
        for len in 1..60 {
            let mut block = vec![0x55; len];
            block[0] = version;
            let expected = if len < min {
                OpenError::TooShort { len, min }
            } else {
                OpenError::NoKey
            };
            assert_eq!(ring.open_datagram(b"", &mut block, None), Err(expected));
        }
    }

    for version in 3..=255 {
        let mut block = [version; 64];
        assert_eq!(
            ring.open_datagram(b"", &mut block, None),
            Err(OpenError::UnknownVersion { version })
        );
    }
}

#[test]
fn an_empty_message_has_the_length_of_the_overhead() {
    let ring = Keyring::new(key(Cipher::Aes256Gcm, 1));
    let mut packet = sealed(&ring, b"", b"");
    assert_eq!(packet.len(), ring.overhead());
    assert_eq!(ring.open_datagram(b"", &mut packet, None).unwrap().0, b"");
}

#[test]
fn stream_headers_are_bounded() {
    let max = MAX_STREAM_BLOCK as u32;
    let rows = [
        (stream_header(29), Ok(29)),
        (stream_header(28), Err(OpenError::TooShort { len: 28, min: 29 })),
        (stream_header(0), Err(OpenError::TooShort { len: 0, min: 29 })),
        (stream_header(max), Ok(MAX_STREAM_BLOCK)),
        (stream_header(max + 1), Err(OpenError::TooLong { len: max + 1 })),
        (stream_header(u32::MAX), Err(OpenError::TooLong { len: u32::MAX })),
        ([6, 0, 0, 0, 29], Err(OpenError::NotEncrypted { kind: 6 })),
    ];
    for (header, expected) in rows {
        assert_eq!(stream_block_len(&header), expected);
    }

    let ring = Keyring::new(key(Cipher::Aes256Gcm, 1));
    assert_eq!(
        ring.open_stream(&stream_header(30), b"", &mut [1; 29], None),
        Err(OpenError::LengthMismatch {
            announced: 30,
            got: 29
        }),
    );
}

#[test]
fn stream_messages_round_trip_up_to_the_size_limit() {
    let ring = Keyring::new(key(Cipher::Aes128Gcm, 1));
    let mut plain = vec![7; MAX_STREAM_BLOCK - OVERHEAD];
    let mut stream = ring.seal_stream(&NONCE, b"", &plain).unwrap();
    assert_eq!(stream.len(), STREAM_HEADER_LEN + (20 << 20), "as with Serf");
    let (header, block) = stream.split_first_chunk_mut().unwrap();
    assert!(ring.open_stream(header, b"", block, None).unwrap().0 == plain);

    plain.push(7);
    let len = MAX_STREAM_BLOCK + 1;
    assert_eq!(
        ring.seal_stream(&NONCE, b"", &plain),
        Err(SealError::TooLong { len })
    );
}

proptest! {
    #[test]
    fn every_cipher_round_trips(
        which in 0..4_usize,
        byte: u8,
        nonce: [u8; NONCE_LEN],
        label in proptest::collection::vec(any::<u8>(), 0..255),
        plain in proptest::collection::vec(any::<u8>(), 0..2000),
    ) {
        let ring = Keyring::new(key(CIPHERS[which], byte));
        let mut packet = plain.clone();
        ring.seal_datagram(&nonce, &label, &mut packet);
        prop_assert_eq!(packet.len(), plain.len() + ring.overhead());
        let opened = ring.open_datagram(&label, &mut packet, None);
        prop_assert_eq!(opened, Ok((&plain[..], ring.primary().fingerprint())));

        let mut stream = ring.seal_stream(&nonce, &label, &plain).unwrap();
        let (header, block) = stream.split_first_chunk_mut().unwrap();
        let opened = ring.open_stream(header, &label, block, None);
        prop_assert_eq!(opened, Ok((&plain[..], ring.primary().fingerprint())));
    }

    #[test]
    fn decrypting_arbitrary_bytes_does_not_panic(
        header: [u8; STREAM_HEADER_LEN],
        version in 0..4_u8,
        mut block in proptest::collection::vec(any::<u8>(), 0..100),
    ) {
        let ring = ring_of(&CIPHERS.map(|cipher| key(cipher, 1)));
        if let Some(first) = block.first_mut() {
            *first = version;
        }
        let before = block.clone();
        prop_assert!(ring.open_datagram(b"", &mut block, None).is_err());
        prop_assert!(ring.open_stream(&header, b"", &mut block, None).is_err());
        prop_assert_eq!(block, before);
    }
}
