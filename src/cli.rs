//! The subcommands of `dynamis-server`, which connect to a cluster as ordinary clients.
//!
//! A leaderless cluster has no natural owner for a long job, so these run outside the nodes. That also keeps storage
//! credentials out of the nodes. They use blocking I/O.
//!
//! | module | job |
//! |---|---|
//! | `connection`, `cluster`, `pace` | one connection; failover among nodes; the rate limit |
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
mod pace;
mod cluster;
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
pub use local_node::random_secret;

use clap::ArgMatches;
use progress::Summary;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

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
    let is_subcommand =
        arguments.first().is_some_and(|name| command.find_subcommand(name).is_some() && !Path::new(name).is_file());
    let command = if is_subcommand { command } else { watch::has_url(arguments).then(arguments::watch)? };
    let matches = match command.try_get_matches_from(std::iter::once(program).chain(arguments)) {
        Ok(matches) => matches,
        Err(error) => {
            // A reader such as `head` may close the pipe early.
            let _ = error.print();
            return Some(ExitCode::from(u8::from(error.use_stderr())));
        }
    };
    let outcome = match is_subcommand {
        true => dispatch(&matches).map(|summary| summary.print(matches.get_flag("json"))),
        false => watch::run_with_url(&matches).map(|()| ExitCode::SUCCESS),
    };
    Some(outcome.inspect_err(|error| progress::notice(error)).unwrap_or(ExitCode::FAILURE))
}

fn dispatch(matches: &ArgMatches) -> Result<Summary, String> {
    match matches.subcommand() {
        Some(("backup", matches)) => match matches.subcommand() {
            Some(("create", options)) => backup::create::run(options),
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
