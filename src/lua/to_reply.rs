//! Converts the result of a script to a reply. It ignores metatables, so no Lua code runs.

use super::failure::{error_line, line};
use super::native::{for_each, get, until_nul};
use super::number;
use super::state::{Halt, State};
use crate::resp::reply::Reply;
use bytes::Bytes;
use mlua::{Result, Table, Value};

/// The maximum nesting of a reply. Threads with ordinary stacks encode and drop replies recursively.
pub const DEPTH_MAX: usize = 256;

/// Converts a result, or halts the run if the reply would be too deep or too large.
pub fn convert(state: &State, value: &Value, resp3_client: bool) -> Result<Reply> {
    Converter { state, resp3_client, bytes: 0 }.value(value, 0)
}

struct Converter<'a> {
    state: &'a State,
    resp3_client: bool,
    /// The size of the reply so far. A small table that refers to the same value many times can make a huge reply.
    bytes: usize,
}

impl Converter<'_> {
    fn count(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > self.state.memory_bytes_max { Err(self.state.halt(Halt::ReplySize)) } else { Ok(()) }
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        self.count(size_of::<Reply>())?;
        Ok(match value {
            Value::String(text) => Reply::Bulk(self.copy(&text.as_bytes())?),
            Value::Boolean(truth) if self.state.resp3.get() => Reply::Boolean(*truth),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Integer(number) => Reply::Integer(*number),
            Value::Number(number) => Reply::Integer(number::truncate(*number)),
            Value::Table(_) if depth == DEPTH_MAX => return Err(self.state.halt(Halt::ReplyDepth)),
            Value::Table(table) => match self.scalar(table)? {
                Some(reply) => reply,
                None => self.collection(table, depth + 1)?,
            },
            _ => Reply::Null,
        })
    }

    fn copy(&mut self, bytes: &[u8]) -> Result<Bytes> {
        self.count(bytes.len())?;
        Ok(Bytes::copy_from_slice(bytes))
    }

    fn text(&mut self, text: String) -> Result<String> {
        self.count(text.len())?;
        Ok(text)
    }

    /// Converts a table that stands for a single value, such as `{ok = "…"}`.
    fn scalar(&mut self, table: &Table) -> Result<Option<Reply>> {
        if let Some(error) = error_line(table)? {
            return Ok(Some(Reply::Error(self.text(error)?)));
        }
        if let Value::String(status) = get(table, "ok")? {
            return Ok(Some(Reply::Status(self.text(line(&status.as_bytes()))?)));
        }
        if let Some(double) = number::of(&get(table, "double")?) {
            return Ok(Some(Reply::Double(double)));
        }
        if let Value::String(digits) = get(table, "big_number")? {
            return Ok(Some(Reply::BigNumber(self.text(line(&digits.as_bytes()))?)));
        }
        if let Value::Table(verbatim) = get(table, "verbatim_string")?
            && let (Value::String(format), Value::String(text)) = (get(&verbatim, "format")?, get(&verbatim, "string")?)
        {
            let text = self.copy(&text.as_bytes())?;
            return Ok(Some(self.verbatim(until_nul(&format.as_bytes()), text)));
        }
        Ok(None)
    }

    /// [`Reply::Verbatim`] holds only UTF-8 in the format `txt`, so anything else is encoded here.
    fn verbatim(&self, format: &[u8], text: Bytes) -> Reply {
        let format: [u8; 3] = std::array::from_fn(|at| format.get(at).copied().unwrap_or(b' '));
        match str::from_utf8(&text) {
            _ if !self.resp3_client => Reply::Bulk(text),
            Ok(text) if format == *b"txt" => Reply::Verbatim(text.to_owned()),
            _ => {
                let header = format!("={}\r\n", text.len() + 4);
                Reply::Encoded([header.as_bytes(), &format, b":", &text, b"\r\n"].concat().into())
            }
        }
    }

    fn collection(&mut self, table: &Table, depth: usize) -> Result<Reply> {
        self.state.check_stack()?;
        if let Value::Table(map) = get(table, "map")? {
            let mut pairs = Vec::new();
            for_each(&map, &mut |key, value| {
                pairs.push((self.value(&key, depth)?, self.value(&value, depth)?));
                Ok(())
            })?;
            return Ok(Reply::Map(pairs));
        }
        let mut items = Vec::new();
        if let Value::Table(set) = get(table, "set")? {
            for_each(&set, &mut |member, _| self.value(&member, depth).map(|member| items.push(member)))?;
            return Ok(Reply::Set(items));
        }
        loop {
            match table.raw_get(items.len() + 1)? {
                Value::Nil => return Ok(Reply::Array(items)),
                item => items.push(self.value(&item, depth)?),
            }
        }
    }
}
