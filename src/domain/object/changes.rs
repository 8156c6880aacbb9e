//! The form in which other replicas receive the [deltas](super::delta) of a large collection.
//!
//! ```text
//!       the `Summary` of the object that the deltas were applied to
//!       the deltas until the end, without their actor epochs
//! ```
//!
//! Since protocol level 5, the deltas may have [member patches](super::member_patch). Little but their headers then
//! remains, so they may be compressed as well: u32 2³² − 2, their u32 length, and an LZ4 block with the summary as its
//! dictionary.
//!
//! # Contract
//! Any replica that has seen the summarized state can apply whole deltas. Patches also need their bases, which a concurrent
//! write may have removed, so their sender must be able to supply the members in another way.

use super::Object;
use super::delta::{Delta, PatchedDelta, skip};
use super::member_patch::Base;
use super::summary::Summary;
use super::value::Value;
use crate::domain::causality::{Context, Hlc};
use crate::util::codec::{Damaged, Reader, put_count, put_u32};
use bytes::Bytes;
use foldhash::HashMap;
use lz4_flex::block::{compress_with_dict, decompress_with_dict};

/// Enough capacity for a summary with three actors.
const SUMMARY_BYTES: usize = 128;

/// Marks compressed deltas. No delta starts with this number.
const COMPRESSED: u32 = u32::MAX - 1;

/// The maximum size of deltas that are compressed.
const COMPRESSED_BYTES_MAX: usize = 1 << 20;

/// Encodes whole deltas, with a summary of the object that they were applied to.
pub fn encode_changes(before: &Summary, changes: &[Delta]) -> Bytes {
    let mut out = Vec::with_capacity(changes.iter().map(Delta::encoded_bytes).sum::<usize>() + SUMMARY_BYTES);
    before.encode(&mut out);
    changes.iter().for_each(|delta| delta.encode(&mut out));
    Bytes::from(out)
}

/// Like [`encode_changes`], but uses patches where they are much smaller.
pub fn encode_patched_changes(before: &Summary, changes: &[Delta]) -> Bytes {
    let mut out = Vec::new();
    before.encode(&mut out);
    let start = out.len();
    let patch_cost: usize = changes.iter().map(|delta| delta.encode_patched(&mut out)).sum();
    if patch_cost > 0 && out.len() - start <= COMPRESSED_BYTES_MAX {
        let deltas = out.split_off(start);
        let compressed = compress_with_dict(&deltas, &out);
        put_u32(&mut out, COMPRESSED);
        put_count(&mut out, deltas.len());
        out.extend_from_slice(&compressed);
    }
    Bytes::from(out)
}

/// Decodes the output of [`encode_changes`].
pub fn read_changes(bytes: &Bytes) -> Result<(Summary, Vec<Delta>), Damaged> {
    let (before, deltas) = read_patched_changes(bytes)?;
    Ok((before, resolve(deltas, &Context::new(), &|_| None).ok_or(Damaged::Malformed("base of a patch"))?))
}

/// Decodes the output of [`encode_changes`] or of [`encode_patched_changes`].
pub fn read_patched_changes(bytes: &Bytes) -> Result<(Summary, Vec<PatchedDelta>), Damaged> {
    let mut reader = Reader::over(bytes);
    let before = Summary::read(&mut reader)?;
    let expanded;
    let summary = &bytes[..bytes.len() - reader.remaining()];
    if reader.take_marker(COMPRESSED) {
        let length = COMPRESSED_BYTES_MAX.min(reader.u32()? as usize);
        let deltas = decompress_with_dict(reader.rest(), length, summary);
        expanded = Bytes::from(deltas.map_err(|_| Damaged::Malformed("compressed deltas"))?);
        reader = Reader::over(&expanded);
    }
    let mut changes = Vec::new();
    while reader.remaining() > 0 {
        let delta = PatchedDelta::read(&mut reader, Hlc::default())?;
        if delta.unpatched().apart().next().is_some() {
            return Err(Damaged::Malformed("reference to another node's blob file"));
        }
        changes.push(delta);
    }
    Ok((before, changes))
}

/// Rebuilds the patched members of consecutive deltas. `find` returns the newest sibling of a name in the receiver's copy,
/// and `seen` is that copy's context. Returns `None` if a base is missing.
pub fn resolve(
    changes: Vec<PatchedDelta>,
    seen: &Context,
    find: &dyn Fn(&Bytes) -> Option<Base>,
) -> Option<Vec<Delta>> {
    let last_patched = changes.iter().rposition(PatchedDelta::has_patches).unwrap_or_default();
    let (mut written, mut deltas) = (HashMap::<Bytes, Base>::default(), Vec::with_capacity(changes.len()));
    for (at, delta) in changes.into_iter().enumerate() {
        let delta = delta.without_seen(seen).resolve(&|name| written.get(name).cloned().or_else(|| find(name)))?;
        if at < last_patched {
            let new = delta.written.siblings.iter().filter(|sibling| !seen.covers(&sibling.dot));
            written.extend(
                new.filter_map(|one| Some((one.name.as_ref()?.name.clone(), (one.dot, one.value.clone()?.shared()?)))),
            );
        }
        deltas.push(delta);
    }
    Some(deltas)
}

/// Limits the base in the output of [`encode_changes`] to the writes that `surviving` covers.
pub fn rebase_changes(bytes: &Bytes, surviving: &Context) -> Result<Bytes, Damaged> {
    let mut reader = Reader::over(bytes);
    let before = Summary::read(&mut reader)?;
    let seen = before.seen.entries().iter().filter_map(|(actor, hlc)| Some((*actor, surviving.get(actor)?.min(*hlc))));
    let base = encode_changes(&Summary { seen: seen.collect(), ..before }, &[]);
    Ok([&base[..], &bytes[bytes.len() - reader.remaining()..]].concat().into())
}

/// Cuts the output of [`encode_changes`] into its summary and runs of whole deltas, each of about `slice_bytes`. Each
/// run comes with the context of its last delta.
pub fn split_changes(bytes: &Bytes, slice_bytes: usize) -> Result<(Summary, Vec<(Bytes, Context)>), Damaged> {
    let mut reader = Reader::over(bytes);
    let before = Summary::read(&mut reader)?;
    let (mut slices, mut start) = (Vec::new(), bytes.len() - reader.remaining());
    while reader.remaining() > 0 {
        let (written, end) = (skip(&mut reader)?, bytes.len() - reader.remaining());
        if end - start >= slice_bytes || end == bytes.len() {
            slices.push((bytes.slice(start..end), Object::<Bytes>::decode(&written)?.context));
            start = end;
        }
    }
    Ok((before, slices))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, NodeTag};

    #[test]
    fn rebasing_drops_only_the_lost_writes_from_the_base() {
        let context = |entries: &[(u64, u64)]| -> Context {
            entries.iter().map(|(node, hlc)| (Actor { node: NodeTag(*node), actor_epoch: Hlc(1) }, Hlc(*hlc))).collect()
        };
        let changes = |base: &[(u64, u64)]| {
            let summary = encode_changes(&Summary { seen: context(base), ..Summary::default() }, &[]);
            Bytes::from([&summary[..], b"deltas"].concat())
        };
        let rebased = rebase_changes(&changes(&[(1, 5), (2, 5), (3, 5)]), &context(&[(1, 9), (2, 4), (4, 9)]));
        assert_eq!(rebased.unwrap(), changes(&[(1, 5), (2, 4)]));
    }
}
