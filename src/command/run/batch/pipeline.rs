//! Keeps a pipeline in order, as one Redis does, without a round for each command.
//!
//! # Contract
//! - Redis commands keep their order on a single node, and in a cluster on `port` if their database is strict. All
//!   other commands are ordered per key.
//! - From a write on, consecutive commands that write again and use several keys run as one [mixed](Shape::Mixed)
//!   transaction. A `PUBLISH` among them waits until that has committed.
//! - If that is refused, it has changed nothing. The [scheduler](crate::command::run::scheduler) then keeps the order by
//!   running them one after another.

use super::isolation::{SHARED_MAX, is_ordered};
use super::message::Shape;
use super::segment::{Segment, Unit, uses_only_keys};
use super::{Presence, RequestBatch};
use crate::command::table::flag;
use foldhash::HashSet;

impl<P: Presence + Sync> RequestBatch<'_, P> {
    /// Whether plain commands that need a transaction for their order may start here.
    #[inline]
    pub(super) fn may_start_pipeline(&self, next: usize) -> bool {
        let Some([first, second]) = self.order.get(next..next + 2) else { return false };
        (self.mixes_from..self.asked).contains(first)
            && self.proxied.is_none()
            && self.session.transaction.is_none()
            && self.pending[*first].is(flag::WRITE)
            && self.pending[*first].found.is_some_and(uses_only_keys)
            && (self.pending[*second].publishes() || self.pending[*second].found.is_some_and(uses_only_keys))
            && is_ordered(&self.server.coordinator, self.session.port_kind, self.session.scope)
            && self.may_copy_session()
    }

    /// The plain commands from a position on, if they need a transaction. Otherwise, they are not examined again.
    pub(super) fn pipeline(&mut self, first: usize) -> Option<Segment> {
        if first < self.mixes_from {
            return None;
        }
        let mut segment = Segment { postpones_messages: self.watching.is_none(), ..Segment::new(Shape::Mixed, first) };
        let (mut end, mut keys, mut totals) = (first, 0, segment.totals);
        while segment.positions.len() < SHARED_MAX && segment.positions.end < self.asked {
            if segment.postpones(&self.pending[segment.positions.end]) {
                segment.positions.end += 1;
            } else if !self.pending[segment.positions.end].opens_queue()
                && self.add_unit(&mut segment) == Some(Unit::Plain)
            {
                (end, keys, totals) = (segment.positions.end, segment.keys.len(), segment.totals);
            } else {
                break;
            }
        }
        segment.keys.truncate(keys);
        let distinct = HashSet::from_iter(&segment.keys).len();
        // One round of a single node can keep the order of writes to different keys.
        let fits_round = self.server.coordinator.is_single_node() && distinct == keys && totals.reads == 0;
        if totals.writes > 1 && distinct > 1 && !fits_round && !self.server.pause.is_on() {
            return Some(Segment { positions: first..end, totals, ..segment });
        }
        self.mixes_from = end.max(first + 1);
        None
    }
}
