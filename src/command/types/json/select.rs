//! Finds the values that a path matches, in the order of RFC 9535, and charges all work to the command's budget.

use super::limits::{Budget, VALUE_STEPS};
use super::path::{Filter, Operand, Operator, Segment, Selector};
use super::pattern::Pattern;
use super::text::{Node, Type, inside, unquote};
use crate::resp::reply::Reply;
use smallvec::{SmallVec, smallvec};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::rc::Rc;

pub type Matches<'a> = SmallVec<[Node<'a>; 1]>;

/// Evaluates any number of paths on any number of documents.
pub struct Search<'a> {
    budget: &'a Budget<'a>,
    root: Node<'a>,
    /// The results of the `$` paths inside filters, which are the same for every candidate.
    absolute: BTreeMap<usize, Matches<'a>>,
    patterns: BTreeMap<Vec<u8>, Option<Pattern>>,
    outlines: Outlines<'a>,
}

impl<'a> Search<'a> {
    pub fn new(budget: &'a Budget<'a>) -> Search<'a> {
        Search {
            budget,
            root: Node::root(&[]),
            absolute: BTreeMap::new(),
            patterns: BTreeMap::new(),
            outlines: Outlines::default(),
        }
    }

    pub fn select(&mut self, root: Node<'a>, segments: &[Segment<'_>]) -> Result<Matches<'a>, Reply> {
        if !std::ptr::eq(self.root.text, root.text) {
            (self.root, self.outlines) = (root, Outlines::default());
        }
        self.absolute.clear();
        self.follow(root, segments)
    }

    fn follow(&mut self, from: Node<'a>, segments: &[Segment<'_>]) -> Result<Matches<'a>, Reply> {
        let mut nodes: Matches<'a> = smallvec![from];
        for segment in segments {
            for node in std::mem::take(&mut nodes) {
                if segment.descends {
                    self.descend(node, segment, &mut nodes)?;
                } else {
                    self.apply(node, segment, &mut nodes)?;
                }
            }
            if nodes.is_empty() {
                break;
            }
        }
        Ok(nodes)
    }

    /// This uses no recursion, because every nested filter may start another descent.
    fn descend(&mut self, from: Node<'a>, segment: &Segment<'_>, found: &mut Matches<'a>) -> Result<(), Reply> {
        let (mut open, mut next) = (Vec::new(), Some(from).filter(Node::is_container));
        loop {
            if let Some(node) = next {
                self.apply(node, segment, found)?;
                open.push(node.children(self.budget)?);
            } else {
                open.pop();
            }
            let Some(children) = open.last_mut() else { return Ok(()) };
            next = children.find(Node::is_container);
        }
    }

    fn apply(&mut self, node: Node<'a>, segment: &Segment<'_>, found: &mut Matches<'a>) -> Result<(), Reply> {
        let budget = self.budget;
        for selector in &segment.selectors {
            let outline = self.outlines.visit(node, budget)?;
            match (selector, node.kind(), outline.as_deref()) {
                (Selector::Name(name), Type::Object, Some(outline)) => self.add(outline.named(name, budget)?, found)?,
                (Selector::Name(name), Type::Object, None) => {
                    self.add(node.find(budget, |member| inside(member.name) == &name[..])?, found)?;
                }
                (Selector::Index(index), Type::Array, outline) => {
                    let index = if *index < 0 { index + self.length(node, outline)? } else { *index };
                    let mut indexes = 0..;
                    let element = match outline {
                        Some(outline) => usize::try_from(index).ok().and_then(|index| outline.get(index)),
                        None => node.find(budget, |_| indexes.next() == Some(index))?,
                    };
                    self.add(element, found)?;
                }
                (Selector::Slice { start, end, step }, Type::Array, outline) if *step != 0 => {
                    self.slice((node, outline), (*start, *end, *step), found)?;
                }
                (Selector::Wildcard, ..) => self.add(node.children(budget)?, found)?,
                (Selector::Filter(filter), _, Some(outline)) => {
                    self.filter(filter, (0..).map_while(|index| outline.get(index)), found)?;
                }
                (Selector::Filter(filter), _, None) => {
                    // Unlike the RFC, RedisJSON tests a scalar itself.
                    self.filter(filter, node.children(budget)?.chain((!node.is_container()).then_some(node)), found)?;
                }
                _ => budget.spend(VALUE_STEPS)?,
            }
        }
        Ok(())
    }

    fn length(&self, array: Node<'a>, outline: Option<&Outline<'a>>) -> Result<i64, Reply> {
        Ok(if let Some(outline) = outline { outline.len() } else { array.children(self.budget)?.count() } as i64)
    }

    fn filter(
        &mut self,
        filter: &Filter<'_>,
        candidates: impl Iterator<Item = Node<'a>>,
        found: &mut Matches<'a>,
    ) -> Result<(), Reply> {
        for candidate in candidates {
            self.budget.spend(candidate.name.len())?;
            if self.test(filter, candidate)? {
                self.add([candidate], found)?;
            }
        }
        Ok(())
    }

    fn add(&self, nodes: impl IntoIterator<Item = Node<'a>>, found: &mut Matches<'a>) -> Result<(), Reply> {
        for node in nodes {
            self.budget.spend(VALUE_STEPS)?;
            if found.len() == found.capacity() {
                self.budget.reserve(found.len() * size_of::<Node>())?;
            }
            found.push(node);
        }
        Ok(())
    }

    fn slice(
        &self,
        (array, outline): (Node<'a>, Option<&Outline<'a>>),
        (start, end, step): (Option<i64>, Option<i64>, i64),
        found: &mut Matches<'a>,
    ) -> Result<(), Reply> {
        let length = self.length(array, outline)?;
        let resolve = |index: i64| if index < 0 { index + length } else { index };
        let (first, range) = if step > 0 {
            let first = start.map_or(0, resolve).max(0);
            (first, first..end.map_or(length, resolve))
        } else {
            let first = start.map_or(length, resolve).min(length - 1);
            (first, end.map_or(-1, resolve).saturating_add(1)..first + 1)
        };
        let is_wanted = |index: i64| range.contains(&index) && (index - first) % step == 0;
        let before = found.len();
        if let Some(outline) = outline {
            let indexes = range.start.max(0)..range.end.min(length);
            self.budget.spend(indexes.size_hint().0)?;
            self.add(indexes.filter(|index| is_wanted(*index)).filter_map(|index| outline.get(index as usize)), found)?;
        } else {
            let elements = array.children(self.budget)?.zip(0..range.end);
            self.add(elements.filter_map(|(element, index)| is_wanted(index).then_some(element)), found)?;
        }
        if step < 0 {
            found[before..].reverse();
        }
        Ok(())
    }

    fn test(&mut self, filter: &Filter<'_>, candidate: Node<'a>) -> Result<bool, Reply> {
        self.budget.spend(2 * VALUE_STEPS)?;
        match filter {
            Filter::Any(parts) | Filter::All(parts) => {
                let decisive = matches!(filter, Filter::Any(_));
                for part in parts {
                    if self.test(part, candidate)? == decisive {
                        return Ok(decisive);
                    }
                }
                Ok(!decisive)
            }
            Filter::Not(inner) => Ok(!self.test(inner, candidate)?),
            Filter::Exists(operand) => Ok(self.evaluate(operand, candidate)?.0 > 0),
            Filter::Compare(left, operator, right) => {
                match (self.evaluate(left, candidate)?, self.evaluate(right, candidate)?) {
                    ((1, left), (1, right)) => self.compare(Node::root(left), *operator, Node::root(right)),
                    _ => Ok(*operator == Operator::NotEqual),
                }
            }
        }
    }

    /// The number of values that an operand has, and the text of the first.
    fn evaluate<'b>(&mut self, operand: &'b Operand<'_>, candidate: Node<'a>) -> Result<(usize, &'b [u8]), Reply>
    where
        'a: 'b,
    {
        let summary = |nodes: &Matches<'a>| (nodes.len(), nodes.first().map(|node| node.text).unwrap_or_default());
        Ok(match operand {
            Operand::Literal(text) => (1, &text[..]),
            Operand::Relative(segments) => summary(&self.follow(candidate, segments)?),
            Operand::Absolute(offset, segments) => {
                if !self.absolute.contains_key(offset) {
                    let nodes = self.follow(self.root, segments)?;
                    self.absolute.insert(*offset, nodes);
                }
                summary(&self.absolute[offset])
            }
        })
    }

    fn compare(&mut self, left: Node<'_>, operator: Operator, right: Node<'_>) -> Result<bool, Reply> {
        if left.kind() != right.kind() {
            return Ok(operator == Operator::NotEqual);
        }
        if !left.is_container() {
            self.budget.spend(left.text.len() + right.text.len())?;
        }
        let is_equal = || match order(left, right) {
            Some(order) => Ok(order.is_eq()),
            None => left.equals(&right, self.budget),
        };
        Ok(match operator {
            Operator::Equal => is_equal()?,
            Operator::NotEqual => !is_equal()?,
            Operator::Less => order(left, right).is_some_and(Ordering::is_lt),
            Operator::LessOrEqual => order(left, right).is_some_and(Ordering::is_le),
            Operator::Greater => order(left, right).is_some_and(Ordering::is_gt),
            Operator::GreaterOrEqual => order(left, right).is_some_and(Ordering::is_ge),
            Operator::Matches => left.kind() == Type::String && self.is_match(left.text, right.text)?,
        })
    }

    fn is_match(&mut self, string: &[u8], pattern: &[u8]) -> Result<bool, Reply> {
        if !self.patterns.contains_key(pattern) {
            let compiled = Pattern::compile(&String::from_utf8_lossy(&unquote(pattern)), self.budget)?;
            self.patterns.insert(pattern.to_vec(), compiled);
        }
        let compiled = self.patterns.get_mut(pattern).and_then(Option::as_mut);
        compiled.map_or(Ok(false), |pattern| pattern.is_match(&unquote(string), self.budget))
    }
}

/// Orders two values of the same type. Arrays and objects have no order.
fn order(left: Node<'_>, right: Node<'_>) -> Option<Ordering> {
    let integer = |text: &[u8]| str::from_utf8(text).ok()?.parse::<i128>().ok();
    match left.kind() {
        Type::Null | Type::Boolean => Some(left.text.cmp(right.text)),
        Type::String => Some(unquote(left.text).cmp(&unquote(right.text))),
        Type::Number => match integer(left.text).zip(integer(right.text)) {
            Some((left, right)) => Some(left.cmp(&right)),
            None => left.number().as_float().partial_cmp(&right.number().as_float()),
        },
        Type::Array | Type::Object => None,
    }
}

/// A smaller container is scanned on every visit.
const OUTLINED_BYTES_MIN: usize = 1024;

/// How often a container is scanned before it gets an outline. Most commands visit it once, and stop early.
const SCANS_MAX: u8 = 2;

/// The steps for comparing the name of one member.
const NAME_STEPS: usize = 2;

/// Where the children of a large array or object start, so that many paths do not each scan the document.
struct Outline<'a> {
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

    fn len(&self) -> usize {
        self.starts.len() - 1
    }

    fn get(&self, index: usize) -> Option<Node<'a>> {
        let [start, next] = *self.starts.get(index..)?.first_chunk()?;
        self.parent.child(start as usize, |_| next as usize - 1)
    }

    /// The member of an object whose name has this text between its quotes.
    fn named(&self, name: &[u8], budget: &Budget<'_>) -> Result<Option<Node<'a>>, Reply> {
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
struct Outlines<'a>(BTreeMap<usize, (u8, Option<Rc<Outline<'a>>>)>);

impl<'a> Outlines<'a> {
    /// Counts a visit. Returns `None` if the caller should scan the value.
    fn visit(&mut self, node: Node<'a>, budget: &Budget<'_>) -> Result<Option<Rc<Outline<'a>>>, Reply> {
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
