//! Detects a port that is given in place of an address. The system's resolver reads 7946 as the IP address 0.0.31.10,
//! so such an agent may start, and this is only a warning.

use std::num::NonZeroU16;

use super::options::Options;

/// A warning for each address option that is only a port. [`super::seeds`] checks the seeds.
pub fn bare_port_warnings(options: &Options) -> Vec<String> {
    let addresses = [
        ("-bind=", &options.bind),
        ("-advertise=", &options.advertise),
        ("-advertise-site=", &options.advertise_site),
        ("-via=", &options.via),
        ("-rpc-addr=", &options.rpc_addr),
        ("-http-addr=", &options.http_addr),
        ("-dns-addr=", &options.dns_addr),
        ("statsd_addr: ", &options.statsd_addr),
        ("statsite_addr: ", &options.statsite_addr),
    ];
    let hints = addresses
        .into_iter()
        .filter_map(|(prefix, address)| bare_port_hint(address, prefix));
    hints.map(|hint| format!("Warning: {hint}")).collect()
}

/// Shows the form of an address, if `address` is only a port. `prefix` names the option.
pub(super) fn bare_port_hint(address: &str, prefix: &str) -> Option<String> {
    // 0 is a common abbreviation of 0.0.0.0.
    let port: NonZeroU16 = address.parse().ok()?;
    Some(format!(
        "{prefix}{port} is read as a host, not a port; write the address as IP:PORT"
    ))
}
