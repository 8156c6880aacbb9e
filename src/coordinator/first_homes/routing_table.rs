//! Remembers the first home for each list of home nodes, so that a busy node evaluates its leases once per [`TICK`]
//! instead of once per write. Many partitions have the same list.
//!
//! An entry may miss up to a tick of a peer's silence. The table therefore serves only writes that a majority decides.

use crate::domain::causality::NodeTag;
use crate::dynamo::first_home::{Generation, TICK};
use crate::membership::view::View;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The recent choices. It has at most one entry per partition.
#[derive(Default)]
pub struct RoutingTable {
    /// The view that the positions of the home nodes refer to.
    view: Weak<View>,
    generation: Generation,
    until: Duration,
    first_homes: foldhash::HashMap<[u16; 3], NodeTag>,
}

impl RoutingTable {
    /// Drops all entries if they are old, or if the view or the leases have changed.
    pub fn refresh(&mut self, view: &Arc<View>, generation: Generation, now: Duration) {
        if now >= self.until || generation != self.generation || !std::ptr::eq(self.view.as_ptr(), Arc::as_ptr(view)) {
            (self.view, self.generation, self.until) = (Arc::downgrade(view), generation, now + TICK);
            self.first_homes.clear();
        }
    }

    pub fn get(&self, homes: [u16; 3]) -> Option<NodeTag> {
        self.first_homes.get(&homes).copied()
    }

    pub fn insert(&mut self, homes: [u16; 3], first: NodeTag) {
        self.first_homes.insert(homes, first);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_lasts_until_the_view_or_the_leases_change_or_a_tick_passes() {
        let (first, second) = (Arc::new(View::five()), Arc::new(View::five()));
        let soon = TICK / 2;
        for (view, generation, now, is_kept) in
            [(&first, 1, soon, true), (&second, 1, soon, false), (&first, 2, soon, false), (&first, 1, TICK, false)]
        {
            let mut table = RoutingTable::default();
            table.refresh(&first, 1, Duration::ZERO);
            table.insert([0, 1, 2], NodeTag(7));
            table.refresh(view, generation, now);
            assert_eq!([table.get([0, 1, 2]), table.get([1, 0, 2])], [is_kept.then_some(NodeTag(7)), None]);
        }
    }
}
