//! Lists of members.

use std::ops::Deref;
use std::sync::Arc;

use fyrd_core::serf::MemberStatus;

use super::Member;
use fyrd_runtime::members::owner::{Candidate, Quorum, owner};
use fyrd_runtime::members::ready::retain_ready;

/// A point-in-time list of members, sorted by name. It dereferences to a slice, so it has `len`, `iter` and `first`.
///
/// In your tests, you can collect a list from your own members:
///
/// ```
/// use fyrd::{Member, MemberStatus, Members, Tags};
///
/// let tags = Tags::from([("role".into(), "cache".into())]);
/// let member = Member::new("a", ([10, 0, 0, 1], 7946).into(), MemberStatus::Alive, tags);
/// let members: Members = [member].into_iter().collect();
/// assert_eq!(members.role("cache").owner("any key").map(Member::name), Some("a"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members(Arc<[Member]>);

impl Members {
    /// The member with this name. It may have any status.
    pub fn get(&self, name: &str) -> Option<&Member> {
        self.iter().find(|member| member.name() == name)
    }

    /// The members that are alive.
    pub fn alive(&self) -> Members {
        self.filtered(|member| member.status() == MemberStatus::Alive)
    }

    /// The live members whose `role` tag has this value.
    pub fn role(&self, role: &str) -> Members {
        self.tag("role", role)
    }

    /// The members that are alive and have this tag.
    pub fn tag(&self, key: &str, value: &str) -> Members {
        self.filtered(|member| member.status() == MemberStatus::Alive && member.tag(key) == Some(value))
    }

    /// The members that are alive, pass their checks and are not drained. If there are none, the result is
    /// all live members that are not drained. If all live members are drained, the result is all live
    /// members. So a broken check cannot take a whole service down.
    pub fn ready(&self) -> Members {
        self.ready_share(0.0)
    }

    /// Like [`ready`](Members::ready), but checks only count if enough members pass them. If the fraction of undrained
    /// members that pass is below the threshold `share`, the result is all members that are not drained. With 0.5, a
    /// check that fails on most hosts, such as a check of a shared database, does not send all work to the few
    /// remaining hosts.
    pub fn ready_share(&self, share: f64) -> Members {
        let mut members = self.alive().to_vec();
        retain_ready(&mut members, share, Member::tags);
        Members(members.into())
    }

    /// The member of this list that owns the job or object with this key. The owner is alive. It is also ready, unless
    /// no live member is. Keys are spread over the members, and when a member leaves or fails, only its own keys move.
    ///
    /// [`Agent::owner`](super::Agent::owner) also fails while this host may not know all members.
    pub fn owner(&self, key: &str) -> Option<&Member> {
        let candidates: Vec<Candidate<'_>> = self.iter().map(Member::candidate).collect();
        self.get(owner(key, &candidates, Quorum::None).ok()?)
    }

    fn filtered(&self, belongs: impl Fn(&Member) -> bool) -> Members {
        Members(self.iter().filter(|member| belongs(member)).cloned().collect())
    }
}

impl Deref for Members {
    type Target = [Member];

    fn deref(&self) -> &[Member] {
        &self.0
    }
}

impl FromIterator<Member> for Members {
    fn from_iter<I: IntoIterator<Item = Member>>(members: I) -> Members {
        let mut members: Vec<Member> = members.into_iter().collect();
        members.sort_by(|a, b| a.name().cmp(b.name()));
        Members(members.into())
    }
}

impl IntoIterator for Members {
    type Item = Member;
    type IntoIter = std::vec::IntoIter<Member>;

    fn into_iter(self) -> Self::IntoIter {
        Vec::from(&*self.0).into_iter()
    }
}

impl<'a> IntoIterator for &'a Members {
    type Item = &'a Member;
    type IntoIter = std::slice::Iter<'a, Member>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use super::*;
    use fyrd_runtime::members::ready::{DRAIN, UNREADY};

    fn member(name: &str, status: MemberStatus, tags: &[(&str, &str)]) -> Member {
        let tags = tags
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()));
        Member::new(name, (Ipv4Addr::LOCALHOST, 7946).into(), status, tags.collect())
    }

    fn names(members: &Members) -> String {
        members.iter().map(Member::name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn filters_keep_only_live_members() {
        use MemberStatus::*;
        let cache = ("role", "cache");
        let members = Members::from_iter([
            member("e", Left, &[]),
            member("a", Alive, &[cache, (UNREADY, "disk")]),
            member("b", Alive, &[cache]),
            member("c", Failed, &[cache]),
            member("d", Alive, &[("role", "web"), (DRAIN, "disk")]),
        ]);

        assert_eq!(names(&members), "a b c d e");
        assert_eq!(names(&members.alive()), "a b d");
        assert_eq!(names(&members.role("cache")), "a b");
        assert_eq!(names(&members.ready()), "b");
        assert_eq!(names(&members.role("cache").ready()), "b");
        assert_eq!(names(&members.role("web").ready()), "d");
        assert_eq!(names(&members.ready_share(0.5)), "b");
        assert_eq!(names(&members.ready_share(0.6)), "a b");
        assert_eq!(members.get("c").map(Member::status), Some(Failed));
        assert!(members.get("f").is_none());
        let addresses: Vec<SocketAddr> = members.into_iter().map(|member| member.address()).collect();
        assert_eq!(addresses, [SocketAddr::from((Ipv4Addr::LOCALHOST, 7946)); 5]);
    }
}
