//! `cjson.encode`

use super::settings::{ARRAY_MARK, DEPTH_MAX, Settings, Switch};
use crate::lua::native::{Call, for_each, get, string, type_name};
use crate::lua::number;
use crate::lua::state::State;
use mlua::{Error, Result, Table, Value};

/// Encodes a value as a Lua string.
pub fn encode(call: &Call, value: &Value, settings: &Settings) -> Result<Value> {
    let mut encoder = Encoder { state: call.state, settings, out: Vec::new() };
    encoder.value(value, 0)?;
    string(call.lua, &encoder.out)
}

struct Encoder<'a> {
    state: &'a State,
    settings: &'a Settings,
    out: Vec<u8>,
}

fn refuse(kind: &str, reason: &str) -> Error {
    Error::RuntimeError(format!("Cannot serialise {kind}: {reason}"))
}

impl Encoder<'_> {
    fn put(&mut self, text: &str) {
        self.out.extend_from_slice(text.as_bytes());
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Nil | Value::LightUserData(_) => self.put("null"),
            Value::Boolean(truth) => self.put(if *truth { "true" } else { "false" }),
            Value::Integer(number) if number.unsigned_abs() < 10_u64.pow(self.settings.precision as u32) => {
                self.put(itoa::Buffer::new().format(*number));
            }
            Value::Integer(number) => self.number(*number as f64)?,
            Value::Number(number) => self.number(*number)?,
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(table) => self.table(table, depth + 1)?,
            other => return Err(refuse(type_name(other), "type not supported")),
        }
        self.state.check_size(self.out.len())
    }

    fn number(&mut self, number: f64) -> Result<()> {
        match self.settings.encode_invalid {
            Switch::Off if !number.is_finite() => return Err(refuse("number", "must not be NaN or Inf")),
            Switch::Null if !number.is_finite() => self.put("null"),
            _ => self.put(&number::format(number, self.settings.precision)),
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.out.push(b'"');
        for &byte in text {
            match byte {
                b'"' | b'\\' | b'/' => self.out.extend_from_slice(&[b'\\', byte]),
                0x08 => self.put("\\b"),
                b'\t' => self.put("\\t"),
                b'\n' => self.put("\\n"),
                0x0c => self.put("\\f"),
                b'\r' => self.put("\\r"),
                ..0x20 | 0x7f => {
                    self.put(&format!("\\u{byte:04x}"));
                    self.state.check_size(self.out.len())?;
                }
                _ => self.out.push(byte),
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.state.check_stack()?;
        if depth > self.settings.encode_depth.min(DEPTH_MAX) {
            return Err(Error::RuntimeError(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        if let Some(length) = self.array_length(table)? {
            self.put("[");
            for index in 1..=length {
                self.put(if index == 1 { "" } else { "," });
                self.value(&table.raw_get(index)?, depth)?;
            }
            self.put("]");
            return Ok(());
        }
        self.put("{");
        let mut separator = "";
        for_each(table, &mut |key, value| {
            self.put(std::mem::replace(&mut separator, ","));
            let quote = match key {
                Value::String(_) => "",
                Value::Integer(_) | Value::Number(_) => "\"",
                _ => return Err(refuse(type_name(&key), "table key must be a number or string")),
            };
            self.put(quote);
            self.value(&key, depth)?;
            self.put(quote);
            self.put(":");
            self.value(&value, depth)
        })?;
        self.put("}");
        Ok(())
    }

    /// The highest index, or `None` if the table is encoded as an object, as an unmarked empty table is.
    fn array_length(&self, table: &Table) -> Result<Option<usize>> {
        if let Some(metatable) = table.metatable()
            && !matches!(get(&metatable, ARRAY_MARK)?, Value::Nil | Value::Boolean(false))
        {
            return Ok(Some(table.raw_len()));
        }
        let (mut count, mut highest) = (0, 0);
        for entry in table.pairs::<Value, Value>() {
            let (Value::Integer(index @ 1..), _) = entry? else { return Ok(None) };
            count += 1;
            highest = highest.max(index as usize);
        }
        let Settings { sparse_convert, sparse_ratio, sparse_safe, .. } = *self.settings;
        let is_sparse = sparse_ratio > 0 && highest > sparse_safe.max(count * sparse_ratio);
        if is_sparse && sparse_convert == Switch::Off {
            return Err(refuse("table", "excessively sparse array"));
        }
        Ok((count > 0 && !is_sparse).then_some(highest))
    }
}
