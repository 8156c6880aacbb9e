//! The `cmsgpack` library. Like Redis's, it does not support MessagePack's binary and extension types.

use super::native::{self, Call, VALUES_MAX, for_each, one, set, string};
use super::number;
use super::state::State;
use mlua::{Error, Lua, MultiValue, Result, Table, Value};
use std::rc::Rc;

/// Tables that are nested deeper are packed as nil, which also ends cycles.
const PACK_DEPTH_MAX: usize = 16;
const UNPACK_DEPTH_MAX: usize = 1000;

pub fn library(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    let table = native::library(
        lua,
        state,
        &[
            ("pack", pack),
            ("unpack", |call| unpack(call, 0, 0)),
            ("unpack_one", |call| unpack(call, 1, call.integer_or(2, 0)?)),
            ("unpack_limit", |call| unpack(call, call.integer(2)?, call.integer_or(3, 0)?)),
        ],
    )?;
    set(&table, "_NAME", string(lua, b"cmsgpack")?)?;
    set(&table, "_VERSION", string(lua, b"lua-cmsgpack 0.4.0")?)?;
    Ok(table)
}

fn pack(call: &Call) -> Result<MultiValue> {
    if call.arguments.is_empty() {
        return Err(call.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut packer = Packer { state: call.state, out: Vec::new() };
    call.arguments.iter().try_for_each(|value| packer.value(value, 0))?;
    one(string(call.lua, &packer.out)?)
}

struct Packer<'a> {
    state: &'a State,
    out: Vec<u8>,
}

impl Packer<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Boolean(truth) => self.out.push(0xc2 + u8::from(*truth)),
            Value::Integer(number) => self.integer(*number),
            Value::Number(number) if *number == 0.0 => self.integer(0),
            Value::Number(number) if f64::from(*number as f32) == *number => {
                self.put(0xca, (*number as f32).to_bits().into(), 4);
            }
            Value::Number(number) => self.put(0xcb, number.to_bits(), 8),
            Value::String(text) => {
                let text = text.as_bytes();
                match text.len() {
                    length @ ..32 => self.out.push(0xa0 | length as u8),
                    length @ ..256 => self.put(0xd9, length as u64, 1),
                    length => self.long_header(0xda, length),
                }
                self.out.extend_from_slice(&text);
            }
            Value::Table(table) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1)?,
            _ => self.out.push(0xc0),
        }
        self.state.check_size(self.out.len())
    }

    /// Writes a marker and the low bytes of a number.
    fn put(&mut self, marker: u8, bits: u64, bytes: usize) {
        self.out.push(marker);
        self.out.extend_from_slice(&bits.to_be_bytes()[8 - bytes..]);
    }

    /// Writes a 16-bit length with `marker`, or a 32-bit length with `marker + 1`.
    fn long_header(&mut self, marker: u8, length: usize) {
        if length <= 0xffff { self.put(marker, length as u64, 2) } else { self.put(marker + 1, length as u64, 4) }
    }

    fn integer(&mut self, number: i64) {
        let (marker, bytes) = match number {
            -32..=0x7f => return self.out.push(number as u8),
            0x80..=0xff => (0xcc, 1),
            0x100..=0xffff => (0xcd, 2),
            0x1_0000..=0xffff_ffff => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
            -0x80..-32 => (0xd0, 1),
            -0x8000..-0x80 => (0xd1, 2),
            -0x8000_0000..-0x8000 => (0xd2, 4),
            _ => (0xd3, 8),
        };
        self.put(marker, number as u64, bytes);
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let (mut count, mut highest) = (0, 0);
        for_each(table, &mut |key, _| {
            count += 1;
            highest = highest.max(if let Value::Integer(index @ 1..) = key { index as usize } else { usize::MAX });
            Ok(())
        })?;
        let is_array = highest == count;
        let (short_marker, long_marker) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
        if count < 16 {
            self.out.push(short_marker | count as u8);
        } else {
            self.long_header(long_marker, count);
        }
        if is_array {
            return (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth));
        }
        for_each(table, &mut |key, value| self.value(&key, depth).and_then(|()| self.value(&value, depth)))
    }
}

/// Unpacks everything if both numbers are 0. Otherwise the results start with the next offset, or -1 at the end.
fn unpack(call: &Call, limit: i64, offset: i64) -> Result<MultiValue> {
    let input = call.text(1)?.as_bytes();
    let length = input.len();
    if offset < 0 || limit < 0 {
        // Redis reports the input's length as the limit.
        let problem = format!("Invalid request to unpack with offset of {offset} and limit of {length}.");
        return Err(Error::RuntimeError(problem));
    }
    let Some(rest) = input.get(offset as usize..) else {
        return Err(Error::RuntimeError(format!("Start offset {offset} greater than input length {length}.")));
    };
    let wants_all = limit == 0 && offset == 0;
    let (mut unpacker, mut values) = (Unpacker { lua: call.lua, state: call.state, rest }, MultiValue::new());
    while !unpacker.rest.is_empty() && (wants_all || values.len() < limit as usize) {
        if values.len() + 1 == VALUES_MAX {
            let advice = "too many return values at once; use unpack_one or unpack_limit instead.";
            return Err(Error::RuntimeError(format!("stack overflow ({advice})")));
        }
        values.push_back(unpacker.value(0)?);
    }
    if !wants_all {
        let next = if unpacker.rest.is_empty() { -1 } else { (length - unpacker.rest.len()) as i64 };
        values.push_front(Value::Integer(next));
    }
    Ok(values)
}

struct Unpacker<'a> {
    lua: &'a Lua,
    state: &'a State,
    rest: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..bytes).ok_or_else(|| Error::runtime("Missing bytes in input."))
    }

    fn unsigned(&mut self, bytes: usize) -> Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |bits, &byte| bits << 8 | u64::from(byte)))
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        let marker = self.take(1)?[0];
        let length = match marker {
            0x80..=0x9f => u64::from(marker & 0x0f),
            0xa0..=0xbf => u64::from(marker & 0x1f),
            0xd9 => self.unsigned(1)?,
            0xda | 0xdc | 0xde => self.unsigned(2)?,
            0xdb | 0xdd | 0xdf => self.unsigned(4)?,
            _ => return self.scalar(marker),
        };
        if matches!(marker, 0xa0..=0xbf | 0xd9..=0xdb) {
            return string(self.lua, self.take(length as usize)?);
        }
        self.state.check_stack()?;
        if depth == UNPACK_DEPTH_MAX {
            return Err(Error::runtime("Too many nested data structures in input."));
        }
        // The length is untrusted, so the table grows only as elements arrive.
        let table = self.lua.create_table()?;
        let is_array = matches!(marker, 0x90..=0x9f | 0xdc | 0xdd);
        for index in 1..=length {
            let key = if is_array { Value::Integer(index as i64) } else { self.value(depth + 1)? };
            let value = self.value(depth + 1)?;
            if key.is_nil() || number::of(&key).is_some_and(f64::is_nan) {
                // In Redis these two come from Lua's core, so they have no position.
                return Err(Error::external(if key.is_nil() { "table index is nil" } else { "table index is NaN" }));
            }
            table.raw_set(key, value)?;
        }
        Ok(Value::Table(table))
    }

    fn scalar(&mut self, marker: u8) -> Result<Value> {
        Ok(match marker {
            ..=0x7f | 0xe0.. => Value::Integer((marker as i8).into()),
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(marker == 0xc3),
            0xca => Value::Number(f32::from_bits(self.unsigned(4)? as u32).into()),
            0xcb => Value::Number(f64::from_bits(self.unsigned(8)?)),
            // As in Redis, an unsigned number of 2^63 or more becomes negative.
            0xcc..=0xcf => Value::Integer(self.unsigned(1 << (marker - 0xcc))? as i64),
            0xd0..=0xd3 => {
                let bytes = 1 << (marker - 0xd0);
                let unused = 64 - 8 * bytes;
                Value::Integer((self.unsigned(bytes)? << unused) as i64 >> unused)
            }
            _ => return Err(Error::runtime("Bad data format in input.")),
        })
    }
}
