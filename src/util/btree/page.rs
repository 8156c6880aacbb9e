//! Assigns page numbers to modified nodes and hands them out for writing.

use super::entry::Entry;
use super::format::{decode, encode, rebuild};
use super::node::{CHILD_BYTES, Child, Node};
use super::pager::{Derived, Pager, Pages, Promised, Size};
use super::patch::Patch;
use crate::util::codec;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// A page that is waiting to be written: a snapshot of a node from when its number was assigned.
pub struct Unwritten {
    pub number: u64,
    pub size: Size,
    encode: Box<Encode>,
}

type Encode = dyn FnOnce(&mut Vec<u8>) + Send + Sync;

impl Unwritten {
    /// Returns `head` followed by the encoded page. The checksum does not cover `head`.
    ///
    /// This may read an older page. If the [`Pages`] report a failure, the result is invalid and no root may refer to it.
    pub fn sealed_behind(self, head: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(head.len() + self.size.bytes + self.size.bytes / 4);
        out.extend_from_slice(head);
        (self.encode)(&mut out);
        codec::seal_behind(&mut out, head.len());
        out
    }
}

struct PatchedPage<T> {
    base: Option<u64>,
    patch: Arc<Patch<T>>,
    /// The number of entries in the result.
    length: usize,
}

impl<T> std::fmt::Debug for PatchedPage<T> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "page {:?} with a patch", self.base)
    }
}

impl<T: Entry> Derived for PatchedPage<T> {
    fn encode(&self, pages: &dyn Pages, out: &mut Vec<u8>) -> Option<()> {
        let page = match self.base {
            Some(base) => Some(pages.read(base)?),
            None => None,
        };
        let Some(node) = rebuild(page.as_ref(), Some(&*self.patch), self.length) else {
            pages.note_damage();
            return None;
        };
        encode(&node, out);
        Some(())
    }
}

impl<T: Entry> Child<T> {
    /// Assigns page numbers to the patched leaves, without reading them. Call it before [`Child::assign_pages`].
    pub(super) fn promise_pages(
        &mut self,
        next: &mut u64,
        unwritten: &mut Vec<Unwritten>,
        promised: &mut Promised,
        pager: &mut Pager,
    ) {
        if let (Some(patch), base) = (self.patch.clone(), self.page) {
            let Size { bytes, memory_bytes } = patch.size();
            let encoded_bytes = self.drop_encoded(pager);
            self.patch = None;
            pager.dropped(memory_bytes + encoded_bytes, 0);
            pager.freed.extend(base);
            let (page, pages) = (Arc::new(PatchedPage { base, patch, length: self.length }), pager.pages.clone());
            promised.memory_bytes += memory_bytes;
            promised.pages.insert(*next, page.clone());
            let encode: Box<Encode> = Box::new(move |out| _ = pages.and_then(|pages| page.encode(&*pages, out)));
            unwritten.push(Unwritten { number: *next, size: Size { bytes, memory_bytes: 0 }, encode });
            self.page = Some(*next);
            *next += 1;
        } else if let Some(node) = self.node.get_mut().filter(|node| self.page.is_none() && node.height() > 0)
            && let Node::Branch(branch) = Arc::make_mut(node)
        {
            branch.children.iter_mut().for_each(|child| child.promise_pages(next, unwritten, promised, pager));
        }
    }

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
