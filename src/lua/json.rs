//! The `cjson` library.

mod settings;
mod encode;
mod decode;

use super::native::{Call, one, register, set, string};
use super::state::State;
use mlua::{LightUserData, Lua, MultiValue, Result, Table, Value};
use settings::Settings;
use std::cell::Cell;
use std::rc::Rc;

/// The settings of one `cjson` table, which all of its functions share.
pub type SharedSettings = Rc<Cell<Settings>>;

type Function = fn(&Call, &mut Settings) -> Result<MultiValue>;

const FUNCTIONS: [(&str, Function); 11] = [
    ("encode", |call, settings| one(encode::encode(call, only_argument(call)?, settings)?)),
    ("decode", |call, settings| {
        only_argument(call)?;
        one(decode::decode(call.lua, call.state, &call.text(1)?.as_bytes(), settings)?)
    }),
    ("new", |call, _| one(Value::Table(library(call.lua, call.state, &SharedSettings::default())?))),
    ("encode_sparse_array", settings::encode_sparse_array),
    ("encode_max_depth", settings::encode_max_depth),
    ("decode_max_depth", settings::decode_max_depth),
    ("encode_number_precision", settings::encode_number_precision),
    ("encode_keep_buffer", settings::encode_keep_buffer),
    ("encode_invalid_numbers", settings::encode_invalid_numbers),
    ("decode_invalid_numbers", settings::decode_invalid_numbers),
    ("decode_array_with_array_mt", settings::decode_array_with_array_mt),
];

pub fn library(lua: &Lua, state: &Rc<State>, shared: &SharedSettings) -> Result<Table> {
    let table = lua.create_table()?;
    for (name, function) in FUNCTIONS {
        let shared = Rc::clone(shared);
        let body = move |call: &Call| {
            let mut settings = shared.get();
            let results = function(call, &mut settings);
            shared.set(settings);
            results
        };
        register(lua, state, &table, name, Box::new(body))?;
    }
    set(&table, "null", Value::LightUserData(LightUserData(std::ptr::null_mut())))?;
    set(&table, "_NAME", string(lua, b"cjson")?)?;
    set(&table, "_VERSION", string(lua, b"2.1.0")?)?;
    Ok(table)
}

fn only_argument<'a>(call: &'a Call) -> Result<&'a Value> {
    match &call.arguments[..] {
        [value] => Ok(value),
        _ => Err(call.bad_argument(1, "expected 1 argument")),
    }
}
