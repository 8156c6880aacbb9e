//! Keeps a pipeline in order, as one Redis does, without a round for each command.
//!
//! # Contract
//! - A single node keeps the order of every pipeline. A cluster does so on `port`, for the Redis commands on a strict
//!   database. The others are ordered per key.
//! - Consecutive commands that write more than once and use several keys run as one [mixed](Shape::Mixed) transaction.
//! - If that is refused, it has changed nothing. The [scheduler](crate::command::run::scheduler) then keeps the order by
//!   running them one after another.

use super::isolation::SHARED_MAX;
use super::message::Shape;
use super::segment::{Segment, Unit};
use super::{Presence, RequestBatch};
use crate::coordinator::Coordinator;
use crate::session::{PortKind, Scope};
use foldhash::HashSet;

/// Whether the Redis commands of a connection are ordered across their keys.
#[inline]
pub(super) fn is_ordered(coordinator: &Coordinator, port_kind: PortKind, scope: Scope) -> bool {
    coordinator.is_single_node()
        || (port_kind == PortKind::Plain
            && coordinator.orders_all_keys(scope.databases.stored(scope.database), (scope.r, scope.w)))
}

impl<P: Presence + Sync> RequestBatch<'_, P> {
    /// Whether plain commands that need a transaction for their order may start here.
    #[inline]
    pub(super) fn may_start_pipeline(&self, next: usize) -> bool {
        let Some([first, _]) = self.order.get(next..next + 2) else { return false };
        (self.mixes_from..self.asked).contains(first)
            && self.proxied.is_none()
            && self.session.transaction.is_none()
            && self.pending[*first].found.is_some_and(super::segment::uses_only_keys)
            && is_ordered(&self.server.coordinator, self.session.port_kind, self.session.scope)
            && self.may_copy_session()
    }

    /// The plain commands from a position on, if they need a transaction. Otherwise, they are not examined again.
    pub(super) fn pipeline(&mut self, first: usize) -> Option<Segment> {
        if first < self.mixes_from {
            return None;
        }
        let mut segment = Segment::new(Shape::Mixed, first);
        let (mut end, mut keys, mut totals) = (first, 0, segment.totals);
        while segment.positions.len() < SHARED_MAX
            && self.pending.get(end).is_some_and(|next| !next.opens_queue())
            && self.add_unit(&mut segment) == Some(Unit::Plain)
        {
            (end, keys, totals) = (segment.positions.end, segment.keys.len(), segment.totals);
        }
        segment.keys.truncate(keys);
        let distinct = HashSet::from_iter(&segment.keys).len();
        // One round of a single node can keep the order of writes to different keys.
        let fits_round = self.server.coordinator.is_single_node() && distinct == keys && totals.writes == end - first;
        if totals.writes > 1 && distinct > 1 && !fits_round && !self.server.pause.is_on() {
            return Some(Segment { positions: first..end, totals, ..segment });
        }
        self.mixes_from = end.max(first + 1);
        None
    }
}
