//! The requests with which a node finds out whether expired values are [disposable](crate::domain::object::disposal).

use super::data_plane::{DATA, RequestKind};
use super::transaction::encode;
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::domain::object::disposal::DisposalBounds;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Asks for the timestamp of the receiver's last contact with any of these nodes.
    LastContact(Vec<NodeTag>),
    /// Asks whether the receiver's copies are disposable. The response has a list for each key, with one flag for each of
    /// the given fields, or one for the whole key if there are none.
    Confirm(DisposalBounds, Vec<(StorageKey, Vec<Bytes>)>),
}

impl Request {
    pub fn body(&self) -> Vec<u8> {
        [vec![DATA, RequestKind::Disposal as u8], encode(self)].concat()
    }
}
