//! Assigns page numbers to modified nodes and hands them out for writing. The `node` module defines the page format.

use super::entry::Entry;
use super::node::{CHILD_BYTES, Child, Node, decode, encode};
use crate::util::codec;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// A page that is waiting to be written: a snapshot of a node from when its number was assigned.
pub struct Unwritten {
    /// The page number.
    pub number: u64,
    /// The size of the node.
    pub size: super::pager::Size,
    encode: Box<Encode>,
}

type Encode = dyn FnOnce(&mut Vec<u8>) + Send + Sync;

impl Unwritten {
    /// Returns `head` followed by the encoded page. The checksum does not cover `head`.
    pub fn sealed_behind(self, head: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(head.len() + self.size.bytes + self.size.bytes / 4);
        out.extend_from_slice(head);
        (self.encode)(&mut out);
        codec::seal_behind(&mut out, head.len());
        out
    }
}

impl<T: Entry> Child<T> {
    /// Assigns page numbers to the dirty nodes, children before their parents.
    pub(super) fn assign_pages(&mut self, next: &mut u64, unwritten: &mut Vec<Unwritten>) {
        let Some(node) = self.node.get_mut().filter(|_| self.page.is_none()) else { return };
        let encode: Box<Encode> = if node.height() > 0
            && let Node::Branch(branch) = Arc::make_mut(node)
        {
            branch.children.iter_mut().for_each(|child| child.assign_pages(next, unwritten));
            // Encode a branch now, because holding a reference would force a copy of each leaf that changes.
            let mut bytes = Vec::with_capacity(branch.children.len() * CHILD_BYTES);
            encode(node, &mut bytes);
            Box::new(move |out| out.extend_from_slice(&bytes))
        } else {
            let node = node.clone();
            Box::new(move |out| encode(&node, out))
        };
        unwritten.push(Unwritten { number: *next, size: node.size(), encode });
        self.page = Some(*next);
        *next += 1;
    }
}

/// Returns the entries of a page, or nothing if it is not a leaf of this type.
pub fn entries_in<T: Entry>(page: &Bytes) -> VecDeque<T> {
    if let Ok(Node::Leaf(leaf)) = decode(page) { leaf.entries } else { VecDeque::new() }
}
