//! Decides from the members' tags which members are ready for work.

use std::fmt;

use super::reach::UNREACHABLE;
use fyrd_core::envelope::Mismatch;
use fyrd_core::node::Obstacle;
use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_core::serf::keyring::MissedPrimaryKeyChange;
use fyrd_core::serf::{Member, MemberStatus, Refusal, Tags};

/// The tag that lists the failing checks of a host. Only the host's own agent writes it.
pub const UNREADY: &str = "unready";

/// The tag with the operator's reason for taking a host out of service ([`is_drained`]). `fyrd drain` writes it.
pub const DRAIN: &str = "drain";

/// The reason for a drain if the operator gives none.
pub const MAINTENANCE: &str = "maintenance";

/// Values of the tag [`DRAIN`] that do not drain a host, because users already have tags such as `drain=no`.
const NOT_DRAINED_VALUES: [&str; 4] = ["", "no", "false", "0"];

/// A reason why this host should get no work, or may not know all members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// All members refuse this host. The text contains the name of one of these members.
    Refused(Refusal),
    /// No member reaches this host. The text may contain an address of this host.
    Unreachable(Obstacle),
    /// This host has missed a key change.
    MissedKeyChange(MissedPrimaryKeyChange),
    /// Another reason. The text contains no names.
    Other(&'static str),
}

impl Reason {
    /// True if this host's encryption differs from its cluster's. The text may then end with a cure, so it
    /// belongs at the end of a list.
    pub fn is_about_key(&self) -> bool {
        matches!(self, Reason::Refused(_) | Reason::MissedKeyChange(_))
    }

    /// The message for a client. It contains names of members only if `may_read` is true.
    pub fn text(&self, may_read: bool) -> String {
        match self {
            Reason::Refused(_) | Reason::MissedKeyChange(_) if !may_read => {
                "another member refuses this agent".to_owned()
            }
            Reason::Unreachable(obstacle) if !may_read => format!("{UNREACHABLE}: {}", obstacle.text()),
            reason => reason.to_string(),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Refused(refusal) if refusal.mismatch == Mismatch::OtherKey => {
                write!(f, "{refusal}. {OTHER_KEY_ADVICE}")
            }
            Reason::Refused(refusal) => refusal.fmt(f),
            Reason::Unreachable(obstacle) => write!(f, "{UNREACHABLE}: {obstacle}"),
            Reason::MissedKeyChange(missed) => missed.fmt(f),
            Reason::Other(text) => f.write_str(text),
        }
    }
}

/// True if a member is alive, passes its checks and is not drained.
pub fn is_ready(member: &Member) -> bool {
    member.status == MemberStatus::Alive && has_ready_tags(&member.tags)
}

/// True if the tags of a member have neither a failing check nor a drain.
pub fn has_ready_tags(tags: &Tags) -> bool {
    !tags.contains_key(UNREADY) && !is_drained(tags)
}

/// True if these tags take their host out of service.
pub fn is_drained(tags: &Tags) -> bool {
    tags.get(DRAIN).is_some_and(|reason| is_drain_value(reason))
}

/// The value of the tag [`DRAIN`] that takes a host out of service for this reason.
pub fn drain_tag_value(reason: &str) -> String {
    match reason.trim() {
        "" => MAINTENANCE.to_owned(),
        _ if is_drain_value(reason) => reason.to_owned(),
        no => format!("{MAINTENANCE}: {no}"),
    }
}

fn is_drain_value(reason: &str) -> bool {
    let reason = reason.trim();
    !NOT_DRAINED_VALUES
        .iter()
        .any(|no| reason.eq_ignore_ascii_case(no))
}

/// Keeps only the members that are ready for work, with two exceptions. If none is ready, or the ready fraction of
/// the undrained members is below `threshold`, their checks probably fail for a common cause, such as a database.
/// Then all undrained members stay. If all members are drained, all of them stay.
///
/// So a failing check can neither take a whole service down nor send all work to the last hosts.
pub fn retain_ready<T>(members: &mut Vec<T>, threshold: f64, tags: impl Fn(&T) -> &Tags) {
    let count = |belongs: fn(&Tags) -> bool| members.iter().filter(|member| belongs(tags(member))).count();
    let ready = count(has_ready_tags);
    let in_service = count(|tags| !is_drained(tags));
    // The comparison needs no tolerance: if the quotient equals the threshold, both round to the same float.
    if ready > 0 && ready as f64 / in_service as f64 >= threshold {
        members.retain(|member| has_ready_tags(tags(member)));
    } else if in_service > 0 {
        members.retain(|member| !is_drained(tags(member)));
    }
}

/// Parses a threshold for [`retain_ready`], a number from 0 to 1.
pub fn parse_threshold(text: &str) -> Option<f64> {
    text.parse()
        .ok()
        .filter(|threshold| (0.0..=1.0).contains(threshold))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(pairs: &[(&str, &str)]) -> Tags {
        let pair = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn the_advice_to_advertise_a_public_address_ends_with_that_address() {
        let text = Reason::Unreachable(Obstacle::OnlyPublic([192, 0, 2, 1].into())).to_string();
        assert!(text.ends_with("to the public address 192.0.2.1"), "{text}");
    }

    #[test]
    fn a_drain_tag_that_is_empty_no_false_or_zero_does_not_drain_the_host() {
        for (reason, drains, written) in [
            ("disk", true, "disk"),
            ("none", true, "none"),
            ("", false, "maintenance"),
            ("no", false, "maintenance: no"),
            (" False ", false, "maintenance: False"),
            ("0", false, "maintenance: 0"),
        ] {
            assert_eq!(is_drained(&tags(&[(DRAIN, reason)])), drains, "{reason:?}");
            assert_eq!(drain_tag_value(reason), written);
            assert!(is_drained(&tags(&[(DRAIN, written)])));
        }
        assert!(!is_drained(&tags(&[("dc", "x")])));
    }

    #[test]
    fn failing_checks_are_ignored_below_the_ready_threshold() {
        // The numbers of ready, failing and drained members; the threshold; the number that is kept.
        for (counts, threshold, kept) in [
            ([1, 1, 0], 0.5, 1),
            ([0, 2, 0], 0.5, 2),
            ([1, 2, 0], 0.5, 3),
            ([4, 4, 0], 0.5, 4),
            ([3, 5, 0], 0.5, 8),
            ([3, 5, 0], 0.0, 3),
            ([0, 1, 1], 0.5, 1),
            ([1, 0, 7], 0.5, 1),
            ([0, 0, 2], 0.5, 2),
            ([7, 93, 0], 0.07, 7),
            ([7, 1, 0], 1.0, 8),
            ([8, 0, 1], 1.0, 8),
            ([0, 0, 0], 0.5, 0),
        ] {
            let kinds = [tags(&[]), tags(&[(UNREADY, "db")]), tags(&[(DRAIN, "disk")])];
            let members = kinds.iter().zip(counts);
            let mut members: Vec<&Tags> = members.flat_map(|(tags, count)| vec![tags; count]).collect();

            retain_ready(&mut members, threshold, |tags| tags);
            assert_eq!(members.len(), kept, "{counts:?}, {threshold}");
        }
    }

    #[test]
    fn a_threshold_is_a_number_from_0_to_1() {
        for (text, threshold) in [("0", Some(0.0)), ("0.5", Some(0.5)), ("1", Some(1.0))] {
            assert_eq!(parse_threshold(text), threshold);
        }
        for text in ["", "50%", "1.01", "-0.1", "NaN", "inf", "half"] {
            assert_eq!(parse_threshold(text), None, "{text}");
        }
    }

    #[test]
    fn ready_members_are_preferred_then_undrained_ones_then_all() {
        let ready = &[][..];
        let unready = &[UNREADY][..];
        let drained = &[DRAIN][..];
        let both = &[UNREADY, DRAIN][..];
        for (members, kept) in [
            (vec![ready, unready, drained, ready], vec![ready, ready]),
            (vec![unready, drained, both], vec![unready]),
            (vec![drained, both], vec![drained, both]),
            (vec![], vec![]),
        ] {
            let with = |keys: &&[&str]| -> Tags {
                keys.iter().map(|key| (key.to_string(), "x".to_owned())).collect()
            };
            let mut members: Vec<Tags> = members.iter().map(with).collect();

            retain_ready(&mut members, 0.0, |tags| tags);
            assert_eq!(members, kept.iter().map(with).collect::<Vec<_>>());
        }
    }
}
