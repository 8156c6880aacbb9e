//! The deadlines of a hash's fields, as a reader sees them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Maps each field that expires to its deadline, in Unix milliseconds. An empty map allocates nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldDeadlines(Box<[(Bytes, u64)]>);

impl FieldDeadlines {
    /// The deadline of a field, if it has one.
    pub fn get(&self, name: &[u8]) -> Option<u64> {
        self.0.binary_search_by(|(own, _)| own[..].cmp(name)).ok().map(|at| self.0[at].1)
    }

    /// The fields and their deadlines, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Bytes, u64)> {
        self.0.iter().map(|(name, deadline)| (name, *deadline))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Each call takes time proportional to the whole map, so add many fields at once.
impl Extend<(Bytes, u64)> for FieldDeadlines {
    fn extend<I: IntoIterator<Item = (Bytes, u64)>>(&mut self, fields: I) {
        *self = std::mem::take(&mut self.0).into_vec().into_iter().chain(fields).collect();
    }
}

impl FromIterator<(Bytes, u64)> for FieldDeadlines {
    #[inline]
    fn from_iter<I: IntoIterator<Item = (Bytes, u64)>>(fields: I) -> FieldDeadlines {
        let mut fields: Box<[_]> = fields.into_iter().collect();
        fields.sort();
        FieldDeadlines(fields)
    }
}
