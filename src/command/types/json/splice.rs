//! Collects edits to the text of a value, and applies them in one pass.
//!
//! A path may match a value twice, or match values inside each other. A repeated edit is applied once, and an edit inside a
//! value that is replaced or removed is dropped.

use super::limits::{Budget, VALUE_STEPS, check_size};
use super::text::Node;
use crate::resp::reply::Reply;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::ops::Range;

struct Edit<'a> {
    range: Range<usize>,
    text: Cow<'a, [u8]>,
}

pub struct Edits<'a> {
    value: Node<'a>,
    edits: SmallVec<[Edit<'a>; 2]>,
    budget: &'a Budget<'a>,
}

impl<'a> Edits<'a> {
    pub fn new(value: Node<'a>, budget: &'a Budget<'a>) -> Edits<'a> {
        Edits { value, edits: SmallVec::new(), budget }
    }

    pub fn replace(&mut self, node: &Node<'_>, text: impl Into<Cow<'a, [u8]>>) -> Result<(), Reply> {
        self.add(node.start..node.end(), text.into())
    }

    pub fn insert(&mut self, at: usize, text: impl Into<Cow<'a, [u8]>>) -> Result<(), Reply> {
        self.add(at..at, text.into())
    }

    /// Removes consecutive elements or members, and the comma that separates them from the others.
    pub fn remove(&mut self, entries: Range<usize>) -> Result<(), Reply> {
        self.add(entries, Cow::default())
    }

    fn add(&mut self, range: Range<usize>, text: Cow<'a, [u8]>) -> Result<(), Reply> {
        self.budget.spend(VALUE_STEPS)?;
        self.budget.reserve(size_of::<Edit>() + if let Cow::Owned(text) = &text { text.len() } else { 0 })?;
        self.edits.push(Edit { range: range.start - self.value.start..range.end - self.value.start, text });
        Ok(())
    }

    /// Drops repeated and nested edits, and returns the number of those that remain.
    pub fn prune(&mut self) -> usize {
        self.edits.sort_unstable_by_key(|edit| (edit.range.start, Reverse(edit.range.end)));
        self.edits.dedup_by(|next, kept| next.range == kept.range || next.range.start < kept.range.end);
        self.edits.len()
    }

    /// The edited text, or `None` if there are no edits.
    pub fn apply(mut self) -> Result<Option<Vec<u8>>, Reply> {
        if self.prune() == 0 {
            return Ok(None);
        }
        let old = self.value.text;
        let bytes = self.edits.iter().fold(old.len(), |bytes, edit| bytes + edit.text.len() - edit.range.len());
        check_size(bytes)?;
        self.budget.reserve(bytes)?;
        let (mut new, mut at) = (Vec::with_capacity(bytes), 0);
        for Edit { range, text } in &self.edits {
            new.extend_from_slice(&old[at.min(range.start)..range.start]);
            new.extend_from_slice(text);
            at = range.end;
            let is_removal = text.is_empty() && !range.is_empty();
            if is_removal && new.pop_if(|last| *last == b',').is_none() && old.get(at) == Some(&b',') {
                at += 1;
            }
        }
        new.extend_from_slice(&old[at..]);
        Ok(Some(new))
    }
}
