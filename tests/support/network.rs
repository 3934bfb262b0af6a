//! Isolated networks built from namespaces: a single host, or several hosts with a router or a switch.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use super::process::KillOnDrop;
use super::tier::{is_root, unshare};
/// The network's only address besides loopback. It is private according to RFC 6890.
pub const PRIVATE_ADDRESS: &str = "10.77.0.1";

/// The kernel forwards nothing here, but an agent looking for its address follows the default route.
const SETUP_SCRIPT: &str = "set -e
ip link set lo up
ip link add here type veth peer name there
ip addr add 10.77.0.1/24 dev here
ip link set here up
ip link set there up
ip route add default via 10.77.0.254
echo ready
exec cat";

/// A network namespace, which an idle process keeps alive.
#[derive(Debug)]
pub struct Network {
    namespace_holder: KillOnDrop,
}

impl Network {
    /// Creates the namespace. Fails if this machine does not allow it.
    pub fn new() -> Result<Network, String> {
        Network::set_up(SETUP_SCRIPT)
    }

    /// Creates a namespace, and configures it with `script`.
    fn set_up(script: &str) -> Result<Network, String> {
        let launcher = unshare("--net");
        let namespace_holder = Command::new(launcher[0])
            .args(&launcher[1..])
            .args(["sh", "-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map(KillOnDrop)
            .map_err(|error| format!("unshare: {error}"))?;
        let mut network = Network { namespace_holder };
        network.wait_until_ready()?;
        Ok(network)
    }

    /// Waits until it is set up.
    fn wait_until_ready(&mut self) -> Result<(), String> {
        let mut line = String::new();
        let stdout = self.namespace_holder.stdout.take().ok_or("no output")?;
        let read = BufReader::new(stdout).read_line(&mut line);
        if read.is_ok() && line == "ready\n" {
            return Ok(());
        }
        let stderr = self.namespace_holder.stderr.take().ok_or("no output")?;
        Err(std::io::read_to_string(stderr).unwrap_or_else(|error| error.to_string()))
    }

    /// Drops this percentage of the packets between 127.0.1.x and all other addresses. Needs nftables.
    pub fn lose(&self, percent: u8) {
        let lost = format!("numgen random mod 100 < {percent} drop");
        let rules = format!(
            "table ip rough {{
                chain rough {{ type filter hook input priority 0;
                    ip daddr 127.0.1.0/24 {lost}; ip saddr 127.0.1.0/24 ip daddr 127.0.0.1 {lost}; }}
            }}"
        );
        self.run_with_stdin(&["nft", "-f", "-"], &rules)
            .expect("rules of the network");
    }

    /// The command prefix that enters this namespace.
    pub fn launcher(&self) -> Vec<String> {
        let pid = self.namespace_holder.id().to_string();
        let mut launcher = vec!["nsenter", "-t", &pid, "-n"];
        if !is_root() {
            launcher.extend(["-U", "--preserve-credentials"]);
        }
        launcher.push("--");
        launcher.into_iter().map(str::to_owned).collect()
    }
}

/// Hosts in separate subnets, connected by a router that can drop packets.
#[derive(Debug)]
pub struct RoutedNetwork {
    hosts: Vec<Network>,
    router: Network,
    blackhole_rules: Vec<String>,
}

/// Sets up the router before any host is attached.
const ROUTER_SCRIPT: &str = "set -e
ip link set lo up
echo 1 >/proc/sys/net/ipv4/ip_forward
echo ready
exec cat";

/// Sets up a host. The router adds its link later.
const HOST_SCRIPT: &str = "ip link set lo up; echo ready; exec cat";

impl RoutedNetwork {
    /// Creates `count` hosts. Fails if this machine does not allow namespaces.
    pub fn new(count: usize) -> Result<RoutedNetwork, String> {
        let router = Network::set_up(ROUTER_SCRIPT)?;
        let mut routed = RoutedNetwork {
            hosts: Vec::new(),
            router,
            blackhole_rules: Vec::new(),
        };

        for index in 0..count {
            let host = routed.router.nested()?;
            let pid = host.namespace_holder.id();
            let number = index + 1;
            let link = format!(
                "link add to{number} type veth peer name eth0 netns {pid}
                addr add 10.78.{number}.1/24 dev to{number}
                link set to{number} up"
            );
            routed.router.ip(&link)?;

            let address = routed.address(index);
            host.ip(&format!(
                "addr add {address}/24 dev eth0
                link set eth0 up
                route add default via 10.78.{number}.1"
            ))?;
            routed.hosts.push(host);
        }
        Ok(routed)
    }

    /// The address of a host, counted from 0.
    pub fn address(&self, host: usize) -> String {
        format!("10.78.{}.2", host + 1)
    }

    /// The command prefix that runs a program on `host`.
    pub fn launcher(&self, host: usize) -> Vec<String> {
        self.hosts[host].launcher()
    }

    /// Runs `ip` commands on a host, one per line.
    pub fn ip(&self, host: usize, batch: &str) {
        self.hosts[host].ip(batch).expect("commands of the host");
    }

    /// Runs commands of `nft` on a host.
    pub fn nft(&self, host: usize, rules: &str) {
        self.hosts[host]
            .run_with_stdin(&["nft", "-f", "-"], rules)
            .expect("rules of the host");
    }

    /// Routes an additional address to `host`.
    pub fn route_to(&self, host: usize, address: &str) {
        let route = format!("route replace {address}/32 dev to{}", host + 1);
        self.router.ip(&route).expect("a route of the router");
    }

    /// Replaces the address of a host, as DHCP does. `None` only removes it.
    pub fn renumber(&self, host: usize, address: Option<&str>) {
        self.ip(host, "addr flush dev eth0");
        if let Some(address) = address {
            self.route_to(host, address);
            let route = format!("route add default via 10.78.{}.1 dev eth0 onlink", host + 1);
            self.ip(host, &format!("addr add {address}/32 dev eth0\n{route}"));
        }
    }

    /// Gives a host a bridge with a container on it. Its name is `br-` and the address.
    pub fn add_bridge(&self, host: usize, subnet: &str) {
        let (address, _) = subnet.split_once('/').expect("a prefix length");
        let batch = format!(
            "link add br-{address} type bridge
            link add a-{address} master br-{address} type veth peer name b-{address}
            link set a-{address} up
            link set b-{address} up
            addr add {subnet} dev br-{address}
            link set br-{address} up"
        );
        self.ip(host, &batch);
    }

    /// Drops all packets from the hosts `from` to the hosts `to`. The reverse direction is unaffected.
    pub fn cut(&mut self, from: &[usize], to: &[usize]) {
        let mut rules = String::new();
        for &from in from {
            for &to in to {
                let rule = format!("from {} to {} blackhole", self.address(from), self.address(to));
                rules += &format!("rule add {rule}\n");
                self.blackhole_rules.push(rule);
            }
        }
        self.router.ip(&rules).expect("a rule of the router");
    }

    /// Adds a route on `host` that blocks traffic to `to`. `kind` is `unreachable`, `prohibit` or `blackhole`.
    pub fn block_route(&self, host: usize, to: usize, kind: &str) {
        let rule = format!("route add {kind} {}", self.address(to));
        self.hosts[host].ip(&rule).expect("a route of the host");
    }

    /// Undoes [`Self::block_route`].
    pub fn unblock_route(&self, host: usize, to: usize) {
        let rule = format!("route del {}", self.address(to));
        self.hosts[host].ip(&rule).expect("a route of the host");
    }

    /// Puts a host behind NAT, as a home router does: its packets appear to come from `10.78.OUTER.1`, and only replies
    /// get in. Needs nftables.
    pub fn put_behind_nat(&self, host: usize, outer: u8) {
        let inner = self.address(host);
        let link = host + 1;
        self.router
            .ip(&format!("addr replace 10.78.{outer}.1/32 dev lo"))
            .expect("an address of the router");

        // Connection tracking starts before the rules take effect. A packet that passes in between would leave
        // its flow open and untranslated for good, so the host's traffic is dropped until then.
        let pause = format!(
            "table ip pause{link} {{
                chain through {{ type filter hook forward priority 0;
                    ip saddr {inner} drop; ip daddr {inner} drop; }}
            }}"
        );
        self.router
            .run_with_stdin(&["nft", "-f", "-"], &pause)
            .expect("rules of the router");

        let rules = format!(
            "table ip home{link} {{
                chain out {{ type nat hook postrouting priority 100; ip saddr {inner} snat to 10.78.{outer}.1; }}
                chain through {{ type filter hook forward priority 0;
                    ct state established,related accept; ip daddr {inner} drop; }}
            }}
            delete table ip pause{link}"
        );
        self.router
            .run_with_stdin(&["nft", "-f", "-"], &rules)
            .expect("rules of the router");
    }

    /// The address at which hosts outside its site reach a host, after [`RoutedNetwork::make_site`].
    pub fn public_address(&self, host: usize) -> String {
        format!("10.79.{}.2", host + 1)
    }

    /// Gives each of these hosts a public address by 1:1 NAT, as a cloud does. There is no hairpinning: packets from
    /// inside the site to these addresses are dropped. Needs nftables.
    pub fn make_site(&self, hosts: &[usize]) {
        let inner: Vec<String> = hosts.iter().map(|&host| self.address(host)).collect();
        let site = inner.join(", ");
        for &host in hosts {
            let inner = self.address(host);
            let outer = self.public_address(host);
            let rules = format!(
                "table ip site{host} {{
                    chain hairpin {{ type filter hook prerouting priority -300;
                        ip saddr {{ {site} }} ip daddr {outer} drop; }}
                    chain into {{ type nat hook prerouting priority -100; ip daddr {outer} dnat to {inner}; }}
                    chain out {{ type nat hook postrouting priority 100;
                        ip saddr {inner} ip daddr != {{ {site} }} snat to {outer}; }}
                }}"
            );
            self.router
                .run_with_stdin(&["nft", "-f", "-"], &rules)
                .expect("rules of the router");
        }
    }

    /// Blocks or unblocks all UDP to and from a host. Needs nftables.
    pub fn block_udp(&self, host: usize, is_blocked: bool) {
        let address = self.address(host);
        let table = format!("ip udp{host}");
        let rules = if is_blocked {
            format!(
                "table {table} {{
                    chain through {{ type filter hook forward priority -10;
                        ip saddr {address} meta l4proto udp drop; ip daddr {address} meta l4proto udp drop; }}
                }}"
            )
        } else {
            format!("delete table {table}")
        };
        self.router
            .run_with_stdin(&["nft", "-f", "-"], &rules)
            .expect("rules of the router");
    }

    /// Lets two hosts behind NAT reach each other directly, as on one LAN.
    pub fn share_lan(&self, one: usize, other: usize) {
        for (host, peer) in [(one, other), (other, one)] {
            let link = host + 1;
            let from = self.address(peer);
            let rule = format!("insert rule home{link} through ip saddr {from} accept");
            self.router
                .run_with_stdin(&["nft", "-f", "-"], &rule)
                .expect("a rule of the router");
        }
    }

    /// Removes all partitions made by [`Self::cut`].
    pub fn heal(&mut self) {
        let rules: Vec<String> = self
            .blackhole_rules
            .drain(..)
            .map(|rule| format!("rule del {rule}\n"))
            .collect();
        self.router.ip(&rules.concat()).expect("a rule of the router");
    }
}

/// Hosts on one Ethernet segment, so that multicast and link-local addresses work.
#[derive(Debug)]
pub struct SwitchedNetwork {
    hosts: Vec<Network>,
    switch: Network,
}

/// Sets up a bridge that floods multicast to all hosts.
const SWITCH_SCRIPT: &str = "set -e
ip link add wire type bridge mcast_snooping 0
ip link set wire up
echo ready
exec cat";

impl SwitchedNetwork {
    /// Creates `count` hosts. Fails if this machine does not allow namespaces.
    pub fn new(count: usize) -> Result<SwitchedNetwork, String> {
        let switch = Network::set_up(SWITCH_SCRIPT)?;
        let mut hosts = Vec::new();
        for number in 1..=count {
            let host = switch.nested()?;
            let pid = host.namespace_holder.id();
            switch.ip(&format!(
                "link add to{number} type veth peer name eth0 netns {pid}
                link set to{number} addrgenmode none master wire up"
            ))?;

            // An autoconfigured link-local address would take a second to become usable.
            host.ip(&format!(
                "link set eth0 addrgenmode none up
                addr add 10.79.0.{number}/24 dev eth0
                addr add fe80::{number}/64 dev eth0 nodad
                route add default via 10.79.0.254"
            ))?;
            hosts.push(host);
        }
        Ok(SwitchedNetwork { hosts, switch })
    }

    /// The IPv4 address of a host, counted from 0.
    pub fn address(&self, host: usize) -> String {
        format!("10.79.0.{}", host + 1)
    }

    /// The link-local address at eth0.
    pub fn link_local(&self, host: usize) -> String {
        format!("fe80::{}", host + 1)
    }

    /// The command prefix that runs a program on `host`.
    pub fn launcher(&self, host: usize) -> Vec<String> {
        self.hosts[host].launcher()
    }

    /// Connects a host to the switch, or disconnects it.
    pub fn connect(&self, host: usize, connected: bool) {
        let master = if connected { "master wire" } else { "nomaster" };
        let link = format!("link set to{} {master}", host + 1);
        self.switch.ip(&link).expect("a link of the switch");
    }
}

impl Network {
    /// Creates another network namespace in the same user namespace.
    fn nested(&self) -> Result<Network, String> {
        let launcher = self.launcher();
        let namespace_holder = Command::new(&launcher[0])
            .args(&launcher[1..])
            .args(["unshare", "-n", "sh", "-c", HOST_SCRIPT])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map(KillOnDrop)
            .map_err(|error| format!("unshare: {error}"))?;
        let mut network = Network { namespace_holder };
        network.wait_until_ready()?;
        Ok(network)
    }

    /// Runs `ip` commands in the namespace, one per line.
    pub fn ip(&self, batch: &str) -> Result<(), String> {
        self.run_with_stdin(&["ip", "-batch", "-"], batch)
    }

    /// Runs a program in the namespace, with `text` on its stdin.
    fn run_with_stdin(&self, program: &[&str], text: &str) -> Result<(), String> {
        let launcher = self.launcher();
        let mut child = Command::new(&launcher[0])
            .args(&launcher[1..])
            .args(program)
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("{program:?}: {error}"))?;

        let mut stdin = child.stdin.take().ok_or("no input")?;
        stdin
            .write_all(text.as_bytes())
            .map_err(|error| error.to_string())?;
        drop(stdin);

        let output = child.wait_with_output().map_err(|error| error.to_string())?;
        if output.status.success() {
            return Ok(());
        }
        Err(format!("{text}: {}", String::from_utf8_lossy(&output.stderr)))
    }
}
