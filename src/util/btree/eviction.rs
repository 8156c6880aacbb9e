//! Page eviction with the CLOCK (second chance) algorithm: a hand sweeps over the leaves in memory and evicts those
//! that have not been used since its last pass.

use super::entry::Entry;
use super::node::{Child, Node};
use super::pager::Pager;
use std::sync::Arc;

/// One pass from the hand to the end, one full pass that clears the usage flags, and one more to evict.
const SWEEPS: usize = 3;

struct Sweep {
    /// The rank at which the sweep continues.
    hand: usize,
    freed_bytes: usize,
    wanted_bytes: usize,
    /// Pages from this one on cannot be read yet.
    written: u64,
}

/// Evicts leaves and returns the bytes freed.
pub(super) fn evict<T: Entry>(
    root: &mut Child<T>,
    hand: &mut usize,
    (wanted_bytes, written): (usize, u64),
    pager: &mut Pager,
) -> usize {
    let mut sweep = Sweep { hand: *hand, freed_bytes: 0, wanted_bytes: wanted_bytes.min(pager.clean_bytes()), written };
    for _ in 0..SWEEPS {
        if sweep.pass(root, 0, pager) {
            break;
        }
        sweep.hand = 0;
    }
    *hand = sweep.hand;
    pager.dropped(sweep.freed_bytes, 0);
    sweep.freed_bytes
}

impl Sweep {
    /// Sweeps the subtree that starts at rank `first`. Returns whether enough memory has been freed.
    fn pass<T: Entry>(&mut self, child: &mut Child<T>, mut first: usize, pager: &Pager) -> bool {
        if self.freed_bytes >= self.wanted_bytes {
            return true;
        }
        let end = first + child.length;
        if end <= self.hand || (child.node.get().is_none() && child.encoded.get().is_none()) {
            return false;
        }
        if let Some(node) = child.node.get_mut().filter(|node| node.height() > 0)
            && let Node::Branch(branch) = Arc::make_mut(node)
        {
            return branch.children.iter_mut().any(|child| {
                first += child.length;
                self.pass(child, first - child.length, pager)
            });
        }
        self.hand = end;
        let is_readable = |page| page < self.written || pager.promise(page).is_some();
        if child.page.map_or(child.patch.is_some(), is_readable) && !std::mem::take(child.is_used.get_mut()) {
            self.freed_bytes +=
                child.drop_encoded(pager) + child.node.take().map_or(0, |leaf| leaf.size().memory_bytes);
        }
        self.freed_bytes >= self.wanted_bytes
    }
}
