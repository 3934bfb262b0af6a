//! Members and coordinates in the form of the protocol, and the filter of `members-filtered`.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use regex::Regex;

use crate::cpu_time;
use crate::rpc::types::{Coordinate, CoordinateResponse, Member, MembersFilteredRequest, MembersResponse};
use fyrd_core::re2::{self, Budget, Refusal};
use fyrd_core::serf;
use fyrd_core::wire::{TAGS_MAX, WireCoordinate};
use fyrd_runtime::problem::Problem;

/// The CPU time that one filter may take to match the members. The budget for compiling does not bound it, because it
/// grows with the cluster.
const FILTER_MATCH_TIME_MAX: Duration = Duration::from_millis(100);

const FILTER_TOO_EXPENSIVE: &str = "The member filter is too expensive: use fewer or shorter patterns, \
    escaped dots, smaller repetition counts, or no (?i)";

/// The encoded list of all members, which all clients share.
#[derive(Default)]
pub(super) struct MemberListCache(RefCell<Option<(u64, Rc<[u8]>)>>);

impl MemberListCache {
    /// The version of the member list that is encoded here.
    pub(super) fn version(&self) -> Option<u64> {
        self.0.borrow().as_ref().map(|(version, _)| *version)
    }

    pub(super) fn replace(&self, version: u64, body: Vec<u8>) {
        *self.0.borrow_mut() = Some((version, body.into()));
    }

    pub(super) fn body(&self) -> Rc<[u8]> {
        self.0
            .borrow()
            .as_ref()
            .map_or_else(|| Rc::from([]), |(_, body)| Rc::clone(body))
    }
}

/// A compiled `members-filtered` request.
pub(super) struct MemberFilter {
    name: Option<Regex>,
    status: Option<Regex>,
    tags: Vec<(String, Regex)>,
    /// The CPU time that is left for matching.
    time_left: Duration,
}

impl MemberFilter {
    pub(super) fn new(request: &MembersFilteredRequest) -> Result<MemberFilter, Problem> {
        if request.tags.len() > TAGS_MAX {
            return Err(format!("Too many tag patterns: at most {} are allowed", TAGS_MAX).into());
        }
        let mut budget = Budget::for_member_filter();
        let mut optional = |pattern: &str| match pattern {
            "" => Ok(None),
            pattern => compile_anchored(pattern, &mut budget).map(Some),
        };
        let name = optional(&request.name)?;
        let status = optional(&request.status)?;
        let tags = request
            .tags
            .iter()
            .map(|(tag, pattern)| Ok((tag.clone(), compile_anchored(pattern, &mut budget)?)));
        Ok(MemberFilter {
            name,
            status,
            tags: tags.collect::<Result<_, Problem>>()?,
            time_left: FILTER_MATCH_TIME_MAX,
        })
    }

    /// The members that match. Fails if the filter has used up its CPU time.
    pub(super) fn select(
        &mut self,
        members: Vec<Arc<serf::Member>>,
    ) -> Result<Vec<Arc<serf::Member>>, Problem> {
        let deadline = cpu_time::of_thread() + self.time_left;
        let mut selected = Vec::new();
        for member in members {
            if self.time_left.is_zero() {
                return Err(FILTER_TOO_EXPENSIVE.into());
            }
            if self.matches(&member) {
                selected.push(member);
            }
            self.time_left = deadline.saturating_sub(cpu_time::of_thread());
        }
        Ok(selected)
    }

    fn matches(&self, member: &serf::Member) -> bool {
        let matches = |pattern: &Option<Regex>, text: &str| {
            pattern.as_ref().is_none_or(|pattern| pattern.is_match(text))
        };
        let tag = |name: &String| member.tags.get(name).map_or("", String::as_str);
        matches(&self.name, &member.name)
            && matches(&self.status, member.status.as_str())
            && self
                .tags
                .iter()
                .all(|(name, pattern)| pattern.is_match(tag(name)))
    }
}

fn compile_anchored(pattern: &str, budget: &mut Budget) -> Result<Regex, Problem> {
    re2::anchor(pattern)
        .map_err(Refusal::Malformed)
        .and_then(|anchored| budget.compile(&anchored))
        .map_err(|refusal| match refusal {
            Refusal::Malformed(error) => format!("Failed to compile regex: {error}").into(),
            Refusal::TooMuch => FILTER_TOO_EXPENSIVE.into(),
        })
}

pub(super) fn members_response<'a>(members: impl Iterator<Item = &'a Arc<serf::Member>>) -> MembersResponse {
    MembersResponse {
        members: members.map(|member| rpc_member(member)).collect(),
    }
}

pub(super) fn rpc_member(member: &serf::Member) -> Member {
    let [protocol_min, protocol_max, protocol_cur] = member.protocol;
    let [delegate_min, delegate_max, delegate_cur] = member.delegate;
    Member {
        addr: member.addr.as_bytes().to_vec(),
        delegate_cur,
        delegate_max,
        delegate_min,
        name: member.name.to_string(),
        port: member.port,
        protocol_cur,
        protocol_max,
        protocol_min,
        status: member.status.as_str().to_owned(),
        tags: member.tags.clone(),
    }
}

pub(super) fn coordinate_response(coordinate: Option<WireCoordinate>) -> CoordinateResponse {
    let Some(known) = coordinate else {
        return CoordinateResponse::default();
    };
    let WireCoordinate {
        vec,
        error,
        adjustment,
        height,
    } = known;
    CoordinateResponse {
        coord: Coordinate {
            adjustment,
            error,
            height,
            vec: vec.to_vec(),
        },
        ok: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::{MemberStatus, RawAddr};

    fn member(name: &str, addr: RawAddr, status: MemberStatus, tags: &[(&str, &str)]) -> Arc<serf::Member> {
        Arc::new(serf::Member {
            name: name.into(),
            addr,
            port: 17901,
            tags: tags
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .collect(),
            status,
            protocol: [1, 5, 2],
            delegate: [2, 5, 5],
        })
    }

    fn select_by_name(pattern: &str, name: impl Fn(u32) -> String) -> Result<usize, Problem> {
        let member = |n| member(&name(n), RawAddr::V4([127, 0, 0, 1]), MemberStatus::Alive, &[]);
        let request = MembersFilteredRequest {
            name: pattern.to_owned(),
            ..MembersFilteredRequest::default()
        };
        let mut filter = MemberFilter::new(&request).unwrap();
        // This build is several times slower than a release.
        filter.time_left *= 3;
        filter
            .select((0..3000).map(member).collect())
            .map(|found| found.len())
    }

    #[test]
    fn a_list_of_1000_names_selects_them_among_3000_members() {
        let name = |n| format!("web-{n:04}-eu-west");
        let names = Vec::from_iter((0..1000).map(|n| name(3 * n))).join("|");
        assert_eq!(select_by_name(&names, name), Ok(1000));
        assert_eq!(select_by_name(&format!("({names})"), name), Ok(1000));
    }

    #[test]
    fn a_filter_that_is_slow_to_match_is_refused() {
        // Each name leads the automaton to new states, each with thousands of alternatives.
        let name = |n: u32| {
            format!(
                "{:0128b}",
                u128::from(n).wrapping_mul(0x9e3779b97f4a7c15f39cc0605cedc835)
            )
        };
        let pattern = "([01]*1[01]{20}([01]?){5000}x)";
        assert_eq!(select_by_name(pattern, name), Err(FILTER_TOO_EXPENSIVE.into()));
    }

    #[test]
    fn member_filter_regexes_match_whole_values() {
        let members = [
            member(
                "n1",
                RawAddr::V4([127, 0, 0, 1]),
                MemberStatus::Alive,
                &[("role", "web")],
            ),
            member("zz9", RawAddr::V4([127, 0, 0, 1]), MemberStatus::Failed, &[]),
        ];
        let matching = |name: &str, status: &str, tags: &[(&str, &str)]| {
            let tags = tags
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .collect();
            let request = MembersFilteredRequest {
                name: name.to_owned(),
                status: status.to_owned(),
                tags,
                inherited: false,
            };
            let filter = MemberFilter::new(&request).unwrap();
            members
                .iter()
                .map(|member| u8::from(filter.matches(member)))
                .collect::<Vec<_>>()
        };

        assert_eq!(matching("", "", &[]), [1, 1]);
        assert_eq!(matching("n", "", &[]), [0, 0]);
        assert_eq!(matching("n.", "", &[]), [1, 0]);
        assert_eq!(matching("zz|1", "", &[]), [0, 0]);
        assert_eq!(matching("zz9|n1", "", &[]), [1, 1]);
        assert_eq!(matching("", "alive", &[]), [1, 0]);
        assert_eq!(matching("", "ALIVE", &[]), [0, 0]);
        assert_eq!(matching("", "", &[("role", "w.b")]), [1, 0]);
        assert_eq!(
            matching("", "", &[("role", "")]),
            [0, 1],
            "an absent tag is empty"
        );
        assert_eq!(matching("", "", &[("none", "")]), [1, 1]);
    }
}
