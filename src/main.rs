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
    use dynamis::program::FreedMemory;
    use mimalloc::MiMalloc;
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::cell::Cell;
    use std::ptr::null_mut;
    use std::sync::OnceLock;

    /// From this size on, glibc always uses a separate `mmap`, regardless of its dynamic threshold.
    const HUGE_BYTES: usize = (32 << 20) + 1;

    /// On a node with little memory, blocks are huge from this size on. mimalloc would keep several of them for each thread,
    /// and would hand out used pages for the buffers of requests that are still waiting for memory.
    const LARGE_BYTES: usize = 2 << 20;

    /// The size from which blocks are huge. The first large block fixes it, so that each block is freed where it came from.
    static HUGE_FROM: OnceLock<usize> = OnceLock::new();

    #[inline(always)]
    fn is_huge(bytes: usize) -> bool {
        bytes >= LARGE_BYTES && bytes >= *HUGE_FROM.get_or_init(|| HUGE_BYTES)
    }

    /// Makes every large block a mapping of its own, which goes back to the system as soon as it is freed.
    #[cfg_attr(target_env = "gnu", expect(unsafe_code, reason = "the allocator is not written in Rust"))]
    fn map_large_blocks() {
        // Other C libraries map such blocks anyway.
        #[cfg(target_env = "gnu")]
        {
            use std::ffi::c_int;
            const M_MMAP_THRESHOLD: c_int = -3;
            // SAFETY: this is glibc's declaration, and the function accepts any numbers.
            unsafe extern "C" {
                safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
            }
            mallopt(M_MMAP_THRESHOLD, LARGE_BYTES as c_int);
        }
        HUGE_FROM.get_or_init(|| LARGE_BYTES);
    }

    /// The largest block that a thread caches, and the most bytes that it caches of each size.
    const CACHED_BYTES: usize = 8 << 10;
    const CLASSES: usize = class_of(CACHED_BYTES).0 + 1;

    /// The index and the block size of a size class. They follow mimalloc's classes, so rounding up wastes little.
    #[inline(always)]
    const fn class_of(bytes: usize) -> (usize, usize) {
        let last = bytes - 1;
        let shift = (last | 64).ilog2() as usize - 2;
        (4 * (shift - 4) + (last >> shift), ((last >> shift) + 1) << shift)
    }

    /// The freed blocks of one size class. The first word of each points to the next.
    struct FreeList {
        first: Cell<*mut u8>,
        /// How many more bytes the list may take. It is zero unless the thread has [enabled](cache_blocks) its cache.
        room: Cell<usize>,
    }

    /// Empties the cache when its thread exits. The cache itself has no destructor, because registering one may allocate.
    struct Owner;

    impl Drop for Owner {
        fn drop(&mut self) {
            empty_cache();
            CACHE.with(|cache| cache.iter().for_each(|list| list.room.set(0)));
        }
    }

    thread_local! {
        static CACHE: [FreeList; CLASSES] = const {
            [const { FreeList { first: Cell::new(null_mut()), room: Cell::new(0) } }; CLASSES]
        };
        static OWNER: Owner = const { Owner };
    }

    /// Lets this thread reuse the blocks that it has freed last. mimalloc hands out all other free blocks of a page first,
    /// so the short-lived data of each command would otherwise miss the CPU's cache.
    pub fn cache_blocks() {
        empty_cache();
        OWNER.with(|_| CACHE.with(|cache| cache.iter().for_each(|list| list.room.set(CACHED_BYTES))));
    }

    /// Returns this thread's cached blocks to mimalloc.
    #[expect(unsafe_code, reason = "the allocator is not written in Rust")]
    fn empty_cache() {
        let mut bytes = 1;
        while bytes <= CACHED_BYTES {
            let class = class_of(bytes);
            while let Some(block) = take_cached(class) {
                // SAFETY: the block came from mimalloc, and only the cache referred to it.
                unsafe { libmimalloc_sys::mi_free(block.cast()) }
            }
            bytes = class.1 + 1;
        }
    }

    #[inline(always)]
    #[expect(unsafe_code, reason = "a free list is linked through its blocks")]
    fn take_cached((index, bytes): (usize, usize)) -> Option<*mut u8> {
        CACHE.with(|cache| {
            let FreeList { first, room } = &cache[index];
            let block = Some(first.get()).filter(|block| !block.is_null())?;
            // SAFETY: `dealloc` has written the link, and nothing else uses a cached block.
            first.set(unsafe { block.cast::<*mut u8>().read() });
            room.set(room.get() + bytes);
            Some(block)
        })
    }

    /// The size class of a block that may be cached. mimalloc's blocks are always word-aligned.
    #[inline(always)]
    fn cached_class(layout: Layout) -> Option<(usize, usize)> {
        (layout.size() <= CACHED_BYTES && layout.align() <= align_of::<usize>()).then(|| class_of(layout.size()))
    }

    pub struct Allocator;

    #[expect(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]
    // SAFETY: a block's layout determines its allocator, so each block is freed by the one that allocated it. A block that
    // may be cached has the full size of its class, which holds a link. The two allocators uphold the rest of the contract.
    unsafe impl GlobalAlloc for Allocator {
        #[inline]
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            match cached_class(layout) {
                Some(class) => {
                    take_cached(class).unwrap_or_else(|| unsafe { libmimalloc_sys::mi_malloc(class.1).cast() })
                }
                None if !is_huge(layout.size()) => unsafe { MiMalloc.alloc(layout) },
                None => unsafe { System.alloc(layout) },
            }
        }

        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            match cached_class(layout) {
                Some((_, bytes)) => unsafe { libmimalloc_sys::mi_zalloc(bytes).cast() },
                None if !is_huge(layout.size()) => unsafe { MiMalloc.alloc_zeroed(layout) },
                None => unsafe { System.alloc_zeroed(layout) },
            }
        }

        #[inline]
        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            let keep = |(index, bytes): (usize, usize)| {
                CACHE.with(|cache| {
                    let FreeList { first, room } = &cache[index];
                    let Some(left) = room.get().checked_sub(bytes) else { return false };
                    unsafe { block.cast::<*mut u8>().write(first.replace(block)) };
                    room.set(left);
                    true
                })
            };
            match cached_class(layout).is_some_and(keep) {
                true => {}
                false if !is_huge(layout.size()) => unsafe { MiMalloc.dealloc(block, layout) },
                false => unsafe { System.dealloc(block, layout) },
            }
        }

        unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
            let new = unsafe { Layout::from_size_align_unchecked(bytes, layout.align()) };
            match ((cached_class(layout), cached_class(new)), is_huge(layout.size()), is_huge(bytes)) {
                ((Some(old), Some(new)), ..) if old == new => block,
                ((None, None), false, false) => unsafe { MiMalloc.realloc(block, layout, bytes) },
                (_, true, true) => unsafe { System.realloc(block, layout, bytes) },
                _ => unsafe {
                    let moved = self.alloc(new);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, layout.size().min(bytes));
                        self.dealloc(block, layout);
                    }
                    moved
                },
            }
        }
    }

    /// Abandons this thread's heap, so that other threads can reuse its blocks as they are freed. Otherwise the blocks
    /// would stay idle until this thread allocates again, and a cache that two threads fill in turn would use twice the
    /// memory.
    #[expect(unsafe_code, reason = "the allocator is not written in Rust")]
    pub fn leave_memory() {
        empty_cache();
        // SAFETY: mimalloc makes the same call when a thread exits. A thread that continues gets a new heap with its next
        // allocation.
        unsafe { libmimalloc_sys::mi_thread_done() }
    }

    /// How long freed memory is kept before it is returned to the system. The kernel zeroes every page that it hands out
    /// again, which dominates the cost of multi-megabyte values. mimalloc's default of 10 ms expires before the next such
    /// value arrives.
    const FREED_MEMORY_KEPT_MS: std::ffi::c_long = 1000;

    /// mimalloc's own default.
    const FREED_MEMORY_RETURNED_MS: std::ffi::c_long = 10;

    /// Sets when freed memory goes back to the system. The operator's `MIMALLOC_*` variables take precedence.
    #[expect(unsafe_code, reason = "the allocator is not written in Rust")]
    pub fn set_freed_memory(policy: FreedMemory) {
        // The bindings have no names for these options.
        const ABANDONED_PAGE_PURGE: libmimalloc_sys::mi_option_t = 12;
        const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
        let (delay_ms, purges_abandoned) = match policy {
            FreedMemory::Keep => (FREED_MEMORY_KEPT_MS, 0),
            FreedMemory::Return => {
                map_large_blocks();
                (FREED_MEMORY_RETURNED_MS, 1)
            }
        };
        // SAFETY: each call only sets a number.
        unsafe {
            libmimalloc_sys::mi_option_set_default(PURGE_DELAY, delay_ms);
            libmimalloc_sys::mi_option_set_default(ABANDONED_PAGE_PURGE, purges_abandoned);
        }
    }
}

#[cfg(not(feature = "mimalloc"))]
mod allocator {
    pub fn cache_blocks() {}
    pub fn leave_memory() {}
    pub fn set_freed_memory(_: dynamis::program::FreedMemory) {}
}

fn main() -> ExitCode {
    allocator::set_freed_memory(FreedMemory::Keep);
    dynamis::program::run(allocator::cache_blocks, allocator::leave_memory, allocator::set_freed_memory)
}
