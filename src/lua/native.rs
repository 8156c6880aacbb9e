//! Exposes Rust functions to Lua, and checks their arguments as Lua's own libraries do.
//!
//! Every function goes through [`register`], so mlua's generic callback code is compiled only once.

use super::number;
use super::state::{Halt, State};
use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};
use std::rc::Rc;

/// The number of values that fit on the stack of a C function in Lua 5.1.
pub const VALUES_MAX: usize = 8000;

/// A Rust function that a script can call.
pub type Native = fn(&Call) -> Result<MultiValue>;

/// A [`Native`] that captures state of its own.
pub type Closure = Box<dyn Fn(&Call) -> Result<MultiValue>>;

/// One call from Lua. Argument positions start at 1, as they do in error messages.
pub struct Call<'a> {
    pub lua: &'a Lua,
    pub state: &'a Rc<State>,
    pub arguments: Vec<Value>,
}

/// Adds a function to a table. Its runtime errors are prefixed with the caller's position.
pub fn register(lua: &Lua, state: &Rc<State>, table: &Table, name: &str, body: Closure) -> Result<()> {
    let state = Rc::clone(state);
    let function = lua.create_function(move |lua, arguments: MultiValue| {
        body(&Call { lua, state: &state, arguments: arguments.into_vec() }).map_err(|error| match error {
            Error::RuntimeError(text) => Error::RuntimeError(position(lua, 1) + &text),
            Error::MemoryError(_) => state.halt(Halt::Memory),
            other => other,
        })
    })?;
    set(table, name, Value::Function(function))
}

pub fn library(lua: &Lua, state: &Rc<State>, functions: &[(&str, Native)]) -> Result<Table> {
    let table = lua.create_table()?;
    for &(name, body) in functions {
        register(lua, state, &table, name, Box::new(body))?;
    }
    Ok(table)
}

/// The prefix that Lua gives to errors of the function at a stack level. It is empty for a C function.
pub fn position(lua: &Lua, level: usize) -> String {
    lua.inspect_stack(level, |frame| Some(format!("{}:{}: ", frame.source().short_src?, frame.current_line()?)))
        .flatten()
        .unwrap_or_default()
}

pub fn one(value: Value) -> Result<MultiValue> {
    Ok(MultiValue::from_vec(vec![value]))
}

pub fn string(lua: &Lua, bytes: &[u8]) -> Result<Value> {
    lua.create_string(bytes).map(Value::String)
}

/// Reads a field without running metamethods.
pub fn get(table: &Table, name: &str) -> Result<Value> {
    table.raw_get(name)
}

/// Writes a field without running metamethods.
pub fn set(table: &Table, name: &str, value: Value) -> Result<()> {
    table.raw_set(name, value)
}

/// Visits the entries of a table in the order of `next`.
pub fn for_each(table: &Table, visit: &mut dyn FnMut(Value, Value) -> Result<()>) -> Result<()> {
    // `Table::for_each` visits from inside a C call, and Lua allows only 200 nested ones.
    table.pairs().try_for_each(|entry| entry.and_then(|(key, value)| visit(key, value)))
}

/// The name that Lua's `type` returns for a value.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}

impl Call<'_> {
    /// An argument, or nil if it is missing.
    pub fn value(&self, at: usize) -> &Value {
        self.arguments.get(at - 1).unwrap_or(&Value::Nil)
    }

    /// An argument as a number, if it is a number or a numeric string.
    pub fn to_number(&self, at: usize) -> Result<Option<f64>> {
        match self.value(at) {
            text @ Value::String(_) => self.lua.coerce_number(text.clone()),
            other => Ok(number::of(other)),
        }
    }

    /// An argument as a string, if it is a string or a number.
    pub fn to_text(&self, at: usize) -> Result<Option<LuaString>> {
        self.lua.coerce_string(self.value(at).clone())
    }

    pub fn number(&self, at: usize) -> Result<f64> {
        self.to_number(at)?.ok_or_else(|| self.wrong_type(at, "number"))
    }

    pub fn integer(&self, at: usize) -> Result<i64> {
        self.number(at).map(number::truncate)
    }

    pub fn integer_or(&self, at: usize, default: i64) -> Result<i64> {
        if self.value(at).is_nil() { Ok(default) } else { self.integer(at) }
    }

    pub fn text(&self, at: usize) -> Result<LuaString> {
        self.to_text(at)?.ok_or_else(|| self.wrong_type(at, "string"))
    }

    /// Lua's error for an invalid argument.
    pub fn bad_argument(&self, at: usize, problem: &str) -> Error {
        let name = self.lua.inspect_stack(0, |frame| frame.names().name.map(String::from)).flatten();
        Error::RuntimeError(format!("bad argument #{at} to '{}' ({problem})", name.as_deref().unwrap_or("?")))
    }

    fn wrong_type(&self, at: usize, expected: &str) -> Error {
        let found = self.arguments.get(at - 1).map_or("no value", type_name);
        self.bad_argument(at, &format!("{expected} expected, got {found}"))
    }
}

/// The part of a string that C code would see.
pub fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|&byte| byte == 0).next().unwrap_or_default()
}
