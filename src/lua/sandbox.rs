//! Builds a Lua state that contains only what a script may use.

use super::native::{self, Call, VALUES_MAX, set};
use super::state::State;
use super::{bit, cost, failure, json, loader, msgpack, prelude, random, redis, structs};
use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, MultiValue, Result, StdLib, Table, Value, VmState};
use std::rc::Rc;

/// The number of Lua instructions between two polls of the host: about ten microseconds.
const POLL_INSTRUCTIONS: u32 = 1000;

/// The prelude's functions. Each returns whether it succeeded, and its result or error.
pub struct EntryPoints {
    /// Takes a compiled script and nil, or a library's callbacks and a name; then whether the source mentions `unpack`,
    /// and the inputs.
    pub run: Function,
    /// Takes a compiled library. Its result is a table with `callbacks` by name and a list of `declarations`.
    pub load_library: Function,
}

pub fn create(state: &Rc<State>, json_settings: &json::SharedSettings) -> Result<(Lua, EntryPoints)> {
    let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS, LuaOptions::default())?;
    let globals = lua.create_table()?;
    for (name, library) in [
        ("redis", redis::library(&lua, state)?),
        ("cjson", json::library(&lua, state, json_settings)?),
        ("cmsgpack", msgpack::library(&lua, state)?),
        ("struct", native::library(&lua, state, structs::FUNCTIONS)?),
        ("bit", native::library(&lua, state, bit::FUNCTIONS)?),
    ] {
        set(&globals, name, Value::Table(library))?;
    }
    let helpers = native::library(
        &lua,
        state,
        &[
            ("examine", failure::examine),
            ("locate", failure::locate),
            ("poll", |call| call.state.poll(call.lua).map(|()| MultiValue::new())),
            ("admit_match", cost::admit_match),
            ("admit_loop", cost::admit_loop),
            ("long_command", redis::long_command),
            ("check_range", check_range),
            ("loadstring", loader::loadstring),
            ("random", random::random),
            ("randomseed", random::seed),
        ],
    )?;
    let prelude = loader::compile(&lua, prelude::SOURCE.as_bytes(), &format!("={}", prelude::NAME))?;
    let (environment, run, load_library): (Table, Function, Function) =
        prelude.map_err(Error::RuntimeError)?.call((globals, helpers, state.is_inline))?;
    // New chunks and coroutines inherit this table.
    lua.set_globals(environment)?;

    let polled = Rc::clone(state);
    let triggers = HookTriggers::new().every_nth_instruction(POLL_INSTRUCTIONS);
    lua.set_global_hook(triggers, move |lua, _| polled.poll(lua).map(|()| VmState::Continue))?;
    // mlua takes 0 to mean no limit.
    lua.set_memory_limit(state.memory_bytes_max.max(1))?;
    Ok((lua, EntryPoints { run, load_library }))
}

/// Takes a list's length and the bounds for `unpack`. Returns bounds whose difference cannot overflow a C `int`
/// (CVE-2025-46817).
fn check_range(call: &Call) -> Result<MultiValue> {
    let bound = |at, default| {
        let problem =
            || format!("bad argument #{at} to 'unpack' (number expected, got {})", native::type_name(call.value(at)));
        call.integer_or(at, default).map_err(|_| Error::RuntimeError(problem()))
    };
    let (first, last) = (bound(2, 1)?, bound(3, call.integer(1)?)?);
    let is_in_range = first > i32::MIN.into() && last < i32::MAX.into();
    let (first, last) = match last.saturating_sub(first) {
        ..0 => (1, 0),
        span if is_in_range && span < VALUES_MAX as i64 => (first, last),
        _ => return Err(Error::runtime("too many results to unpack")),
    };
    Ok(MultiValue::from_vec(vec![Value::Integer(first), Value::Integer(last)]))
}
