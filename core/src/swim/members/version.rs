//! Checks whether nodes speak versions that all of them understand (docs/internals/protocol.md#a13-merging-a-pushpull).

/// The versions of one node, for [`check`].
#[derive(Clone, Copy, Debug)]
pub struct NodeVersions<'a> {
    /// The node's name, for the error.
    pub name: &'a str,
    /// The versions as in [`Facts::vsn`](super::Facts::vsn); `None` if the node has not announced them.
    pub vsn: Option<[u8; 6]>,
    /// True if the node is alive. Only live nodes narrow the common range, but all nodes must speak a version within
    /// it.
    pub alive: bool,
}

/// Returns true if two nodes can be in one cluster: each must speak versions that the other understands.
pub(crate) fn understand(a: &[u8; 6], b: &[u8; 6]) -> bool {
    let speaks = |a: &[u8; 6], b: &[u8; 6]| (b[0]..=b[1]).contains(&a[2]) && (b[3]..=b[4]).contains(&a[5]);
    // Version 0 of memberlist's protocol means that the node has not announced one.
    b[0] != 0 && speaks(a, b) && speaks(b, a)
}

/// Returns an error if a node speaks a version that not all live nodes understand. Call this before a push/pull is
/// merged.
pub fn check<'a>(nodes: impl Iterator<Item = NodeVersions<'a>> + Clone) -> Result<(), String> {
    let mut ranges = [(0u8, u8::MAX); 2];
    for vsn in nodes
        .clone()
        .filter(|node| node.alive)
        .filter_map(|node| node.vsn)
    {
        for ((low, high), [node_low, node_high]) in
            ranges.iter_mut().zip([[vsn[0], vsn[1]], [vsn[3], vsn[4]]])
        {
            *low = node_low.max(*low);
            *high = node_high.min(*high);
        }
    }

    for node in nodes {
        let vsn = node.vsn.unwrap_or_default();
        for ((low, high), (current, layer)) in ranges
            .iter()
            .zip([(vsn[2], "protocol"), (vsn[5], "delegate protocol")])
        {
            if current < *low || current > *high {
                return Err(format!(
                    "node '{}' speaks {layer} version {current}, which is outside [{low}, {high}], the range that \
                     all live nodes support",
                    node.name
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERF: [u8; 6] = [1, 5, 2, 2, 5, 5];

    fn node(name: &str, vsn: Option<[u8; 6]>, alive: bool) -> NodeVersions<'_> {
        NodeVersions { name, vsn, alive }
    }

    #[test]
    fn two_nodes_are_compatible_only_if_each_supports_the_others_version() {
        let table = [
            (SERF, true),
            ([1, 5, 2, 2, 5, 4], true),
            ([2, 2, 2, 5, 5, 5], true),
            ([0, 5, 2, 2, 5, 5], false),
            ([5, 1, 2, 2, 5, 5], false),
            // The node speaks a version that Serf does not support, or does not support Serf's.
            ([1, 9, 9, 2, 5, 5], false),
            ([3, 5, 3, 2, 5, 5], false),
            ([1, 5, 2, 2, 4, 4], false),
            ([1, 5, 2, 0, 0, 0], false),
        ];
        for (vsn, fits) in table {
            assert_eq!(understand(&SERF, &vsn), fits, "{vsn:?}");
        }
    }

    #[test]
    fn every_node_must_speak_a_version_that_all_live_nodes_support() {
        let table: [(&[NodeVersions<'_>], bool); 6] = [
            (&[node("a", Some(SERF), true), node("b", Some(SERF), true)], true),
            (
                &[
                    node("a", Some(SERF), true),
                    node("b", Some([1, 5, 2, 2, 5, 4]), true),
                ],
                true,
            ),
            // A live node that supports only older versions.
            (
                &[
                    node("a", Some(SERF), true),
                    node("b", Some([1, 5, 2, 2, 4, 4]), true),
                ],
                false,
            ),
            // A dead node does not narrow the range, but its version must lie within it.
            (
                &[
                    node("a", Some(SERF), true),
                    node("b", Some([1, 5, 2, 2, 4, 4]), false),
                ],
                true,
            ),
            (
                &[
                    node("a", Some(SERF), true),
                    node("b", Some([1, 5, 9, 2, 5, 5]), false),
                ],
                false,
            ),
            // A node that has announced no versions counts as version 0.
            (&[node("a", Some(SERF), true), node("b", None, false)], false),
        ];
        for (i, (nodes, fits)) in table.iter().enumerate() {
            assert_eq!(check(nodes.iter().copied()).is_ok(), *fits, "row {i}");
        }
    }
}
