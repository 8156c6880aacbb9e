//! Turns errors into the values that a script or a client sees.
//!
//! mlua raises the error of a Rust function as userdata. The prelude passes every caught error through [`examine`], so
//! a script only ever sees strings and error tables, and cannot catch a halt.

use super::native::{self, Call, get, one, set, string, until_nul};
use super::prelude;
use super::state::Halt;
use mlua::{Error, Lua, MultiValue, Result, Table, Value};

/// An error that reaches the script as a table with an `err` field.
#[derive(Debug, thiserror::Error)]
#[error("{line}")]
struct Raised {
    line: String,
    is_from_command: bool,
}

/// Raises an error line as an error table.
pub fn raise(line: &str, is_from_command: bool) -> Error {
    Error::external(Raised { line: line.to_owned(), is_from_command })
}

/// Creates the table for an error line. A line of a single word has no error code, so it gets `ERR`.
pub fn error_table(lua: &Lua, line: &[u8], is_from_command: bool) -> Result<Value> {
    let (code, mut text) = match line.iter().position(|&byte| byte == b' ') {
        Some(at) => (&line[..at], &line[at + 1..]),
        None => (&b"ERR"[..], line),
    };
    while let [b'\r' | b'\n', rest @ ..] | [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    let table = lua.create_table()?;
    set(&table, "err", string(lua, &[code, b" ", text].concat())?)?;
    if is_from_command {
        // Redis's scripts can see this field, for example when they encode the table.
        set(&table, "ignore_error_stats_update", Value::Boolean(true))?;
    }
    Ok(Value::Table(table))
}

/// Takes a caught error. Returns the value that the script may see, and whether the run has been halted.
pub fn examine(call: &Call) -> Result<MultiValue> {
    let error = visible(call)?;
    Ok(MultiValue::from_vec(vec![error, Value::Boolean(call.state.halt.get().is_some())]))
}

/// The outermost error handler. It records the error's position before the stack is unwound.
pub fn locate(call: &Call) -> Result<MultiValue> {
    let position = script_level(call.lua).and_then(|level| {
        call.lua.inspect_stack(level, |frame| Some(format!("{}:{}", frame.source().source?, frame.current_line()?)))
    });
    call.state.error_position.set(position.flatten().map(|position| line(position.as_bytes())));
    one(visible(call)?)
}

/// The stack level of the innermost function that belongs to the script.
fn script_level(lua: &Lua) -> Option<usize> {
    // A loop of tail calls leaves any number of empty levels, so the search is bounded.
    (1..16).find(|&level| {
        lua.inspect_stack(level, |frame| {
            frame.current_line().is_some() && frame.source().short_src.as_deref() != Some(prelude::NAME)
        }) == Some(true)
    })
}

fn visible(call: &Call) -> Result<Value> {
    if call.state.halt.get().is_some() {
        return Ok(Value::Nil);
    }
    match call.value(1) {
        Value::Error(error) => match cause(error) {
            Error::MemoryError(_) => Err(call.state.halt(Halt::Memory)),
            Error::RuntimeError(text) => relocate(call.lua, without_traceback(text).as_bytes()),
            Error::StackError => string(call.lua, b"too many arguments or results"),
            other => match other.downcast_ref::<Raised>() {
                Some(raised) => error_table(call.lua, raised.line.as_bytes(), raised.is_from_command),
                None => string(call.lua, other.to_string().as_bytes()),
            },
        },
        Value::String(text) if is_out_of_memory(&text.as_bytes()) => Err(call.state.halt(Halt::Memory)),
        Value::String(text) => relocate(call.lua, &text.as_bytes()),
        other => Ok(other.clone()),
    }
}

/// Replaces a position in the prelude, which means nothing to the script's author, with the position in the script.
fn relocate(lua: &Lua, text: &[u8]) -> Result<Value> {
    if let Some([b':', rest @ ..]) = text.strip_prefix(prelude::NAME.as_bytes())
        && let Some(space) = rest.iter().position(|&byte| byte == b' ')
    {
        let position = script_level(lua).map(|level| native::position(lua, level)).unwrap_or_default();
        return string(lua, &[position.as_bytes(), &rest[space + 1..]].concat());
    }
    string(lua, text)
}

/// Removes the traceback that mlua appends to an error from the Lua API.
pub fn without_traceback(message: &str) -> &str {
    message.split_once("\nstack traceback:").map_or(message, |(text, _)| text)
}

/// The error inside mlua's callback wrappers.
pub fn cause(mut error: &Error) -> &Error {
    while let Error::CallbackError { cause, .. } = error {
        error = cause;
    }
    error
}

/// Lua's `pcall` reports a failed allocation only through this message.
fn is_out_of_memory(message: &[u8]) -> bool {
    message == b"not enough memory"
}

/// The limit that an uncaught error reports, if any.
pub fn limit(error: &Value) -> Option<Halt> {
    let message = error.as_string()?.as_bytes();
    let is_overflow = message.ends_with(b": stack overflow") || message.ends_with(b"C stack overflow");
    if is_overflow || *message == *b"error in error handling" {
        return Some(Halt::Stack);
    }
    is_out_of_memory(&message).then_some(Halt::Memory)
}

/// The error line for an uncaught error, which the prelude has reduced to a string or a table.
pub fn uncaught(error: &Value) -> Result<String> {
    Ok(match error {
        Value::String(text) => format!("ERR {}", line(&text.as_bytes())),
        Value::Table(table) => error_line(table)?.unwrap_or_else(|| "ERR unknown error".to_owned()),
        _ => "ERR unknown error".to_owned(),
    })
}

/// The error line in the `err` field of a table.
pub fn error_line(table: &Table) -> Result<Option<String>> {
    Ok(get(table, "err")?.as_string().map(|text| line(&text.as_bytes())))
}

/// Makes a Lua string fit on one line of the protocol.
pub fn line(text: &[u8]) -> String {
    String::from_utf8_lossy(until_nul(text)).replace(['\r', '\n'], " ")
}
