//! Software prefetch: asks the processor to load memory that will be used soon, so that several cache misses overlap.

/// The size of a cache line.
const LINE_BYTES: usize = 64;

/// Prefetches `bytes` bytes starting at `from`. The pointer is never dereferenced, so any address is safe.
#[inline]
pub fn prefetch<T>(from: *const T, bytes: usize) {
    let before = from.addr() % LINE_BYTES;
    let first = from.cast::<u8>().wrapping_sub(before);
    (0..(before + bytes).div_ceil(LINE_BYTES)).for_each(|number| line(first.wrapping_add(number * LINE_BYTES)));
}

#[inline]
#[allow(unsafe_code, unused_variables, reason = "the standard library has no safe name for it yet")]
fn line(at: *const u8) {
    // SAFETY: a prefetch is only a hint. It changes no memory and never faults.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        std::arch::x86_64::_mm_prefetch(at.cast(), std::arch::x86_64::_MM_HINT_T0);
    }
    // SAFETY: a prefetch is only a hint. It changes no memory and never faults.
    #[cfg(target_arch = "aarch64")]
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{0}]", in(reg) at, options(nostack, readonly, preserves_flags));
    }
}
