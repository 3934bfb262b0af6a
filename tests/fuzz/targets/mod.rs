//! The fuzz targets. Each is a function that processes the bytes of a stranger or of a user's file.
//!
//! A target panics when a promise is broken: not only if the code panics, but also if a decoded value cannot
//! be encoded and decoded again, if pieces give another result than the whole, or if memory grows beyond its
//! limit. The fuzzers in `fuzz_targets/` call these functions, and so does the test `fuzz_corpus` with the
//! stored corpus.

#![forbid(unsafe_code)]

mod dns;
mod files;
mod gateway;
mod hosts;
mod node;
mod rpc;
mod wire;

pub use node::member_list;

/// A target: takes the input, and panics if a promise is broken.
pub type Target = fn(&[u8]);

/// All targets, by the name of their corpus.
pub const TARGETS: [(&str, Target); 18] = [
    ("datagram", wire::datagram),
    ("stream", wire::stream),
    ("rpc_server", rpc::server),
    ("rpc_client", rpc::client),
    ("config", files::config),
    ("profile", files::profile),
    ("keyring", files::keyring),
    ("snapshot", files::snapshot),
    ("log", files::log),
    ("node", node::node),
    ("dns", dns::dns),
    ("gateway", gateway::gateway),
    ("tunnel", gateway::tunnel),
    ("report", hosts::report),
    ("rotation", hosts::rotation),
    ("token", hosts::token),
    ("known_hosts", hosts::known_hosts),
    ("ranges", node::ranges),
];

/// Runs one target by name.
pub fn run(name: &str, input: &[u8]) {
    let (_, target) = TARGETS
        .iter()
        .find(|(known, _)| *known == name)
        .expect("a target of that name");
    target(input);
}

/// Splits the input into steps. Each is an opcode, a length of two bytes, and so many bytes.
pub(crate) fn steps(mut input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (&[opcode, high, low], rest) = input.split_first_chunk()?;
        let length = usize::from(u16::from_be_bytes([high, low])).min(rest.len());
        let content;
        (content, input) = rest.split_at(length);
        Some((opcode, content))
    })
}

/// Ends of pieces in which the input may arrive: always the same for the same input, 1 to 64 bytes each.
pub(crate) fn cuts(input: &[u8]) -> Vec<usize> {
    let mut state = input.iter().fold(0x9e37_79b9_u32, |sum, byte| {
        sum.rotate_left(5).wrapping_mul(0x0100_0193) ^ u32::from(*byte)
    });
    let mut ends = Vec::new();
    let mut end = 0;
    while end < input.len() {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let step = 1 + (state >> 16) as usize % if state & 0x100 == 0 { 4 } else { 64 };
        end = (end + step).min(input.len());
        ends.push(end);
    }
    ends
}

/// The bytes that `encode` appends to an empty buffer.
pub(crate) fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}
