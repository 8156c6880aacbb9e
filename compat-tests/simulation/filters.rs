//! Records the items that clients add to Bloom filters, and checks that none is missing after all faults have healed.

use crate::connection::Connection;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeMap;

/// Clients start another filter at this interval, so that both sides of a network partition create some of them.
const INTERVAL_MS: u64 = 1_000;

/// Draws a key, and a command that adds the item to it.
pub fn draw(random: &mut StdRng, item: &str, elapsed_ms: u64) -> (String, String) {
    let (key, capacity, error_rate) = match random.random_range(0..4) {
        0 => ("growing-filter".to_owned(), 2, 0.0001),
        // In a large filter, each hash function changes a different block. The high error rate keeps their number low,
        // because the simulation's tiny chunks limit a link to about 30 kB/s.
        1 => ("large-filter".to_owned(), 20_000, 0.25),
        _ => (format!("filter{}", elapsed_ms / INTERVAL_MS), random.random_range(2..50), 0.0001),
    };
    let line = match key.starts_with("filter") && random.random_bool(0.5) {
        true => format!("BF.ADD {key} {item}"),
        false => format!("BF.INSERT {key} CAPACITY {capacity} ERROR {error_rate} ITEMS {item}"),
    };
    (key, line)
}

/// The acknowledged items of each filter.
#[derive(Clone, Debug, Default)]
pub struct Filters(pub BTreeMap<String, Vec<String>>);

impl Filters {
    /// Describes every missing item, and every filter that claims to contain most items that were never added.
    pub async fn faults(&self, connection: &mut Connection) -> turmoil::Result<Vec<String>> {
        let mut faults = Vec::new();
        for (key, items) in &self.0 {
            let reply = connection.run(&format!("BF.MEXISTS {key} {} a b c d e f g h", items.join(" "))).await?;
            let (added, others) = reply.items().split_at(items.len());
            let missing = items.iter().zip(added).filter(|(_, exists)| exists.integer() == 0);
            faults.extend(missing.map(|(item, _)| format!("{key}: {item} is lost")));
            if others.iter().filter(|exists| exists.integer() == 1).count() > others.len() / 2 {
                faults.push(format!("{key} has too many false positives: {others:?}"));
            }
        }
        if self.0.is_empty() {
            faults.push("no addition to a Bloom filter was acknowledged".to_owned());
        }
        Ok(faults)
    }
}
