//! Decides which replies of a forwarded transaction are worth encoding for the [ledger](crate::dynamo::ledger).

use crate::dynamo::ledger::REPLY_BYTES_MAX;
use crate::resp::reply::Reply;

/// The memory of the largest reply that fits into a record. Its elements can take as few as three bytes each there.
const MEMORY_MAX: usize = REPLY_BYTES_MAX / 3 * size_of::<Reply>();

/// Rules out replies that are far too large for a record, without the copy that encoding them would make.
pub fn may_be_recorded<'a>(mut replies: impl Iterator<Item = &'a Reply>) -> bool {
    replies.try_fold(MEMORY_MAX, |room, reply| room.checked_sub(reply.bytes() + reply.listed_bytes(room))).is_some()
}
