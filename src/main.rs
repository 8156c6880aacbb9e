//! `dynamis-server [CONFIG.toml] [--key value …]`: runs one node, or a local development cluster with `--dev-cluster
//! N`.

use dynamis::config::load::{self, Asked, Loaded};
use dynamis::node::logging::LogHandle;
use dynamis::node::threads::Threads;
use dynamis::node::{Node, StartError, dev_cluster, hidden_flags, logging, notify, watch};
use dynamis::runtime::memory_budget::sizes::Sizes;
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use tokio::signal::unix::{SignalKind, signal};

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

/// mimalloc, but for what is huge. That comes from the system and goes back to it at once: mimalloc would keep room for it in arenas of
/// a gigabyte, of which two values of 512 MiB take two. And what grows need not be copied: the system moves its pages.
#[cfg(feature = "mimalloc")]
mod allocator {
    use mimalloc::MiMalloc;
    use std::alloc::{GlobalAlloc, Layout, System};

    /// From so many bytes on glibc maps every piece for itself, whatever it has seen before.
    const HUGE_BYTES: usize = (32 << 20) + 1;

    pub struct Allocator;

    #[expect(unsafe_code, reason = "an allocator's functions are")]
    // SAFETY: each piece goes back to where it came from, since its size says where that was; all else is theirs.
    unsafe impl GlobalAlloc for Allocator {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            match (layout.size() < HUGE_BYTES, layout.align() <= align_of::<usize>()) {
                // All its pieces are aligned to words: to ask for that would take twice as long.
                (true, true) => unsafe { libmimalloc_sys::mi_malloc(layout.size()).cast() },
                (true, false) => unsafe { MiMalloc.alloc(layout) },
                (false, _) => unsafe { System.alloc(layout) },
            }
        }

        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            unsafe {
                if layout.size() < HUGE_BYTES { MiMalloc.alloc_zeroed(layout) } else { System.alloc_zeroed(layout) }
            }
        }

        unsafe fn dealloc(&self, piece: *mut u8, layout: Layout) {
            unsafe {
                if layout.size() < HUGE_BYTES { MiMalloc.dealloc(piece, layout) } else { System.dealloc(piece, layout) }
            }
        }

        unsafe fn realloc(&self, piece: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
            match (layout.size() < HUGE_BYTES, bytes < HUGE_BYTES) {
                (true, true) => unsafe { MiMalloc.realloc(piece, layout, bytes) },
                (false, false) => unsafe { System.realloc(piece, layout, bytes) },
                _ => unsafe {
                    let moved = self.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(piece, layout.size().min(bytes));
                        self.dealloc(piece, layout);
                    }
                    moved
                },
            }
        }
    }
}

/// Has other threads use again what this one has allocated and is freed from now on; else it would wait for this one to
/// allocate again, and caches that are filled by turns would take twice their room.
#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the allocator is not written in Rust")]
fn leave_memory() {
    // SAFETY: what the allocator itself does when a thread ends. A thread that goes on begins anew with its next allocation.
    unsafe { libmimalloc_sys::mi_thread_done() }
}

#[cfg(not(feature = "mimalloc"))]
fn leave_memory() {}

/// How long freed memory is kept before the system gets it back, in milliseconds. It clears every page that it hands out
/// again, which for a value of megabytes costs more than all else; the allocator's own 10 ms is over before the next one comes.
#[cfg(feature = "mimalloc")]
const FREED_MEMORY_KEPT_MS: std::ffi::c_long = 1000;

#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the allocator is not written in Rust")]
fn keep_freed_memory() {
    /// `mi_option_purge_delay`, for which the bindings have no name.
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    // SAFETY: sets a number. An operator's MIMALLOC_PURGE_DELAY goes first.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, FREED_MEMORY_KEPT_MS) }
}

#[cfg(not(feature = "mimalloc"))]
fn keep_freed_memory() {}

/// The smallest cache for which the process uses transparent huge pages.
const HUGE_PAGES_FROM_BYTES: u64 = 1 << 30;

/// Huge pages speed up a large cache, but each thread then takes memory 2 MiB at a time: an idle node needs 48 MB instead of 6.
fn choose_page_size(sizes: Sizes) {
    if sizes.cache_bytes < HUGE_PAGES_FROM_BYTES {
        // If the kernel refuses, the node only takes more memory.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
}

fn main() -> ExitCode {
    keep_freed_memory();
    let loaded = match load::load(arguments().into_iter()) {
        Ok(Asked::Print(text)) => {
            // A reader such as `head` may close the pipe early.
            let _ = std::io::stdout().write_all(text.as_bytes());
            return ExitCode::SUCCESS;
        }
        Ok(Asked::Run(loaded)) => loaded,
        Err(error) => return refuse(&error),
    };
    choose_page_size(Sizes::of(&loaded.config));
    let log = logging::start(loaded.config.loglevel, loaded.config.log_format);
    let threads = match Threads::start(loaded.config.io_threads.into(), leave_memory) {
        Ok(threads) => threads,
        Err(error) => {
            log.refuse(&error);
            return ExitCode::FAILURE;
        }
    };
    let last_words = log.clone();
    let ended = threads.block_on(async {
        if let Some(address) = &loaded.watch {
            return watch::run(address, &loaded.config.requirepass).await.map_err(|error| error.to_string());
        }
        ignore_hangups().map_err(|error| error.to_string())?;
        match loaded.dev_cluster {
            Some(cluster) => dev_cluster::run(cluster, &loaded).await.map_err(|error| error.to_string()),
            None => {
                dev_cluster::follow_parent();
                serve(*loaded, log).await
            }
        }
    });
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            last_words.refuse(&error);
            ExitCode::FAILURE
        }
    }
}

/// The command line. Secrets on it are taken out of the process list first: the program starts itself again without them.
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

/// Keeps SIGHUP from ending the process, as Redis does: log rotation, certificate renewal and closing a terminal all send it.
/// Rust already ignores SIGPIPE, the other signal that Redis ignores.
fn ignore_hangups() -> std::io::Result<()> {
    let mut hangups = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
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
            Err(StartError::ToldToStop) => return Ok(()),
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
        () = node.gone() => tracing::info!("this node is no longer a member; stopping"),
    }
    notify::tell(notify::STOPPING);
    node.stop().await;
    Ok(())
}

fn refuse(error: &dyn std::fmt::Display) -> ExitCode {
    logging::print_error(error);
    ExitCode::FAILURE
}
