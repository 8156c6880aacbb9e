//! The messages with which nodes share their script caches, encoded with postcard.

use super::data_plane::{DATA, RequestKind};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A request about scripts. The response is empty unless its variant says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScriptRequest {
    /// Caches a script.
    Load(Bytes),
    /// Asks for the script that has this digest. The response is a byte 1 and the script, if it is cached.
    Fetch(Bytes),
    /// Empties the cache.
    Flush,
    /// Stops the long-running scripts. The response is a byte 1 if there were any.
    Kill,
}

impl ScriptRequest {
    /// Encodes the request as a frame body.
    pub fn body(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![DATA, RequestKind::Script as u8]).unwrap_or_default()
    }
}
