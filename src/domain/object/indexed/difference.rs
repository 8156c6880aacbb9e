//! Set reconciliation between two replicas of a large collection, which transfers only the members that may differ.
//!
//! The requester sends an [`Outline`]: its context, and a sum of digests for each *bucket* of members. The responder
//! returns a [`Difference`]: its members that this context does not cover, its members in the buckets whose sums
//! differ, and its tombstones.
//!
//! # Contract
//! [Merging](Indexed::merge_difference) a difference gives the same result as merging the whole object that it was
//! computed from, even if the requester's copy has changed since the outline. A sibling is omitted only if the
//! requester had seen it and either both replicas held it or neither did, so the responder has no new information about
//! it.

use super::Indexed;
use super::entry::IndexEntry;
use crate::domain::causality::{Context, Dot};
use crate::domain::key::StorageKey;
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Sibling};
use crate::util::btree::Entry;
use xxhash_rust::xxh3::xxh3_64;

/// The average number of members in a bucket. A bucket adds eight bytes to an outline, and is sent in full if one of
/// its members was removed or replaced.
const BUCKET_MEMBERS: usize = 8;

/// A compact description of a replica's copy that contains no members.
#[derive(Clone, Debug, PartialEq)]
pub struct Outline {
    /// The summary of the requester's copy.
    pub summary: Summary,
    /// The requester's causal context.
    pub context: Context,
    /// The sum of digests for each bucket. There is at least one bucket.
    pub sums: Vec<u64>,
}

/// The part of a replica's copy that may differ from an [`Outline`].
#[derive(Clone, Debug, PartialEq)]
pub struct Difference {
    /// The summary of the responder's whole copy.
    pub summary: Summary,
    /// For each bucket, whether its sum differs.
    pub differs: Vec<bool>,
    /// The responder's context and lifetime, and the siblings that it sends.
    pub part: Object<Held>,
}

/// The bucket depends only on the dot, so incrementing a sibling does not move it.
fn bucket(dot: &Dot, buckets: usize) -> usize {
    (xxh3_64(&dot.hlc.0.to_le_bytes()) % buckets as u64) as usize
}

/// Adds a member's digest to the sum of its bucket, if `context` covers the member.
pub(super) fn add_to_bucket(sums: &mut [u64], context: &Context, dot: &Dot, digest: u128) {
    if context.covers(dot) {
        let sum = &mut sums[bucket(dot, sums.len())];
        *sum = sum.wrapping_add(digest as u64);
    }
}

/// Whether a member may differ between the replicas: the requester has not seen it, or its bucket's sums differ.
pub fn is_disputed(dot: &Dot, asked: &Outline, differs: &[bool]) -> bool {
    !asked.context.covers(dot) || differs[bucket(dot, differs.len())]
}

impl Outline {
    /// For each bucket, whether another replica's sum differs from this one's.
    pub(super) fn differs_from(&self, sums: &[u64]) -> Vec<bool> {
        sums.iter().zip(&self.sums).map(|(other, own)| own != other).collect()
    }
}

impl Indexed {
    /// Builds the outline to send to another replica. Visits every member, and returns `None` if one cannot be read.
    pub fn outline(&self, key: &StorageKey) -> Option<Outline> {
        let sums = self.sums(&self.context, self.len() / BUCKET_MEMBERS + 1)?;
        Some(Outline { summary: self.summary(key), context: self.context.clone(), sums })
    }

    /// Builds the response to an outline by visiting every member. Returns `None` if one copy had already expired when
    /// the other's expiry was extended.
    pub fn difference(&self, key: &StorageKey, asked: &Outline) -> Option<Difference> {
        self.difference_within(key, asked, usize::MAX)
    }

    /// Like [`Indexed::difference`], but also returns `None` if the difference would take more than `bytes_max` of memory.
    pub fn difference_within(&self, key: &StorageKey, asked: &Outline, bytes_max: usize) -> Option<Difference> {
        if !self.can_merge(asked.summary.newest) {
            return None;
        }
        let differs = asked.differs_from(&self.sums(&asked.context, asked.sums.len())?);
        let disputed = self.disputed(|dot| is_disputed(dot, asked, &differs), bytes_max)?;
        Some(Difference { summary: self.summary(key), differs, part: self.object_with(disputed) })
    }

    /// Merges the response to this replica's outline. Returns the local deltas, or `None` with the same meaning as in
    /// [`Indexed::apply`].
    pub fn merge_difference(
        &mut self,
        key: &StorageKey,
        asked: &Outline,
        difference: Difference,
    ) -> Option<Vec<Delta>> {
        let Difference { summary, differs, mut part } = difference;
        let (own, context) = (self.summary(key), self.context.clone());
        let expires_alike = summary.newest <= self.newest.max(part.lifetime) && self.can_merge(summary.newest);
        // A failed commit may have rolled back part of the state that the outline describes.
        if !expires_alike || !own.includes(&asked.summary) || differs.len() != asked.sums.len() {
            return None;
        }
        // The other replica cannot have changed or removed a member that it has never seen.
        let disputed =
            self.disputed(|dot| part.context.covers(dot) && is_disputed(dot, asked, &differs), usize::MAX)?;
        self.merge_lifetime(part.lifetime)?;
        let (mut removed, mut is_news) = (Vec::new(), vec![true; part.siblings.len()]);
        for held in disputed {
            match part.siblings.binary_search_by_key(&held.dot, |sibling| sibling.dot) {
                Ok(at) => is_news[at] = part.siblings[at] != held,
                Err(_) if part.context.covers(&held.dot) => removed.push(Removed::of(&held)),
                Err(_) => {}
            }
        }
        let mut is_news = is_news.into_iter();
        part.siblings.retain(|_| is_news.next() == Some(true));
        self.changes += 1;
        self.seen.join(&summary.seen);
        let delta = self.apply_one(Delta { actor_epoch: Default::default(), removed, written: part })?;
        let is_changed = self.summary(key).digest != own.digest || self.context != context;
        Some(if is_changed { vec![delta] } else { Vec::new() })
    }

    /// The sums of the members that a context covers.
    fn sums(&self, context: &Context, buckets: usize) -> Option<Vec<u64>> {
        let mut sums = vec![0u64; buckets];
        let mut add = |dot: &Dot, digest: u128| add_to_bucket(&mut sums, context, dot, digest);
        self.members.for_each(|entry| add(&entry.dot, entry.digest()))?;
        self.rivals.iter().for_each(|rival| add(&rival.dot, rival.digest()));
        Some(sums)
    }

    /// The members that may differ between the replicas, unless they take more than `bytes_max` of memory.
    fn disputed(&self, may_differ: impl Fn(&Dot) -> bool, bytes_max: usize) -> Option<Vec<Sibling<Held>>> {
        let mut siblings: Vec<_> = self.rivals.iter().filter(|rival| may_differ(&rival.dot)).cloned().collect();
        let mut bytes = 0;
        self.members.visit_while(0, |_, entry| {
            if may_differ(&entry.dot) {
                bytes += entry.encoded_bytes() + IndexEntry::MEMORY_BYTES;
                // Copy the member, because it would otherwise keep its whole page in memory.
                siblings.push(IndexEntry::of(&entry.sibling(self.kind)).sibling(self.kind));
            }
            bytes <= bytes_max
        })?;
        (bytes <= bytes_max).then_some(siblings)
    }
}
