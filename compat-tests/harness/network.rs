//! Gives each node its own network namespace, so that tests can create network partitions.
//!
//! Each namespace has one link to a shared bridge, to which the test is also connected. To block traffic from one node
//! to another, the harness gives the sender a nonexistent MAC address for the receiver. Its packets are then dropped
//! silently, as if a cable were unplugged. Neither node is notified, no connection is reset, and clients still reach
//! both sides.
//!
//! This requires root and a kernel that permits network namespaces. If either is missing, [`Network::new`] prints a
//! warning and returns `None`.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Once;
use std::sync::atomic::{AtomicU8, Ordering};

/// A MAC address that no interface has.
const UNUSED_MAC: &str = "02:00:00:00:00:01";
/// The last octet of the first node's address.
const FIRST_NODE: u8 = 11;

/// The last octet of the first relay's address.
const FIRST_RELAY: u8 = 111;

/// The delay and loss that netem applies to packets.
const NETEM: [&str; 7] = ["netem", "delay", "40ms", "30ms", "loss", "3%", "25%"];
/// A token bucket filter whose rate is below that of a busy node, and whose queue holds only a few packets.
const RATE_LIMIT: [&str; 7] = ["tbf", "rate", "800kbit", "burst", "3kb", "limit", "15kb"];

static NO_NETEM: Once = Once::new();
static NETWORKS: AtomicU8 = AtomicU8::new(0);

/// A bridge and the namespaces that are connected to it. Dropping it removes them all.
#[derive(Debug)]
pub struct Network {
    name: String,
    subnet: [u8; 3],
    nodes: usize,
}

impl Network {
    /// Creates a namespace for each node. Returns `None` if the system forbids that.
    pub fn new(nodes: usize) -> Option<Network> {
        remove_leftovers();
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let pid = std::process::id();
        // Test processes run one at a time, so the subnets need to be unique only within this process.
        let subnet = [10, 64 + (pid % 64) as u8, number];
        let network = Network { name: format!("dy{pid}-{number}"), subnet, nodes };
        match network.build() {
            Ok(()) => Some(network),
            Err(why) => {
                let cause = why.rsplit(": ").next().unwrap_or_default();
                say(&format!("SKIPPED, NOT TESTED: this test needs iproute2, and must run as root ({cause})"));
                None
            }
        }
    }

    fn build(&self) -> Result<(), String> {
        let bridge = self.bridge();
        ip(&["link", "add", &bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}/24", self.host()), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for node in 0..self.nodes {
            let (namespace, cable) = (self.namespace(node), format!("{}v{node}", self.name));
            ip(&["netns", "add", &namespace])?;
            ip(&["link", "add", &cable, "type", "veth", "peer", "name", "bus", "netns", &namespace])?;
            ip(&["link", "set", &cable, "master", &bridge, "up"])?;
            let address = format!("{}/24", self.address(node));
            ip(&["-n", &namespace, "addr", "add", &address, "dev", "bus"])?;
            ip(&["-n", &namespace, "link", "set", "bus", "up"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        Ok(())
    }

    /// The namespace of a node.
    pub fn namespace(&self, node: usize) -> String {
        format!("{}n{node}", self.name)
    }

    /// The address of a node.
    pub fn address(&self, node: usize) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, FIRST_NODE + node as u8)
    }

    /// Adds an address for a node's relay to the bridge, and returns it.
    pub fn second_address(&self, node: usize) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        let address = Ipv4Addr::new(a, b, c, FIRST_RELAY + node as u8);
        ip(&["addr", "add", &format!("{address}/24"), "dev", &self.bridge()]).expect("an address can be added");
        address
    }

    fn host(&self) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, 1)
    }

    fn bridge(&self) -> String {
        format!("{}br", self.name)
    }

    /// Drops all packets between each of `these` nodes and each of `those`, in both directions.
    pub fn cut(&self, these: &[usize], those: &[usize]) {
        for (one, other) in pairs(these, those) {
            self.cut_one_way(one, other);
            self.cut_one_way(other, one);
        }
    }

    /// Drops the packets from one node to another, but not those in the opposite direction.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        let address = self.address(to).to_string();
        let namespace = self.namespace(from);
        let blocked =
            ["-n", &namespace, "neigh", "replace", &address, "lladdr", UNUSED_MAC, "nud", "permanent", "dev", "bus"];
        ip(&blocked).expect("a link can be cut");
    }

    /// Delays the packets that a node sends, and drops some of them. If the kernel lacks netem, this prints a warning
    /// and limits the bandwidth instead, so that packets queue up and overflow the queue.
    pub fn make_lossy(&self, node: usize) {
        let namespace = self.namespace(node);
        let begin = ["-n", &namespace, "qdisc", "replace", "dev", "bus", "root"];
        if run("tc", &[&begin[..], &NETEM].concat()).is_err() {
            NO_NETEM.call_once(|| {
                say("NO NETEM in this kernel: delay and loss come from a rate limit (tbf) instead, and cannot be set exactly");
            });
            run("tc", &[&begin[..], &RATE_LIMIT].concat()).expect("a queueing discipline can be set");
        }
    }

    /// Undoes [`Network::make_lossy`].
    pub fn smooth(&self, node: usize) {
        run("tc", &["-n", &self.namespace(node), "qdisc", "del", "dev", "bus", "root"]).expect("it was set");
    }

    /// Restores the traffic between each of `these` nodes and each of `those`, in both directions.
    pub fn heal(&self, these: &[usize], those: &[usize]) {
        for (one, other) in pairs(these, those).flat_map(|(one, other)| [(one, other), (other, one)]) {
            let address = self.address(other).to_string();
            // This fails harmlessly if the link was not cut.
            let _ = ip(&["-n", &self.namespace(one), "neigh", "del", &address, "dev", "bus"]);
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for node in 0..self.nodes {
            // This fails harmlessly if the namespace was never created.
            let _ = ip(&["netns", "del", &self.namespace(node)]);
        }
        let _ = ip(&["link", "del", &self.bridge()]);
    }
}

fn pairs<'a>(these: &'a [usize], those: &'a [usize]) -> impl Iterator<Item = (usize, usize)> + 'a {
    these.iter().flat_map(move |one| those.iter().map(move |other| (*one, *other)))
}

fn ip(arguments: &[&str]) -> Result<Output, String> {
    run("ip", arguments)
}

/// Runs a program of iproute2. If it fails, the error contains its standard error.
fn run(program: &str, arguments: &[&str]) -> Result<Output, String> {
    let shown = format!("{program} {}", arguments.join(" "));
    let output = Command::new(program).args(arguments).output().map_err(|error| format!("{shown}: {error}"))?;
    if output.status.success() {
        return Ok(output);
    }
    Err(format!("{shown}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

/// Writes directly to the terminal, because the test runner hides what a passing test prints.
fn say(line: &str) {
    let _ = std::io::stderr().write_all(format!("\n{line}\n").as_bytes());
}

/// Removes the namespaces and bridges that killed test processes have left behind.
fn remove_leftovers() {
    let left = |name: &str| -> bool {
        let pid =
            name.strip_prefix("dy").and_then(|rest| rest.split('-').next()).filter(|pid| pid.parse::<u32>().is_ok());
        pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists())
    };
    let names = |arguments: &[&str]| -> Vec<String> {
        let output = ip(arguments).map(|output| output.stdout).unwrap_or_default();
        let text = String::from_utf8_lossy(&output).into_owned();
        text.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
    };
    for namespace in names(&["netns", "list"]).iter().filter(|name| left(name)) {
        let _ = ip(&["netns", "del", namespace]);
    }
    for bridge in names(&["-br", "link", "show", "type", "bridge"]).iter().filter(|name| left(name)) {
        let _ = ip(&["link", "del", bridge]);
    }
}
