//! Chooses the hosts that get the new key of `keys rotate -without`, and shows the choice to the operator.
//!
//! This rotation locks out a stolen host, so the new key is encrypted for each recipient's public *host key*.
//! An offline host gets it as a *recovery token*. Excluding a gateway (a relay) also affects its guests, the
//! hosts behind NAT.
//!
//! See [`crate::cli::keys`] for the terms *host key* and *recovery token*.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;

use fyrd_runtime::host_keys::parse_day;
use jiff::civil::Date;
use jiff::tz::{Offset, TimeZone};

use crate::cli::flags::Flags;
use crate::cli::keys::hosts::{default_since, describe_confirmation};
use crate::cli::keys::names::join_names;
use crate::cli::output::plural::counted;
use crate::cli::output::table;
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::Client;
use crate::rpc::types::{HostReport, HostsRequest, Member};
use fyrd_core::serf::tags::{GATEWAY, GUEST};
use fyrd_runtime::host_keys::Exclusion;
use fyrd_runtime::problem::Problem;

/// The maximum number of hosts that the table shows in each category. One further row counts the rest.
const MAX_ROWS_PER_CATEGORY: usize = 20;

/// The maximum number of former members that get a recovery token. The most recently seen ones come first.
const MAX_FORMER_MEMBER_TOKENS: usize = 50;

const ERROR_PREFIX: &str = "Error rotating keys";

/// The values of `-without`, `-trust` and `-since`, which select the hosts that get the new key.
#[derive(Debug)]
pub(super) struct RecipientSelection {
    /// The hosts that do not get the key.
    pub without: BTreeSet<String>,
    /// The hosts named by `-trust`, which get the key even if their host key was first seen after the theft.
    trusted: BTreeSet<String>,
    /// The day of the theft, in UTC. Hosts whose keys were learned on this day or later do not get the new key.
    theft_date: String,
}

impl RecipientSelection {
    /// Reads the flags. Returns `None` if `-without` is not given.
    pub fn from_flags(flags: &Flags) -> Result<Option<RecipientSelection>, Failure> {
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
            Some(day) => parse_day(day)
                .map(|day| first_utc_day(day, TimeZone::system()).to_string())
                .ok_or_else(|| {
                    Failure::error(format!(
                        "Error: -since={day} is not a date such as {}",
                        default_since()
                    ))
                })?,
            None => default_since(),
        };

        Ok(Some(RecipientSelection {
            without,
            trusted: flags.list("trust").into_iter().collect(),
            theft_date: since,
        }))
    }

    pub fn exclusion(&self) -> Exclusion {
        Exclusion {
            without: self.without.clone(),
            since: self.theft_date.clone(),
            trusted: self.trusted.clone(),
        }
    }
}

/// The day in UTC on which a local day begins. Agents record only the UTC day on which they learn a host key.
fn first_utc_day(day: Date, zone: TimeZone) -> Date {
    let midnight = day.to_zoned_datetime(zone);
    midnight.map_or(day, |midnight| {
        Offset::UTC.to_datetime(midnight.timestamp()).date()
    })
}

/// The hosts that get the new key, and those that do not.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RecipientPlan {
    pub local_name: String,
    /// The other live hosts, which get the key during the rotation.
    pub live_recipients: BTreeSet<String>,
    /// The hosts that get the key in a recovery token, because they are offline or will lose their relay.
    pub token_recipients: BTreeSet<String>,
    /// The hosts that do not get the key, with the reason.
    pub excluded: BTreeMap<String, String>,
    /// The recipients behind NAT whose relay (gateway) is excluded, with the name of that gateway.
    guests_losing_gateway: BTreeMap<String, String>,
    /// Known hosts that are no longer members. They are not excluded, but get no token from this command.
    former_members: Vec<String>,
}

impl RecipientPlan {
    /// Builds the plan, prints who gets the key and who does not, and asks the operator to confirm.
    pub async fn build_and_confirm(
        terminal: &mut Terminal<'_>,
        client: &mut Client,
        selection: &RecipientSelection,
    ) -> Result<RecipientPlan, Failure> {
        let request = HostsRequest {
            without: selection.without.iter().cloned().collect(),
            since: selection.theft_date.clone(),
            admit: selection.trusted.iter().cloned().collect(),
            ..HostsRequest::default()
        };
        let hosts = client
            .hosts(request)
            .await
            .map_err(rpc::failed(ERROR_PREFIX))?
            .hosts;
        let members = client.counted_members(Default::default()).await;
        let members: Vec<Member> = members
            .map_err(rpc::failed(ERROR_PREFIX))?
            .all()
            .cloned()
            .collect();
        let hosts: HostsByName<'_> = hosts.iter().map(|host| (host.name.as_str(), host)).collect();

        let plan = RecipientPlan::new(&members, &hosts, &selection.exclusion())
            .map_err(rpc::failed(ERROR_PREFIX))?;
        terminal.line(table::cells(&plan.table_rows(&members, &hosts)));
        plan.refuse_majority_lockout(&members, selection)
            .map_err(rpc::failed(ERROR_PREFIX))?;

        terminal.line(format!(
            "==> {} will get the new key now. Offline hosts will need their recovery token to rejoin, and \
             the host keys of those named by -without, and of those that are too new, will be revoked. \
             Continue? (yes/no)",
            counted(plan.live_recipients.len() + 1, "host")
        ));
        if !read_confirmation(std::io::stdin().lock()) {
            return Err(Failure::error("Nothing was changed."));
        }
        Ok(plan)
    }

    fn new(
        members: &[Member],
        hosts: &HostsByName<'_>,
        exclusion: &Exclusion,
    ) -> Result<RecipientPlan, Problem> {
        let mut plan = RecipientPlan::default();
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
            match (hosts.get(name), exclusion_reason(name, hosts, exclusion)) {
                (Some(host), None) if host.is_own => name.clone_into(&mut plan.local_name),
                (Some(host), Some(reason)) if host.is_own => {
                    return Err(format!(
                        "run this command on a host that will get the new key. This host will not: {reason}"
                    )
                    .into());
                }
                (_, Some(reason)) => {
                    plan.excluded.insert(name.to_owned(), reason);
                }
                (_, None) if is_alive => {
                    plan.live_recipients.insert(name.to_owned());
                }
                (_, None) => {
                    plan.token_recipients.insert(name.to_owned());
                }
            }
        }
        if plan.local_name.is_empty() {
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
        plan.record_guests_losing_gateway(members);
        Ok(plan)
    }

    /// Adds the known hosts that are no longer members, such as those that were reaped after a long outage.
    fn add_former_members<'h>(
        &mut self,
        former: impl Iterator<Item = &'h HostReport>,
        hosts: &HostsByName<'_>,
        exclusion: &Exclusion,
    ) {
        let mut former: Vec<&HostReport> = former.filter(|host| host.state != "revoked").collect();
        former.sort_by_key(|host| Reverse((&host.last_seen, &host.day)));

        let mut tokens_left = MAX_FORMER_MEMBER_TOKENS;
        for host in former {
            // A host without `last_seen` gets no token. Its entry dates from a known-hosts file without
            // revocations, so an earlier rotation may have excluded it.
            let is_offline = !host.has_left && !host.last_seen.is_empty();
            if let Some(reason) = exclusion_reason(&host.name, hosts, exclusion) {
                self.excluded.insert(host.name.clone(), reason);
            } else if tokens_left > 0 && is_offline {
                tokens_left -= 1;
                self.token_recipients.insert(host.name.clone());
            } else {
                self.former_members.push(host.name.clone());
            }
        }
    }

    /// Records the recipients whose gateway is excluded. If no other gateway is alive, they get a recovery
    /// token instead. A guest (a host behind NAT) is matched to its gateway by the address that both
    /// announce.
    fn record_guests_losing_gateway(&mut self, members: &[Member]) {
        let gateways = members.iter().filter(|member| member.tags.contains_key(GATEWAY));
        let (excluded, others): (Vec<&Member>, Vec<&Member>) =
            gateways.partition(|gateway| self.excluded.contains_key(&gateway.name));
        let has_other = others.iter().any(|gateway| gateway.status == "alive");
        for guest in members.iter().filter(|member| member.tags.contains_key(GUEST)) {
            let gateway = excluded.iter().find(|gateway| gateway.addr == guest.addr);
            if let Some(gateway) = gateway
                && (self.live_recipients.contains(&guest.name) || self.local_name == guest.name)
            {
                self.guests_losing_gateway
                    .insert(guest.name.clone(), gateway.name.clone());
                if !has_other && self.live_recipients.remove(&guest.name) {
                    self.token_recipients.insert(guest.name.clone());
                }
            }
        }
    }

    /// Refuses a rotation that would lock out most of the live members by accident.
    fn refuse_majority_lockout(
        &self,
        members: &[Member],
        selection: &RecipientSelection,
    ) -> Result<(), Problem> {
        let live = members
            .iter()
            .filter(|member| member.status == "alive")
            .map(|member| &member.name);
        let is_lost =
            |name: &&String| self.excluded.contains_key(*name) && !selection.without.contains(*name);
        let lost: Vec<String> = live.filter(is_lost).cloned().collect();

        if lost.len() <= self.live_recipients.len() {
            return Ok(());
        }
        Err(format!(
            "only {} would get the new key, and {} not named by -without would be locked out: {}. Follow \
             the advice above for each host that is yours, or change the key manually with 'fyrd keys \
             install -here'",
            counted(self.live_recipients.len(), "other host"),
            counted(lost.len(), "live member"),
            join_names(&lost, " and ")
        )
        .into())
    }

    fn table_rows(&self, members: &[Member], hosts: &HostsByName<'_>) -> Vec<Vec<String>> {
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
                format!("known since {}, key {}", host.day, describe_confirmation(host))
            }
        };

        let chosen = newest_first(&self.live_recipients)
            .into_iter()
            .map(|host| (host.name.clone(), known(host)));
        let mut rows = vec![vec![
            "gets the key:".to_owned(),
            self.local_name.clone(),
            "this host".to_owned(),
        ]];
        append_category_rows(&mut rows, "gets the key:", chosen, "known for at least as long");

        let offline = newest_first(&self.token_recipients).into_iter();
        let offline = offline.map(|host| {
            (
                host.name.clone(),
                format!("gets a recovery token; {}", known(host)),
            )
        });
        append_category_rows(&mut rows, "away:", offline, "get a recovery token");

        let has_gateway = |member: &Member| {
            member.tags.contains_key(GATEWAY)
                && member.status == "alive"
                && !self.excluded.contains_key(&member.name)
        };
        let consequence = if members.iter().any(has_gateway) {
            "moves to another gateway"
        } else {
            "is cut off until the cluster has another gateway"
        };
        let guests = self.guests_losing_gateway.iter().map(|(name, gateway)| {
            (
                name.clone(),
                format!("is a guest of {gateway}, and {consequence}"),
            )
        });
        append_category_rows(&mut rows, "loses its relay:", guests, consequence);

        let live: BTreeSet<&str> = members
            .iter()
            .filter(|member| member.status == "alive")
            .map(|member| &*member.name)
            .collect();
        let mut left_out: Vec<_> = self.excluded.clone().into_iter().collect();
        left_out.sort_by_key(|(name, reason)| (reason != NAMED_BY_WITHOUT, !live.contains(name.as_str())));
        append_category_rows(
            &mut rows,
            "shut out:",
            left_out.into_iter(),
            "see 'fyrd keys hosts'",
        );

        let later = "no longer a member; 'fyrd keys token NAME' prints a token at any time";
        let former = self
            .former_members
            .iter()
            .map(|name| (name.clone(), later.to_owned()));
        append_category_rows(&mut rows, "no token:", former, later);
        rows
    }

    /// True if the plan has this host as a recipient or as excluded. False for a host that joined afterwards.
    pub fn contains(&self, name: &str) -> bool {
        name == self.local_name
            || self.excluded.contains_key(name)
            || self.live_recipients.contains(name)
            || self.token_recipients.contains(name)
    }
}

type HostsByName<'h> = BTreeMap<&'h str, &'h HostReport>;

const NAMED_BY_WITHOUT: &str = "named by -without";

/// The reason why a host must not get the key; `None` if it may.
fn exclusion_reason(name: &str, hosts: &HostsByName<'_>, exclusion: &Exclusion) -> Option<String> {
    match hosts.get(name) {
        _ if exclusion.without.contains(name) => Some(NAMED_BY_WITHOUT.to_owned()),
        None => Some("its host key is not known".to_owned()),
        Some(host) if host.state == "changed" => Some(format!(
            "{}: if 'fyrd keys hosts' on {name} shows the new fingerprint for 'this host', run \
             'fyrd keys trust FINGERPRINT' here",
            host.remark
        )),
        Some(host) if host.state != "trusted" => Some(host.remark.clone()),
        Some(host) if host.is_own || exclusion.admits(name, &host.day) => None,
        Some(host) => Some(format!(
            "known only since {}: -trust={name} gives it the key",
            host.day
        )),
    }
}

/// Appends a row for each of the first `MAX_ROWS_PER_CATEGORY` hosts, and one row that counts the rest.
fn append_category_rows(
    rows: &mut Vec<Vec<String>>,
    category: &str,
    mut hosts: impl Iterator<Item = (String, String)>,
    remark_for_rest: &str,
) {
    rows.extend(
        hosts
            .by_ref()
            .take(MAX_ROWS_PER_CATEGORY)
            .map(|(name, remark)| vec![category.to_owned(), name, remark]),
    );
    match hosts.count() {
        0 => {}
        count => rows.push(vec![
            category.to_owned(),
            format!("{count} more"),
            remark_for_rest.to_owned(),
        ]),
    }
}

fn read_confirmation(mut input: impl BufRead) -> bool {
    let mut answer = String::new();
    let read = std::io::Read::take(&mut input, 16).read_line(&mut answer);
    read.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE_THEFT: &str = "2026-03-01";

    fn member(name: &str, status: &str) -> Member {
        Member {
            name: name.to_owned(),
            status: status.to_owned(),
            ..Member::default()
        }
    }

    fn tagged_member(name: &str, tag: &str, addr: u8) -> Member {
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
            state: if name == "serf" { "no-key" } else { "trusted" }.to_owned(),
            has_left: name == "retired",
            last_seen: if name == "excluded" { "" } else { day }.to_owned(),
            ..HostReport::default()
        }
    }

    /// Builds the plan and its table rows for a theft on 2026-03-08, or returns the command's error.
    fn build_plan(
        members: &[Member],
        hosts: &[HostReport],
        without: &[&str],
        trusted: &[&str],
    ) -> Result<(RecipientPlan, Vec<String>), Problem> {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let selection = RecipientSelection {
            without: names(without),
            trusted: names(trusted),
            theft_date: "2026-03-08".to_owned(),
        };

        let hosts = hosts.iter().map(|host| (host.name.as_str(), host)).collect();
        let plan = RecipientPlan::new(members, &hosts, &selection.exclusion())?;
        plan.refuse_majority_lockout(members, &selection)?;

        let rows = plan
            .table_rows(members, &hosts)
            .iter()
            .map(|row| row.join(" "))
            .collect();
        Ok((plan, rows))
    }

    fn as_strs(names: &BTreeSet<String>) -> Vec<&str> {
        names.iter().map(String::as_str).collect()
    }

    /// Also checks how all other hosts are classified, and which selections are rejected.
    #[test]
    fn host_first_seen_after_the_theft_gets_the_key_only_if_explicitly_trusted() {
        let live = ["me", "old", "old2", "old3", "lost", "young", "unset", "serf"];
        let mut members = live.map(|name| member(name, "alive")).to_vec();
        members.extend([member("away", "failed"), member("young2", "left")]);
        let mut hosts = ["me", "old2", "old3", "lost", "serf", "away", "laptop", "retired"]
            .map(|name| host(name, BEFORE_THEFT))
            .to_vec();
        hosts.extend(["young", "young2", "young3"].map(|name| host(name, "2026-03-08")));
        hosts.extend([host("old", "2026-03-07"), host("unset", "1970-01-01")]);
        hosts.push(host("excluded", BEFORE_THEFT));

        let (found, rows) = build_plan(&members, &hosts, &["lost"], &["young"]).unwrap();

        assert_eq!(as_strs(&found.live_recipients), ["old", "old2", "old3", "young"]);
        assert_eq!(
            found.excluded.keys().collect::<Vec<_>>(),
            ["lost", "serf", "unset", "young2", "young3"]
        );
        assert_eq!(as_strs(&found.token_recipients), ["away", "laptop"]);
        assert_eq!(found.former_members, ["retired", "excluded"]);
        assert!(members.iter().all(|member| found.contains(&member.name)) && !found.contains("latecomer"));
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
            let problem = build_plan(&members, &hosts, without, trusted)
                .unwrap_err()
                .to_string();
            assert!(problem.contains(why), "{problem}");
        }
    }

    #[test]
    fn exclusion_for_a_changed_host_key_suggests_the_trust_subcommand() {
        let members = ["me", "a", "lost"].map(|name| member(name, "alive"));
        let mut hosts = ["me", "a", "lost"].map(|name| host(name, BEFORE_THEFT));
        "changed".clone_into(&mut hosts[1].state);
        let reports = hosts.iter().map(|host| (&*host.name, host)).collect();
        let selection = Exclusion::default();
        let advice = exclusion_reason("a", &reports, &selection).unwrap();
        assert!(advice.contains("'fyrd keys trust FINGERPRINT'"), "{advice}");
        let problem = build_plan(&members, &hosts, &["lost"], &[])
            .unwrap_err()
            .to_string();
        assert!(!problem.contains("-trust="), "{problem}");
    }

    #[test]
    fn hosts_that_left_in_a_scale_in_do_not_stop_the_rotation() {
        let mut members = ["me", "old", "lost"].map(|name| member(name, "alive")).to_vec();
        let mut hosts = ["me", "old", "lost"]
            .map(|name| host(name, BEFORE_THEFT))
            .to_vec();
        for name in (0..100).map(|number| format!("job-{number}")) {
            members.push(member(&name, "left"));
            hosts.push(host(&name, "2026-03-09"));
        }
        let (_, rows) = build_plan(&members, &hosts, &["lost"], &[]).unwrap();
        assert_eq!(rows[2], "shut out: lost named by -without");
        assert_eq!(
            rows[2 + MAX_ROWS_PER_CATEGORY..],
            ["shut out: 81 more see 'fyrd keys hosts'"]
        );
    }

    /// If another relay is alive, the host gets the key during the rotation instead.
    #[test]
    fn nat_host_gets_a_recovery_token_if_its_only_relay_is_excluded() {
        let hosts = ["me", "lost", "guest", "second"].map(|name| host(name, BEFORE_THEFT));
        let mut members = vec![
            member("me", "alive"),
            tagged_member("lost", GATEWAY, 1),
            tagged_member("guest", GUEST, 1),
        ];

        for (chosen, consequence) in [(&[][..], "is cut off"), (&["guest", "second"], "moves")] {
            let (found, rows) = build_plan(&members, &hosts, &["lost"], &[]).unwrap();
            assert_eq!(
                (
                    as_strs(&found.live_recipients).as_slice(),
                    found.token_recipients.contains("guest")
                ),
                (chosen, chosen.is_empty())
            );
            let row = format!("loses its relay: guest is a guest of lost, and {consequence}");
            assert!(rows.iter().any(|found| found.starts_with(&row)), "{rows:?}");
            members.push(tagged_member("second", GATEWAY, 2));
        }
    }

    #[test]
    fn the_day_of_the_theft_begins_at_local_midnight() {
        for (hours, expected) in [(9, "2026-02-28"), (0, "2026-03-01"), (-8, "2026-03-01")] {
            let zone = TimeZone::fixed(Offset::constant(hours));
            assert_eq!(
                first_utc_day("2026-03-01".parse().unwrap(), zone).to_string(),
                expected
            );
        }
    }

    #[test]
    fn only_y_or_yes_confirms_the_rotation() {
        for (answer, expected) in [
            ("yes\n", true),
            ("Y\r\n", true),
            ("", false),
            ("no\n", false),
            ("yesterday\n", false),
        ] {
            assert_eq!(read_confirmation(answer.as_bytes()), expected, "{answer:?}");
        }
    }

    #[test]
    fn without_flag_accepts_reaped_hosts_and_members_with_no_host_key() {
        let members = [member("me", "alive"), member("keyless", "failed")];
        let hosts = [host("me", ""), host("reaped", BEFORE_THEFT)];
        let (found, _) = build_plan(&members, &hosts, &["keyless", "reaped"], &[]).unwrap();
        assert!(found.excluded.keys().eq(["keyless", "reaped"]));
        assert!(found.token_recipients.is_empty());
    }

    #[test]
    fn only_the_most_recently_seen_former_members_get_recovery_tokens() {
        let mut hosts = vec![
            host("me", BEFORE_THEFT),
            host("lost", BEFORE_THEFT),
            host("ancient", "2026-01-01"),
        ];
        hosts
            .extend((0..MAX_FORMER_MEMBER_TOKENS).map(|number| host(&format!("job-{number}"), BEFORE_THEFT)));
        let (found, _) = build_plan(&[member("me", "alive")], &hosts, &["lost"], &[]).unwrap();
        assert_eq!(found.token_recipients.len(), MAX_FORMER_MEMBER_TOKENS);
        assert_eq!(found.former_members, ["ancient"]);
    }

    /// The local host gets no recovery token, because it has the new key already.
    #[test]
    fn plan_warns_if_the_local_host_loses_its_only_relay() {
        let failed = Member {
            status: "failed".to_owned(),
            ..tagged_member("second", GATEWAY, 2)
        };
        let members = [
            tagged_member("me", GUEST, 1),
            tagged_member("lost", GATEWAY, 1),
            failed,
        ];
        let hosts = ["me", "lost", "second"].map(|name| host(name, BEFORE_THEFT));
        let (found, rows) = build_plan(&members, &hosts, &["lost"], &[]).unwrap();
        assert_eq!(as_strs(&found.token_recipients), ["second"]);
        assert!(
            rows.concat().contains("me is a guest of lost, and is cut off"),
            "{rows:?}"
        );
    }

    #[test]
    fn directly_reachable_member_sharing_an_excluded_relays_ip_still_gets_the_key() {
        let members = [
            member("me", "alive"),
            tagged_member("lost", GATEWAY, 1),
            tagged_member("neighbour", "role", 1),
        ];
        let hosts = ["me", "lost", "neighbour"].map(|name| host(name, BEFORE_THEFT));
        let (found, _) = build_plan(&members, &hosts, &["lost"], &[]).unwrap();
        assert_eq!(as_strs(&found.live_recipients), ["neighbour"]);
    }

    #[test]
    fn trust_flag_gives_a_recovery_token_to_a_host_that_has_left() {
        let hosts = ["me", "lost", "retired"].map(|name| host(name, BEFORE_THEFT));
        let (found, _) = build_plan(&[member("me", "alive")], &hosts, &["lost"], &["retired"]).unwrap();
        assert_eq!(as_strs(&found.token_recipients), ["retired"]);
    }
}
