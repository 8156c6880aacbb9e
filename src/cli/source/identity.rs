//! Checks that all servers named for one side hold the same data set, because only one data set is read.

use super::{Source, accepted, is_replica, open};
use crate::cli::cluster::RetryBudget;
use crate::cli::connection::Endpoint;
use crate::cli::progress::notice;
use std::collections::BTreeSet;
use std::io;

/// Fails unless the servers are nodes of one cluster, or one primary and its replicas.
pub fn require_one_data_set(servers: &[Endpoint]) -> Result<(), String> {
    let [first, others @ ..] = servers else { return Ok(()) };
    let ask = |server: &Endpoint| {
        identify(server).map_err(|error| {
            format!(
                "cannot check that {server} has the same data as the other servers: {error}. Nothing was \
                 changed; make it reachable, or leave it out"
            )
        })
    };
    for other in others {
        if !ask(first)?.shares_data_with(&ask(other)?) {
            return Err(format!(
                "{first} and {other} are neither nodes of one cluster nor a primary and its \
                 synchronized replica. Nothing was changed. To combine separate servers, run the command once for \
                 each with its own --db or --match, or load their dumps with `dynamis-server import`"
            ));
        }
    }
    Ok(())
}

impl Source {
    /// Fails if one of the named servers has left the data set that was read, because it may have writes of its own.
    pub fn require_no_split(&mut self) -> Result<(), String> {
        let (mut patience, mut is_reported) = (RetryBudget::new(self.timeout), false);
        while let Some(doubt) = self.find_split()? {
            if !std::mem::replace(&mut is_reported, true) {
                notice(&format!("{doubt}; waiting up to {} s for it", self.timeout.as_secs()));
            }
            patience.wait(&format!("{doubt}; repair it, or leave it out of --from"))?;
        }
        Ok(())
    }

    /// Fails if there is a second primary. Returns the reason if a server cannot be checked yet.
    fn find_split(&mut self) -> Result<Option<String>, String> {
        self.reported.1 = None;
        let primaries = self.primaries()?;
        let (primary, is_cluster) = (self.endpoint(&primaries[0]), self.servers.values().any(|it| it.is_cluster));
        for seed in self.seeds.iter().filter(|seed| !primaries.contains(&seed.address)) {
            let followed = match identify(&primary) {
                Ok(followed) => followed,
                Err(error) => return Ok(Some(format!("cannot check {primary}: {error}"))),
            };
            match identify(seed) {
                Ok(other) if other.shares_data_with(&followed) => {}
                Ok(other) if other.is_replica => return Ok(Some(format!("{seed} does not replicate {primary}"))),
                Ok(_) => {
                    return Err(format!(
                        "{primary} and {seed} are now separate primaries, and the target lacks the writes to {seed}. \
                         Decide which one has the right data, and name only that one with --from"
                    ));
                }
                // A cluster reports its promotions itself, and a primary that was replaced is expected to be down.
                Err(_) if is_cluster || self.run_ids.contains_key(&seed.address) => {}
                Err(error) => return Ok(Some(format!("cannot check that {seed} is still a replica: {error}"))),
            }
        }
        Ok(None)
    }
}

/// A server's role and identifiers.
struct Identity {
    is_replica: bool,
    ids: BTreeSet<String>,
}

impl Identity {
    fn shares_data_with(&self, other: &Identity) -> bool {
        !self.ids.is_disjoint(&other.ids)
    }
}

fn identify(server: &Endpoint) -> io::Result<Identity> {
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
    Ok(Identity { is_replica: is_replica(&info), ids: found })
}
