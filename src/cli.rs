//! The subcommands of `dynamis-server`, which connect to a cluster as ordinary clients.
//!
//! A leaderless cluster has no natural owner for a long job, so these run outside the nodes. That also keeps storage
//! credentials out of the nodes. They use blocking I/O.
//!
//! | module | job |
//! |---|---|
//! | `connection`, `clock`, `cluster`, `pace` | one connection; a server's time; failover among nodes; the rate limit |
//! | `feed` | asks a node which keys have changed |
//! | `evictions` | notices that a cache drops keys during a load |
//! | `progress`, `arguments`, `selection`, `skipped` | what the operator sees and types |
//! | `loader` | writes keys so that retries and crashes neither lose nor double them |
//! | `side`, `source` | lists and reads the keys of a cluster, and of any Redis |
//! | `difference`, `pass`, `compare` | what differs between two values, and between two servers |
//! | `local_node` | a private node in a child process |
//! | `import` | RDB files and append-only files |
//! | `migrate` | live migration |
//! | [`first_start`], `convert` | replacing a Redis that has a `redis.conf` |
//! | `call` | one command, where `redis-cli` is not installed |
//! | [`backup`] | backups and their restore |
//! | [`watch`] | `--watch` |

mod connection;
mod clock;
mod pace;
mod cluster;
mod feed;
mod evictions;
mod progress;
mod selection;
mod skipped;
mod arguments;
mod side;
mod source;
mod difference;
mod dump;
mod pass;
mod compare;
mod loader;
mod local_node;
mod import;
mod migrate;
pub mod first_start;
mod convert;
mod call;
pub mod backup;
pub mod watch;

pub use import::aof;

use clap::{ArgMatches, Command};
use progress::Summary;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// The node's flags that the container image's entry point puts before all other arguments. A subcommand ignores them.
const ENTRY_POINT_FLAGS: [&str; 4] = ["--dir", "--bind", "--admin-port", "--admin-bind"];

/// Runs the subcommand that the arguments start with, or `--watch URL`. Returns `None` for any other arguments.
pub fn run(arguments: &[OsString]) -> Option<ExitCode> {
    let command = arguments::command();
    let (program, mut arguments) = arguments.split_first()?;
    while let [flag, _value, rest @ ..] = arguments
        && ENTRY_POINT_FLAGS.iter().any(|known| flag == known)
    {
        arguments = rest;
    }
    // An existing file is treated as a configuration file, even if it has the name of a subcommand.
    let name = arguments.first().filter(|name| !Path::new(name).is_file()).and_then(|name| name.to_str()).unwrap_or("");
    let is_subcommand = name == "help" || command.find_subcommand(name).is_some();
    if let Some(meant) = mistyped(&command, name).filter(|_| !is_subcommand) {
        progress::notice(&format!("{name:?} is neither a subcommand nor a configuration file; did you mean {meant}?"));
        return Some(ExitCode::FAILURE);
    }
    let command = if is_subcommand { command } else { watch::has_url(arguments).then(arguments::watch)? };
    let matches = match command.try_get_matches_from(std::iter::once(program).chain(arguments)) {
        Ok(matches) => matches,
        Err(error) => {
            // A reader such as `head` may close the pipe early.
            let _ = error.print();
            return Some(ExitCode::from(u8::from(error.use_stderr())));
        }
    };
    if let Err(error) = exit_on_signals_as_init() {
        progress::notice(&format!("could not install the signal handlers, so nothing was done: {error}"));
        return Some(ExitCode::FAILURE);
    }
    let outcome = match is_subcommand {
        true => dispatch(&matches).map(|summary| summary.print(matches.get_flag("json"))),
        false => watch::run_with_url(&matches).map(|()| ExitCode::SUCCESS),
    };
    Some(outcome.inspect_err(|error| progress::notice(error)).unwrap_or(ExitCode::FAILURE))
}

/// The subcommand that a word resembles, unless it looks like a flag or a path.
fn mistyped<'a>(command: &'a Command, word: &str) -> Option<&'a str> {
    let is_plain = !word.starts_with('-') && !word.contains(['.', '/']) && !Path::new(word).exists();
    command.get_subcommands().map(Command::get_name).find(|name| is_plain && strsim::jaro_winkler(name, word) > 0.85)
}

/// In a container, the program is process 1, to which the kernel delivers only the signals that have a handler.
fn exit_on_signals_as_init() -> std::io::Result<()> {
    for kind in [SignalKind::interrupt(), SignalKind::terminate()].into_iter().filter(|_| std::process::id() == 1) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let mut signals = runtime.block_on(async { signal(kind) })?;
        std::thread::spawn(move || {
            runtime.block_on(signals.recv());
            std::process::exit(128 + kind.as_raw_value())
        });
    }
    Ok(())
}

fn dispatch(matches: &ArgMatches) -> Result<Summary, String> {
    match matches.subcommand() {
        Some(("backup", matches)) => match matches.subcommand() {
            Some(("create", options)) if options.contains_id("follow") => backup::follow::run(options),
            Some(("create", options)) => backup::create::run(options),
            Some(("changes", options)) => backup::changes::run(options),
            Some(("list", options)) => backup::list::run(options),
            Some(("verify", options)) => backup::verify::run(options),
            Some(("prune", options)) => backup::prune::run(options),
            _ => unreachable!("clap requires a subcommand"),
        },
        Some(("restore", options)) => backup::restore::run(options),
        Some(("import", options)) => import::run(options),
        Some(("migrate", options)) => migrate::run(options),
        Some(("compare", options)) => compare::run(options),
        Some(("call", options)) => call::run(options),
        Some(("convert-config", options)) => convert::run(options),
        _ => unreachable!("clap requires a subcommand"),
    }
}
