//! Lists a cluster's keys with their digests, in storage order.

use super::index::{Digest, Key};
use crate::cli::cluster::Cluster;
use crate::domain::key::Slots;
use crate::resp::reply::Reply;

/// The cursor that follows the last page.
pub const END: &str = "0";

/// One reply of `DYN.SCAN`.
pub struct Page {
    pub next: String,
    /// See [`Cluster::generations`].
    pub generation: String,
    /// A key has no digest if its copies differ. It may then not exist.
    pub keys: Vec<(Key, Option<Digest>)>,
}

pub fn page(cluster: &mut Cluster, database: u8, slots: Slots, cursor: &str) -> Result<Page, String> {
    cluster.poll()?;
    let request = ["DYN.SCAN", cursor, "SLOTS", &slots.first.to_string(), &slots.last.to_string(), "COUNT", "4096"];
    let reply = cluster.call(database, &request)?;
    let [next, generation, listed] = reply.items() else { return Err("the reply to DYN.SCAN is malformed".to_owned()) };
    let key = |pair: &[Reply]| (Key::new(pair[0].bulk()), pair[1].bulk()[..].try_into().ok());
    let keys = listed.items().chunks_exact(2).map(key).collect();
    Ok(Page { next: next.to_text(), generation: generation.to_text(), keys })
}
