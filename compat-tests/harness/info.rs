//! Parses the output of `INFO`.

use super::cluster::Cluster;

/// Returns a field of a node's INFO, or `None` if it is missing.
pub fn text(cluster: &Cluster, at: usize, name: &str) -> Option<String> {
    let info = cluster.connect(at).done("INFO dynamo").text();
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(|value| value.trim().to_owned()))
}

/// Returns a numeric field of a node's INFO. Panics if it is missing.
pub fn number(cluster: &Cluster, at: usize, name: &str) -> i64 {
    let found = text(cluster, at, name).unwrap_or_else(|| panic!("INFO of node {at} has no {name}"));
    found.parse().unwrap_or_else(|_| panic!("{name}:{found} is not a number"))
}

/// Returns the sum of an INFO field over all running nodes.
pub fn total(cluster: &Cluster, name: &str) -> i64 {
    let running = cluster.nodes.iter().enumerate().filter(|(_, node)| node.runs());
    running.map(|(at, _)| number(cluster, at, name)).sum()
}

/// Waits until no node has written a page for longer than the write-back delay of an idle collection.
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
