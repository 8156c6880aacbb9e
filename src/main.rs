//! `dynamis-server [CONFIG.toml] [--key value …]`: runs one node, or a local development cluster with `--dev-cluster
//! N`.
//!
//! This file only sets up the allocator. Anything asynchronous here would be compiled again for the binary.

use dynamis::program::FreedMemory;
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

/// mimalloc's own default.
#[cfg(feature = "mimalloc")]
const FREED_MEMORY_RETURNED_MS: std::ffi::c_long = 10;

/// Sets when freed memory goes back to the system. The operator's `MIMALLOC_*` variables take precedence.
#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the allocator is not written in Rust")]
fn set_freed_memory(policy: FreedMemory) {
    // The bindings have no names for these options.
    const ABANDONED_PAGE_PURGE: libmimalloc_sys::mi_option_t = 12;
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    let (delay_ms, purges_abandoned) = match policy {
        FreedMemory::Keep => (FREED_MEMORY_KEPT_MS, 0),
        FreedMemory::Return => (FREED_MEMORY_RETURNED_MS, 1),
    };
    // SAFETY: each call only sets a number.
    unsafe {
        libmimalloc_sys::mi_option_set_default(PURGE_DELAY, delay_ms);
        libmimalloc_sys::mi_option_set_default(ABANDONED_PAGE_PURGE, purges_abandoned);
    }
}

#[cfg(not(feature = "mimalloc"))]
fn set_freed_memory(_: FreedMemory) {}

fn main() -> ExitCode {
    set_freed_memory(FreedMemory::Keep);
    dynamis::program::run(leave_memory, set_freed_memory)
}
