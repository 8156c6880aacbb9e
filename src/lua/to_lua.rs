//! Converts the reply of a command to a Lua value, for the protocol that the script chose with `redis.setresp`.

use super::failure::error_table;
use super::native::{set, string};
use crate::resp::decode::decode;
use crate::resp::encode::double;
use crate::resp::reply::Reply;
use mlua::{Error, Lua, Result, Value};

pub fn convert(lua: &Lua, reply: &Reply, resp3: bool) -> Result<Value> {
    let status = |text: &str| tagged(lua, "ok", string(lua, text.as_bytes())?);
    match reply {
        Reply::Ok => status("OK"),
        Reply::Simple(text) => status(text),
        Reply::Status(text) => status(text),
        Reply::Error(line) => error_table(lua, line.as_bytes(), true),
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(bytes) => string(lua, bytes),
        Reply::Null | Reply::NullArray => Ok(if resp3 { Value::Nil } else { Value::Boolean(false) }),
        Reply::Boolean(truth) => Ok(if resp3 { Value::Boolean(*truth) } else { Value::Integer((*truth).into()) }),
        Reply::Double(number) if resp3 => tagged(lua, "double", Value::Number(*number)),
        Reply::Double(number) => string(lua, double(*number).as_bytes()),
        Reply::BigNumber(digits) if resp3 => tagged(lua, "big_number", string(lua, digits.as_bytes())?),
        Reply::Verbatim(text) if resp3 => {
            let table = lua.create_table()?;
            set(&table, "string", string(lua, text.as_bytes())?)?;
            set(&table, "format", string(lua, b"txt")?)?;
            tagged(lua, "verbatim_string", Value::Table(table))
        }
        Reply::BigNumber(text) | Reply::Verbatim(text) => string(lua, text.as_bytes()),
        Reply::Set(items) if resp3 => {
            tagged(lua, "set", map(lua, &mut items.iter().map(|item| (item, &Reply::Boolean(true))))?)
        }
        Reply::Map(pairs) if resp3 => tagged(lua, "map", map(lua, &mut pairs.iter().map(|(key, value)| (key, value)))?),
        Reply::Map(pairs) => list(lua, &mut pairs.iter().flat_map(|(key, value)| [key, value]), resp3),
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) | Reply::Several(items) => {
            list(lua, &mut items.iter(), resp3)
        }
        Reply::Attributed(_, reply) => convert(lua, reply, resp3),
        Reply::Encoded(bytes) => convert(lua, &decode(bytes).ok_or_else(unreadable)?, resp3),
        _ => Err(unreadable()),
    }
}

fn unreadable() -> Error {
    Error::runtime("the reply of this command cannot be converted for a script")
}

/// Creates a table with one field, which is how Lua represents the reply types that it lacks.
pub fn tagged(lua: &Lua, tag: &str, value: Value) -> Result<Value> {
    let table = lua.create_table()?;
    set(&table, tag, value)?;
    Ok(Value::Table(table))
}

fn list(lua: &Lua, items: &mut dyn Iterator<Item = &Reply>, resp3: bool) -> Result<Value> {
    let table = lua.create_table_with_capacity(items.size_hint().0, 0)?;
    for (at, item) in items.enumerate() {
        table.raw_seti(at + 1, convert(lua, item, resp3)?)?;
    }
    Ok(Value::Table(table))
}

fn map(lua: &Lua, pairs: &mut dyn Iterator<Item = (&Reply, &Reply)>) -> Result<Value> {
    let table = lua.create_table()?;
    for (key, value) in pairs {
        table.raw_set(convert(lua, key, true)?, convert(lua, value, true)?)?;
    }
    Ok(Value::Table(table))
}
