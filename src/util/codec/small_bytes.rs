//! Short shared byte strings. The bytes and their reference count share one allocation, whose size matches one of the
//! allocator's size classes.

use bytes::Bytes;
use std::cell::RefCell;

/// The largest size class.
const SIZE_MAX: usize = 2038;

thread_local! {
    /// The buffer in which a short string is built before its size class is known.
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Converts a vector to shared bytes. A short one is copied into a size class.
pub fn share(bytes: Vec<u8>) -> Bytes {
    if bytes.len() <= SIZE_MAX { in_size_class(&bytes) } else { Bytes::from(bytes) }
}

/// Builds shared bytes. `guess` is their expected length, or slightly more. `make` receives an empty vector and must
/// not call this function.
pub fn build(guess: usize, make: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    if guess > SIZE_MAX {
        let mut bytes = Vec::with_capacity(guess);
        make(&mut bytes);
        return share(bytes);
    }
    SCRATCH.with_borrow_mut(|scratch| {
        scratch.clear();
        // This allocates only on the first call.
        scratch.reserve(SIZE_MAX);
        make(scratch);
        in_size_class(scratch)
    })
}

/// Returns a copy of the bytes, in a size class if there is one for them.
pub fn in_size_class(bytes: &[u8]) -> Bytes {
    /// Each size, plus the header, exactly fills one of the allocator's size classes.
    macro_rules! by_size_class {
        ($($buffer:literal),*) => {
            match bytes.len() {
                $(0..=$buffer => SmallBytes::<$buffer>::of(bytes),)*
                0..=SIZE_MAX => SmallBytes::<SIZE_MAX>::of(bytes),
                _ => Bytes::copy_from_slice(bytes),
            }
        };
    }
    by_size_class!(54, 86, 118, 150, 182, 214, 246, 310, 374, 438, 502, 630, 758, 886, 1014, 1270, 1526, 1782)
}

/// Bytes in a buffer of fixed size.
struct SmallBytes<const SIZE: usize> {
    bytes_used: u16,
    buffer: [u8; SIZE],
}

impl<const SIZE: usize> SmallBytes<SIZE> {
    /// Copies `bytes`, which must fit into the buffer.
    #[inline(never)]
    fn of(bytes: &[u8]) -> Bytes {
        let mut small = SmallBytes { bytes_used: bytes.len() as u16, buffer: [0; SIZE] };
        small.buffer[..bytes.len()].copy_from_slice(bytes);
        Bytes::from_owner(small)
    }
}

impl<const SIZE: usize> AsRef<[u8]> for SmallBytes<SIZE> {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[..usize::from(self.bytes_used)]
    }
}

#[cfg(test)]
mod tests {
    use super::{build, share};

    #[test]
    fn bytes_of_every_length_are_preserved() {
        let bytes: Vec<u8> = (0..2100usize).map(|at| at as u8).collect();
        for length in 0..bytes.len() {
            assert_eq!(share(bytes[..length].to_vec()), bytes[..length]);
            for guess in [0, length, 2100] {
                assert_eq!(build(guess, |out| out.extend_from_slice(&bytes[..length])), bytes[..length]);
            }
        }
    }
}
