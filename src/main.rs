//! `dynamis-server [CONFIG.toml] [--key value …]`: runs one node, or a local development cluster with `--dev-cluster
//! N`.
//!
//! This file only sets up the allocator. Anything asynchronous here would be compiled again for the binary.

use std::process::ExitCode;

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

fn main() -> ExitCode {
    keep_freed_memory();
    dynamis::program::run(leave_memory)
}
