//! Builds a Lua state that contains only what a script may use. It also bounds the work of the library functions that
//! neither the poll hook nor the memory limit can interrupt.

use super::native::{self, Call, VALUES_MAX, set};
use super::state::State;
use super::{bit, failure, json, loader, msgpack, prelude, random, redis, structs};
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
            ("admit_match", admit_match),
            ("admit_loop", admit_loop),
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

/// The number of steps that takes a few milliseconds at worst.
const STEPS_MAX: f64 = 4e6;

/// The matcher recurses once for each quantifier, so the length of a pattern bounds its stack.
const PATTERN_BYTES_MAX: usize = 512;

/// The length of the longest number that Lua converts to a string.
const NUMBER_BYTES_MAX: usize = 24;

/// Takes a text and a pattern, and stops an inline run if matching them could take long.
fn admit_match(call: &Call) -> Result<MultiValue> {
    // `string.gsub` has a large frame, and its callback may call it again.
    call.state.check_stack()?;
    let text_bytes = call.value(1).as_string().map_or(NUMBER_BYTES_MAX, |text| text.as_bytes().len());
    let steps = match call.value(2) {
        Value::String(pattern) if pattern.as_bytes().len() > PATTERN_BYTES_MAX => f64::INFINITY,
        Value::String(pattern) => match_steps(text_bytes, &pattern.as_bytes()),
        _ => match_steps(text_bytes, b"-1e-100"),
    };
    admit(call, steps)
}

/// Takes the count of a loop, and stops an inline run if that is too high.
fn admit_loop(call: &Call) -> Result<MultiValue> {
    admit(call, call.to_number(1)?.map_or(0.0, f64::abs))
}

fn admit(call: &Call, steps: f64) -> Result<MultiValue> {
    if steps.is_nan() || steps > STEPS_MAX {
        call.state.stop_if_inline()?;
    }
    Ok(MultiValue::new())
}

/// An upper bound on the steps of Lua's backtracking matcher. It may try every way to divide the text between the
/// skipped prefix and the repetitions.
fn match_steps(text_bytes: usize, pattern: &[u8]) -> f64 {
    let length = text_bytes as f64;
    let (mut steps, mut parts) = ((length + 1.0) * pattern.len() as f64, 1.0);
    for pair in pattern.windows(2) {
        match pair {
            [_, b'?'] => steps *= 2.0,
            [_, b'*' | b'+' | b'-'] | [b'%', b'b' | b'1'..=b'9'] => {
                parts += 1.0;
                steps *= (length + parts) / parts;
            }
            _ => {}
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_patterns_are_admitted_and_explosive_ones_are_not() {
        let is_admitted = |text_bytes, pattern: &str| match_steps(text_bytes, pattern.as_bytes()) <= STEPS_MAX;
        assert!(is_admitted(100, ".*:(.*)") && is_admitted(100_000, "needle"));
        assert!(!is_admitted(100, &"a*".repeat(8)));
        assert!(!is_admitted(30, &"a?".repeat(30)));
        assert!(!is_admitted(100_000, "%b()"));
    }
}
