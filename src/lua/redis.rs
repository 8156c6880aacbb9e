//! The `redis` table of a script, which is also called `server`, as in Valkey.

use super::failure::{error_table, raise};
use super::native::{self, Call, one, set, string, until_nul};
use super::number;
use super::script::sha1_hex;
use super::state::State;
use crate::resp::decode::decode;
use crate::resp::encode::double;
use crate::resp::reply::Reply;
use crate::util::codec::small_bytes::in_size_class;
use bytes::Bytes;
use mlua::{Error, Lua, MultiValue, Result, Table, Value};
use std::borrow::Cow;
use std::rc::Rc;

const CONSTANTS: [(&str, i64); 11] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
    ("REDIS_VERSION_NUM", 0x08_08_00),
    ("VALKEY_VERSION_NUM", 0x07_02_04),
];

/// Longer messages of `redis.log` are truncated.
const LOG_BYTES_MAX: usize = 16 << 10;

const WRONG_ARGUMENTS: &[u8] = b"ERR wrong number or type of arguments";

pub fn library(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    let table = native::library(
        lua,
        state,
        &[
            ("call", |call| command(call, arguments(call)?, true)),
            ("pcall", |call| command(call, arguments(call)?, false)),
            ("error_reply", error_reply),
            ("status_reply", status_reply),
            ("sha1hex", sha1hex),
            ("log", log),
            ("setresp", setresp),
            ("set_repl", set_repl),
            ("acl_check_cmd", acl_check_cmd),
            ("replicate_commands", |_| one(Value::Boolean(true))),
            // These two behave as they do in Redis outside of a debugging session.
            ("breakpoint", |_| one(Value::Boolean(false))),
            ("debug", |_| Ok(MultiValue::new())),
        ],
    )?;
    for (name, value) in CONSTANTS {
        set(&table, name, Value::Integer(value))?;
    }
    for (name, text) in [("REDIS_VERSION", "8.8.0"), ("VALKEY_VERSION", "7.2.4"), ("SERVER_NAME", "dynamis")] {
        set(&table, name, string(lua, text.as_bytes())?)?;
    }
    Ok(table)
}

fn fail(line: &str) -> Error {
    raise(line, false)
}

/// The arguments of a command, or the error line if they are invalid.
type Arguments = std::result::Result<Vec<Bytes>, &'static str>;

fn arguments(call: &Call) -> Result<Arguments> {
    collect(call, call.arguments.len(), &|at| Ok(Cow::Borrowed(call.value(at))))
}

fn collect<'a>(call: &Call, count: usize, value_at: &dyn Fn(usize) -> Result<Cow<'a, Value>>) -> Result<Arguments> {
    if count == 0 {
        return Ok(Err("ERR Please specify at least one argument for this redis lib call"));
    }
    let (mut arguments, mut bytes) = (Vec::with_capacity(count), 0_usize);
    for at in 1..=count {
        let argument = match &*value_at(at)? {
            Value::String(text) => in_size_class(&text.as_bytes()),
            other => match number::of(other) {
                Some(number) => in_size_class(double(number).as_bytes()),
                None => return Ok(Err("ERR Lua redis lib command arguments must be strings or integers")),
            },
        };
        bytes += argument.len();
        call.state.check_size(bytes)?;
        arguments.push(argument);
    }
    Ok(Ok(arguments))
}

/// `redis.call` and `redis.pcall` for very many arguments. Takes a table of them, their count, and whether to raise
/// errors.
pub fn long_command(call: &Call) -> Result<MultiValue> {
    let [Value::Table(list), Value::Integer(count), Value::Boolean(raises)] = &call.arguments[..] else {
        return Err(call.bad_argument(1, "a table, a count and a boolean expected"));
    };
    command(call, collect(call, *count as usize, &|at| list.raw_get(at).map(Cow::Owned))?, *raises)
}

fn command(call: &Call, arguments: Arguments, raises: bool) -> Result<MultiValue> {
    match arguments {
        Ok(arguments) => match call.state.call(call.lua, arguments)? {
            Reply::Error(line) if raises => Err(raise(&line, true)),
            Reply::Encoded(bytes) if raises && bytes.starts_with(b"-") => {
                Err(raise(&String::from_utf8_lossy(&bytes[1..]), true))
            }
            reply => one(to_lua(call.lua, &reply, call.state.resp3.get())?),
        },
        Err(line) if raises => Err(fail(line)),
        Err(line) => one(error_table(call.lua, line.as_bytes(), false)?),
    }
}

fn acl_check_cmd(call: &Call) -> Result<MultiValue> {
    match call.state.may_run(call.lua, &arguments(call)?.map_err(fail)?)? {
        Reply::Error(line) => Err(fail(&line)),
        reply => one(Value::Boolean(reply == Reply::Boolean(true))),
    }
}

fn error_reply(call: &Call) -> Result<MultiValue> {
    let [Value::String(text)] = &call.arguments[..] else {
        return one(error_table(call.lua, WRONG_ARGUMENTS, false)?);
    };
    let text = text.as_bytes();
    one(error_table(call.lua, until_nul(text.strip_prefix(b"-").unwrap_or(&text)), false)?)
}

fn status_reply(call: &Call) -> Result<MultiValue> {
    match &call.arguments[..] {
        [text @ Value::String(_)] => one(tagged(call.lua, "ok", text.clone())?),
        _ => one(error_table(call.lua, WRONG_ARGUMENTS, false)?),
    }
}

fn sha1hex(call: &Call) -> Result<MultiValue> {
    if call.arguments.len() != 1 {
        return Err(fail("ERR wrong number of arguments"));
    }
    let sha = call.to_text(1)?.map_or_else(|| sha1_hex(b""), |text| sha1_hex(&text.as_bytes()));
    one(string(call.lua, &sha)?)
}

fn log(call: &Call) -> Result<MultiValue> {
    if call.arguments.len() < 2 {
        return Err(fail("ERR redis.log() requires two arguments or more."));
    }
    let level = call.to_number(1)?.ok_or_else(|| fail("ERR First argument must be a number (log level)."))?;
    let mut parts = Vec::new();
    for at in 2..=call.arguments.len() {
        if let Some(text) = call.to_text(at)? {
            parts.extend(text.as_bytes().iter().chain(b" ").take(LOG_BYTES_MAX - parts.len()));
        }
    }
    // Line endings are replaced, so that a script cannot forge other lines of the log.
    let text = String::from_utf8_lossy(parts.trim_ascii_end()).replace(char::is_control, " ");
    let level = number::truncate(level);
    if level >= 2 || tracing::enabled!(tracing::Level::DEBUG) {
        // The line would appear twice if the run were rolled back.
        call.state.stop_if_inline()?;
    }
    match level {
        0 => tracing::trace!("script: {text}"),
        1 => tracing::debug!("script: {text}"),
        2 => tracing::info!("script: {text}"),
        3 => tracing::warn!("script: {text}"),
        _ => return Err(fail("ERR Invalid debug level.")),
    }
    Ok(MultiValue::new())
}

/// The only argument as an integer. As in Redis, a value that is not a number counts as 0.
fn only_integer(call: &Call, wrong_count: &str) -> Result<i64> {
    if call.arguments.len() != 1 {
        return Err(fail(wrong_count));
    }
    Ok(call.to_number(1)?.map_or(0, number::truncate))
}

fn setresp(call: &Call) -> Result<MultiValue> {
    match only_integer(call, "ERR redis.setresp() requires one argument.")? {
        version @ (2 | 3) => call.state.resp3.set(version == 3),
        _ => return Err(fail("ERR RESP version must be 2 or 3.")),
    }
    Ok(MultiValue::new())
}

/// Only validates its argument: every write of a script is replicated.
fn set_repl(call: &Call) -> Result<MultiValue> {
    match only_integer(call, "ERR redis.set_repl() requires two arguments.")? {
        0..=3 => Ok(MultiValue::new()),
        _ => Err(fail("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")),
    }
}

/// Converts the reply of a command to a Lua value, for the protocol that the script chose with `redis.setresp`.
fn to_lua(lua: &Lua, reply: &Reply, resp3: bool) -> Result<Value> {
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
        Reply::Attributed(_, reply) => to_lua(lua, reply, resp3),
        Reply::Encoded(bytes) => to_lua(lua, &decode(bytes).ok_or_else(unreadable)?, resp3),
        _ => Err(unreadable()),
    }
}

fn unreadable() -> Error {
    Error::runtime("the reply of this command cannot be converted for a script")
}

/// Creates a table with one field, which is how Lua represents the reply types that it lacks.
fn tagged(lua: &Lua, tag: &str, value: Value) -> Result<Value> {
    let table = lua.create_table()?;
    set(&table, tag, value)?;
    Ok(Value::Table(table))
}

fn list(lua: &Lua, items: &mut dyn Iterator<Item = &Reply>, resp3: bool) -> Result<Value> {
    let table = lua.create_table_with_capacity(items.size_hint().0, 0)?;
    for (at, item) in items.enumerate() {
        table.raw_seti(at + 1, to_lua(lua, item, resp3)?)?;
    }
    Ok(Value::Table(table))
}

fn map(lua: &Lua, pairs: &mut dyn Iterator<Item = (&Reply, &Reply)>) -> Result<Value> {
    let table = lua.create_table()?;
    for (key, value) in pairs {
        table.raw_set(to_lua(lua, key, true)?, to_lua(lua, value, true)?)?;
    }
    Ok(Value::Table(table))
}
