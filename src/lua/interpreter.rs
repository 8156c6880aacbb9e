//! Compiles, caches and runs scripts and functions on one thread.
//!
//! Nothing that a script does is visible to the next one. A library keeps its local variables for as long as it is
//! cached.
//!
//! Lua 5.1 does not collect garbage when an allocation fails, so
//! a script can reach the memory limit when about half of its memory is garbage.

use super::host::SharedHost;
use super::library::Declaration;
use super::sandbox::EntryPoints;
use super::script::Script;
use super::state::{Halt, State};
use super::{failure, json, loader, native, sandbox, to_reply};
use crate::resp::reply::Reply;
use bytes::Bytes;
use foldhash::HashMap;
use mlua::{Error, Function, IntoLuaMulti, Lua, LuaString, MultiValue, RegistryKey, Table, Value};
use std::rc::Rc;

/// The maximum number of compiled scripts that are cached.
const CACHED_SCRIPTS_MAX: usize = 1024;

/// The script cache and the garbage of earlier runs may each use the memory limit divided by this number.
const RETAINED_SHARE: usize = 8;

/// The maximum number of keys and arguments that are passed on Lua's stack.
const STACK_INPUTS_MAX: usize = 1000;

/// The outcome of a run.
#[derive(Clone, Debug, PartialEq)]
pub enum Ended {
    /// The script returned or raised an error. Its writes are kept in both cases.
    Replied(Reply),
    /// The host has stopped the script, or an inline run could not continue.
    Stopped,
    /// The script exceeded a limit, which this error line names. Its writes must be discarded.
    Aborted(String),
}

struct Compiled {
    /// A script, or the callbacks of a library. This is not a [`Function`], because mlua allows only 8,000 live
    /// handles, which arguments also need.
    function: RegistryKey,
    mentions_unpack: bool,
}

/// A sandboxed Lua state with a cache of compiled scripts.
pub struct Interpreter {
    cache: HashMap<[u8; 40], Compiled>,
    cached_bytes: usize,
    entry_points: EntryPoints,
    state: Rc<State>,
    json_settings: json::SharedSettings,
    is_usable: bool,
    has_run_out_of_memory: bool,
    lua: Lua,
}

impl Interpreter {
    /// Creates an interpreter whose Lua heap is limited to `memory_bytes_max`. The same limit applies separately to the
    /// arguments of one command, to the output of one library call and to the reply.
    pub fn new(memory_bytes_max: usize) -> Result<Interpreter, String> {
        Interpreter::with_state(State::new(memory_bytes_max, false))
    }

    /// Creates an interpreter for a thread that serves clients. It stops a script before a library call that could
    /// block the thread for long.
    pub fn inline(memory_bytes_max: usize) -> Result<Interpreter, String> {
        Interpreter::with_state(State::new(memory_bytes_max, true))
    }

    fn with_state(state: State) -> Result<Interpreter, String> {
        let (state, json_settings) = (Rc::new(state), json::SharedSettings::default());
        let (lua, entry_points) = sandbox::create(&state, &json_settings)
            .map_err(|error| format!("ERR could not create a Lua interpreter: {error}"))?;
        Ok(Interpreter {
            cache: HashMap::default(),
            cached_bytes: 0,
            entry_points,
            state,
            json_settings,
            is_usable: true,
            has_run_out_of_memory: false,
            lua,
        })
    }

    /// Whether the interpreter can run another script. It cannot after it has run out of memory or failed internally.
    pub fn is_usable(&self) -> bool {
        self.is_usable
    }

    /// Whether a run has failed because an allocation was refused.
    pub fn has_run_out_of_memory(&self) -> bool {
        self.has_run_out_of_memory
    }

    /// Makes the interpreter unusable, so that its owner frees it.
    pub fn retire(&mut self) {
        self.is_usable = false;
    }

    /// Compiles a script unless it is cached. An error is an error line.
    pub fn compile(&mut self, script: &Script) -> Result<(), String> {
        match self.load(script) {
            Ok(compiled) => compiled,
            Err(error) => Err(self.abort(halt_for(&error))),
        }
    }

    /// Runs a script, and compiles it first if necessary.
    pub fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        resp3_client: bool,
        host: SharedHost,
    ) -> Ended {
        let loaded = self.load(script);
        self.run_loaded(loaded, (script, None), [keys, arguments], resp3_client, host)
    }

    /// Runs a function with its keys and arguments, and loads its library first if necessary.
    pub fn call(
        &mut self,
        (library, name): (&Script, &str),
        inputs: [&[Bytes]; 2],
        resp3_client: bool,
        host: SharedHost,
    ) -> Ended {
        let loaded = match self.cache.contains_key(&library.sha) {
            true => Ok(Ok(())),
            false => self.load_library(library, host.clone()).map(|loaded| loaded.map(drop)),
        };
        self.run_loaded(loaded, (library, Some(name)), inputs, resp3_client, host)
    }

    /// Loads a library and returns its functions, or `None` if the host has stopped it. An error is an error line.
    pub fn declarations(&mut self, library: &Script, host: SharedHost) -> Result<Option<Vec<Declaration>>, String> {
        let declared = self.load_library(library, host).and_then(|loaded| match loaded {
            Ok(declarations) => read_declarations(&self.state, &declarations).map(Ok),
            Err(line) => Ok(Err(line)),
        });
        match self.finish(declared) {
            Ok(declared) => declared.map(Some),
            Err(Halt::Stopped) => Ok(None),
            Err(halt) => Err(self.abort(halt)),
        }
    }

    fn run_loaded(
        &mut self,
        loaded: mlua::Result<Result<(), String>>,
        code: (&Script, Option<&str>),
        inputs: [&[Bytes]; 2],
        resp3_client: bool,
        host: SharedHost,
    ) -> Ended {
        let reply = match loaded {
            Ok(Ok(())) => self.execute(code, inputs, resp3_client, host),
            Ok(Err(line)) => Ok(Reply::Error(line)),
            Err(error) => Err(error),
        };
        match self.finish(reply) {
            Ok(reply) => Ended::Replied(reply),
            Err(Halt::Stopped) => Ended::Stopped,
            Err(halt) => Ended::Aborted(self.abort(halt)),
        }
    }

    /// Ends a run. A halt takes precedence over its result.
    fn finish<T>(&mut self, result: mlua::Result<T>) -> Result<T, Halt> {
        let ended = self.state.halt.take().map_or_else(|| result.map_err(|error| halt_for(&error)), Err);
        self.is_usable &= !matches!(ended, Err(Halt::Memory | Halt::Internal));
        // One script's garbage must not use up the memory of the next.
        if self.is_usable && self.lua.used_memory() > self.cached_bytes + self.retained_bytes_max() {
            self.is_usable = self.lua.gc_collect().is_ok();
        }
        ended
    }

    fn retained_bytes_max(&self) -> usize {
        self.state.memory_bytes_max / RETAINED_SHARE
    }

    /// Puts a script into the cache. The inner error is the error line for invalid code.
    fn load(&mut self, script: &Script) -> mlua::Result<Result<(), String>> {
        if self.cache.contains_key(&script.sha) {
            return Ok(Ok(()));
        }
        let used_before = self.make_room()?;
        match loader::compile(&self.lua, script.code(), "@user_script")? {
            Ok(function) => self.insert(script, Value::Function(function), used_before).map(Ok),
            Err(message) => {
                Ok(Err(format!("ERR Error compiling script (new function): {}", failure::line(message.as_bytes()))))
            }
        }
    }

    /// Runs a library, puts its callbacks into the cache and returns its declarations. The inner error is an error
    /// line.
    fn load_library(&mut self, library: &Script, host: SharedHost) -> mlua::Result<Result<Table, String>> {
        let used_before = self.make_room()?;
        let chunk = match loader::compile(&self.lua, library.code(), "@user_function")? {
            Ok(chunk) => chunk,
            Err(message) => {
                return Ok(Err(format!("ERR Error compiling function: {}", failure::line(message.as_bytes()))));
            }
        };
        match self.enter(&self.entry_points.load_library, chunk, host)? {
            (true, Value::Table(loaded)) => {
                self.insert(library, loaded.raw_get("callbacks")?, used_before)?;
                loaded.raw_get("declarations").map(Ok)
            }
            (_, error) => Ok(Err(format!("ERR Error registering functions: {}", failure::uncaught(&error)?))),
        }
    }

    /// Empties the cache if it is full. Returns the memory that is in use afterwards.
    fn make_room(&mut self) -> mlua::Result<usize> {
        // Compiling is cheap, and a cache fills up only with generated scripts that never run again.
        if self.cache.len() >= CACHED_SCRIPTS_MAX || self.cached_bytes > self.retained_bytes_max() {
            self.cache.clear();
            self.cached_bytes = 0;
            self.lua.expire_registry_values();
            self.lua.gc_collect()?;
        }
        Ok(self.lua.used_memory())
    }

    fn insert(&mut self, script: &Script, function: Value, used_before: usize) -> mlua::Result<()> {
        self.cached_bytes += self.lua.used_memory().saturating_sub(used_before).max(script.body.len());
        let mentions_unpack = script.code().windows(6).any(|word| word == b"unpack");
        self.cache
            .insert(script.sha, Compiled { function: self.lua.create_registry_value(function)?, mentions_unpack });
        Ok(())
    }

    /// Calls an entry point with the host connected. Fails if the run has been halted.
    fn enter(&self, entry: &Function, inputs: impl IntoLuaMulti, host: SharedHost) -> mlua::Result<(bool, Value)> {
        self.state.begin(&self.lua, host)?;
        let outcome = entry.call::<(bool, Value)>(inputs);
        self.state.end(&self.lua)?;
        let (is_ok, value) = outcome?;
        if let Some(halt) = self.state.halt.get().or_else(|| if is_ok { None } else { failure::limit(&value) }) {
            return Err(self.state.halt(halt));
        }
        Ok((is_ok, value))
    }

    fn execute(
        &self,
        (script, name): (&Script, Option<&str>),
        [keys, arguments]: [&[Bytes]; 2],
        resp3_client: bool,
        host: SharedHost,
    ) -> mlua::Result<Reply> {
        let compiled = &self.cache[&script.sha];
        let inputs = (&compiled.function, name, compiled.mentions_unpack, self.inputs(keys, arguments)?);
        self.json_settings.take();
        let (is_ok, value) = self.enter(&self.entry_points.run, inputs, host)?;
        if is_ok {
            return to_reply::convert(&self.state, &value, resp3_client);
        }
        let line = failure::uncaught(&value)?;
        // A tail call into the prelude leaves no frame of the script on the stack.
        let unknown = if name.is_some() { "@user_function:?" } else { "@user_script:?" };
        let position = self.state.error_position.take().unwrap_or_else(|| unknown.to_owned());
        let name = String::from_utf8_lossy(name.map_or(&script.sha[..], str::as_bytes));
        Ok(Reply::Error(format!("{line} script: {name}, on {position}.")))
    }

    /// `KEYS` and `ARGV` for the runner: two tables, or the number of keys followed by all the strings. The second form
    /// is faster, because mlua makes a protected call for each table operation.
    fn inputs(&self, keys: &[Bytes], arguments: &[Bytes]) -> mlua::Result<MultiValue> {
        let count = keys.len() + arguments.len();
        if count > STACK_INPUTS_MAX {
            return Ok(MultiValue::from_vec(vec![self.list(keys)?, self.list(arguments)?]));
        }
        let mut inputs = MultiValue::with_capacity(count + 1);
        inputs.push_back(Value::Integer(keys.len() as i64));
        for input in keys.iter().chain(arguments) {
            inputs.push_back(native::string(&self.lua, input)?);
        }
        Ok(inputs)
    }

    fn list(&self, items: &[Bytes]) -> mlua::Result<Value> {
        let table = self.lua.create_table_with_capacity(items.len(), 0)?;
        for (at, item) in items.iter().enumerate() {
            table.raw_seti(at + 1, native::string(&self.lua, item)?)?;
        }
        Ok(Value::Table(table))
    }

    /// Returns the error line for a limit, and retires the interpreter if necessary.
    fn abort(&mut self, halt: Halt) -> String {
        self.has_run_out_of_memory |= halt == Halt::Memory;
        self.is_usable &= !matches!(halt, Halt::Memory | Halt::Internal);
        let bytes = self.state.memory_bytes_max;
        let problem = match halt {
            Halt::Memory => format!("the script exceeded its memory limit of {bytes} bytes"),
            Halt::Stack => "the script exceeded Lua's stack limit (stack overflow)".to_owned(),
            Halt::ReplyDepth => format!("the script's reply is nested more than {} levels deep", to_reply::DEPTH_MAX),
            Halt::ReplySize => format!("the script's reply is larger than the memory limit of {bytes} bytes"),
            Halt::Internal | Halt::Stopped => "the script failed because of an internal error".to_owned(),
        };
        format!("ERR {problem}; nothing was changed")
    }
}

fn read_declarations(state: &State, declarations: &Table) -> mlua::Result<Vec<Declaration>> {
    let mut bytes = 0;
    let read = |declared: mlua::Result<Table>| {
        let declared = declared?;
        let description = declared.raw_get::<Option<LuaString>>("description")?.map(|text| text.as_bytes().to_vec());
        let name: String = declared.raw_get("name")?;
        // Lua stores a description once, however many functions share it.
        bytes += name.len() + description.as_ref().map_or(0, Vec::len);
        state.check_size(bytes)?;
        Ok(Declaration { name, description, flags: declared.raw_get("flags")? })
    };
    declarations.sequence_values().map(read).collect()
}

/// Classifies an error that did not pass through the script.
fn halt_for(error: &Error) -> Halt {
    match failure::cause(error) {
        Error::MemoryError(_) => Halt::Memory,
        Error::StackError => Halt::Stack,
        other => {
            tracing::error!("the Lua interpreter failed and will be replaced: {other}");
            Halt::Internal
        }
    }
}
