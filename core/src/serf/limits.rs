//! Limits and defaults of a node's configuration.

use std::ops::RangeInclusive;

use crate::wire::LABEL_MAX;

/// The longest name of this node in bytes. A DNS label has at most 63 bytes and a Linux host name 64. If
/// Serf's own validation is on, its limit is 128 as well.
const NODE_NAME_MAX: usize = 128;

/// The Serf protocol versions that a node can speak. The highest is the default.
pub const SERF_PROTOCOLS: RangeInclusive<u8> = 2..=5;

/// The largest user event in bytes, name and payload together. A higher limit in the configuration does not
/// raise it. This is Serf's own limit.
pub const USER_EVENT_HARD_LIMIT: usize = 9 * 1024;

/// The default limit for an encoded user event in bytes.
pub const USER_EVENT_SIZE: usize = 512;

/// The default limit for an encoded query in bytes.
pub const QUERY_SIZE: usize = 1024;

/// The default limit for an encoded answer to a query in bytes.
pub const QUERY_RESPONSE_SIZE: usize = 1024;

/// Fails if a node name is empty, or longer than peers accept.
pub fn check_name(name: &str) -> Result<(), String> {
    match name.len() {
        0 => Err("node name is empty".to_owned()),
        1..=NODE_NAME_MAX => Ok(()),
        len => Err(format!(
            "node name is {len} bytes long, must be at most {NODE_NAME_MAX}: {name}"
        )),
    }
}

/// Fails if a cluster label is too long for its packet header, or has control characters, which are never
/// intended. An empty label means that there is no label.
pub fn check_label(label: &str) -> Result<(), String> {
    match label.len() {
        0..=LABEL_MAX if label.contains(char::is_control) => {
            Err(format!("label {label:?} must not contain control characters"))
        }
        0..=LABEL_MAX => Ok(()),
        len => Err(format!(
            "label is {len} bytes long, must be at most {LABEL_MAX}: {label}"
        )),
    }
}

/// Returns the protocol version if this node can speak it.
pub fn check_protocol(version: i64) -> Result<u8, String> {
    let (low, high) = SERF_PROTOCOLS.into_inner();
    let spoken = u8::try_from(version).ok();
    spoken
        .filter(|spoken| SERF_PROTOCOLS.contains(spoken))
        .ok_or_else(|| {
            let side = if version < i64::from(low) { "low" } else { "high" };
            format!("Protocol version '{version}' too {side}. Must be in range: [{low}, {high}]")
        })
}

/// Fails if the configured size limit for user events exceeds Serf's hard limit.
pub fn check_user_event_size(limit: usize) -> Result<(), String> {
    if limit > USER_EVENT_HARD_LIMIT {
        return Err(format!(
            "user event size limit exceeds limit of {USER_EVENT_HARD_LIMIT} bytes"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_accepts_its_boundary_and_rejects_the_next_value() {
        let name = |len| check_name(&"n".repeat(len)).is_ok();
        assert_eq!([0, 1, 128, 129].map(name), [false, true, true, false]);
        let label = |len| check_label(&"l".repeat(len)).is_ok();
        assert_eq!([0, 255, 256].map(label), [true, true, false]);
        assert!(check_label("a\n").is_err());
        let size = |limit| check_user_event_size(limit).is_ok();
        assert_eq!([9216, 9217].map(size), [true, false]);
        assert_eq!([2, 5].map(check_protocol), [Ok(2), Ok(5)]);
        assert!(check_protocol(1).unwrap_err().contains("too low"));
        assert!(check_protocol(6).unwrap_err().contains("too high"));
    }
}
