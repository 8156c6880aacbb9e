//! Starts and controls a cluster of several nodes.

use super::links::Links;
use super::network::Network;
use super::node::Node;
use super::permits::Permit;
use super::ports::free_port;
use super::resp::{Connection, Value};
use super::wait;
use std::net::{Ipv4Addr, SocketAddr};
use tempfile::TempDir;

/// How long a cluster may take to form, or to notice that a node has failed or returned.
pub const VIEW_SECONDS: u64 = 30;
/// How long a ring change may take.
pub const CHANGE_SECONDS: u64 = 60;

/// Adds the setting with which each of three nodes is the first home of the keys whose [home nodes](Cluster::homes) it leads.
pub fn spread<'a>(settings: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    [settings, &[("first-homes", "spread")]].concat()
}

/// A cluster, whose nodes are numbered from 0. Dropping it kills the nodes, and then removes their network and
/// directories.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes.
    pub nodes: Vec<Node>,
    /// The nodes' network namespaces, if they have any.
    pub network: Option<Network>,
    links: Option<Links>,
    home: TempDir,
    _permit: Permit,
}

impl Cluster {
    /// Starts a single node and waits until it is ready.
    pub fn single(settings: &[(&str, &str)]) -> Cluster {
        Cluster::start(1, settings)
    }

    /// Starts a cluster on 127.0.0.1 and waits until it has formed.
    pub fn start(count: usize, settings: &[(&str, &str)]) -> Cluster {
        let mut cluster = Cluster::prepared(count, settings, None);
        cluster.start_all();
        cluster
    }

    /// Starts a cluster with a network namespace for each node. Returns `None` if the system forbids that.
    pub fn start_in_namespaces(count: usize, settings: &[(&str, &str)]) -> Option<Cluster> {
        let mut cluster = Cluster::prepared_in_namespaces(count, settings)?;
        cluster.start_all();
        Some(cluster)
    }

    /// Prepares a cluster with a network namespace for each node. Returns `None` if the system forbids that.
    pub fn prepared_in_namespaces(count: usize, settings: &[(&str, &str)]) -> Option<Cluster> {
        let network = Network::new(count)?;
        Some(Cluster::prepared(count, settings, Some(network)))
    }

    /// Starts a cluster with this round-trip time between all nodes. [`Cluster::links`] changes or cuts single links.
    pub fn start_linked(count: usize, settings: &[(&str, &str)], round_trip_ms: u64) -> Cluster {
        let mut cluster = Cluster::prepared_linked(count, settings);
        // The cluster forms sooner without the delay.
        cluster.start_and_settle();
        let all: Vec<usize> = (0..count).collect();
        cluster.links().set_round_trip(&all, &all, round_trip_ms);
        cluster
    }

    /// Prepares a cluster that has [`Cluster::links`], so that the test can set clocks or zones before it starts.
    pub fn prepared_linked(count: usize, settings: &[(&str, &str)]) -> Cluster {
        let mut cluster = Cluster::prepared(count, settings, None);
        cluster.links = Some(Links::default());
        (0..count).for_each(|at| cluster.link(at));
        let seeds: Vec<String> = cluster.nodes.iter().map(|node| node.bus.to_string()).collect();
        cluster.nodes.iter_mut().for_each(|node| node.set("seeds", &seeds.join(",")));
        cluster
    }

    /// The links between the nodes.
    pub fn links(&self) -> &Links {
        self.links.as_ref().expect("the cluster was created by start_linked or prepared_linked")
    }

    /// Puts a new node behind a proxy, if the cluster has links.
    fn link(&mut self, at: usize) {
        if let Some(links) = &mut self.links {
            let node = &mut self.nodes[at];
            node.bus = links.add(node.bus);
            node.set("cluster-announce-bus-port", &node.bus.port().to_string());
        }
    }

    /// Prepares a cluster without starting its nodes.
    pub fn prepared(count: usize, settings: &[(&str, &str)], network: Option<Network>) -> Cluster {
        let permit = Permit::take(count);
        let home = tempfile::Builder::new().prefix("dynamis-test-").tempdir().expect("a directory for the test");
        let places: Vec<Place> = (0..count).map(|node| place(network.as_ref(), node)).collect();
        let seeds: Vec<String> = places.iter().map(|place| place.bus.to_string()).collect();
        let seeds = if count > 1 { seeds.join(",") } else { String::new() };
        let nodes = places.iter().enumerate().map(|(at, place)| {
            let mut own = flags(place, network.is_some());
            own.push(("seeds".to_owned(), seeds.clone()));
            overlay(&mut own, settings);
            let namespace = network.as_ref().map(|network| network.namespace(at));
            Node::new(place.address, place.view, place.bus, &home.path().join(format!("node-{at}")), own, namespace)
        });
        Cluster { nodes: nodes.collect(), network, links: None, home, _permit: permit }
    }

    /// Adds a node with these seeds, without starting it.
    pub fn add(&mut self, seeds: &str, settings: &[(&str, &str)]) -> &mut Node {
        let at = self.nodes.len();
        let place = place(None, at);
        let mut own = flags(&place, false);
        own.push(("seeds".to_owned(), seeds.to_owned()));
        overlay(&mut own, settings);
        let home = self.home.path().join(format!("node-{at}"));
        self.nodes.push(Node::new(place.address, place.view, place.bus, &home, own, None));
        self.link(at);
        &mut self.nodes[at]
    }

    /// Starts every node that is not running, and waits until all nodes know and reach each other.
    pub fn start_all(&mut self) {
        self.nodes.iter_mut().filter(|node| !node.runs()).for_each(Node::start);
        self.nodes.iter_mut().for_each(Node::wait_until_serving);
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        for at in &all {
            self.wait_until_reachable(*at, &all);
        }
        wait::until("all nodes know the same ring", VIEW_SECONDS, || {
            let mut rings = all.iter().map(|at| self.nodes[*at].connect().run("DYN.RING"));
            let first = rings.next();
            rings.all(|ring| Some(ring) == first)
        });
    }

    /// Calls [`Cluster::start_all`], and waits until the ring is stable and every node has all of its data.
    pub fn start_and_settle(&mut self) {
        self.start_all();
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.wait_until_stable(&all);
        let is_complete = |at: &usize| self.info(*at, "rebuilding") == 0;
        wait::until("every node has all of its data", CHANGE_SECONDS, || all.iter().all(is_complete));
    }

    /// Waits until node `at` knows all nodes and reaches exactly those in `reachable`, which must include `at`.
    pub fn wait_until_reachable(&self, at: usize, reachable: &[usize]) {
        let mut wanted: Vec<(String, bool)> = self
            .nodes
            .iter()
            .enumerate()
            .map(|(other, node)| (node.address.to_string(), reachable.contains(&other)))
            .collect();
        wanted.sort();
        let what = format!("{} sees {wanted:?}", self.nodes[at].address);
        wait::until(&what, VIEW_SECONDS, || {
            let seen = self.nodes[at].try_connect().and_then(|mut connection| connection.try_ask(&["DYN.MEMBERS"]));
            seen.is_ok_and(|members| !members.is_error() && members_of(&members) == wanted)
        });
    }

    /// Waits until these nodes agree on a stable ring that consists of exactly these nodes.
    pub fn wait_until_stable(&self, nodes: &[usize]) {
        let mut wanted: Vec<String> = nodes.iter().map(|at| self.nodes[*at].address.to_string()).collect();
        wanted.sort();
        let agrees = |at: &usize| {
            let Ok(mut connection) = self.nodes[*at].try_connect() else { return false };
            let members = connection.run("DYN.MEMBERS");
            !members.is_error()
                && connection.done("INFO dynamo").text().contains("ring_phase:stable")
                && members_of(&members).iter().map(|(address, _)| address).eq(&wanted)
        };
        wait::until(&format!("the ring is stable with nodes {nodes:?}"), CHANGE_SECONDS, || nodes.iter().all(agrees));
    }

    /// A number from a node's INFO.
    pub fn info(&self, at: usize, name: &str) -> usize {
        let info = self.connect(at).done("INFO dynamo").text();
        let line = info.lines().find_map(|line| line.strip_prefix(&format!("{name}:")));
        line.and_then(|number| number.parse().ok()).unwrap_or_else(|| panic!("no {name} in {info}"))
    }

    /// A new connection to a node.
    pub fn connect(&self, at: usize) -> Connection {
        self.nodes[at].connect()
    }

    /// The index of the node that has this client address or cluster view address.
    pub fn node_at(&self, address: &str) -> usize {
        let is = |node: &Node| [node.address, node.view].iter().any(|own| own.to_string() == address);
        let found = self.nodes.iter().position(is);
        found.unwrap_or_else(|| panic!("no node has the address {address}"))
    }

    /// The home nodes of a key in order of preference, according to node `at`.
    pub fn homes(&self, at: usize, database: u8, key: &str) -> Vec<usize> {
        let mut connection = self.connect(at);
        connection.done(&format!("SELECT {database}"));
        let explanation = connection.ask(&["DYN.EXPLAIN", key]);
        let replicas = explanation.field("replicas").items();
        let homes = replicas.iter().filter(|replica| replica.field("role").text() == "home");
        homes.map(|replica| self.node_at(&replica.field("address").text())).collect()
    }

    /// Returns a key of database 0 that starts with `prefix`, and whose list of home nodes satisfies a condition.
    pub fn key_where(&self, prefix: &str, is_wanted: impl Fn(&[usize]) -> bool) -> String {
        let mut keys = (0..1000).map(|number| format!("{prefix}:{number}"));
        keys.find(|key| is_wanted(&self.homes(0, 0, key))).expect("some key has such home nodes")
    }

    /// Sets a database's policy through node `at`, and waits until every running node reports it.
    pub fn set_policy(&self, at: usize, database: u8, options: &str) {
        let reply = self.connect(at).run(&format!("DYN.DATABASE {database} {options}"));
        assert_eq!(reply.to_string(), "+OK", "DYN.DATABASE {database} {options}");
        let ask = format!("DYN.DATABASE {database}");
        let wanted = self.connect(at).run(&ask);
        for node in self.nodes.iter().filter(|node| node.runs()) {
            wait::until("the policy is the same on every node", VIEW_SECONDS, || node.connect().run(&ask) == wanted);
        }
    }
}

/// The address and reachability of each node in a reply to `DYN.MEMBERS`, sorted by address.
pub fn members_of(members: &Value) -> Vec<(String, bool)> {
    let member = |member: &Value| (member.field("address").text(), member.field("reachable").text() == "yes");
    let mut seen: Vec<(String, bool)> = members.items().iter().map(member).collect();
    seen.sort();
    seen
}

/// The flags that set a node's addresses.
fn flags(place: &Place, apart: bool) -> Vec<(String, String)> {
    let mut flags = vec![
        ("port", place.address.port().to_string()),
        ("cluster-view-port", place.view.port().to_string()),
        ("cluster-port", place.bus.port().to_string()),
    ];
    if apart {
        flags.push(("bind", "0.0.0.0".to_owned()));
        // The test connects from outside the namespace, so the node sees a remote client.
        flags.push(("protected-mode", "no".to_owned()));
        flags.push(("cluster-announce-ip", place.address.ip().to_string()));
    }
    flags.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Adds a test's settings to a node's flags, replacing those of the same name.
fn overlay(own: &mut Vec<(String, String)>, settings: &[(&str, &str)]) {
    own.retain(|(name, _)| settings.iter().all(|(given, _)| given != name));
    own.extend(settings.iter().map(|(name, value)| (name.to_string(), value.to_string())));
}

/// A node's addresses for clients, for cluster clients and for other nodes.
struct Place {
    address: SocketAddr,
    view: SocketAddr,
    bus: SocketAddr,
}

/// Chooses the addresses of a new node.
fn place(network: Option<&Network>, node: usize) -> Place {
    let (ip, [port, view, bus]) = match network {
        Some(network) => (network.address(node), [6379, 7379, 16379]),
        None => (Ipv4Addr::LOCALHOST, std::array::from_fn(|_| free_port())),
    };
    let at = |port: u16| SocketAddr::from((ip, port));
    Place { address: at(port), view: at(view), bus: at(bus) }
}
