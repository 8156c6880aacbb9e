//! Compiles Lua source. It never loads bytecode, which Lua 5.1 cannot verify.

use super::failure::without_traceback;
use super::native::{Call, one, string, until_nul};
use mlua::chunk::ChunkMode;
use mlua::{Error, Function, Lua, MultiValue, Result, Value};

/// Compiles a chunk. The inner error is the parser's message.
pub fn compile(lua: &Lua, source: &[u8], name: &str) -> Result<std::result::Result<Function, String>> {
    if source.first() == Some(&0x1b) {
        return Ok(Err("attempt to load a binary chunk".to_owned()));
    }
    // The parser does not anchor the chunk's name, so a collection could free it (CVE-2025-49844).
    lua.gc_stop();
    let compiled = lua.load(source).set_name(name).set_mode(ChunkMode::Text).into_function();
    lua.gc_restart();
    match compiled {
        Ok(function) => Ok(Ok(function)),
        Err(Error::SyntaxError { message, .. } | Error::RuntimeError(message)) => {
            Ok(Err(without_traceback(&message).to_owned()))
        }
        Err(error) => Err(error),
    }
}

pub fn loadstring(call: &Call) -> Result<MultiValue> {
    let source = call.text(1)?.as_bytes();
    let name = call.text(if call.value(2).is_nil() { 1 } else { 2 })?.as_bytes();
    match compile(call.lua, &source, &String::from_utf8_lossy(until_nul(&name)))? {
        Ok(function) => one(Value::Function(function)),
        Err(message) => Ok(MultiValue::from_vec(vec![Value::Nil, string(call.lua, message.as_bytes())?])),
    }
}
