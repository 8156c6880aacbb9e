//! Copies a long collection in pieces, while it goes on changing.
//!
//! # Contract
//! The [head](Indexed::head), then all [pieces](Indexed::piece), and behind each of them whatever has changed since it was taken, say together what the
//! collection is in the end. For a member that changes before its piece is taken is in that as it is by then; one that changes later is among the changes.

use super::entry::key;
use super::{Indexed, name_of};
use crate::object::delta::Delta;
use crate::object::record::Record;
use crate::object::value::Held;
use crate::object::{Object, Sibling};
use crate::ranked_map::Key;
use bytes::Bytes;

impl Indexed {
    /// A record of the first members, about so many bytes, and of all tombstones. Also gives the name from which on members are missing.
    pub fn head(&self, bytes: usize) -> (Record, Option<Bytes>) {
        let (mut object, next) = self.copied((0, &[]), bytes);
        object.siblings.extend(self.tombstones.iter().cloned());
        object.siblings.sort_unstable_by_key(|sibling| sibling.dot);
        (Record { actor_epoch: self.actor_epoch, object }, next)
    }

    /// The next members, about so many bytes, as if they had just been written. Also gives the name from which on members are missing.
    pub fn piece(&self, from: &[u8], bytes: usize) -> (Delta, Option<Bytes>) {
        let (written, next) = self.copied(key(self.kind, from), bytes);
        (Delta { actor_epoch: self.actor_epoch.unwrap_or_default(), removed: Vec::new(), written }, next)
    }

    fn copied(&self, from: Key<'_>, bytes_max: usize) -> (Object<Held>, Option<Bytes>) {
        let (mut siblings, mut bytes, mut next) = (Vec::new(), 0, None);
        for (_, entry) in self.members.from(from) {
            if bytes >= bytes_max {
                next = Some(entry.member().name);
                break;
            }
            let sibling = entry.sibling(self.kind);
            bytes += sibling.encoded_bytes();
            siblings.push(sibling);
        }
        let is_between = |rival: &&Sibling<Held>| {
            let own = name_of(rival).map(|name| key(self.kind, name));
            own.is_some_and(|own| own >= from && next.as_ref().is_none_or(|next| own < key(self.kind, next)))
        };
        siblings.extend(self.rivals.iter().filter(is_between).cloned());
        siblings.sort_unstable_by_key(|sibling| sibling.dot);
        (Object { context: self.context.clone(), siblings, lifetime: self.lifetime }, next)
    }
}
