//! Detects seed addresses that are written in the syntax of other tools. They cause warnings, not errors,
//! because the other seeds may work.

use super::addresses::bare_port_hint;
use super::options::Options;

/// A warning for each seed that cannot be an address.
pub fn warnings(options: &Options) -> Vec<String> {
    let of = |flag: &'static str, seeds: &[String]| -> Vec<String> {
        let hints = seeds.iter().filter_map(|seed| syntax_hint(seed, flag));
        hints.map(|hint| format!("Warning: {hint}")).collect()
    };
    [
        of("-join=", &options.start_join),
        of("-retry-join=", &options.retry_join),
    ]
    .concat()
}

/// Explains how to write `seed`, if it is only a port, a comma-separated list or a Consul cloud auto-join string.
/// `flag` is what precedes each address on the command line.
pub(crate) fn syntax_hint(seed: &str, flag: &str) -> Option<String> {
    if seed.starts_with("exec=") {
        return None;
    }
    if let Some(hint) = bare_port_hint(seed, flag) {
        return Some(hint);
    }

    // The other fields can hold credentials, so they are not repeated.
    if let Some(provider) = seed
        .split_whitespace()
        .find(|field| field.starts_with("provider="))
    {
        return Some(format!(
            "'{provider}' is Consul's cloud auto-join syntax, which Fyrd does not support; start the agent with \
             -retry-join='exec=COMMAND', where COMMAND prints the members' addresses"
        ));
    }

    // In NAME/HOST, the node name may contain commas.
    let host = seed.split_once('/').map_or(seed, |(_, host)| host);
    host.contains(',').then(|| {
        let addresses = seed
            .split(',')
            .map(str::trim)
            .filter(|address| !address.is_empty());
        let separate: Vec<String> = addresses.map(|address| format!("{flag}{address}")).collect();
        format!(
            "'{seed}' is read as a single address; give each address separately: {}",
            separate.join(" ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::super::files::read_options;
    use super::*;

    fn seed_warnings(start_join: &[&str], retry_join: &[&str]) -> Vec<String> {
        let owned = |seeds: &[&str]| seeds.iter().map(|seed| (*seed).to_owned()).collect();
        let flags = Options {
            start_join: owned(start_join),
            retry_join: owned(retry_join),
            ..Options::default()
        };
        let (options, sources) = read_options(&[], &flags).unwrap();
        assert_eq!(options.start_join, start_join);
        sources.notices
    }

    #[test]
    fn warning_for_comma_separated_seeds_suggests_one_flag_per_address() {
        assert_eq!(
            seed_warnings(&["a,b"], &["10.0.0.1:7946, c,"]),
            [
                "Warning: 'a,b' is read as a single address; give each address separately: -join=a -join=b",
                "Warning: '10.0.0.1:7946, c,' is read as a single address; give each address separately: \
                 -retry-join=10.0.0.1:7946 -retry-join=c",
            ]
        );
    }

    #[test]
    fn warning_about_cloud_auto_join_omits_the_credentials() {
        let remarks = seed_warnings(
            &[],
            &["region=eu provider=aws tag_key=a,b secret_access_key=hunter2"],
        );
        let [warning] = remarks.as_slice() else {
            panic!("{remarks:?}")
        };
        assert!(
            warning.starts_with("Warning: 'provider=aws' is Consul's"),
            "{warning}"
        );
        assert!(
            warning.contains("exec=COMMAND") && !warning.contains("hunter2"),
            "{warning}"
        );
    }

    #[test]
    fn a_seed_that_is_only_a_port_gets_a_warning() {
        assert_eq!(
            seed_warnings(&[], &["7946"]),
            ["Warning: -retry-join=7946 is read as a host, not a port; write the address as IP:PORT"]
        );
    }

    #[test]
    fn valid_seeds_get_no_warning() {
        let seeds = [
            "a",
            "[::1]:7946",
            "web,1/10.0.0.1",
            "exec=discover addrs provider=aws tag_key=a,b",
        ];
        assert_eq!(seed_warnings(&seeds, &seeds), [""; 0]);
    }
}
