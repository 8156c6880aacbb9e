//! Assigns keys to nodes, as a client does after reading `CLUSTER NODES`.
//!
//! Each node's cluster view reports the slots for which the node is master. The connections to that node then request
//! only keys in those slots, as Redis Cluster clients do.

use crate::batch::key;
use crate::resp::{Connection, Value};
use dynamis::domain::key::{SLOTS, slot};
use std::net::SocketAddr;
use std::sync::Arc;

/// Returns, for each address, the key numbers below `keys` for which that node is master.
pub fn lots(addresses: &[SocketAddr], keys: u64) -> Result<Vec<Arc<[u64]>>, String> {
    let mut masters = vec![usize::MAX; usize::from(SLOTS)];
    for (at, address) in addresses.iter().enumerate() {
        let nodes = cluster_nodes(*address).map_err(|error| format!("CLUSTER NODES of {address}: {error}"))?;
        let own = nodes.lines().find(|line| line.contains("myself")).ok_or_else(|| format!("{address}: {nodes}"))?;
        for (first, last) in own.split_whitespace().skip(8).filter_map(range) {
            masters.get_mut(first..=last).ok_or_else(|| format!("{address}: {own}"))?.fill(at);
        }
    }
    let mut lots = vec![Vec::new(); addresses.len()];
    for number in 0..keys {
        let lot = lots.get_mut(masters[usize::from(slot(&key(number)))]);
        lot.ok_or("the addresses are not all the masters of a cluster view")?.push(number);
    }
    match lots.iter().position(Vec::is_empty) {
        Some(idle) => Err(format!("{} is master of none of the keys", addresses[idle])),
        None => Ok(lots.into_iter().map(Arc::from).collect()),
    }
}

/// Parses `5` or `5-9`. Returns `None` for a migrating slot, which is written in brackets.
fn range(word: &str) -> Option<(usize, usize)> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    Some((first.parse().ok()?, last.parse().ok()?))
}

fn cluster_nodes(address: SocketAddr) -> std::io::Result<String> {
    match Connection::open(address)?.try_ask(&["CLUSTER", "NODES"])? {
        Value::Bulk(text) => String::from_utf8(text).map_err(std::io::Error::other),
        other => Err(std::io::Error::other(other.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::range;

    #[test]
    fn ranges_of_slots_are_read() {
        assert_eq!(["7", "0-63", "[5->-a1]", "-1"].map(range), [Some((7, 7)), Some((0, 63)), None, None]);
    }
}
