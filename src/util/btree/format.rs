//! The format of a page.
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

use super::entry::Entry;
use super::leaf::Leaf;
use super::node::{Branch, CHILD_BYTES, Child, Node};
use super::patch::Patch;
use crate::util::codec::{self, Damaged, Reader, put_bytes, put_count, put_u8, put_u64};
use bytes::Bytes;

const BRANCH: u8 = 8;

pub(super) fn encode<T: Entry>(node: &Node<T>, out: &mut Vec<u8>) {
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

/// Decodes a node. Its entries and separators are slices of the page.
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

/// Decodes a page, if there is one, and applies its patch. A result without `length` entries came from the wrong page.
pub(super) fn rebuild<T: Entry>(page: Option<&Bytes>, patch: Option<&Patch<T>>, length: usize) -> Option<Node<T>> {
    let mut node = match page {
        Some(page) => decode(page).ok()?,
        None => Node::Leaf(Leaf::of(Default::default(), Default::default())),
    };
    if let Some(patch) = patch {
        let Node::Leaf(leaf) = &mut node else { return None };
        patch.apply_to(leaf);
    }
    (node.length() == length).then_some(node)
}
