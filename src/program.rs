//! The program: reads the command line, and runs a subcommand, a node, a development cluster or `--watch`.

use crate::cli;
use crate::command::acl;
use crate::config::ConfigError;
use crate::config::load::{self, Asked, Loaded};
use crate::node::logging::LogHandle;
use crate::node::threads::Threads;
use crate::node::{Exit, Node, StartError, default_dir, dev_cluster, hidden_flags, logging, notify};
use crate::runtime::env::spawn;
use crate::runtime::heap;
use crate::runtime::memory_budget::sizes::Sizes;
use rustix::fs::Mode;
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use tokio::signal::unix::{SignalKind, signal};

/// The smallest cache for which the process uses transparent huge pages.
const HUGE_PAGES_FROM_BYTES: u64 = 1 << 30;

/// Huge pages speed up a large cache, but each thread then takes memory 2 MiB at a time: an idle node needs 48 MB
/// instead of 6.
fn choose_page_size(sizes: Sizes) {
    if sizes.cache_bytes < HUGE_PAGES_FROM_BYTES {
        // If the kernel refuses, the node only takes more memory.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
}

/// What the allocator does with freed memory.
#[derive(Clone, Copy, Debug)]
pub enum FreedMemory {
    /// It keeps the memory for a second, which makes large values cheaper.
    Keep,
    /// It returns the memory to the system promptly.
    Return,
}

/// Below this memory limit, the freed memory that the allocator keeps could push a busy node over the limit.
const KEEPS_FREED_MEMORY_FROM_BYTES: u64 = 1 << 30;

/// Runs the program. A serving thread calls `prepare_thread` when it starts, and `leave_memory` before it goes idle, so
/// that others can reuse its memory. `set_freed_memory` changes the allocator's policy.
pub fn run(prepare_thread: fn(), leave_memory: fn(), set_freed_memory: fn(FreedMemory)) -> ExitCode {
    // Nodes and subcommands write keys, values and password hashes, which no other user may read.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    if let Some(status) = cli::run(&std::env::args_os().collect::<Vec<_>>()) {
        return status;
    }
    let mut loaded = match load::load(arguments().into_iter(), acl::configured::check) {
        Ok(Asked::Print(text)) => {
            // A reader such as `head` may close the pipe early.
            let _ = std::io::stdout().write_all(text.as_bytes());
            return ExitCode::SUCCESS;
        }
        Ok(Asked::Run(loaded)) => loaded,
        Err(ConfigError::Directives(problems)) => {
            problems.iter().for_each(|problem| logging::print_error(problem));
            return refuse(&"the node has not started; correct the settings above");
        }
        Err(error) => return refuse(&error),
    };
    if let Some(address) = &loaded.watch {
        return cli::watch::run(address, &loaded.config.requirepass)
            .map_or_else(|error| refuse(&error), |()| ExitCode::SUCCESS);
    }
    let sizes = Sizes::of(&loaded.config);
    choose_page_size(sizes);
    let has_little_memory = sizes.allowed_bytes < KEEPS_FREED_MEMORY_FROM_BYTES;
    if has_little_memory {
        set_freed_memory(FreedMemory::Return);
    }
    heap::set_policy(heap::Policy {
        prepare: prepare_thread,
        release: leave_memory,
        after_every_job: has_little_memory,
    });
    let log = logging::start(loaded.config.loglevel, loaded.config.log_format);
    let prepared = default_dir::apply(&mut loaded).and_then(|()| {
        if loaded.dev_cluster.is_none() {
            let dir = std::path::absolute(&loaded.config.dir).unwrap_or_default();
            tracing::info!(?dir, memory_bytes = sizes.allowed_bytes, "starting Dynamis {}", env!("CARGO_PKG_VERSION"));
        }
    if option_env!("DYNAMIS_SLOW_BUILD").is_some() && !dev_cluster::has_parent() {
        tracing::warn!(
            "this build is slow, because it is not fully optimized; use 'cargo run --release' for benchmarks and production"
        );
    }
        replace_redis(&loaded)
    });
    if let Err(error) = prepared {
        error.lines().for_each(|line| log.refuse(&line));
        return ExitCode::FAILURE;
    }
    if loaded.config.io_threads == 0 {
        loaded.given.remove("io-threads");
        loaded.config.io_threads = sizes.io_threads(loaded.dev_cluster.as_ref().map_or(1, |cluster| cluster.nodes));
    }
    let threads = match Threads::start(loaded.config.io_threads.into(), leave_memory) {
        Ok(threads) => threads,
        Err(error) => {
            log.refuse(&error);
            return ExitCode::FAILURE;
        }
    };
    let exit_log = log.clone();
    let ended = threads.block_on(async {
        ignore_hangups().map_err(|error| error.to_string())?;
        match loaded.dev_cluster {
            Some(cluster) => dev_cluster::run(cluster, &loaded).await,
            None => {
                dev_cluster::follow_parent();
                serve(*loaded, log).await
            }
        }
    });
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            exit_log.refuse(&error);
            ExitCode::FAILURE
        }
    }
}

/// Prepares a node to replace a Redis server: reports ignored directives, and imports Redis's data.
fn replace_redis(loaded: &Loaded) -> Result<(), String> {
    if dev_cluster::has_parent() {
        return Ok(());
    }
    if let Some(notice) = loaded.redis.notice() {
        tracing::info!("{notice}");
    }
    if loaded.dev_cluster.is_some() { Ok(()) } else { cli::first_start::import(loaded) }
}

/// The command line. Secrets on it are taken out of the process list first: the program starts itself again without
/// them.
fn arguments() -> Vec<OsString> {
    let given: Vec<OsString> = std::env::args_os().collect();
    if let Some((shown, hidden)) = hidden_flags::take_out(&given)
        && let (Ok(program), Some((name, shown))) = (std::env::current_exe(), shown.split_first())
    {
        let error = Command::new(program).arg0(name).args(shown).env(hidden_flags::VARIABLE, hidden).exec();
        eprintln!("dynamis-server: secrets on the command line stay in the process list: {error}");
        return given;
    }
    hidden_flags::put_back(given, std::env::var_os(hidden_flags::VARIABLE).as_deref())
}

/// Keeps SIGHUP from ending the process, as Redis does: log rotation, certificate renewal and closing a terminal all
/// send it. Rust already ignores SIGPIPE, the other signal that Redis ignores.
fn ignore_hangups() -> std::io::Result<()> {
    let mut hangups = signal(SignalKind::hangup())?;
    spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!("ignoring SIGHUP; TLS files are reloaded when they change, and CONFIG SET changes settings");
        }
    });
    Ok(())
}

/// Runs a node until SIGTERM, SIGINT or SHUTDOWN.
async fn serve(Loaded { config, file, given, .. }: Loaded, log: LogHandle) -> Result<(), String> {
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
    let node = tokio::select! {
        started = Node::start(config, file, &given, Some(log)) => match started {
            Ok(node) => node,
            Err(StartError::ToldToStop | StartError::Dismissed(Exit::Stop)) => return Ok(()),
            Err(StartError::Dismissed(Exit::Restart)) => return Err(restart()),
            Err(error) => return Err(error.to_string()),
        },
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    node.warn_of_ignored(&given);
    tokio::select! {
        _ = terminate.recv() => tracing::info!("SIGTERM: stopping"),
        _ = interrupt.recv() => tracing::info!("SIGINT: stopping"),
        () = node.server().shutdown.asked() => {}
        exit = node.gone() => match exit {
            Exit::Stop => {}
            Exit::Restart => return Err(restart()),
            Exit::Fail(why) => return Err(why),
        },
    }
    notify::report(notify::STOPPING);
    node.stop().await;
    Ok(())
}

/// Replaces this process with a new run of the same command, so that a restart needs no service manager. It returns
/// only with an error.
fn restart() -> String {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let exec = |program| Command::new(program).arg0(name).args(arguments).exec();
    let error = std::env::current_exe().map_or_else(|error| error, exec);
    format!("this node could not restart itself: {error}; start it again")
}

fn refuse(error: &dyn std::fmt::Display) -> ExitCode {
    logging::print_error(error);
    ExitCode::FAILURE
}
