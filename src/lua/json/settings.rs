//! The settings of `cjson`, and the functions that change and return them. A nil argument changes nothing.

use crate::lua::native::{Call, one, string};
use mlua::{MultiValue, Result, Value};

/// The deepest nesting that is encoded or decoded, whatever the settings allow. It protects the thread's stack.
pub const DEPTH_MAX: usize = 2000;

/// The field of a metatable that makes its table encode as an array, even if that table is empty.
pub const ARRAY_MARK: &str = "__is_cjson_array";

const INTEGER_MAX: usize = i32::MAX as usize;

/// The value of an option. Only `encode_invalid_numbers` can be `Null`.
#[derive(Clone, Copy, PartialEq)]
pub enum Switch {
    Off,
    On,
    Null,
}

/// The settings of one `cjson` table.
#[derive(Clone, Copy)]
pub struct Settings {
    /// Whether an excessively sparse array is encoded as an object instead of being refused.
    pub sparse_convert: Switch,
    /// An array is excessively sparse if its highest index exceeds both `sparse_safe` and this multiple of its size.
    pub sparse_ratio: usize,
    pub sparse_safe: usize,
    pub encode_depth: usize,
    pub decode_depth: usize,
    pub precision: usize,
    pub encode_invalid: Switch,
    pub decode_invalid: Switch,
    /// Whether decoded arrays get a metatable with the [`ARRAY_MARK`].
    pub marks_arrays: Switch,
    /// This has no effect, but scripts can read it back.
    keep_buffer: Switch,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            sparse_convert: Switch::Off,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth: 1000,
            decode_depth: 1000,
            precision: 14,
            encode_invalid: Switch::Off,
            decode_invalid: Switch::On,
            marks_arrays: Switch::Off,
            keep_buffer: Switch::On,
        }
    }
}

pub fn encode_sparse_array(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    Ok(MultiValue::from_vec(vec![
        switch(at_most(call, 3)?, &mut settings.sparse_convert, false)?,
        integer(call, 2, &mut settings.sparse_ratio, (0, INTEGER_MAX))?,
        integer(call, 3, &mut settings.sparse_safe, (0, INTEGER_MAX))?,
    ]))
}

pub fn encode_max_depth(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    one(integer(at_most(call, 1)?, 1, &mut settings.encode_depth, (1, INTEGER_MAX))?)
}

pub fn decode_max_depth(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    one(integer(at_most(call, 1)?, 1, &mut settings.decode_depth, (1, INTEGER_MAX))?)
}

pub fn encode_number_precision(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    one(integer(at_most(call, 1)?, 1, &mut settings.precision, (1, 14))?)
}

pub fn encode_keep_buffer(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    one(switch(at_most(call, 1)?, &mut settings.keep_buffer, false)?)
}

pub fn encode_invalid_numbers(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    one(switch(at_most(call, 1)?, &mut settings.encode_invalid, true)?)
}

pub fn decode_invalid_numbers(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    one(switch(at_most(call, 1)?, &mut settings.decode_invalid, false)?)
}

pub fn decode_array_with_array_mt(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    one(switch(at_most(call, 1)?, &mut settings.marks_arrays, false)?)
}

fn at_most<'a>(call: &'a Call<'a>, count: usize) -> Result<&'a Call<'a>> {
    if call.arguments.len() > count { Err(call.bad_argument(count + 1, "found too many arguments")) } else { Ok(call) }
}

fn integer(call: &Call, at: usize, setting: &mut usize, (low, high): (usize, usize)) -> Result<Value> {
    let value =
        usize::try_from(call.integer_or(at, *setting as i64)?).ok().filter(|value| (low..=high).contains(value));
    *setting = value.ok_or_else(|| call.bad_argument(1, &format!("expected integer between {low} and {high}")))?;
    Ok(Value::Integer(*setting as i64))
}

fn switch(call: &Call, setting: &mut Switch, allows_null: bool) -> Result<Value> {
    *setting = match call.value(1) {
        Value::Nil => *setting,
        Value::Boolean(true) => Switch::On,
        Value::Boolean(false) => Switch::Off,
        _ => match call.text(1)?.to_string_lossy().as_str() {
            "on" => Switch::On,
            "off" => Switch::Off,
            "null" if allows_null => Switch::Null,
            other => return Err(call.bad_argument(1, &format!("invalid option '{other}'"))),
        },
    };
    if *setting == Switch::Null { string(call.lua, b"null") } else { Ok(Value::Boolean(*setting == Switch::On)) }
}
