//! Networks of a test's own: one private IPv4 address and no way out, or several hosts and a router.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use super::tier::{is_root, unshare};
/// The only address of the network beside its loopback; private, as RFC 6890 means it.
pub const PRIVATE_ADDRESS: &str = "10.77.0.1";

/// The kernel forwards nothing here, but an agent looking for its address follows the default route.
const SET_UP: &str = "set -e
ip link set lo up
ip link add here type veth peer name there
ip addr add 10.77.0.1/24 dev here
ip link set here up
ip link set there up
ip route add default via 10.77.0.254
echo ready
exec cat";

/// A network namespace, kept by a process that does nothing else.
#[derive(Debug)]
pub struct Network {
    keeper: Child,
}

impl Network {
    /// Makes one, or says why this machine does not allow it.
    pub fn new() -> Result<Network, String> {
        Network::set_up(SET_UP)
    }

    /// Makes one by a script of its own.
    fn set_up(script: &str) -> Result<Network, String> {
        let launcher = unshare("--net");
        let keeper = Command::new(launcher[0])
            .args(&launcher[1..])
            .args(["sh", "-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("unshare: {error}"))?;
        let mut network = Network { keeper };
        network.ready()?;
        Ok(network)
    }

    /// Waits until it is set up.
    fn ready(&mut self) -> Result<(), String> {
        let mut line = String::new();
        let stdout = self.keeper.stdout.take().ok_or("no output")?;
        let read = BufReader::new(stdout).read_line(&mut line);
        if read.is_ok() && line == "ready\n" {
            return Ok(());
        }
        let stderr = self.keeper.stderr.take().ok_or("no output")?;
        Err(std::io::read_to_string(stderr).unwrap_or_else(|error| error.to_string()))
    }

    /// Loses this share of the packets between the addresses 127.0.1.x and all others, in percent. Needs nftables.
    pub fn lose(&self, percent: u8) {
        let lost = format!("numgen random mod 100 < {percent} drop");
        let rules = format!(
            "table ip rough {{
                chain rough {{ type filter hook input priority 0;
                    ip daddr 127.0.1.0/24 {lost}; ip saddr 127.0.1.0/24 ip daddr 127.0.0.1 {lost}; }}
            }}"
        );
        self.feed(&["nft", "-f", "-"], &rules)
            .expect("rules of the network");
    }

    /// The beginning of a command line that runs in this network.
    pub fn launcher(&self) -> Vec<String> {
        let pid = self.keeper.id().to_string();
        let mut words = vec!["nsenter", "-t", &pid, "-n"];
        if !is_root() {
            words.extend(["-U", "--preserve-credentials"]);
        }
        words.push("--");
        words.into_iter().map(str::to_owned).collect()
    }
}

/// Some hosts, each in a network of its own, with a router between them that can refuse to carry packets.
#[derive(Debug)]
pub struct Routed {
    hosts: Vec<Network>,
    router: Network,
    cuts: Vec<String>,
}

/// The router's commands before there are hosts, and later for each batch of changes.
const ROUTER: &str = "set -e
ip link set lo up
echo 1 >/proc/sys/net/ipv4/ip_forward
echo ready
exec cat";

/// A host waits for its link, which the router makes.
const HOST: &str = "ip link set lo up; echo ready; exec cat";

impl Routed {
    /// Makes so many hosts, or says why this machine does not allow it.
    pub fn new(count: usize) -> Result<Routed, String> {
        let router = Network::set_up(ROUTER)?;
        let mut routed = Routed {
            hosts: Vec::new(),
            router,
            cuts: Vec::new(),
        };
        for index in 0..count {
            let host = routed.router.inner()?;
            let (pid, number) = (host.keeper.id(), index + 1);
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

    /// The beginning of a command line that runs on that host.
    pub fn launcher(&self, host: usize) -> Vec<String> {
        self.hosts[host].launcher()
    }

    /// Runs commands of `ip` on a host, one a line.
    pub fn ip(&self, host: usize, batch: &str) {
        self.hosts[host].ip(batch).expect("commands of the host");
    }

    /// Runs commands of `nft` on a host.
    pub fn nft(&self, host: usize, rules: &str) {
        self.hosts[host]
            .feed(&["nft", "-f", "-"], rules)
            .expect("rules of the host");
    }

    /// Makes the router send the packets for a further address to this host.
    pub fn route_to(&self, host: usize, address: &str) {
        let route = format!("route replace {address}/32 dev to{}", host + 1);
        self.router.ip(&route).expect("a route of the router");
    }

    /// Replaces the address of a host, as DHCP does, or only takes it away.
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

    /// Carries nothing more from any of the first hosts to any of the others; the other way round as before.
    pub fn cut(&mut self, from: &[usize], to: &[usize]) {
        let mut rules = String::new();
        for &from in from {
            for &to in to {
                let rule = format!("from {} to {} blackhole", self.address(from), self.address(to));
                rules += &format!("rule add {rule}\n");
                self.cuts.push(rule);
            }
        }
        self.router.ip(&rules).expect("a rule of the router");
    }

    /// Lets the system of one host send nothing to another: `unreachable`, `prohibit` or `blackhole`.
    pub fn forbid(&self, host: usize, to: usize, kind: &str) {
        let rule = format!("route add {kind} {}", self.address(to));
        self.hosts[host].ip(&rule).expect("a route of the host");
    }

    /// Ends that.
    pub fn allow(&self, host: usize, to: usize) {
        let rule = format!("route del {}", self.address(to));
        self.hosts[host].ip(&rule).expect("a route of the host");
    }

    /// Puts a host behind address translation, as a router at home does it: other hosts see its packets under the
    /// address `10.78.OUTER.1`, and only their answers get in. Needs nftables.
    pub fn hide(&self, host: usize, outer: u8) {
        let (inner, link) = (self.address(host), host + 1);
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
            .feed(&["nft", "-f", "-"], &pause)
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
            .feed(&["nft", "-f", "-"], &rules)
            .expect("rules of the router");
    }

    /// The address at which hosts outside its site reach a host, after [`Routed::make_site`].
    pub fn outer_address(&self, host: usize) -> String {
        format!("10.79.{}.2", host + 1)
    }

    /// Gives these hosts an outer address each, as a cloud does. The router translates it only for the other
    /// hosts, and drops the packets that the hosts of the site send there. Needs nftables.
    pub fn make_site(&self, hosts: &[usize]) {
        let inner: Vec<String> = hosts.iter().map(|&host| self.address(host)).collect();
        let site = inner.join(", ");
        for &host in hosts {
            let (inner, outer) = (self.address(host), self.outer_address(host));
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
                .feed(&["nft", "-f", "-"], &rules)
                .expect("rules of the router");
        }
    }

    /// Lets no UDP through to or from a host, or lets it through again. Needs nftables.
    pub fn block_udp(&self, host: usize, is_blocked: bool) {
        let (address, table) = (self.address(host), format!("ip udp{host}"));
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
            .feed(&["nft", "-f", "-"], &rules)
            .expect("rules of the router");
    }

    /// Lets two hidden hosts reach each other, as in one home.
    pub fn introduce(&self, one: usize, other: usize) {
        for (host, guest) in [(one, other), (other, one)] {
            let (link, from) = (host + 1, self.address(guest));
            let rule = format!("insert rule home{link} through ip saddr {from} accept");
            self.router
                .feed(&["nft", "-f", "-"], &rule)
                .expect("a rule of the router");
        }
    }

    /// Carries everything again.
    pub fn heal(&mut self) {
        let rules: Vec<String> = self
            .cuts
            .drain(..)
            .map(|rule| format!("rule del {rule}\n"))
            .collect();
        self.router.ip(&rules.concat()).expect("a rule of the router");
    }
}

/// Some hosts on one wire, so that they reach each other by multicast and by link-local addresses.
#[derive(Debug)]
pub struct Switched {
    hosts: Vec<Network>,
    switch: Network,
}

/// Carries what comes from one host to all others.
const SWITCH: &str = "set -e
ip link add wire type bridge mcast_snooping 0
ip link set wire up
echo ready
exec cat";

impl Switched {
    /// Makes so many hosts, or says why this machine does not allow it.
    pub fn new(count: usize) -> Result<Switched, String> {
        let switch = Network::set_up(SWITCH)?;
        let mut hosts = Vec::new();
        for number in 1..=count {
            let host = switch.inner()?;
            let pid = host.keeper.id();
            switch.ip(&format!(
                "link add to{number} type veth peer name eth0 netns {pid}
                link set to{number} addrgenmode none master wire up"
            ))?;
            // The system's own link-local address could be used only a second later.
            host.ip(&format!(
                "link set eth0 addrgenmode none up
                addr add 10.79.0.{number}/24 dev eth0
                addr add fe80::{number}/64 dev eth0 nodad
                route add default via 10.79.0.254"
            ))?;
            hosts.push(host);
        }
        Ok(Switched { hosts, switch })
    }

    /// The IPv4 address of a host, counted from 0.
    pub fn address(&self, host: usize) -> String {
        format!("10.79.0.{}", host + 1)
    }

    /// The link-local address at eth0.
    pub fn link_local(&self, host: usize) -> String {
        format!("fe80::{}", host + 1)
    }

    /// The beginning of a command line that runs on that host.
    pub fn launcher(&self, host: usize) -> Vec<String> {
        self.hosts[host].launcher()
    }

    /// Takes a host off the wire, or puts it back.
    pub fn connect(&self, host: usize, connected: bool) {
        let master = if connected { "master wire" } else { "nomaster" };
        let link = format!("link set to{} {master}", host + 1);
        self.switch.ip(&link).expect("a link of the switch");
    }
}

impl Network {
    /// Another network, owned by the same user.
    fn inner(&self) -> Result<Network, String> {
        let words = self.launcher();
        let keeper = Command::new(&words[0])
            .args(&words[1..])
            .args(["unshare", "-n", "sh", "-c", HOST])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("unshare: {error}"))?;
        let mut network = Network { keeper };
        network.ready()?;
        Ok(network)
    }

    /// Runs commands of `ip` in it, one a line.
    fn ip(&self, batch: &str) -> Result<(), String> {
        self.feed(&["ip", "-batch", "-"], batch)
    }

    /// Runs a program in it that reads this text.
    fn feed(&self, program: &[&str], text: &str) -> Result<(), String> {
        let words = self.launcher();
        let mut child = Command::new(&words[0])
            .args(&words[1..])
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

impl Drop for Network {
    fn drop(&mut self) {
        let _ = self.keeper.kill();
        let _ = self.keeper.wait();
    }
}
