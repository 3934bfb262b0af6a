//! What this node knows about its own keyring, without the secrets: which keys it has, and when key queries have
//! installed and removed them (docs/internals/keyring.md#removed-keys).
//!
//! Members report their removals in push/pulls, so that a host that has missed a `remove` drops the key too. The query
//! clock orders a removal and an installation of the same key.

use fyrd_keys::Fingerprint;

use super::memory::{KeyHistory, KeyMark};
use crate::wire::key_reports::{REMOVED_KEYS_MAX, RemovedKeys};

#[derive(Debug, Default)]
pub(super) struct OwnKeys {
    /// The keys in the keyring, the primary first. Empty unless encryption is fully enabled.
    pub installed: Vec<Fingerprint>,
    pub history: Option<KeyHistory>,
}

impl OwnKeys {
    pub fn primary(&self) -> Option<Fingerprint> {
        self.installed.first().copied()
    }

    /// Returns true if holders of the primary key were dropped because there were too many.
    pub fn has_overflowed(&self) -> bool {
        let overflowed = self.history.as_ref().and_then(|history| history.overflowed);
        overflowed.is_some() && overflowed == self.primary()
    }

    /// The removals to report in a push/pull, if there are any.
    pub fn removals(&self) -> Option<RemovedKeys> {
        let marks = self.history.as_ref()?.marks.iter();
        let removals = marks.filter(|mark| mark.is_removed);
        let (keys, ltimes): (Vec<u32>, _) = removals.map(|mark| (u32::from(mark.key), mark.ltime)).unzip();
        let primary = self.primary()?.into();
        (!keys.is_empty()).then_some(RemovedKeys {
            keys,
            ltimes,
            primary,
        })
    }

    /// The secondary keys that a peer has removed since they were installed here. A peer with another primary key
    /// decides nothing, because this node may need a secondary key to reach the rest of the cluster.
    pub fn removed_by_peer(&self, report: &RemovedKeys) -> Vec<KeyMark> {
        let (Some(history), [primary, secondary @ ..]) = (&self.history, self.installed.as_slice()) else {
            return Vec::new();
        };
        if *primary != report.primary.into() {
            return Vec::new();
        }

        let removals = report
            .keys
            .iter()
            .zip(&report.ltimes)
            .map(|(key, ltime)| KeyMark {
                key: (*key).into(),
                ltime: *ltime,
                is_removed: true,
            });
        removals
            .filter(|removal| secondary.contains(&removal.key))
            .filter(|removal| {
                let own = history.marks.iter().find(|mark| mark.key == removal.key);
                own.is_none_or(|installation| installation.ltime < removal.ltime)
            })
            .collect()
    }
}

impl KeyHistory {
    /// Adjusts the history to a keyring, the primary first. `query_time` is the time of the query clock.
    pub(super) fn adjust_to(&mut self, installed: &[Fingerprint], query_time: u64) {
        self.primary = installed.first().copied().unwrap_or(self.primary);
        self.overflowed.take_if(|key| !installed.contains(key));

        // No query has installed these keys: an operator has, as by editing the keyring file.
        for key in installed {
            let last = self.marks.iter().find(|mark| mark.key == *key);
            if last.is_none_or(|mark| mark.is_removed) {
                self.add(KeyMark {
                    key: *key,
                    ltime: query_time
                        .saturating_sub(1)
                        .max(last.map_or(0, |mark| mark.ltime)),
                    is_removed: false,
                });
            }
        }
    }

    /// Forgets the installation of each key that is gone. Call this only once the keyring is stored: a key that returns
    /// after a crash must not look new.
    pub(super) fn forget_other_installations(&mut self, installed: &[Fingerprint]) {
        self.marks
            .retain(|mark| mark.is_removed || installed.contains(&mark.key));
    }

    pub(super) fn add(&mut self, new: KeyMark) {
        self.marks.retain(|mark| mark.key != new.key);
        self.marks.push(new);

        let removals = self.marks.iter().filter(|mark| mark.is_removed);
        if removals.count() > REMOVED_KEYS_MAX
            && let Some(oldest) = self.marks.iter().position(|mark| mark.is_removed)
        {
            self.marks.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(key: u32, ltime: u64, is_removed: bool) -> KeyMark {
        KeyMark {
            key: key.into(),
            ltime,
            is_removed,
        }
    }

    fn own_keys(installed: &[u32], marks: &[KeyMark]) -> OwnKeys {
        OwnKeys {
            installed: installed.iter().copied().map(Fingerprint::from).collect(),
            history: Some(KeyHistory {
                primary: installed[0].into(),
                overflowed: None,
                marks: marks.to_vec(),
            }),
        }
    }

    #[test]
    fn only_a_later_removal_by_a_peer_with_the_same_primary_key_drops_a_secondary_key() {
        let removal = mark(2, 5, true);
        let peer = own_keys(&[1], &[removal]);
        for (case, own, peer, is_dropped) in [
            ("missed", own_keys(&[1, 2], &[]), &peer, true),
            (
                "installed before",
                own_keys(&[1, 2], &[mark(2, 4, false)]),
                &peer,
                true,
            ),
            (
                "installed again",
                own_keys(&[1, 2], &[mark(2, 6, false)]),
                &peer,
                false,
            ),
            ("not installed", own_keys(&[1, 3], &[]), &peer, false),
            ("another primary", own_keys(&[3, 1, 2], &[]), &peer, false),
            (
                "the primary",
                own_keys(&[2, 1], &[]),
                &own_keys(&[2], &[removal]),
                false,
            ),
            (
                "merely absent",
                own_keys(&[1, 2], &[]),
                &own_keys(&[1], &[]),
                false,
            ),
        ] {
            let dropped = own.removed_by_peer(&peer.removals().unwrap_or_default());
            assert_eq!(dropped, Vec::from_iter(is_dropped.then_some(removal)), "{case}");
        }
    }

    #[test]
    fn a_key_that_an_operator_adds_counts_as_installed_at_that_start() {
        let removal = mark(2, 5, true);
        let report = own_keys(&[1], &[removal]).removals().unwrap();
        for (case, marks, query_time, is_dropped) in [
            ("removed here", &[removal][..], 0, false),
            ("added after the removal", &[], 6, false),
            ("added before the removal", &[], 5, true),
            ("back after a crash", &[mark(2, 1, false)], 9, true),
        ] {
            let mut own = own_keys(&[1, 2], marks);
            own.history
                .as_mut()
                .unwrap()
                .adjust_to(&own.installed, query_time);
            assert_eq!(
                own.removed_by_peer(&report).len(),
                usize::from(is_dropped),
                "{case}"
            );
        }
    }

    #[test]
    fn only_the_latest_removals_are_remembered() {
        let mut own = own_keys(&[100], &[mark(100, 0, false)]);
        for key in 0..20 {
            own.history.as_mut().unwrap().add(mark(key, key.into(), true));
        }

        assert_eq!(own.removals().unwrap().keys, Vec::from_iter(4..20));
        assert_eq!(own.history.unwrap().marks[0], mark(100, 0, false));
    }
}
