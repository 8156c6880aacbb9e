//! The settings whose values are cluster state: the policy of each database, and the number of partitions.
//!
//! Commands change these values for the whole cluster, so a node's configuration may be out of date.

use crate::config::Reads;
use crate::coordinator::Coordinator;
use crate::domain::policy::Conflict;

/// The names of these settings.
pub const NAMES: [&str; 10] =
    ["partitions", "n", "r", "w", "dw", "sloppy", "conflict", "best-effort", "first-homes", "reads"];

/// The cluster's value of a setting for a database index, as the configuration would write it. `None` if the setting is
/// not one of [`NAMES`].
pub fn in_force(coordinator: &Coordinator, index: u8, name: &str) -> Option<String> {
    let (view, stored) = (coordinator.view(), coordinator.databases().stored(index));
    let policy = view.configured[usize::from(stored)];
    Some(match name {
        "partitions" => view.ring.partitions().count().to_string(),
        "n" => policy.n.to_string(),
        "r" => policy.r.to_string(),
        "w" => policy.w.to_string(),
        "dw" => policy.dw.to_string(),
        "sloppy" => if policy.sloppy { "yes" } else { "no" }.to_owned(),
        "conflict" => if policy.conflict == Conflict::Newest { "newest" } else { "siblings" }.to_owned(),
        "best-effort" => coordinator.membership().best_effort(stored).word().to_owned(),
        "first-homes" => view.configuration.ring.quorums[usize::from(stored)].first_homes.word().to_owned(),
        "reads" => {
            let is_leased = view.configuration.ring.quorums[usize::from(stored)].leases_reads;
            if is_leased { Reads::Leased } else { Reads::Quorum }.word().to_owned()
        }
        _ => return None,
    })
}
