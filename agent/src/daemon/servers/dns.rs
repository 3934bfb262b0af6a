//! The agent's DNS server, with its options.

use std::net::SocketAddr;

use tokio::task::spawn_local;
use tracing::info;

use crate::daemon::Agent;
use crate::daemon::config::options::{Options, limit_to_usize};
use crate::dns::{self, Sockets, Zone};
use crate::rpc::dial::UNIX_PREFIX;
use fyrd_runtime::address;
use fyrd_runtime::members::ready::parse_threshold;
use fyrd_runtime::panics::supervise;
use fyrd_runtime::problem::Problem;

/// The address and zone of the DNS server.
#[derive(Debug)]
pub struct DnsConfig {
    addr: SocketAddr,
    zone: Zone,
}

impl DnsConfig {
    /// Reads the options for DNS. `None` if no address for DNS is given.
    pub fn from_options(options: &Options) -> Result<Option<DnsConfig>, Problem> {
        if options.dns_addr.is_empty() {
            return Ok(None);
        }
        let text = &options.dns_addr;
        if text.starts_with(UNIX_PREFIX) {
            return Err(format!("Invalid DNS address: {text} is a path, must be IP:PORT").into());
        }
        let addr = address::parse(text, None).map_err(|problem| problem.about("Invalid DNS address"))?;
        let threshold = parse_threshold(&options.dns_ready).ok_or_else(|| {
            let text = &options.dns_ready;
            format!("dns_ready is {text:?}, must be a fraction from 0 to 1, such as 0.5")
        })?;
        let zone = Zone::new(&options.dns_zone, options.dns_ttl)?
            .with_ready_threshold(threshold)
            .with_addresses(limit_to_usize(options.dns_addresses));
        Ok(Some(DnsConfig { addr, zone }))
    }

    /// A warning if the DNS server listens on an address other than loopback.
    pub fn exposure_warning(&self) -> Option<String> {
        let open = !self.addr.ip().to_canonical().is_loopback();
        open.then(|| {
            format!(
                "Warning: anyone who can reach {} can look up the names, tags and addresses of all \
                 members over DNS",
                self.addr
            )
        })
    }

    /// Opens the DNS port.
    pub async fn listen(self) -> Result<DnsListener, Problem> {
        let sockets = Sockets::bind(self.addr).await.map_err(|error| {
            error.explain("This port is in use. Choose a different one with -dns-addr=IP:PORT.")
        })?;
        info!(target: "agent", "Serving DNS on {}", self.addr);
        Ok(DnsListener(sockets, self))
    }
}

/// The bound sockets of the DNS server, before it starts to answer queries.
#[derive(Debug)]
pub struct DnsListener(Sockets, DnsConfig);

impl DnsListener {
    /// Starts answering DNS queries from this agent's member list.
    pub fn serve(self, agent: &Agent) {
        let DnsListener(sockets, DnsConfig { addr, zone }) = self;
        // Clients cannot query a wildcard such as `0.0.0.0`, so publish the node's address instead.
        let zone = if addr.ip().is_unspecified() {
            zone.served_by(agent.0.driver.watch_address())
        } else {
            zone.served_at(addr.ip().to_canonical())
        };
        let zone = match agent.0.site.as_ref().map(|site| site.tag()) {
            Some(tag) => zone.at_site_of(&agent.0.name, tag),
            None => zone,
        };
        spawn_local(supervise(
            "the DNS server",
            dns::serve(sockets, agent.clone(), zone),
        ));
    }
}
