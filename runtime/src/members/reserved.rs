//! Tags that only the agent sets, because members act on them.

use crate::members::ready::UNREADY;
use fyrd_core::serf::Tags;
use fyrd_core::serf::tags::{GATEWAY, GUEST, INSIDE};

/// The tags that describe how a member is reached.
pub const ADDRESS_TAGS: [&str; 3] = [GATEWAY, GUEST, INSIDE];

/// The error message for an attempt to set this tag; `None` if the tag is not reserved.
pub fn error_if_reserved(name: &str) -> Option<String> {
    let instead = match name {
        UNREADY => {
            let text = "the tag 'unready' lists the failing checks, and only the agent can change it; to take a host \
                out of service, run 'fyrd drain'";
            return Some(text.to_owned());
        }
        GATEWAY => "-gateway",
        GUEST => "-via",
        INSIDE => "-advertise-site",
        _ => return None,
    };
    Some(format!(
        "the tag '{name}' is reserved for the agent; use the option {instead}"
    ))
}

/// Removes the reserved tags, and returns them.
pub fn take(tags: &mut Tags) -> Tags {
    tags.extract_if(.., |name, _| error_if_reserved(name).is_some())
        .collect()
}
