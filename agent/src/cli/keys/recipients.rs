//! Chooses the hosts that get the new key of `keys rotate -without`, and shows the choice to the operator.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;

use super::hosts::{confirmation, default_since, state};
use super::missed::some;
use crate::cli::flags::Flags;
use crate::cli::plural::counted;
use crate::cli::{Failure, Terminal, rpc, table};
use crate::rpc::client::Client;
use crate::rpc::types::{HostReport, HostsRequest, Member};
use fyrd_core::serf::tags::{GATEWAY, GUEST};
use fyrd_runtime::hosts::Exclusion;
use fyrd_runtime::problem::Problem;

/// The number of rows of each kind. Further hosts are summarised.
const ROWS: usize = 20;

/// The number of hosts that get a token although they are no longer members, the last seen first.
const FORMER_MEMBERS: usize = 50;

const FAILED: &str = "Error rotating keys";

/// The flags that select the recipients.
#[derive(Debug)]
pub(super) struct Selection {
    /// The hosts that do not get the key.
    pub without: BTreeSet<String>,
    /// Hosts that get the key although this agent has known them only for a short time.
    trusted: BTreeSet<String>,
    /// The day of the theft. Hosts whose keys were learned on this day or later do not get the new key.
    since: String,
}

impl Selection {
    /// Reads the flags. `None` if the command is an ordinary rotation.
    pub fn of(flags: &Flags) -> Result<Option<Selection>, Failure> {
        let without: BTreeSet<String> = flags.list("without").into_iter().collect();
        if without.is_empty() {
            let stray = flags.string("since").is_some() || !flags.list("trust").is_empty();
            return if stray {
                Err(Failure::Usage(Some(
                    "-since and -trust can only be used with 'rotate -without=NAME'.",
                )))
            } else {
                Ok(None)
            };
        }
        let since = match flags.string("since") {
            Some(day) => day
                .parse::<chrono::NaiveDate>()
                .map(|day| day.to_string())
                .map_err(|_| {
                    Failure::error(format!(
                        "Error: -since={day} is not a date such as {}",
                        default_since()
                    ))
                })?,
            None => default_since(),
        };
        Ok(Some(Selection {
            without,
            trusted: flags.list("trust").into_iter().collect(),
            since,
        }))
    }

    pub fn exclusion(&self) -> Exclusion {
        Exclusion {
            without: self.without.clone(),
            since: self.since.clone(),
            trusted: self.trusted.clone(),
        }
    }
}

/// The hosts that get the new key, and those that do not.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub own: String,
    /// The other hosts that get the key.
    pub chosen: BTreeSet<String>,
    /// The hosts that get a recovery token.
    pub away: BTreeSet<String>,
    /// The members that do not get it, with the reason.
    pub left_out: BTreeMap<String, String>,
    /// The live members that are guests of an excluded gateway, with its name.
    guests: BTreeMap<String, String>,
    /// Known hosts that are no longer members, and get no token now.
    former: Vec<String>,
}

impl Plan {
    /// Lists who gets the key and who does not, and asks the operator to confirm.
    pub async fn confirmed(
        terminal: &mut Terminal<'_>,
        client: &mut Client,
        selection: &Selection,
    ) -> Result<Plan, Failure> {
        let request = HostsRequest {
            without: selection.without.iter().cloned().collect(),
            since: selection.since.clone(),
            admit: selection.trusted.iter().cloned().collect(),
            ..HostsRequest::default()
        };
        let hosts = client.hosts(request).await.map_err(rpc::failed(FAILED))?.hosts;
        let members = client.counted_members(Default::default()).await;
        let members: Vec<Member> = members.map_err(rpc::failed(FAILED))?.all().cloned().collect();
        let hosts: Hosts<'_> = hosts.iter().map(|host| (host.name.as_str(), host)).collect();
        let plan = Plan::new(&members, &hosts, &selection.exclusion()).map_err(rpc::failed(FAILED))?;
        terminal.line(table::cells(&plan.rows(&members, &hosts)));
        plan.check_majority(&members, selection)
            .map_err(rpc::failed(FAILED))?;
        terminal.line(format!(
            "==> {} will get the new key now. Offline hosts will need their recovery token to rejoin, and \
             the host keys of those named by -without, and of those that are too new, will be revoked. Continue? (yes/no)",
            counted(plan.chosen.len() + 1, "host")
        ));
        if !is_yes(std::io::stdin().lock()) {
            return Err(Failure::error("Nothing was changed."));
        }
        Ok(plan)
    }

    fn new(members: &[Member], hosts: &Hosts<'_>, exclusion: &Exclusion) -> Result<Plan, Problem> {
        let mut plan = Plan::default();
        let alive = members
            .iter()
            .map(|member| (member.name.as_str(), member.status == "alive"));
        let mut names: BTreeMap<&str, bool> = alive.collect();
        for name in exclusion.without.iter().chain(&exclusion.trusted) {
            if !names.contains_key(name.as_str()) && !hosts.contains_key(name.as_str()) {
                return Err(
                    format!("there is no host '{name}': see 'fyrd members' and 'fyrd keys hosts'").into(),
                );
            }
            names.entry(name).or_insert(false);
        }
        for (&name, &is_alive) in &names {
            match (hosts.get(name), obstacle(name, hosts, exclusion)) {
                (Some(host), None) if host.is_own => name.clone_into(&mut plan.own),
                (Some(host), Some(reason)) if host.is_own => {
                    return Err(format!(
                        "run this command on a host that will get the new key. This host will not: {reason}"
                    )
                    .into());
                }
                (_, Some(reason)) => {
                    plan.left_out.insert(name.to_owned(), reason);
                }
                (_, None) if is_alive => {
                    plan.chosen.insert(name.to_owned());
                }
                (_, None) => {
                    plan.away.insert(name.to_owned());
                }
            }
        }
        if plan.own.is_empty() {
            return Err("run this command on a host that will get the new key".into());
        }
        plan.add_former_members(
            hosts
                .values()
                .copied()
                .filter(|host| !names.contains_key(&*host.name)),
            hosts,
            exclusion,
        );
        plan.note_guests(members);
        Ok(plan)
    }

    /// A host that has been offline for longer than the reconnect timeout is no member any more.
    fn add_former_members<'h>(
        &mut self,
        former: impl Iterator<Item = &'h HostReport>,
        hosts: &Hosts<'_>,
        exclusion: &Exclusion,
    ) {
        let mut former: Vec<&HostReport> = former.filter(|host| host.state != "revoked").collect();
        former.sort_by_key(|host| Reverse((&host.last_seen, &host.day)));
        let mut room = FORMER_MEMBERS;
        for host in former {
            // Older versions record neither the last contact nor revocations, so they may have excluded this host.
            let is_offline = !host.has_left && !host.last_seen.is_empty();
            if let Some(reason) = obstacle(&host.name, hosts, exclusion) {
                self.left_out.insert(host.name.clone(), reason);
            } else if room > 0 && is_offline {
                room -= 1;
                self.away.insert(host.name.clone());
            } else {
                self.former.push(host.name.clone());
            }
        }
    }

    /// A guest announces the address of its gateway. If that gateway is excluded, the guest needs another one to stay.
    fn note_guests(&mut self, members: &[Member]) {
        let gateways = members.iter().filter(|member| member.tags.contains_key(GATEWAY));
        let (excluded, others): (Vec<&Member>, Vec<&Member>) =
            gateways.partition(|gateway| self.left_out.contains_key(&gateway.name));
        let has_other = others.iter().any(|gateway| gateway.status == "alive");
        for guest in members.iter().filter(|member| member.tags.contains_key(GUEST)) {
            let gateway = excluded.iter().find(|gateway| gateway.addr == guest.addr);
            if let Some(gateway) = gateway
                && (self.chosen.contains(&guest.name) || self.own == guest.name)
            {
                self.guests.insert(guest.name.clone(), gateway.name.clone());
                if !has_other && self.chosen.remove(&guest.name) {
                    self.away.insert(guest.name.clone());
                }
            }
        }
    }

    /// Refuses a rotation that would lock out most of the live members by accident.
    fn check_majority(&self, members: &[Member], selection: &Selection) -> Result<(), Problem> {
        let live = members
            .iter()
            .filter(|member| member.status == "alive")
            .map(|member| &member.name);
        let is_lost =
            |name: &&String| self.left_out.contains_key(*name) && !selection.without.contains(*name);
        let lost: Vec<String> = live.filter(is_lost).cloned().collect();
        if lost.len() <= self.chosen.len() {
            return Ok(());
        }
        Err(format!(
            "only {} would get the new key, and {} not named by -without would be locked out: {}. Follow \
             the advice above for each host that is yours, or change the key manually with 'fyrd keys install -here'",
            counted(self.chosen.len(), "other host"),
            counted(lost.len(), "live member"),
            some(&lost, " and ")
        )
        .into())
    }

    fn rows(&self, members: &[Member], hosts: &Hosts<'_>) -> Vec<Vec<String>> {
        let newest_first = |names: &BTreeSet<String>| {
            let mut found: Vec<&HostReport> = names
                .iter()
                .filter_map(|name| hosts.get(name.as_str()).copied())
                .collect();
            found.sort_by_key(|host| Reverse((&host.day).max(&host.confirmed_on)));
            found
        };
        let known = |host: &HostReport| {
            if host.confirmed_by.is_empty() {
                format!("known since {}", host.day)
            } else {
                format!("known since {}, key {}", host.day, confirmation(host))
            }
        };
        let chosen = newest_first(&self.chosen)
            .into_iter()
            .map(|host| (host.name.clone(), known(host)));
        let mut rows = vec![vec![
            "gets the key:".to_owned(),
            self.own.clone(),
            "this host".to_owned(),
        ]];
        summarise(&mut rows, "gets the key:", chosen, "known for at least as long");
        let away = newest_first(&self.away).into_iter();
        let away = away.map(|host| {
            (
                host.name.clone(),
                format!("gets a recovery token; {}", known(host)),
            )
        });
        summarise(&mut rows, "away:", away, "get a recovery token");
        let has_gateway = |member: &Member| {
            member.tags.contains_key(GATEWAY)
                && member.status == "alive"
                && !self.left_out.contains_key(&member.name)
        };
        let fate = if members.iter().any(has_gateway) {
            "moves to another gateway"
        } else {
            "is cut off until the cluster has another gateway"
        };
        let guests = self
            .guests
            .iter()
            .map(|(name, gateway)| (name.clone(), format!("is a guest of {gateway}, and {fate}")));
        summarise(&mut rows, "loses its relay:", guests, fate);
        let live: BTreeSet<&str> = members
            .iter()
            .filter(|member| member.status == "alive")
            .map(|member| &*member.name)
            .collect();
        let mut left_out: Vec<_> = self.left_out.clone().into_iter().collect();
        left_out.sort_by_key(|(name, reason)| (reason != NAMED, !live.contains(name.as_str())));
        summarise(
            &mut rows,
            "shut out:",
            left_out.into_iter(),
            "see 'fyrd keys hosts'",
        );
        let later = "no longer a member; 'fyrd keys token NAME' prints a token at any time";
        let former = self.former.iter().map(|name| (name.clone(), later.to_owned()));
        summarise(&mut rows, "no token:", former, later);
        rows
    }

    /// True if the list that the operator has seen has this host.
    pub fn has(&self, name: &str) -> bool {
        name == self.own
            || self.left_out.contains_key(name)
            || self.chosen.contains(name)
            || self.away.contains(name)
    }
}

type Hosts<'h> = BTreeMap<&'h str, &'h HostReport>;

const NAMED: &str = "named by -without";

/// The reason why a host must not get the key.
fn obstacle(name: &str, hosts: &Hosts<'_>, exclusion: &Exclusion) -> Option<String> {
    match hosts.get(name) {
        _ if exclusion.without.contains(name) => Some(NAMED.to_owned()),
        None => Some("its host key is not known".to_owned()),
        Some(host) if state(host) == "changed" => Some(format!(
            "{}: if 'fyrd keys hosts' on {name} shows that fingerprint, run 'fyrd keys trust FINGERPRINT' here",
            host.remark
        )),
        Some(host) if state(host) != "trusted" => Some(host.remark.clone()),
        Some(host) if host.is_own || exclusion.admits(name, &host.day) => None,
        Some(host) => Some(format!(
            "known only since {}: -trust={name} gives it the key",
            host.day
        )),
    }
}

/// Adds a row for each of the first hosts, and one for all others.
fn summarise(
    rows: &mut Vec<Vec<String>>,
    kind: &str,
    mut hosts: impl Iterator<Item = (String, String)>,
    others: &str,
) {
    rows.extend(
        hosts
            .by_ref()
            .take(ROWS)
            .map(|(name, remark)| vec![kind.to_owned(), name, remark]),
    );
    match hosts.count() {
        0 => {}
        count => rows.push(vec![kind.to_owned(), format!("{count} more"), others.to_owned()]),
    }
}

fn is_yes(mut input: impl BufRead) -> bool {
    let mut answer = String::new();
    let read = std::io::Read::take(&mut input, 16).read_line(&mut answer);
    read.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "2026-03-01";

    fn member(name: &str, status: &str) -> Member {
        Member {
            name: name.to_owned(),
            status: status.to_owned(),
            ..Member::default()
        }
    }

    fn tagged(name: &str, tag: &str, addr: u8) -> Member {
        Member {
            tags: [(tag.to_owned(), "1".to_owned())].into(),
            addr: vec![10, 0, 0, addr],
            ..member(name, "alive")
        }
    }

    fn host(name: &str, day: &str) -> HostReport {
        HostReport {
            name: name.to_owned(),
            day: day.to_owned(),
            is_own: name == "me",
            is_usable: name != "serf",
            has_left: name == "retired",
            last_seen: if name == "excluded" { "" } else { day }.to_owned(),
            ..HostReport::default()
        }
    }

    /// The plan and its rows, or the reason why the command refuses.
    fn plan(
        members: &[Member],
        hosts: &[HostReport],
        without: &[&str],
        trusted: &[&str],
    ) -> Result<(Plan, Vec<String>), Problem> {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let selection = Selection {
            without: names(without),
            trusted: names(trusted),
            since: "2026-03-08".to_owned(),
        };
        let hosts = hosts.iter().map(|host| (host.name.as_str(), host)).collect();
        let plan = Plan::new(members, &hosts, &selection.exclusion())?;
        plan.check_majority(members, &selection)?;
        let rows = plan
            .rows(members, &hosts)
            .iter()
            .map(|row| row.join(" "))
            .collect();
        Ok((plan, rows))
    }

    fn all(names: &BTreeSet<String>) -> Vec<&str> {
        names.iter().map(String::as_str).collect()
    }

    #[test]
    fn only_hosts_that_were_known_before_the_theft_get_the_key() {
        let live = ["me", "old", "old2", "old3", "lost", "young", "unset", "serf"];
        let mut members = live.map(|name| member(name, "alive")).to_vec();
        members.extend([member("away", "failed"), member("young2", "left")]);
        let mut hosts = ["me", "old2", "old3", "lost", "serf", "away", "laptop", "retired"]
            .map(|name| host(name, OLD))
            .to_vec();
        hosts.extend(["young", "young2", "young3"].map(|name| host(name, "2026-03-08")));
        hosts.extend([host("old", "2026-03-07"), host("unset", "1970-01-01")]);
        hosts.push(host("excluded", OLD));
        let (found, rows) = plan(&members, &hosts, &["lost"], &["young"]).unwrap();
        assert_eq!(all(&found.chosen), ["old", "old2", "old3", "young"]);
        assert_eq!(
            found.left_out.keys().collect::<Vec<_>>(),
            ["lost", "serf", "unset", "young2", "young3"]
        );
        assert_eq!(all(&found.away), ["away", "laptop"]);
        assert_eq!(found.former, ["retired", "excluded"]);
        assert!(members.iter().all(|member| found.has(&member.name)) && !found.has("latecomer"));
        assert_eq!(
            rows[1..3],
            [
                "gets the key: young known since 2026-03-08",
                "gets the key: old known since 2026-03-07"
            ]
        );
        for (without, trusted, why) in [
            (&["lots"][..], &[][..], "no host 'lots'"),
            (&["lost"], &["x"], "no host 'x'"),
            (&["me"], &[], "run this command on a host"),
            (
                &["old", "old2"],
                &[],
                "would be locked out: young, unset and serf",
            ),
        ] {
            let problem = plan(&members, &hosts, without, trusted).unwrap_err().to_string();
            assert!(problem.contains(why), "{problem}");
        }
    }

    #[test]
    fn a_host_with_an_unconfirmed_key_is_advised_to_be_confirmed() {
        let members = ["me", "a", "lost"].map(|name| member(name, "alive"));
        let mut hosts = ["me", "a", "lost"].map(|name| host(name, OLD));
        "changed".clone_into(&mut hosts[1].state);
        let (reports, selection) = (
            hosts.iter().map(|host| (&*host.name, host)).collect(),
            Exclusion::default(),
        );
        let advice = obstacle("a", &reports, &selection).unwrap();
        assert!(advice.contains("'fyrd keys trust FINGERPRINT'"), "{advice}");
        let problem = plan(&members, &hosts, &["lost"], &[]).unwrap_err().to_string();
        assert!(!problem.contains("-trust="), "{problem}");
    }

    #[test]
    fn hosts_that_left_in_a_scale_in_do_not_stop_the_rotation() {
        let mut members = ["me", "old", "lost"].map(|name| member(name, "alive")).to_vec();
        let mut hosts = ["me", "old", "lost"].map(|name| host(name, OLD)).to_vec();
        for name in (0..100).map(|number| format!("job-{number}")) {
            members.push(member(&name, "left"));
            hosts.push(host(&name, "2026-03-09"));
        }
        let (_, rows) = plan(&members, &hosts, &["lost"], &[]).unwrap();
        assert_eq!(rows[2], "shut out: lost named by -without");
        assert_eq!(rows[2 + ROWS..], ["shut out: 81 more see 'fyrd keys hosts'"]);
    }

    #[test]
    fn a_guest_of_an_excluded_gateway_gets_a_token_unless_it_can_move() {
        let hosts = ["me", "lost", "guest", "second"].map(|name| host(name, OLD));
        let mut members = vec![
            member("me", "alive"),
            tagged("lost", GATEWAY, 1),
            tagged("guest", GUEST, 1),
        ];
        for (chosen, fate) in [(&[][..], "is cut off"), (&["guest", "second"], "moves")] {
            let (found, rows) = plan(&members, &hosts, &["lost"], &[]).unwrap();
            assert_eq!(
                (all(&found.chosen).as_slice(), found.away.contains("guest")),
                (chosen, chosen.is_empty())
            );
            let row = format!("loses its relay: guest is a guest of lost, and {fate}");
            assert!(rows.iter().any(|found| found.starts_with(&row)), "{rows:?}");
            members.push(tagged("second", GATEWAY, 2));
        }
    }

    #[test]
    fn only_a_yes_begins_the_rotation() {
        for (answer, expected) in [
            ("yes\n", true),
            ("Y\r\n", true),
            ("", false),
            ("no\n", false),
            ("yesterday\n", false),
        ] {
            assert_eq!(is_yes(answer.as_bytes()), expected, "{answer:?}");
        }
    }

    #[test]
    fn a_host_can_be_excluded_if_it_is_no_longer_a_member_or_has_no_known_key() {
        let members = [member("me", "alive"), member("keyless", "failed")];
        let hosts = [host("me", ""), host("reaped", OLD)];
        let (found, _) = plan(&members, &hosts, &["keyless", "reaped"], &[]).unwrap();
        assert!(found.left_out.keys().eq(["keyless", "reaped"]));
        assert!(found.away.is_empty());
    }

    #[test]
    fn only_the_former_members_that_were_seen_last_get_a_token_at_once() {
        let mut hosts = vec![host("me", OLD), host("lost", OLD), host("ancient", "2026-01-01")];
        hosts.extend((0..FORMER_MEMBERS).map(|number| host(&format!("job-{number}"), OLD)));
        let (found, _) = plan(&[member("me", "alive")], &hosts, &["lost"], &[]).unwrap();
        assert_eq!(found.away.len(), FORMER_MEMBERS);
        assert_eq!(found.former, ["ancient"]);
    }

    #[test]
    fn a_leader_that_excludes_its_last_live_gateway_is_warned_and_needs_no_token() {
        let failed = Member {
            status: "failed".to_owned(),
            ..tagged("second", GATEWAY, 2)
        };
        let members = [tagged("me", GUEST, 1), tagged("lost", GATEWAY, 1), failed];
        let hosts = ["me", "lost", "second"].map(|name| host(name, OLD));
        let (found, rows) = plan(&members, &hosts, &["lost"], &[]).unwrap();
        assert_eq!(all(&found.away), ["second"]);
        assert!(
            rows.concat().contains("me is a guest of lost, and is cut off"),
            "{rows:?}"
        );
    }

    #[test]
    fn member_at_the_address_of_an_excluded_gateway_gets_the_key_if_it_is_not_a_guest() {
        let members = [
            member("me", "alive"),
            tagged("lost", GATEWAY, 1),
            tagged("neighbour", "role", 1),
        ];
        let hosts = ["me", "lost", "neighbour"].map(|name| host(name, OLD));
        let (found, _) = plan(&members, &hosts, &["lost"], &[]).unwrap();
        assert_eq!(all(&found.chosen), ["neighbour"]);
    }

    #[test]
    fn former_member_named_by_trust_gets_a_token_even_if_it_has_left() {
        let hosts = ["me", "lost", "retired"].map(|name| host(name, OLD));
        let (found, _) = plan(&[member("me", "alive")], &hosts, &["lost"], &["retired"]).unwrap();
        assert_eq!(all(&found.away), ["retired"]);
    }
}
