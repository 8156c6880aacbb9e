//! Remembers where the children of large arrays and objects start, so that many paths do not each scan the document.

use super::limits::{Budget, VALUE_STEPS};
use super::text::Node;
use crate::resp::reply::Reply;
use std::collections::BTreeMap;
use std::rc::Rc;

/// A smaller container is scanned on every visit.
const OUTLINED_BYTES_MIN: usize = 1024;

/// How often a container is scanned before it gets an outline. Most commands visit it once, and stop early.
const SCANS_MAX: u8 = 2;

/// The steps for comparing the name of one member.
const NAME_STEPS: usize = 2;

/// The children of one container.
pub struct Outline<'a> {
    parent: Node<'a>,
    /// The offset of each child's entry in the parent's text, followed by the offset at which another one would start.
    starts: Vec<u32>,
}

impl<'a> Outline<'a> {
    fn of(parent: Node<'a>, budget: &Budget<'_>) -> Result<Outline<'a>, Reply> {
        let mut starts = vec![1];
        for child in parent.children(budget)? {
            if starts.len() == starts.capacity() {
                budget.reserve(size_of_val(&starts[..]))?;
            }
            starts.push((child.end() + 1 - parent.start) as u32);
        }
        Ok(Outline { parent, starts })
    }

    pub fn len(&self) -> usize {
        self.starts.len() - 1
    }

    pub fn get(&self, index: usize) -> Option<Node<'a>> {
        let [start, next] = *self.starts.get(index..)?.first_chunk()?;
        self.parent.child(start as usize, |_| next as usize - 1)
    }

    /// The member of an object whose name has this text between its quotes.
    pub fn named(&self, name: &[u8], budget: &Budget<'_>) -> Result<Option<Node<'a>>, Reply> {
        let has_name = |start: &u32| {
            let rest = self.parent.text.get(*start as usize + 1..).and_then(|entry| entry.strip_prefix(name));
            rest.is_some_and(|rest| rest.starts_with(b"\""))
        };
        let index = self.starts.iter().position(has_name);
        budget.spend(name.len() + index.unwrap_or(self.len()) * (NAME_STEPS + name.len() / 16))?;
        Ok(index.and_then(|index| self.get(index)))
    }
}

/// The number of scans and the outline of each large container in one document, by its offset.
#[derive(Default)]
pub struct Outlines<'a>(BTreeMap<usize, (u8, Option<Rc<Outline<'a>>>)>);

impl<'a> Outlines<'a> {
    /// Counts a visit. Returns `None` if the caller should scan the value.
    pub fn visit(&mut self, node: Node<'a>, budget: &Budget<'_>) -> Result<Option<Rc<Outline<'a>>>, Reply> {
        if node.text.len() < OUTLINED_BYTES_MIN || !node.is_container() {
            return Ok(None);
        }
        budget.spend(VALUE_STEPS)?;
        let (scans, outline) = self.0.entry(node.start).or_default();
        if *scans < SCANS_MAX {
            *scans += 1;
            budget.reserve(size_of::<Outline>())?;
        } else if outline.is_none() {
            *outline = Some(Rc::new(Outline::of(node, budget)?));
        }
        Ok(outline.clone())
    }
}
