//! Patches: the form in which an edited string or small collection is sent to a replica that has its previous state.
//!
//! A patch takes the place of an [encoded object](super::encode) in a message, and is never stored.
//!
//! ```text
//! u8    3, which is not the version of any object
//! u32   the length of the new encoding
//! u64   its xxh3_64
//! …     a diff from the previous encoding
//! ```
//!
//! # Contract
//! [`apply`] returns exactly the sender's bytes or nothing, so a patch never changes the outcome of a merge.

use super::paged_bytes_min;
use super::record::{is_large_collection, is_whole};
use crate::util::codec::diff::{self, Copies};
use crate::util::codec::{Reader, put_count, put_u8, put_u64};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

const MARKER: u8 = 3;
const HEADER_BYTES: usize = 13;

/// The minimum size of an object that is sent as a patch. Sending and logging a smaller object whole is cheaper than
/// comparing it with its previous state.
pub fn patched_bytes_min() -> usize {
    (paged_bytes_min() / 16).max(64)
}

/// Whether a record can be the base of a patch, and is large enough. A large collection has deltas instead.
pub fn is_worth_patching(record: &[u8]) -> bool {
    (record.len() >= patched_bytes_min() || !is_whole(record)) && !is_large_collection(record)
}

/// Whether these bytes are a patch rather than an encoded object.
pub fn is_patch(bytes: &[u8]) -> bool {
    bytes.first() == Some(&MARKER)
}

/// The length of the object that a patch yields, or `None` if the bytes are not a patch.
pub fn expanded_bytes(bytes: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.strip_prefix(&[MARKER])?.first_chunk()?) as usize)
}

/// The patch from one encoded object to another, or `None` if it would save little.
pub fn between(old: &[u8], new: &[u8]) -> Option<Bytes> {
    let mut patch = header(new);
    diff::encode(old, new, &mut patch).then(|| patch.into())
}

/// The patch of a known edit. Returns `None` if so much is new that a [search](between) may find a far smaller one.
pub fn of_edit(old: &[u8], new: &[u8], copies: &Copies) -> Option<Bytes> {
    (new.len() - copies.bytes() < patched_bytes_min().min(new.len() / 2)).then(|| {
        let mut patch = header(new);
        copies.encode(old, new, &mut patch);
        patch.into()
    })
}

/// A patch that yields nothing from any object, because its checksum is wrong.
pub fn unusable() -> Bytes {
    Bytes::from_static(&[MARKER, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])
}

fn header(new: &[u8]) -> Vec<u8> {
    let mut patch = Vec::with_capacity(patched_bytes_min());
    put_u8(&mut patch, MARKER);
    put_count(&mut patch, new.len());
    put_u64(&mut patch, xxh3_64(new));
    patch
}

/// The new object, or `None` if the patch was made from another object than `old`.
pub fn apply(old: &[u8], patch: &[u8]) -> Option<Bytes> {
    let mut new = Vec::new();
    apply_into(old, patch, &mut new).map(|()| new.into())
}

/// The ranges that a patch has copied, once it has been applied.
pub fn copies(patch: &[u8]) -> Copies {
    Copies::of_diff(&patch[HEADER_BYTES..])
}

/// Like [`apply`], but appends the new object to `out`. After a failure, `out` may end with part of it.
pub fn apply_into(old: &[u8], patch: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut reader = Reader::new(patch.strip_prefix(&[MARKER])?);
    let (bytes, hash) = (reader.u32().ok()? as usize, reader.u64().ok()?);
    // The claimed length must not decide how much memory is allocated.
    let (bytes, start) = (bytes.min(2 * old.len() + patch.len()), out.len());
    out.reserve_exact(bytes);
    diff::apply(old, reader.rest(), bytes, out)?;
    (xxh3_64(&out[start..]) == hash).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_applies_only_to_its_base() {
        let (old, new) = ([1; 900], [&[1; 900][..], b"more"].concat());
        let patch = between(&old, &new).unwrap();
        assert_eq!((expanded_bytes(&patch), expanded_bytes(&old)), (Some(904), None));
        assert_eq!(of_edit(&old, &new, &copies(&patch)), Some(patch.clone()));
        assert_eq!(apply(&old, &patch), Some(new.into()));
        assert_eq!([apply(&[2; 900], &patch), apply(&old[1..], &patch)], [None, None]);
    }
}
