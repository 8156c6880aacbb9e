//! Checks that all servers named for one side hold the same data set, because only one data set is read.

use super::{accepted, open};
use crate::cli::connection::{Endpoint, Shapes};
use std::collections::BTreeSet;
use std::io;

/// Fails unless the servers are nodes of one cluster, or one primary and its replicas.
pub fn require_one_data_set(servers: &[Endpoint]) -> Result<(), String> {
    let [first, others @ ..] = servers else { return Ok(()) };
    let ask = |server: &Endpoint| {
        identifiers(server).map_err(|error| {
            format!(
                "cannot check that {server} has the same data as the other servers: {error}. Nothing was \
                 changed; make it reachable, or leave it out"
            )
        })
    };
    for other in others {
        if ask(first)?.is_disjoint(&ask(other)?) {
            return Err(format!(
                "{first} and {other} are neither nodes of one cluster nor a primary and its \
                 synchronized replica. Nothing was changed. To combine separate servers, run the command once for \
                 each with its own --db or --match, or load their dumps with `dynamis-server import`"
            ));
        }
    }
    Ok(())
}

/// Returns a server's identifiers. Two servers that hold the same data set have at least one identifier in common.
fn identifiers(server: &Endpoint) -> io::Result<BTreeSet<String>> {
    let (mut connection, mut info) = open(server, None)?;
    info.extend(connection.call(&["INFO", "dynamo"])?.info_fields());
    // `master_replid2` does not count, because a promoted replica has diverged from its former primary.
    let mut found: BTreeSet<String> =
        ["run_id", "master_replid", "cluster_id"].into_iter().filter_map(|name| info.remove(name)).collect();
    if info.get("cluster_enabled").is_some_and(|flag| flag == "1") {
        let nodes = accepted(connection.call(&["CLUSTER", "NODES"])?)?.to_text();
        found.extend(nodes.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned));
    }
    // A server that hides an identifier may report zeros.
    found.retain(|id| id.bytes().any(|digit| digit != b'0'));
    Ok(found)
}
