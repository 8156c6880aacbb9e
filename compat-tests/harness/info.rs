//! Parses the output of `INFO`.

use super::cluster::Cluster;

/// What a node's INFO says under a name; none when it says nothing there.
pub fn text(cluster: &Cluster, at: usize, name: &str) -> Option<String> {
    let info = cluster.connect(at).done("INFO dynamo").text();
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(|value| value.trim().to_owned()))
}

/// A number of a node's INFO; panics when it is not there.
pub fn number(cluster: &Cluster, at: usize, name: &str) -> i64 {
    let found = text(cluster, at, name).unwrap_or_else(|| panic!("INFO of node {at} says no {name}"));
    found.parse().unwrap_or_else(|_| panic!("{name}:{found} is no number"))
}

/// A number of INFO, added up over all nodes that run.
pub fn total(cluster: &Cluster, name: &str) -> i64 {
    let running = cluster.nodes.iter().enumerate().filter(|(_, node)| node.runs());
    running.map(|(at, _)| number(cluster, at, name)).sum()
}

/// Waits until no node has written a page for longer than a quiet collection waits for its write-back.
pub fn wait_until_written_back(cluster: &Cluster) {
    let (mut written, mut since) = (0, std::time::Instant::now());
    super::wait::until("all changes are in pages", 120, || {
        let now = total(cluster, "pages_written");
        if std::mem::replace(&mut written, now) != now {
            since = std::time::Instant::now();
        }
        since.elapsed().as_secs() >= 4
    });
}
