//! Parses profiles from TOML, driven by the table of keys in the parent module. The defaults of the internal
//! keys are collected here.

use std::time::Duration;

use toml::{Table, Value};

use super::{AS_SERF, FIELDS, Profile, ProfileError};
use crate::duration;
use crate::swim::gossip::repair;
use crate::swim::gossip::{self, queue, waves};
use crate::swim::local_health::slowness;
use crate::swim::suspects::evidence;

/// The built-in profiles.
const BUILTIN: [(&str, &str); 3] = [
    ("lan", include_str!("../../../profiles/lan.toml")),
    ("wan", include_str!("../../../profiles/wan.toml")),
    ("local", include_str!("../../../profiles/local.toml")),
];

/// The longest duration in a profile. With this limit, deadlines cannot overflow.
const MAX_DURATION: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The largest factor in a profile. With this limit, products cannot overflow.
const MAX_FACTOR: u32 = 1000;

/// Implements [`Profile::builtin`].
pub(super) fn builtin(name: &str) -> Option<Profile> {
    let (name, text) = BUILTIN.iter().find(|(known, _)| *known == name)?;
    // A test parses all built-in profiles, so an error in them is found before a release.
    match *name {
        "lan" => changed(internal_defaults(), name, &flatten(text.parse().ok()?).ok()?).ok(),
        _ => Some(parse(name, text).ok()?.0),
    }
}

/// A profile with the defaults of the internal keys, and zeros for the keys that `lan` sets.
fn internal_defaults() -> Profile {
    Profile {
        repair_interval: repair::MIN_REPAIR_INTERVAL,
        push_pull_thinning: repair::IN_SYNC_PUSH_PULL_EVERY,
        probe_turns: true,
        gossip_ring: gossip::RING_NEIGHBOURS,
        gossip_least: queue::LEAST,
        eager_delay: waves::BATCH_DELAY,
        eager_pause: waves::MIN_WAVE_PAUSE,
        eager_repeat: waves::MIN_REPEAT_PAUSE,
        eager_share: waves::EAGER_PERCENT,
        eager_rate: waves::PACKETS_PER_SECOND,
        eager_burst: waves::BURST_PACKETS,
        late_ack_mult: slowness::LATE_ACK_RTT_MULT,
        evidence_looks: evidence::MEAN_CHECKERS,
        evidence_confirmations: evidence::REQUIRED_WITNESSES,
        ..Profile::blank()
    }
}

/// Implements [`Profile::parse_with_missing`].
pub(super) fn parse(label: &str, text: &str) -> Result<(Profile, Vec<&'static str>), ProfileError> {
    let fault = |text: String| ProfileError::new(label, &text);
    let mut table: Table = text.parse().map_err(|e| fault(syntax_error(text, &e)))?;
    let base = table.remove("base");
    let name = base.as_ref().map_or(Some("lan"), Value::as_str);
    let start = name.and_then(builtin).ok_or_else(|| {
        let base = base.as_ref().map_or(String::new(), Value::to_string);
        fault(format!("base = {base} must be \"lan\", \"wan\" or \"local\""))
    })?;
    let values = flatten(table).map_err(fault)?;
    if base.is_none() && values.is_empty() {
        return Err(fault(
            "it has no settings; name a base profile, such as base = \"lan\"".to_string(),
        ));
    }
    let profile = changed(start, label, &values)?;
    let is_missing = |key: &&str| base.is_none() && !values.iter().any(|(given, _)| given == key);
    Ok((profile, Profile::keys().filter(is_missing).collect()))
}

/// Applies values to a profile, and names the result `label`.
fn changed(mut profile: Profile, label: &str, values: &[(String, Value)]) -> Result<Profile, ProfileError> {
    let fault = |text: String| ProfileError::new(label, &text);
    profile.name = label.to_string();

    let mut as_serf = false;
    for (key, value) in values {
        if key == AS_SERF {
            let wrong = || fault(format!("{key} = {value} must be true or false"));
            as_serf = value.as_bool().ok_or_else(wrong)?;
            continue;
        }
        let Some((_, slot)) = FIELDS.iter().find(|(known, _)| known == key) else {
            return Err(ProfileError {
                unknown: Some(key.clone()),
                ..fault(format!("unknown key: {key}"))
            });
        };
        slot.fill(&mut profile, value)
            .map_err(|want| fault(format!("{key} = {value} must be {want}")))?;
    }

    // This comes last, because a copy of lan.toml sets some of the same values.
    if as_serf {
        profile.behave_as_serf();
    }
    profile.check_combinations().map_err(fault)?;
    Ok(profile)
}

/// An accessor for the profile field of one key, with the bounds of its value.
pub(super) enum FieldAccessor {
    Time(fn(&mut Profile) -> &mut Duration, Duration),
    Count(fn(&mut Profile) -> &mut usize, usize, usize),
    Factor(fn(&mut Profile) -> &mut u32),
    Switch(fn(&mut Profile) -> &mut bool),
}

impl FieldAccessor {
    /// Stores a value in the field. The error says what the value must be.
    fn fill(&self, profile: &mut Profile, value: &Value) -> Result<(), String> {
        match self {
            FieldAccessor::Time(place, least) => {
                let text = value.as_str().ok_or("a duration in quotes, such as \"500ms\"")?;
                let time = parse_duration(text).ok_or("a duration such as \"500ms\", \"1.5s\" or \"24h\"")?;
                if time < *least || time > MAX_DURATION {
                    return Err(format!("from {least:?} to {}h", MAX_DURATION.as_secs() / 3600));
                }
                *place(profile) = time;
            }
            FieldAccessor::Count(place, least, largest) => {
                let number = value.as_integer().ok_or("a whole number, without quotes")?;
                let number = usize::try_from(number)
                    .ok()
                    .filter(|n| (least..=largest).contains(&n));
                *place(profile) = number.ok_or_else(|| match *largest {
                    usize::MAX => format!("at least {least}"),
                    _ => format!("from {least} to {largest}"),
                })?;
            }
            FieldAccessor::Factor(place) => {
                let number = value.as_integer().ok_or("a whole number, without quotes")?;
                let number = u32::try_from(number)
                    .ok()
                    .filter(|n| (1..=MAX_FACTOR).contains(n));
                *place(profile) = number.ok_or_else(|| format!("from 1 to {MAX_FACTOR}"))?;
            }
            FieldAccessor::Switch(place) => *place(profile) = value.as_bool().ok_or("true or false")?,
        }
        Ok(())
    }
}

/// The entries of a table. Entries of `[serf]` get the key `serf.KEY`.
fn flatten(table: Table) -> Result<Vec<(String, Value)>, String> {
    let mut values = Vec::new();
    for (key, value) in table {
        match value {
            Value::Table(inner) if key == "serf" => {
                values.extend(
                    inner
                        .into_iter()
                        .map(|(name, value)| (format!("serf.{name}"), value)),
                );
            }
            Value::Table(_) => return Err(format!("unknown table: [{key}]")),
            value => values.push((key, value)),
        }
    }
    Ok(values)
}

/// The error of the TOML parser on one line, with the line and column. The parser draws its errors over
/// several lines.
fn syntax_error(text: &str, error: &toml::de::Error) -> String {
    let offset = error.span().map_or(0, |span| span.start);
    let line = text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
    format!("line {line}: {}", error.message().replace('\n', "; "))
}

/// Reads a duration in the notation of Go without a sign: numbers with units, as in `1m30.5s`.
fn parse_duration(text: &str) -> Option<Duration> {
    if text.starts_with(['-', '+']) {
        return None;
    }
    let nanos = duration::parse(text).ok()?;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::profile::SerfProfile;

    const ZERO: Duration = Duration::ZERO;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// The values that differ between the profiles (docs/internals/protocol.md#a24-configuration).
    #[test]
    fn builtin_profiles_have_the_documented_timings() {
        #[rustfmt::skip]
        let table = [
            ("lan",   10_000, 3, 4, 4, 30_000, 1_000,   500, 200, 3, 30_000),
            ("wan",   30_000, 3, 4, 6, 60_000, 5_000, 3_000, 500, 4, 60_000),
            ("local",  1_000, 1, 2, 3, 15_000, 1_000,   200, 100, 3, 15_000),
        ];
        for (name, tcp, indirect, retransmit, suspicion, push_pull, probe, timeout, gossip, nodes, dead) in
            table
        {
            let p = Profile::builtin(name).unwrap();
            assert_eq!(p.name, name);
            assert_eq!(p.tcp_timeout, ms(tcp), "{name}");
            assert_eq!(p.indirect_checks, indirect, "{name}");
            assert_eq!(p.retransmit_mult, retransmit, "{name}");
            assert_eq!(p.suspicion_mult, suspicion, "{name}");
            assert_eq!(p.push_pull_interval, ms(push_pull), "{name}");
            assert_eq!(p.probe_interval, ms(probe), "{name}");
            assert_eq!(p.probe_timeout, ms(timeout), "{name}");
            assert_eq!(p.gossip_interval, ms(gossip), "{name}");
            assert_eq!(p.gossip_nodes, nodes, "{name}");
            assert_eq!(p.gossip_to_the_dead_time, ms(dead), "{name}");
        }
    }

    /// Values that Serf does not have: when a late ack triggers a TCP ping, and when refused connections
    /// count as evidence.
    #[test]
    fn builtin_profiles_set_the_timings_of_early_failure_detection() {
        for (name, min, max) in [("lan", 100, 250), ("wan", 200, 1_000), ("local", 50, 100)] {
            let p = Profile::builtin(name).unwrap();
            assert_eq!((p.late_ack_min, p.late_ack_max), (ms(min), ms(max)), "{name}");
            assert!(p.late_ack_max < p.probe_timeout, "{name}");
            assert_eq!(
                (
                    p.late_ack_mult,
                    p.evidence_pause,
                    p.evidence_looks,
                    p.evidence_confirmations
                ),
                (4, ms(2_000), 5, 2),
                "{name}"
            );
        }
    }

    /// The values that all profiles share (docs/internals/protocol.md#a24-configuration).
    #[test]
    fn builtin_profiles_agree_on_their_common_values() {
        for name in ["lan", "wan", "local"] {
            let p = Profile::builtin(name).unwrap();
            assert_eq!((p.suspicion_max_timeout_mult, p.awareness_max_multiplier), (6, 8));
            assert_eq!(
                (p.udp_buffer_size, p.dead_node_reclaim_time, p.disable_tcp_pings),
                (1400, ZERO, false)
            );
            assert_eq!((p.eager_share, p.eager_rate, p.eager_burst), (75, 60, 200));
            assert_eq!(
                (p.eager_delay, p.eager_pause, p.eager_repeat),
                (ms(0), ms(5), ms(20))
            );
            assert_eq!((p.gossip_ring, p.gossip_least), (4, 4));
            assert_eq!((p.repair_interval, p.push_pull_thinning), (ms(1_000), 4));
            assert!(p.probe_turns);

            let expected = SerfProfile {
                coalesce_period: ms(3_000),
                quiescent_period: ms(1_000),
                user_coalesce_period: ms(3_000),
                user_quiescent_period: ms(1_000),
                broadcast_timeout: ms(5_000),
                leave_propagate_delay: ms(1_000),
                event_buffer: 8192,
                query_buffer: 512,
                query_timeout_mult: 16,
                reap_interval: ms(15_000),
                reconnect_interval: ms(30_000),
                reconnect_timeout: ms(24 * 3_600_000),
                tombstone_timeout: ms(24 * 3_600_000),
                recent_intent_timeout: ms(300_000),
                queue_check_interval: ms(30_000),
                queue_depth_warning: 128,
                max_queue_depth: 4096,
                min_queue_depth: 0,
            };
            assert_eq!(p.serf, expected);
        }

        assert_eq!(Profile::builtin("LAN"), None);
    }

    #[test]
    fn parsing_the_text_of_a_builtin_profile_gives_that_profile() {
        for (name, text) in BUILTIN {
            assert_eq!(Profile::parse(name, text).ok(), Profile::builtin(name));
        }
    }

    #[test]
    fn a_custom_profile_inherits_missing_keys_from_its_base() {
        let own = Profile::parse(
            "own.toml",
            "base = 'wan'\ngossip_nodes = 7\n[serf]\nreap_interval = '1m'",
        )
        .unwrap();
        let mut expected = Profile::builtin("wan").unwrap();
        expected.name = "own.toml".into();
        expected.gossip_nodes = 7;
        expected.serf.reap_interval = ms(60_000);
        assert_eq!(own, expected);
    }

    #[test]
    fn as_serf_turns_off_the_extensions_of_gossip_and_probing() {
        let text = "base = 'wan'\nas_serf = true\nevidence_pause = '2s'";
        let p = Profile::parse("x.toml", text).unwrap();
        assert!(!p.probe_turns && p.late_ack_max.is_zero() && p.evidence_pause.is_zero());
        assert_eq!((p.gossip_ring, p.gossip_least, p.push_pull_thinning), (0, 0, 1));
        assert_eq!((p.repair_interval, p.eager_share), (ZERO, 0));
        assert_eq!(p.probe_interval, ms(5_000));
    }

    #[test]
    fn a_profile_without_a_base_takes_missing_keys_from_lan() {
        let lan = BUILTIN[0].1;
        let expected = Profile::builtin("lan").unwrap();
        let parse = |text: &str| {
            let (mut profile, missing) = Profile::parse_with_missing("x.toml", text).unwrap();
            profile.name = "lan".into();
            (profile, missing)
        };
        assert_eq!(parse(lan), (expected.clone(), Vec::new()));
        for key in Profile::keys() {
            let bare = key.rsplit('.').next().unwrap();
            let lacks = |line: &&str| !line.starts_with(&format!("{bare} ="));
            let cut: Vec<&str> = lan.lines().filter(lacks).collect();
            assert_eq!(parse(&cut.join("\n")), (expected.clone(), vec![key]));
        }
        assert_eq!(parse("base = \"lan\"").1, Vec::<&str>::new());
    }

    #[test]
    fn errors_in_a_profile_name_the_key_the_value_and_the_bound() {
        #[rustfmt::skip]
        let table = [
            ("probe_timeout = \"3s\"", "probe_timeout = \"3s\" must be less than probe_interval (1s)"),
            ("probe_timeout = \"1s\"", "probe_timeout = \"1s\" must be less than probe_interval (1s)"),
            ("probe_timeout = \"0s\"", "probe_timeout = \"0s\" must be from 1ms to 87600h"),
            ("probe_interval = 5", "probe_interval = 5 must be a duration in quotes, such as \"500ms\""),
            ("probe_interval = \"5\"", "probe_interval = \"5\" must be a duration such as \"500ms\", \"1.5s\" or \"24h\""),
            ("probe_interval = \"-5s\"", "probe_interval = \"-5s\" must be a duration such as \"500ms\", \"1.5s\" or \"24h\""),
            ("probe_interval = \"999999h\"", "probe_interval = \"999999h\" must be from 0ns to 87600h"),
            ("gossip_nodes = 0", "gossip_nodes = 0 must be from 1 to 1000"),
            ("gossip_nodes = -1", "gossip_nodes = -1 must be from 1 to 1000"),
            ("gossip_nodes = \"3\"", "gossip_nodes = \"3\" must be a whole number, without quotes"),
            ("gossip_nodes = 1.5", "gossip_nodes = 1.5 must be a whole number, without quotes"),
            ("gossip_interval = \"0s\"", "gossip_interval = \"0s\" must be from 1ms to 87600h"),
            ("udp_buffer_size = 100", "udp_buffer_size = 100 must be from 1024 to 65507"),
            ("udp_buffer_size = 65508", "udp_buffer_size = 65508 must be from 1024 to 65507"),
            ("retransmit_mult = 0", "retransmit_mult = 0 must be from 1 to 1000"),
            ("suspicion_mult = 99999999999", "suspicion_mult = 99999999999 must be from 1 to 1000"),
            ("as_serf = 1", "as_serf = 1 must be true or false"),
            ("disable_tcp_pings = 1", "disable_tcp_pings = 1 must be true or false"),
            ("probe_intervall = \"1s\"", "unknown key: probe_intervall"),
            ("\"a\\nb\\u001b\" = 1", "unknown key: a\\nb\\u{1b}"),
            ("gossip_nodes = \"1\\n2\"", "gossip_nodes = \"\"\"\\n1\\n2\"\"\" must be a whole number, without quotes"),
            ("[serf]\nfoo = 1", "unknown key: serf.foo"),
            ("[swim]\nfoo = 1", "unknown table: [swim]"),
            ("serf = 1", "unknown key: serf"),
            ("late_ack_min = \"1s\"", "late_ack_min = \"1s\" must be at most late_ack_max (250ms)"),
            ("evidence_confirmations = 4", "evidence_confirmations = 4 must be from 0 to 3"),
            ("[serf]\nquiescent_period = \"4s\"", "serf.quiescent_period = \"4s\" must be at most coalesce_period (3s)"),
            ("[serf]\nuser_coalesce_period = \"1ms\"", "serf.user_quiescent_period = \"1s\" must be at most user_coalesce_period (1ms)"),
            ("[serf]\nbroadcast_timeout = \"1ms\"", "serf.broadcast_timeout = \"1ms\" must be from 1s to 87600h"),
            ("[serf]\nevent_buffer = 0", "serf.event_buffer = 0 must be from 1 to 65536"),
            ("[serf]\nmax_queue_depth = 10", "serf.queue_depth_warning = 128 must be at most max_queue_depth (10)"),
        ];

        for (text, expected) in table {
            let error = Profile::parse("x.toml", &format!("base = \"lan\"\n{text}")).unwrap_err();
            assert_eq!(error.to_string(), format!("profile 'x.toml': {expected}"));
        }

        let unknown = Profile::parse("x.toml", "[serf]\nreap = 1").unwrap_err();
        assert_eq!(unknown.unknown_key(), Some("serf.reap"));
        let base = Profile::parse("x.toml", "base = \"LAN\"")
            .unwrap_err()
            .to_string();
        assert_eq!(
            base,
            "profile 'x.toml': base = \"LAN\" must be \"lan\", \"wan\" or \"local\""
        );

        let syntax = Profile::parse("x.toml", "base = \"lan\"\n\ngossip_nodes =")
            .unwrap_err()
            .to_string();
        assert!(syntax.starts_with("profile 'x.toml': line 3: "), "{syntax}");
        assert!(!syntax.contains('\n'));
    }

    #[test]
    fn durations_are_parsed_in_go_notation() {
        #[rustfmt::skip]
        let table = [
            ("0", Some(0)), ("0s", Some(0)), ("1ns", Some(1)), ("1us", Some(1_000)), ("1µs", Some(1_000)),
            ("500ms", Some(500_000_000)), ("1.5s", Some(1_500_000_000)), (".5s", Some(500_000_000)),
            ("1.s", Some(1_000_000_000)), ("1m30s", Some(90_000_000_000)), ("24h", Some(86_400_000_000_000)),
            ("", None), ("5", None), ("s", None), (".s", None), ("1d", None), ("-1s", None), ("1 s", None),
            ("1.2.3s", None), ("99999999999h", None), ("1s5", None),
        ];
        for (text, nanos) in table {
            assert_eq!(parse_duration(text), nanos.map(Duration::from_nanos), "{text}");
        }
    }
}
