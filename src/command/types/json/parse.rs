//! Validates JSON text and normalizes it. Normalized text has no whitespace and no repeated names, and spells each string
//! and number in one way, so they can be compared as bytes.
//!
//! The events of `serde_json` are written straight to the output, because a tree can be many times as large as its text.

use super::limits::{Budget, DEPTH_MAX, check_depth, check_size, steps_for};
use super::text::{Node, Number, begin_entry, quote};
use crate::domain::allowance::Allowance;
use crate::resp::reply::Reply;
use crate::runtime::offload;
use bytes::Bytes;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use std::fmt;
use xxhash_rust::xxh3::xxh3_64;

const STEPS_PER_BYTE: usize = 4;

/// A normalized value from a request.
pub struct Value {
    pub text: Vec<u8>,
    /// How deeply it nests arrays and objects.
    pub depth: usize,
}

/// Converts JSON text to the form in which a document is stored.
pub fn normalize(text: &[u8]) -> Result<Bytes, Reply> {
    let work = || parse(text, &Budget::new(steps_for(text.len()), &Allowance::default()));
    offload::run_if(offload::is_large(0, text.len()), work).map(|value| Bytes::from(value.text))
}

pub fn parse(text: &[u8], budget: &Budget<'_>) -> Result<Value, Reply> {
    check_size(text.len())?;
    budget.spend(text.len() * STEPS_PER_BYTE)?;
    budget.reserve(text.len())?;
    let out = Vec::with_capacity(text.len());
    let mut writer = Writer { out, depth: 0, deepest: 0, name_hashes: Vec::new(), budget, refusal: None };
    let mut parser = serde_json::Deserializer::from_slice(text);
    if let Err(error) = parser.deserialize_any(&mut writer).and_then(|()| parser.end()) {
        let line = format!("ERR {error}");
        // The parser has the same limit on depth, and reaches it first.
        if line.contains("recursion limit") {
            check_depth(DEPTH_MAX + 1)?;
        }
        return Err(writer.refusal.unwrap_or(Reply::Error(line)));
    }
    check_size(writer.out.len())?;
    Ok(Value { text: writer.out, depth: writer.deepest })
}

struct Writer<'a> {
    out: Vec<u8>,
    depth: usize,
    deepest: usize,
    /// The hashes of the names in all open objects.
    name_hashes: Vec<u64>,
    budget: &'a Budget<'a>,
    /// The error of a limit that stopped the parser.
    refusal: Option<Reply>,
}

impl Writer<'_> {
    fn write<E>(&mut self, text: &[u8]) -> Result<(), E> {
        self.out.extend_from_slice(text);
        Ok(())
    }

    fn open(&mut self, bracket: u8) {
        self.out.push(bracket);
        self.depth += 1;
        self.deepest = self.deepest.max(self.depth);
    }

    fn close(&mut self, bracket: u8) {
        self.out.pop_if(|last| *last == b',');
        self.out.push(bracket);
        self.depth -= 1;
    }

    fn refuse<E: Error>(&mut self, refusal: Reply) -> E {
        self.refusal = Some(refusal);
        E::custom("a limit was exceeded")
    }

    /// Rewrites the object that begins at `start` and ends the output.
    fn drop_repeated_names(&mut self, start: usize) -> Result<(), Reply> {
        let object = self.out.split_off(start);
        self.out.push(b'{');
        for member in Node::root(&object).members(self.budget)?.values() {
            begin_entry(&mut self.out, member.name);
            self.out.extend_from_slice(member.text);
        }
        self.write(b"}")
    }
}

impl<'de> DeserializeSeed<'de> for &mut Writer<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Writer<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.write(b"null")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.write(if value { "true" } else { "false" }.as_bytes())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.write(itoa::Buffer::new().format(value).as_bytes())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.write(itoa::Buffer::new().format(value).as_bytes())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        Number::Float(value).write(&mut self.out);
        // Only a number such as 1e15 grows when it is normalized.
        check_size(self.out.len()).map_err(|refusal| self.refuse(refusal))
    }

    /// The parser borrows exactly those strings that contain no escapes.
    fn visit_borrowed_str<E: Error>(self, value: &'de str) -> Result<(), E> {
        self.out.push(b'"');
        self.out.extend_from_slice(value.as_bytes());
        self.write(b"\"")
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.write(&quote(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        self.open(b'[');
        while elements.next_element_seed(&mut *self)?.is_some() {
            self.out.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let (start, outer_names) = (self.out.len(), self.name_hashes.len());
        self.open(b'{');
        let mut name_start = self.out.len();
        while members.next_key_seed(&mut *self)?.is_some() {
            self.name_hashes.push(xxh3_64(&self.out[name_start..]));
            self.out.push(b':');
            members.next_value_seed(&mut *self)?;
            self.out.push(b',');
            name_start = self.out.len();
        }
        self.close(b'}');
        let hashes = &mut self.name_hashes[outer_names..];
        hashes.sort_unstable();
        let are_distinct = hashes.is_sorted_by(|one, next| one < next);
        self.name_hashes.truncate(outer_names);
        if are_distinct { Ok(()) } else { self.drop_repeated_names(start).map_err(|refusal| self.refuse(refusal)) }
    }
}
