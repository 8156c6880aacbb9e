//! The page format: how B+ tree nodes are serialized, in the terms of [`codec`](crate::util::codec).
//!
//! ```text
//! leaf     u8    the format of its entries
//!          list  entries, each: its number (u64), then the entry
//! branch   u8    8
//!          u8    its height
//!          list  children, each: the lowest key allowed under it (u64 and a piece),
//!                the number of entries under it (u64), its page number (u64)
//! ```
//! Both end in a CRC32 (`codec::seal`).

use super::node::{Branch, Child, Leaf, Node};
use crate::util::codec::{self, Damaged, Reader, put_bytes, put_count, put_u8, put_u64};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

const BRANCH: u8 = 8;

/// What a branch has for each child, beside a name.
pub(super) const CHILD_BYTES: usize = 28;

/// What a map holds.
pub trait Entry: Clone + Send + Sync + 'static {
    /// The first byte of its leaves.
    const FORMAT: u8;
    /// What it takes in memory beyond its [bytes](Entry::bytes), with the room that leaves and allocator leave free.
    const MEMORY_BYTES: usize;

    /// It does not change while the entry is in a map.
    fn name(&self) -> &[u8];

    /// About how many bytes it has in a page.
    fn bytes(&self) -> usize;

    /// Appends it; it may refer to the one before.
    fn encode(&self, before: Option<&Self>, out: &mut Vec<u8>);

    /// Reads one.
    fn read(reader: &mut Reader<'_>, before: Option<&Self>) -> Result<Self, Damaged>;
}

/// A page that is to be written: a node as it was when it got its number.
pub struct Unwritten {
    /// Its number.
    pub number: u64,
    /// What the node takes.
    pub size: super::pager::Size,
    encode: Box<Encode>,
}

type Encode = dyn FnOnce(&mut Vec<u8>) + Send + Sync;

impl Unwritten {
    /// Its bytes behind others, which the seal does not cover.
    pub fn sealed_behind(self, head: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(head.len() + self.size.bytes + self.size.bytes / 4);
        out.extend_from_slice(head);
        (self.encode)(&mut out);
        codec::seal_behind(&mut out, head.len());
        out
    }
}

impl<T: Entry> Child<T> {
    /// Children get theirs before their parents.
    pub(super) fn assign_pages(&mut self, next: &mut u64, unwritten: &mut Vec<Unwritten>) {
        let Some(node) = self.node.get_mut().filter(|_| self.page.is_none()) else { return };
        let encode: Box<Encode> = if node.height() > 0
            && let Node::Branch(branch) = Arc::make_mut(node)
        {
            branch.children.iter_mut().for_each(|child| child.assign_pages(next, unwritten));
            // At once: to keep the branch would keep all its leaves from being changed in place.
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

fn encode<T: Entry>(node: &Node<T>, out: &mut Vec<u8>) {
    match node {
        Node::Leaf(Leaf { numbers, entries, .. }) => {
            put_u8(out, T::FORMAT);
            put_count(out, entries.len());
            let mut before = None;
            for (number, entry) in numbers.iter().zip(entries) {
                put_u64(out, *number);
                entry.encode(before.replace(entry), out);
            }
        }
        Node::Branch(Branch { height, children }) => {
            out.extend_from_slice(&[BRANCH, *height]);
            put_count(out, children.len());
            for Child { separator: (number, name), length, page, .. } in children {
                put_u64(out, *number);
                put_bytes(out, name);
                put_u64(out, *length as u64);
                put_u64(out, page.unwrap_or_default());
            }
        }
    }
}

/// Its entries and separators are slices of the page.
pub(super) fn decode<T: Entry>(page: &Bytes) -> Result<Node<T>, Damaged> {
    let mut reader = Reader::within(codec::unseal(page)?, page);
    let node = match reader.u8()? {
        BRANCH => {
            let (height, count) = (reader.u8()?, reader.count(CHILD_BYTES)?);
            let mut children = Vec::with_capacity(count);
            for _ in 0..count {
                let separator = (reader.u64()?, reader.shared()?);
                children.push(Child::stored(separator, reader.u64()? as usize, reader.u64()?));
            }
            Node::Branch(Branch { height, children })
        }
        format if format == T::FORMAT => {
            let count = reader.count(size_of::<u64>())?;
            let (mut numbers, mut entries) = (Vec::with_capacity(count), Vec::with_capacity(count));
            for _ in 0..count {
                numbers.push(reader.u64()?);
                entries.push(T::read(&mut reader, entries.last())?);
            }
            Node::Leaf(Leaf::of(numbers.into(), entries.into()))
        }
        _ => return Err(Damaged::Malformed("page format")),
    };
    reader.finish()?;
    Ok(node)
}

/// The entries in a page; none if it is no leaf of these.
pub fn entries_in<T: Entry>(page: &Bytes) -> VecDeque<T> {
    if let Ok(Node::Leaf(leaf)) = decode(page) { leaf.entries } else { VecDeque::new() }
}
