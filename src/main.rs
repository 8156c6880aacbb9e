//! `dynamis-server [CONFIG.toml] [--key value …]`: runs one node, or a local development cluster with `--dev-cluster
//! N`.
//!
//! This file only sets up the allocator. Anything asynchronous here would be compiled again for the binary.

use dynamis::program::FreedMemory;
use std::process::ExitCode;

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

/// Uses mimalloc for everything except huge allocations, which go to the system allocator. mimalloc would keep them in
/// 1 GiB arenas, and would need two arenas for two 512 MiB values. The system allocator releases them immediately, and
/// grows them by remapping pages instead of copying.
#[cfg(feature = "mimalloc")]
mod allocator {
    use mimalloc::MiMalloc;
    use std::alloc::{GlobalAlloc, Layout, System};

    /// From this size on, glibc always uses a separate `mmap`, regardless of its dynamic threshold.
    const HUGE_BYTES: usize = (32 << 20) + 1;

    pub struct Allocator;

    #[expect(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]
    // SAFETY: a block's size determines its allocator, so each block is freed by the one that allocated it. The two
    // allocators uphold the rest of the contract.
    unsafe impl GlobalAlloc for Allocator {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            match (layout.size() < HUGE_BYTES, layout.align() <= align_of::<usize>()) {
                // mimalloc's blocks are always word-aligned, and its aligned entry point takes twice as long.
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

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            unsafe {
                if layout.size() < HUGE_BYTES { MiMalloc.dealloc(block, layout) } else { System.dealloc(block, layout) }
            }
        }

        unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
            match (layout.size() < HUGE_BYTES, bytes < HUGE_BYTES) {
                (true, true) => unsafe { MiMalloc.realloc(block, layout, bytes) },
                (false, false) => unsafe { System.realloc(block, layout, bytes) },
                _ => unsafe {
                    let moved = self.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, layout.size().min(bytes));
                        self.dealloc(block, layout);
                    }
                    moved
                },
            }
        }
    }
}

/// Abandons this thread's heap, so that other threads can reuse its blocks as they are freed. Otherwise the blocks
/// would stay idle until this thread allocates again, and a cache that two threads fill in turn would use twice the
/// memory.
#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the allocator is not written in Rust")]
fn leave_memory() {
    // SAFETY: mimalloc makes the same call when a thread exits. A thread that continues gets a new heap with its next
    // allocation.
    unsafe { libmimalloc_sys::mi_thread_done() }
}

#[cfg(not(feature = "mimalloc"))]
fn leave_memory() {}

/// How long freed memory is kept before it is returned to the system. The kernel zeroes every page that it hands out
/// again, which dominates the cost of multi-megabyte values. mimalloc's default of 10 ms expires before the next such
/// value arrives.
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
