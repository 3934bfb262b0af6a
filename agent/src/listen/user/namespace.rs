//! What user IDs mean in this process's user namespace. See user_namespaces(7).
//!
//! The kernel reports every user outside the namespace with the *overflow ID*, which is also that of `nobody` inside it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;

use crate::accounts::ROOT_ID;

/// True if this process runs in a user namespace, as in a rootless container.
pub(super) fn is_inside() -> bool {
    UID_MAP.is_some()
}

/// True if a local socket with this user ID may belong to any user outside the namespace.
pub(super) fn is_ambiguous(uid: u32) -> bool {
    static AMBIGUOUS_ID: LazyLock<Option<u32>> = LazyLock::new(|| {
        let map = UID_MAP.as_deref()?;
        let network_owner = fs::metadata(NETWORK_SETTING).ok().map(|file| file.uid());
        if owns_network(map, network_owner) {
            return None;
        }
        let id = fs::read_to_string("/proc/sys/kernel/overflowuid").unwrap_or_default();
        Some(id.trim().parse().unwrap_or(DEFAULT_OVERFLOW_ID))
    });
    *AMBIGUOUS_ID == Some(uid)
}

/// True if the network namespace is known to belong to this user namespace, so that outsiders have no sockets in it.
///
/// The network's settings belong to the root of the user namespace that owns it. That proves nothing if this namespace
/// shares its root with its parent, as under systemd's `PrivateUsers`.
fn owns_network(uid_map: &str, network_owner: Option<u32>) -> bool {
    let shares_root = |line: &str| line.split_whitespace().take(2).eq(["0", "0"]);
    network_owner == Some(ROOT_ID) && !uid_map.lines().any(shares_root)
}

/// The namespace's user ID map. `None` in the initial namespace.
static UID_MAP: LazyLock<Option<String>> = LazyLock::new(|| {
    let map = fs::read_to_string("/proc/self/uid_map").ok()?;
    let is_initial = map.split_whitespace().eq(["0", "0", "4294967295"]);
    (!is_initial).then_some(map)
});

/// A file that every network namespace has.
const NETWORK_SETTING: &str = "/proc/sys/net/ipv4/ip_local_port_range";

const DEFAULT_OVERFLOW_ID: u32 = 65534;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_owns_its_network_only_if_the_settings_belong_to_a_root_of_its_own() {
        let rootless = "0 1000 1\n1 100000 65536\n";
        let private_users = "65534 65534 1\n         0          0          1\n";
        for (map, owner, expected) in [
            (rootless, Some(0), true),
            (rootless, Some(65534), false),
            (rootless, None, false),
            (private_users, Some(0), false),
        ] {
            assert_eq!(owns_network(map, owner), expected, "{map} {owner:?}");
        }
    }
}
