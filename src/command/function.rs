//! `FUNCTION`: manages the cluster's function libraries. [`super::script`] runs their functions.
//!
//! # Contract
//! - A change is saved on every reachable node before its reply. The other nodes receive it when they return.
//! - A command that fails with `ERR` has changed no library.
//! - Cluster clients send a change to every node, so repeating one on the cluster view is not an error.

use super::arguments::{is, wrong_subcommand};
use super::rdb::libraries;
use super::script::cache::LongRun;
use super::script::catalog::{self, Author, BYTES_MAX, Conflict, Policy};
use super::step::Step;
use super::{CommandContext, SCRIPT_BYTES_MAX, Server, done, failure, text};
use crate::dynamo::gossip::registers::Registers;
use crate::lua::STACK_BYTES;
use crate::lua::host::Host;
use crate::lua::interpreter::Interpreter;
use crate::lua::library::{self, Declaration, Library};
use crate::resp::reply::Reply;
use crate::runtime::env::spawn;
use crate::session::PortKind;
use crate::util::glob;
use bytes::Bytes;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long a library may take to register its functions.
const LOAD_MAX: Duration = Duration::from_secs(1);

/// How long a load waits for a thread and its result. A library that is inside a string function cannot be stopped.
const WAIT_MAX: Duration = Duration::from_secs(8);

/// The longest name of a library. It must fit into the name of a register.
const NAME_BYTES_MAX: usize = 1000;

const TIMED_OUT: &str = "ERR Error registering functions: ERR FUNCTION LOAD timeout";

/// The host of a library that is being loaded, which cannot call commands.
struct Loading(Instant);

impl Host for Loading {
    fn call(&mut self, _arguments: Vec<Bytes>, _resp3: bool) -> Reply {
        failure::out_of_step()
    }

    fn may_run(&mut self, _arguments: &[Bytes]) -> Result<bool, String> {
        Ok(false)
    }

    fn is_stopped(&self) -> bool {
        self.0.elapsed() >= LOAD_MAX
    }
}

/// `FUNCTION LOAD [REPLACE] source`
pub fn load(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let [_, _, options @ .., source] = arguments else { return done(failure::out_of_step()) };
    if let Some(option) = options.iter().find(|option| !is(option, "REPLACE")) {
        return done(Reply::error(format!("ERR Unknown option given: {}", text(option))));
    }
    let policy = if options.is_empty() { appending(context) } else { Policy::Replace };
    let (server, source) = (context.server.clone(), source.clone());
    detached(async move {
        let library = examine(&server, &source).await?;
        let name = Reply::text(library.name.clone());
        add(&server, &[library], policy, "'").await.map(|()| name)
    })
}

/// `FUNCTION RESTORE payload [FLUSH|APPEND|REPLACE]`
pub fn restore(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let policy = match &arguments[3..] {
        [] => appending(context),
        [policy] if is(policy, "APPEND") => appending(context),
        [policy] if is(policy, "REPLACE") => Policy::Replace,
        [policy] if is(policy, "FLUSH") => Policy::Flush,
        [_] => {
            let line = "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
            return done(Reply::error(line));
        }
        _ => return done(wrong_subcommand("FUNCTION", &arguments[1])),
    };
    let (server, payload) = (context.server.clone(), arguments[2].clone());
    detached(async move {
        let mut restored = Vec::new();
        for source in libraries::open(&payload, BYTES_MAX).map_err(Reply::Error)? {
            restored.push(examine(&server, &source).await?);
        }
        add(&server, &restored, policy, "").await.map(|()| Reply::Ok)
    })
}

/// `FUNCTION DELETE library`
pub fn delete(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (server, name) = (context.server.clone(), text(&arguments[2]).into_owned());
    let may_repeat = context.session.port_kind == PortKind::ClusterView;
    detached(async move {
        let deleting = change(&server, |registers, author| {
            catalog::delete(registers, &name, author) || (may_repeat && catalog::has_existed(registers, &name))
        });
        Ok(if deleting.await? { Reply::Ok } else { Reply::error("ERR Library not found") })
    })
}

/// `FUNCTION FLUSH [ASYNC|SYNC]`
pub fn flush(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    match &arguments[2..] {
        [] => {}
        [mode] if is(mode, "ASYNC") || is(mode, "SYNC") => {}
        [_] => return done(Reply::error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")),
        _ => return done(wrong_subcommand("FUNCTION", &arguments[1])),
    }
    let server = context.server.clone();
    detached(async move { change(&server, catalog::flush).await.map(|()| Reply::Ok) })
}

/// `FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]`
pub fn list(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (mut pattern, mut with_code, mut options) = (None, false, arguments[2..].iter());
    while let Some(option) = options.next() {
        if is(option, "WITHCODE") && !with_code {
            with_code = true;
        } else if is(option, "LIBRARYNAME") && pattern.is_none() {
            let Some(given) = options.next() else {
                return done(Reply::error("ERR library name argument was not given"));
            };
            pattern = Some(given.clone());
        } else {
            return done(Reply::error(format!("ERR Unknown argument {}", text(option))));
        }
    }
    let server = context.server.clone();
    Step::Wait(Box::pin(async move {
        let is_wanted = |library: &&Library| {
            pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, library.name.as_bytes(), true))
        };
        let catalog = server.functions();
        Reply::Array(catalog.libraries.values().filter(is_wanted).map(|library| describe(library, with_code)).collect())
    }))
}

/// `FUNCTION DUMP`
pub fn dump(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let server = context.server.clone();
    Step::Wait(Box::pin(async move {
        let catalog = server.functions();
        Reply::Bulk(libraries::pack(catalog.libraries.values().map(|library| &library.script.body)).into())
    }))
}

/// `FUNCTION STATS`. It shows the oldest long-running function of this node.
pub fn stats(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let server = context.server.clone();
    Step::Wait(Box::pin(async move {
        let running = |run: &Arc<LongRun>| {
            let (function, command) = run.function.as_ref()?;
            Some(Reply::fields([
                ("name", Reply::text(function.name.clone())),
                ("command", Reply::Array(command.iter().cloned().map(Reply::Bulk).collect())),
                ("duration_ms", Reply::Integer(run.started.elapsed().as_millis() as i64)),
            ]))
        };
        let catalog = server.functions();
        let counts = Reply::fields([
            ("libraries_count", Reply::Integer(catalog.libraries.len() as i64)),
            ("functions_count", Reply::Integer(catalog.function_count() as i64)),
        ]);
        let running = server.scripts.long_runs().iter().find_map(running).unwrap_or(Reply::Null);
        Reply::fields([("running_script", running), ("engines", Reply::fields([("LUA", counts)]))])
    }))
}

/// The reply to `FUNCTION HELP`.
pub const HELP: &str = "\
FUNCTION <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
LOAD [REPLACE] <FUNCTION CODE>
    Store a library on every node.
DELETE <LIBRARY NAME>
    Delete a library on every node.
LIST [LIBRARYNAME <PATTERN>] [WITHCODE]
    List the libraries and their functions.
STATS
    Count the libraries and functions, and show a long-running function of this node.
KILL
    Stop the long-running functions and scripts of every node, and discard their writes.
FLUSH [ASYNC|SYNC]
    Delete all libraries on every node.
DUMP
    Serialize all libraries in Redis's format.
RESTORE <PAYLOAD> [FLUSH|APPEND|REPLACE]
    Load the libraries of a dump. FLUSH deletes all libraries first, APPEND (the default)
    fails if one of them exists, and REPLACE replaces it.";

fn describe(library: &Library, with_code: bool) -> Reply {
    let function = |Declaration { name, description, flags }: &Declaration| {
        Reply::fields([
            ("name", Reply::text(name.clone())),
            ("description", description.clone().map_or(Reply::Null, |text| Reply::Bulk(text.into()))),
            ("flags", Reply::Set(flags.iter().cloned().map(Reply::Status).collect())),
        ])
    };
    let fields = [
        ("library_name", Reply::text(library.name.clone())),
        ("engine", Reply::text("LUA")),
        ("functions", Reply::Array(library.functions.iter().map(function).collect())),
    ];
    Reply::fields(
        fields.into_iter().chain(with_code.then(|| ("library_code", Reply::Bulk(library.script.body.clone())))),
    )
}

fn appending(context: &CommandContext) -> Policy {
    if context.session.port_kind == PortKind::ClusterView { Policy::AppendOrRepeat } else { Policy::Append }
}

/// Runs a change in its own task, so that a client that disconnects does not leave it half done.
fn detached(work: impl Future<Output = Result<Reply, Reply>> + Send + 'static) -> Step {
    Step::try_wait(async move { spawn(work).await.unwrap_or_else(|_| Err(failure::out_of_step())) })
}

fn too_large() -> Reply {
    Reply::error(format!(
        "ERR the function libraries would exceed {BYTES_MAX} bytes in total; nothing was changed; delete a library, or \
         shorten this one"
    ))
}

/// Runs a library's code to find its functions.
async fn examine(server: &Server, source: &Bytes) -> Result<Library, Reply> {
    if source.len() > BYTES_MAX {
        return Err(too_large());
    }
    let source = source.clone();
    match timeout(WAIT_MAX, server.scripts.threads.run(move |interpreter| library_of(interpreter, &source))).await {
        Ok(loaded) => loaded.flatten().map_err(Reply::Error),
        Err(_) => Err(Reply::error(TIMED_OUT)),
    }
}

/// Checks that a node could load a library. A failure returns the text of the error reply.
pub fn check_library(source: &Bytes) -> Result<(), String> {
    let source = source.clone();
    let check = move || library_of(&mut Interpreter::new(SCRIPT_BYTES_MAX as usize)?, &source).map(drop);
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(check).map_err(|error| error.to_string())?;
    thread.join().map_err(|_| "ERR the interpreter has failed")?
}

fn library_of(interpreter: &mut Interpreter, source: &Bytes) -> Result<Library, String> {
    let (name, script) = (library::name_of(source)?, library::script_of(source.clone()));
    if name.len() > NAME_BYTES_MAX {
        return Err(format!("ERR a library's name may have at most {NAME_BYTES_MAX} bytes"));
    }
    match interpreter.declarations(&script, Rc::new(RefCell::new(Loading(Instant::now()))))?.ok_or(TIMED_OUT)? {
        functions if functions.is_empty() => Err("ERR No functions registered".to_owned()),
        functions => Ok(Library { name, script, functions }),
    }
}

/// Stores libraries. Redis quotes the name of an existing library in the error of `LOAD`, but not in that of `RESTORE`.
async fn add(server: &Server, new: &[Library], policy: Policy, quote: &str) -> Result<(), Reply> {
    let added = change(server, |registers, author| catalog::add(registers, new, policy, author)).await?;
    added.map_err(|conflict| match conflict {
        Conflict::Library(name) => Reply::error(format!("ERR Library {quote}{name}{quote} already exists")),
        Conflict::Function(name) => Reply::error(format!("ERR Function {name} already exists")),
        Conflict::TooLarge => too_large(),
    })
}

/// Changes the registers on every node, and returns the result of `edit`.
async fn change<T>(server: &Server, edit: impl FnOnce(&mut Registers, Author) -> T) -> Result<T, Reply> {
    let (coordinator, mut result) = (&server.coordinator, None);
    let author = (coordinator.now_ms(), coordinator.view().own().tag);
    let outcome = coordinator.registers.change(|registers| result = Some(edit(registers, author))).await;
    match failure::of_all_nodes(outcome, "change of the libraries", "changed") {
        Reply::Ok => result.ok_or_else(failure::out_of_step),
        error => Err(error),
    }
}
