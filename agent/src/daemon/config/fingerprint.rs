//! A fingerprint of the configuration. With it, operators see whether all hosts have the same configuration.
//!
//! The fingerprint ignores secrets, and the options that differ between hosts: names, addresses and tags.
//! Options with their default value are ignored too, so that different versions of Fyrd agree.

use crate::daemon::config::options::{Entry, OptionKind, Options, TABLE};
use fyrd_core::node::SiteSettings;
use fyrd_core::swim::profile::Profile;

/// Options that contain names and addresses of hosts.
const HOST_SPECIFIC_KEYS: [&str; 17] = [
    "advertise",
    "advertise_site",
    "bind",
    "dns_addr",
    "gateway",
    "http_addr",
    "http_hosts",
    "interface",
    "mdns_interface",
    "node_name",
    "retry_join",
    "rpc_addr",
    "rpc_socket",
    "start_join",
    "statsd_addr",
    "statsite_addr",
    "via",
];

/// Hashes the options. The fingerprint is short, because people compare it and it must not reveal the values.
///
/// A profile file counts by the values that the node runs with, which are in `profile` and `site`, instead of its path.
pub fn compute(options: &Options, profile: &Profile, site: Option<&SiteSettings>) -> u32 {
    let mut options = options.clone();
    if Profile::builtin(&options.profile).is_none() {
        options.profile = differences_from_lan(profile);
    }
    if let Some(pace) = site.map(SiteSettings::pace)
        && Profile::builtin(&options.site_profile).is_none()
    {
        options.site_profile = format!("{:?}", (pace.interval, pace.timeout, pace.suspicion_mult));
    }

    let mut defaults = Options::defaults().unwrap_or_default();
    let mut hasher = crc32fast::Hasher::new();
    let counted = TABLE
        .iter()
        .filter(|entry| !HOST_SPECIFIC_KEYS.contains(&entry.key));
    for entry in counted {
        let values = values_to_hash(entry, &mut options);
        if values != self::values_to_hash(entry, &mut defaults) {
            for text in std::iter::once(entry.key).chain(values.iter().map(String::as_str)) {
                hasher.update(text.as_bytes());
                hasher.update(&[0]);
            }
            hasher.update(&[0]);
        }
    }
    hasher.finalize()
}

/// The values in which a profile differs from `lan`. Thus a key that a later version adds changes no fingerprint.
fn differences_from_lan(profile: &Profile) -> String {
    let lan = Profile::builtin("lan").map(|lan| Profile {
        name: profile.name.clone(),
        ..lan
    });
    let lan = lan.map_or_default(|lan| format!("{lan:#?}"));
    let own = format!("{profile:#?}");
    let lines = own.lines().zip(lan.lines());
    lines
        .filter(|(own, lan)| own != lan)
        .map(|(own, _)| own)
        .collect()
}

/// The values of an option as strings to hash. Empty for tags and secrets.
fn values_to_hash(entry: &Entry, options: &mut Options) -> Vec<String> {
    match &entry.kind {
        OptionKind::Text(place) => vec![place(options).clone()],
        OptionKind::Number(place) | OptionKind::Count(place) | OptionKind::Bytes(place) => {
            vec![place(options).to_string()]
        }
        OptionKind::Switch(place) => vec![place(options).to_string()],
        OptionKind::Choice(place) => vec![place(options).unwrap_or(true).to_string()],
        OptionKind::Time(place) => vec![place(options).as_nanos().to_string()],
        OptionKind::List(place) | OptionKind::Definitions(place) => place(options).clone(),
        // The deprecated `role` option is a string, but is empty here: startup has converted it to a tag.
        OptionKind::Tags(_) | OptionKind::Secret(_) | OptionKind::Source | OptionKind::Ignored => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::Secret;

    fn fingerprint_with(change: impl FnOnce(&mut Options)) -> u32 {
        let mut options = Options::defaults().unwrap();
        change(&mut options);
        compute(&options, &Profile::builtin("lan").unwrap(), None)
    }

    #[test]
    fn config_fingerprint_ignores_host_specific_options() {
        let plain = fingerprint_with(|_| {});
        assert_eq!(plain, 0, "the defaults are the same in every version");
        let host = |name: &str| {
            fingerprint_with(|options| {
                options.node_name = name.to_owned();
                options.bind = format!("{name}.example:7946");
                options.retry_join = vec![name.to_owned()];
                options.tags.insert("host".to_owned(), name.to_owned());
                options.rpc_auth = Secret::new(name.to_owned());
                options.log_level = "warn".to_owned();
            })
        };
        assert_eq!(host("a"), host("b"));
        assert_ne!(host("a"), plain);
    }

    #[test]
    fn different_configurations_have_different_fingerprints() {
        let handlers = |list: &[&str]| {
            let list = list.iter().map(|text| (*text).to_owned()).collect();
            fingerprint_with(|options| options.event_handlers = list)
        };
        assert_ne!(handlers(&["a", "b"]), handlers(&["ab"]));
        assert_ne!(handlers(&["a", "b"]), handlers(&["b", "a"]), "their order counts");
        assert_ne!(fingerprint_with(|o| o.disable_coordinates = true), 0);
    }

    #[test]
    fn every_host_specific_key_is_in_the_option_table() {
        for key in HOST_SPECIFIC_KEYS {
            assert!(TABLE.iter().any(|entry| entry.key == key), "{key}");
        }
    }
}
