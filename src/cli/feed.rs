//! Asks a node with `DYN.CHANGES` which keys have changed anywhere in the cluster.

use super::cluster::Cluster;
use bytes::Bytes;
use std::time::Duration;

/// While a node fails, changes are reported as missed once a second. A comparison of all keys is worth starting when that
/// has stopped for this long.
pub const CALM: Duration = Duration::from_millis(1500);

/// Which of the changes since the previous call a list has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Complete,
    /// It lacks only the writes that are on nodes which no peer reaches, and which no read can see.
    Isolated,
    /// The rest will be in a later list.
    Partial,
    /// Any key may have changed. That is always so on a new connection.
    Missed,
}

impl Cluster {
    /// Returns the changed keys with their databases. With `catches_up`, the node first asks the others for their reports.
    pub fn changes(&mut self, catches_up: bool) -> Result<(Status, Vec<(u8, Bytes)>), String> {
        let reply = self.call(0, if catches_up { &["DYN.CHANGES", "COMPLETE"][..] } else { &["DYN.CHANGES"] })?;
        let [status, listed] = reply.items() else { return Err("the reply to DYN.CHANGES is malformed".to_owned()) };
        let status = match &*status.to_text() {
            "complete" => Status::Complete,
            "isolated" => Status::Isolated,
            "partial" => Status::Partial,
            _ => Status::Missed,
        };
        Ok((status, listed.items().chunks_exact(2).map(|pair| (pair[0].integer() as u8, pair[1].bulk())).collect()))
    }
}
