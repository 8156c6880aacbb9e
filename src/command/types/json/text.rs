//! Reads the values in normalized JSON text without decoding it.
//!
//! The text is not validated again. On invalid text the results are arbitrary, but nothing panics or loops forever.

use super::limits::{Budget, DEPTH_MAX, VALUE_STEPS};
use crate::resp::reply::Reply;
use indexmap::IndexMap;
use std::borrow::Cow;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

#[derive(Clone, Copy, Debug)]
pub enum Number {
    Integer(i64),
    Float(f64),
}

impl Number {
    pub fn as_float(self) -> f64 {
        match self {
            Number::Integer(integer) => integer as f64,
            Number::Float(float) => float,
        }
    }

    /// Appends the number's normalized text. It must be finite.
    pub fn write(self, out: &mut Vec<u8>) {
        match self {
            Number::Integer(integer) => out.extend_from_slice(itoa::Buffer::new().format(integer).as_bytes()),
            Number::Float(float) => {
                let start = out.len();
                serde_json::to_writer(&mut *out, &float).expect("writing to memory cannot fail");
                // RedisJSON writes a positive exponent without a sign.
                if let Some(sign) = out[start..].iter().position(|byte| *byte == b'+') {
                    out.remove(start + sign);
                }
            }
        }
    }

    pub fn reply(self) -> Reply {
        match self {
            Number::Integer(integer) => Reply::Integer(integer),
            Number::Float(float) => Reply::Double(float),
        }
    }
}

/// One value of a document.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    pub text: &'a [u8],
    /// The quoted name of an object's member, and otherwise empty.
    pub name: &'a [u8],
    /// The offset of `text` in the document.
    pub start: usize,
    /// The number of arrays and objects around the value.
    pub depth: usize,
}

/// An object's members by their quoted names, in order.
pub type Members<'a> = IndexMap<&'a [u8], Node<'a>>;

impl<'a> Node<'a> {
    pub fn root(text: &'a [u8]) -> Node<'a> {
        Node { text, name: &[], start: 0, depth: 0 }
    }

    pub fn kind(&self) -> Type {
        match self.text.first() {
            Some(b'{') => Type::Object,
            Some(b'[') => Type::Array,
            Some(b'"') => Type::String,
            Some(b't' | b'f') => Type::Boolean,
            Some(b'n') | None => Type::Null,
            Some(_) => Type::Number,
        }
    }

    pub fn type_name(&self) -> &'static str {
        match self.kind() {
            Type::Null => "null",
            Type::Boolean => "boolean",
            Type::Number if matches!(self.number(), Number::Integer(_)) => "integer",
            Type::Number => "number",
            Type::String => "string",
            Type::Array => "array",
            Type::Object => "object",
        }
    }

    pub fn is_container(&self) -> bool {
        matches!(self.kind(), Type::Array | Type::Object)
    }

    pub fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// The value's range in the document, including its name if it has one.
    pub fn entry(&self) -> Range<usize> {
        self.start - self.name.len() - usize::from(!self.name.is_empty())..self.end()
    }

    pub fn number(&self) -> Number {
        let text = str::from_utf8(self.text).unwrap_or_default();
        text.parse().map_or_else(|_| Number::Float(text.parse().unwrap_or_default()), Number::Integer)
    }

    /// The elements of an array or the members of an object. The budget is charged for scanning all of them.
    pub fn children(&self, budget: &Budget<'_>) -> Result<Children<'a>, Reply> {
        budget.spend(VALUE_STEPS + if self.is_container() { self.text.len() } else { 0 })?;
        Ok(Children::of(*self))
    }

    /// The child whose entry is at this offset of the text. `end` finds the end of a value from its start.
    #[inline]
    pub fn child(&self, mut start: usize, end: impl FnOnce(usize) -> usize) -> Option<Node<'a>> {
        let (text, mut name): (_, &[u8]) = (self.text, &[]);
        if start + 1 >= text.len() {
            return None;
        }
        if text[0] == b'{' {
            name = &text[start..string_end(text, start)];
            start += name.len() + 1;
        }
        Some(Node { text: text.get(start..end(start))?, name, start: self.start + start, depth: self.depth + 1 })
    }

    /// The first child that is wanted. The budget is charged only for the text up to its end.
    pub fn find(
        &self,
        budget: &Budget<'_>,
        is_wanted: impl FnMut(&Node<'a>) -> bool,
    ) -> Result<Option<Node<'a>>, Reply> {
        let mut children = Children::of(*self);
        let found = children.find(is_wanted);
        budget.spend(VALUE_STEPS + children.at)?;
        Ok(found)
    }

    /// Indexes an object's members. A repeated name keeps its first position and its last value.
    pub fn members(&self, budget: &Budget<'_>) -> Result<Members<'a>, Reply> {
        let mut members = Members::new();
        for member in self.children(budget)? {
            budget.spend(2 * VALUE_STEPS)?;
            budget.reserve(2 * size_of::<Node>())?;
            members.insert(member.name, member);
        }
        Ok(members)
    }

    /// Whether two values are equal apart from the order of members. As in RedisJSON, 1 and 1.0 differ.
    pub fn equals(&self, other: &Node<'_>, budget: &Budget<'_>) -> Result<bool, Reply> {
        if self.text.len() != other.text.len() || self.kind() != other.kind() {
            return Ok(false);
        }
        budget.spend(self.text.len())?;
        let is_identical = self.text == other.text;
        if is_identical || !self.is_container() {
            return Ok(is_identical);
        }
        let members = (other.kind() == Type::Object).then(|| other.members(budget)).transpose()?;
        let mut elements = other.children(budget)?;
        for child in self.children(budget)? {
            match members.as_ref().map_or_else(|| elements.next(), |members| members.get(child.name).copied()) {
                Some(counterpart) if child.equals(&counterpart, budget)? => {}
                _ => return Ok(false),
            }
        }
        // The texts are equally long, so the other value has no further children.
        Ok(true)
    }
}

pub struct Children<'a> {
    parent: Node<'a>,
    /// The offset of the next child in the parent's text.
    at: usize,
}

impl<'a> Children<'a> {
    fn of(parent: Node<'a>) -> Children<'a> {
        let has_children = parent.is_container() && parent.depth < DEPTH_MAX;
        Children { parent, at: if has_children { 1 } else { parent.text.len() } }
    }
}

impl<'a> Iterator for Children<'a> {
    type Item = Node<'a>;

    #[inline]
    fn next(&mut self) -> Option<Node<'a>> {
        let parent = self.parent;
        parent.child(self.at, |start| {
            let end = value_end(parent.text, start);
            self.at = end + 1;
            end
        })
    }
}

/// The offset after the value that begins at `at`.
fn value_end(text: &[u8], mut at: usize) -> usize {
    let mut depth = 0_usize;
    while at < text.len() {
        match text[at] {
            b'"' => at = string_end(text, at) - 1,
            b'[' | b'{' => depth += 1,
            b',' | b']' | b'}' if depth == 0 => break,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
    at
}

/// The offset after the string whose opening quote is at `start`.
#[inline]
pub fn string_end(text: &[u8], start: usize) -> usize {
    let mut at = start + 1;
    while at < text.len() {
        match text[at] {
            b'"' => return at + 1,
            b'\\' => at += 2,
            // Most strings are too short to repay a vectorized search.
            _ if at - start < 12 => at += 1,
            _ => at = memchr::memchr2(b'"', b'\\', &text[at..]).map_or(text.len(), |distance| at + distance),
        }
    }
    text.len()
}

/// The text between a pair of quotes or brackets.
pub fn inside(text: &[u8]) -> &[u8] {
    if let [_, inside @ .., _] = text { inside } else { &[] }
}

/// Decodes a quoted string.
pub fn unquote(text: &[u8]) -> Cow<'_, [u8]> {
    match text.contains(&b'\\') {
        true => Cow::Owned(serde_json::from_slice::<String>(text).unwrap_or_default().into_bytes()),
        false => Cow::Borrowed(inside(text)),
    }
}

/// The normalized text of a string.
pub fn quote(string: &str) -> Vec<u8> {
    serde_json::to_vec(string).expect("writing to memory cannot fail")
}

/// Begins the next element or member of the container that is being written.
pub fn begin_entry(out: &mut Vec<u8>, quoted_name: &[u8]) {
    if !matches!(out.last(), None | Some(b'[' | b'{')) {
        out.push(b',');
    }
    if !quoted_name.is_empty() {
        out.extend_from_slice(quoted_name);
        out.push(b':');
    }
}
