//! Redis's rules for a group's `entries-read` and `lag`, which are unknown while a deleted entry may distort them.

use super::id::Id;
use super::layout::{Group, Header, Stream};

/// The stream properties from which `entries-read` and `lag` are computed.
#[derive(Default)]
pub struct Progress {
    /// The stream's counters.
    pub header: Header,
    /// The number of entries.
    pub length: u64,
    pub first_id: Id,
}

impl Progress {
    /// Reads the properties of a stream.
    pub fn of(stream: &Stream<'_>) -> Progress {
        Progress { header: stream.header, length: stream.length() as u64, first_id: stream.first_id() }
    }

    /// Moves a group on to the next entry that it delivers.
    pub fn advance(&self, group: &mut Group, id: Id) {
        let has_missed_none = group.last_id >= self.first_id && !self.has_gap_from(group.last_id);
        match group.entries_read {
            Some(read) if has_missed_none => group.entries_read = Some(read.saturating_add(1)),
            _ if self.header.entries_added > 0 => group.entries_read = self.added_up_to(id),
            _ => {}
        }
        group.last_id = id;
    }

    /// The number of entries that a group has not delivered yet.
    pub fn lag(&self, group: Group) -> Option<i64> {
        // The group's counter does not include entries that were trimmed before it could read them.
        if self.length == 0 || group.last_id.max(self.header.max_deleted_id) < self.first_id {
            return Some(self.length as i64);
        }
        let counted = group.entries_read.filter(|_| !self.has_gap_from(group.last_id));
        let read = counted.or_else(|| self.added_up_to(group.last_id))?;
        Some(self.header.entries_added.wrapping_sub(read) as i64)
    }

    /// Whether `XDEL` has removed an entry at or after this ID, other than from the front of the stream.
    fn has_gap_from(&self, id: Id) -> bool {
        let deleted = self.header.max_deleted_id;
        self.length > 0 && deleted != Id::MIN && deleted >= self.first_id.max(id)
    }

    /// The number of entries up to this ID that were ever added.
    pub fn added_up_to(&self, id: Id) -> Option<u64> {
        let Header { last_id, entries_added, .. } = self.header;
        if entries_added == 0 || id == last_id || (self.length == 0 && id < last_id) {
            return Some(entries_added);
        }
        (id < last_id && id <= self.first_id && !self.has_gap_from(Id::MIN))
            .then(|| entries_added.saturating_sub(self.length) + u64::from(id == self.first_id))
    }
}
