//! Merges a copy that arrives in [pieces](crate::domain::object::indexed::pieces) into this node's copy.
//!
//! Each piece is merged with a snapshot of the local copy, and the result is
//! [staged](crate::storage::commit::paged::staging) as a new collection. That replaces the local copy at the end. If
//! clients have changed the local copy meanwhile, the changes that the merge found are applied to it as one delta instead.
//!
//! # Contract
//! - The result equals that of [`Replica::merge`] with the whole copy, and nothing is visible before the end.
//! - Everything here blocks on the disk.

use super::merge::Terms;
use crate::domain::causality::{Actor, Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::builder::Builder;
use crate::domain::object::indexed::difference::{Difference, Outline, is_disputed};
use crate::domain::object::indexed::pieces::{Head, Input, MergeJoin, Piece, whole_bytes_max};
use crate::domain::object::record::{Record, is_large_collection};
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Object, Sibling};
use crate::domain::policy::Conflict;
use crate::replica::clock::wall_ms;
use crate::replica::summary::share::Share;
use crate::replica::{Refusal, Replica, refusal};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::staging::{Replaced, Staging};
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The positions of the two copies in the merge join.
const OWN: usize = 0;
const THEIRS: usize = 1;

/// How to treat an arriving copy.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// The GC watermark of the copy's source, as in [`Replica::merge`].
    pub gc_watermark: Hlc,
    /// Whether to ignore the copy's siblings below that watermark that this node has never seen.
    pub drops_forgotten: bool,
    /// The conflict rule of the key's database.
    pub conflict: Conflict,
    /// The home node for which this node keeps the copy as a fallback node.
    pub home: Option<NodeTag>,
}

/// Why a merge has changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotMerged {
    /// The local copy or the result cannot be indexed, so the whole copy is needed.
    NeedsWhole,
    /// The local copy has changed too much meanwhile.
    Raced,
    /// The whole copy would have been refused too.
    Refused(Refusal),
}

impl From<StorageError> for NotMerged {
    fn from(error: StorageError) -> NotMerged {
        NotMerged::Refused(refusal("could not store a piece of a collection", &error))
    }
}

/// The local copy at the start of a merge.
struct Base {
    summary: Summary,
    actor_epoch: Option<Hlc>,
    past: Object<Held>,
    /// The object, in which one member may stand for all.
    sample: Object<Held>,
    /// The record, unless it is a large collection.
    record: Option<Bytes>,
}

impl Base {
    fn read(replica: &Replica, key: &StorageKey) -> Result<(Base, Input, Option<Indexed>), NotMerged> {
        let is_spared = |lowest| replica.flushes.spares(key.database(), lowest);
        let record = replica.store.get_without_deltas(key.as_bytes())?;
        if record.as_deref().is_some_and(is_large_collection) {
            let snapshot = replica.store.snapshot_for_transfer(key.as_bytes())?;
            let snapshot = snapshot.filter(|own| is_spared(own.lowest())).ok_or(NotMerged::NeedsWhole)?;
            let (head, sample) = (snapshot.head(key), snapshot.part(&[]).ok_or(NotMerged::NeedsWhole)?);
            let (input, actor_epoch) = (Input::in_pieces(&head), snapshot.actor_epoch());
            return Ok((
                Base { summary: head.summary, actor_epoch, past: head.past, sample, record: None },
                input,
                Some(snapshot),
            ));
        }
        let decoded = record.as_ref().map(Record::decode).transpose().ok().filter(|_| !replica.damaged_values.has(key));
        let Record { actor_epoch, object: sample } = decoded.ok_or(NotMerged::NeedsWhole)?.unwrap_or_default();
        let mut object = sample.clone();
        replica.flushes.drop_flushed(key.database(), &mut object);
        let (summary, past) =
            (Summary { digest: sample.digest(key), ..Summary::of(&object, key) }, object.without_members());
        let input = Input::whole(object, summary.newest, &[]);
        Ok((Base { summary, actor_epoch, past, sample, record }, input, None))
    }

    fn is_unchanged(&self, key: &StorageKey, now: Replaced<'_>) -> bool {
        match now {
            Replaced::Indexed(now) => {
                (now.summary(key).digest, now.context(), now.actor_epoch())
                    == (self.summary.digest, &self.past.context, self.actor_epoch)
            }
            Replaced::Record(None) => self.sample.is_empty(),
            Replaced::Record(now) => now == self.record.as_ref(),
        }
    }
}

/// The two copies of a merge, apart from their members.
struct Sides {
    replica: Arc<Replica>,
    key: StorageKey,
    arrival: Arrival,
    base: Base,
    theirs: Head,
    /// The arriving member that is most likely to have been garbage-collected here.
    oldest: Option<Sibling<Held>>,
}

impl Sides {
    fn own_gc_watermark(&self) -> Hlc {
        if self.arrival.home.is_none() { self.replica.gc_watermark() } else { Hlc(0) }
    }

    /// Refuses a copy that may predate garbage collection. The watermark can rise at any time.
    fn check_age(&self) -> Result<(), NotMerged> {
        let (gc_watermark, mut sample) = (self.own_gc_watermark(), self.theirs.past.clone());
        sample.siblings.extend(self.oldest.clone());
        let is_old = self.arrival.gc_watermark < gc_watermark && sample.has_forgotten(gc_watermark, &self.base.past);
        if is_old && !is_broken(Mutation::OldCopiesTaken) { Err(NotMerged::Refused(Refusal::Old)) } else { Ok(()) }
    }

    /// Applies the changes of the merge to a local copy that has itself changed since the start.
    fn apply(&self, indexed: &mut Indexed, mut changes: Delta) -> Option<((), Vec<Delta>)> {
        let (then, before) = (&self.base.past.context, Share::of_index(&self.key, indexed));
        // The other copy may have removed a member that this node received during the merge. The collected changes
        // would not include that removal.
        let has_gained = |(actor, hlc): &(Actor, Hlc)| then.get(actor) < indexed.context().get(actor).min(Some(*hlc));
        let is_valid = !self.theirs.past.context.entries().iter().any(has_gained)
            && indexed.context().descends(then)
            && self.replica.is_current(&self.key, indexed, self.replica.clock.now_ms())
            && self.check_age().is_ok();
        // The result of a merge replaces the counter tombstone that came with the head.
        changes.written.siblings.reverse();
        changes.written.siblings.sort_by_key(|sibling| sibling.dot);
        changes.written.siblings.dedup_by_key(|sibling| sibling.dot);
        let deltas = is_valid.then(|| indexed.apply(&self.key, &self.base.summary, vec![changes]))??;
        self.replica.note_changes(&self.key, (&before, indexed), &deltas).map(|()| ((), deltas))
    }
}

/// A merge in progress. Dropping it changes nothing.
pub struct PiecewiseMerge {
    sides: Sides,
    snapshot: Option<Indexed>,
    join: MergeJoin,
    /// If the other copy is a difference, its outline and the buckets that differ.
    outline: Option<(Outline, Vec<bool>)>,
    builder: Builder,
    staging: Staging,
    /// The changes to the local copy and their memory, until they become too many.
    changes: Option<(Delta, usize)>,
    /// The most memory for those changes. They are needed only if the local copy changes during the merge.
    pub changes_bytes_max: usize,
    /// The GC watermark at the start, if both copies were causally stable.
    stable_at: Option<Hlc>,
    has_members: bool,
    has_strings: bool,
    /// The time and the version of the flush vectors at the start.
    now_ms: u64,
    flushed: u64,
}

impl PiecewiseMerge {
    /// Starts to merge the copy that has this head.
    pub fn begin(
        replica: &Arc<Replica>,
        key: &StorageKey,
        theirs: Head,
        arrival: Arrival,
    ) -> Result<PiecewiseMerge, NotMerged> {
        PiecewiseMerge::with_input(replica, key, Input::in_pieces(&theirs), theirs, arrival)
    }

    /// Merges a difference that would change too many pages in memory.
    pub fn merge_difference(
        replica: &Arc<Replica>,
        batch: &mut Batch,
        key: &StorageKey,
        (asked, Difference { summary, differs, part }): (&Outline, Difference),
        arrival: Arrival,
    ) -> Result<(), NotMerged> {
        let kind = replica.inspect_index(key, Indexed::kind).ok_or(NotMerged::NeedsWhole)?;
        let lowest = part.siblings.first().map_or(Hlc(u64::MAX), |oldest| oldest.dot.hlc);
        let theirs = Head { kind, summary, lowest, past: part.without_members() };
        let mut merge =
            PiecewiseMerge::with_input(replica, key, Input::whole(part, theirs.summary.newest, &[]), theirs, arrival)?;
        if !merge.sides.base.summary.includes(&asked.summary) || differs.len() != asked.sums.len() {
            return Err(NotMerged::Raced);
        }
        merge.outline = Some((asked.clone(), differs));
        merge.advance()?;
        merge.finish(batch)
    }

    fn with_input(
        replica: &Arc<Replica>,
        key: &StorageKey,
        input: Input,
        mut theirs: Head,
        arrival: Arrival,
    ) -> Result<PiecewiseMerge, NotMerged> {
        let Arrival { gc_watermark, conflict, home, .. } = arrival;
        let (flushed, now_ms) = (replica.flushes.version(), replica.clock.now_ms());
        if home.is_none() && !replica.can_evaluate(gc_watermark) {
            return Err(NotMerged::Refused(Refusal::Rebuilding));
        } else if !replica.flushes.spares(key.database(), theirs.lowest) {
            return Err(NotMerged::NeedsWhole);
        }
        let (base, own, snapshot) = Base::read(replica, key)?;
        if arrival.drops_forgotten {
            theirs.past.drop_forgotten(gc_watermark, &base.past);
        }
        let mut merged = Head { past: base.past.merged(theirs.past.clone(), conflict), ..theirs.clone() };
        merged.summary.seen.join(&base.summary.seen);
        merged.summary.newest = merged.summary.newest.max(base.summary.newest);
        let sides = Sides { replica: replica.clone(), key: key.clone(), arrival, base, theirs, oldest: None };
        let highest = merged.summary.seen.highest().max(merged.summary.newest.0);
        let stable_at = Some(sides.own_gc_watermark()).filter(|gc_watermark| highest <= *gc_watermark);
        if stable_at.is_some() {
            // As in `Object::drop_reaped`, tombstones that this node has collected must not come back.
            merged
                .past
                .siblings
                .retain(|one| one.is_counter_tombstone() || sides.base.past.sibling(&one.dot).is_some());
        }
        replica.drop_settled(&mut merged.past, &sides.base.past);
        let changes = Delta { actor_epoch: Hlc(0), removed: Vec::new(), written: sides.theirs.past.clone() };
        Ok(PiecewiseMerge {
            changes: snapshot.is_some().then_some((changes, 0)),
            snapshot,
            join: MergeJoin::new(vec![own, input]),
            outline: None,
            changes_bytes_max: 4 * whole_bytes_max(),
            has_members: false,
            has_strings: merged.past.has_value(),
            builder: Builder::new(merged, sides.base.actor_epoch),
            staging: Staging::begin(&replica.store, key.as_bytes())?,
            sides,
            stable_at,
            now_ms,
            flushed,
        })
    }

    /// Merges the next piece. Returns the offset of the one after it, or `None` if it is time to finish.
    pub fn feed(&mut self, piece: Piece) -> Result<Option<u64>, NotMerged> {
        self.join.feed(THEIRS, piece);
        self.advance()
    }

    fn advance(&mut self) -> Result<Option<u64>, NotMerged> {
        loop {
            match self.join.wanted() {
                Some((OWN, offset)) => {
                    let piece = self.snapshot.as_ref().and_then(|own| own.piece(&[], offset));
                    self.join.feed(OWN, piece.ok_or(NotMerged::Raced)?);
                }
                Some((_, offset)) => return Ok(Some(offset)),
                None => match self.join.next_parts().and_then(|parts| <[_; 2]>::try_from(parts).ok()) {
                    Some([own, theirs]) => self.merge_parts(&own, theirs)?,
                    None => return Ok(None),
                },
            }
        }
    }

    fn merge_parts(&mut self, own: &Object<Held>, mut theirs: Object<Held>) -> Result<(), NotMerged> {
        let Sides { replica, arrival, oldest, .. } = &mut self.sides;
        if arrival.drops_forgotten {
            let dropped = theirs.drop_forgotten(arrival.gc_watermark, own);
            replica.stats.resurrections_refused.fetch_add(dropped as u64, Ordering::Relaxed);
        }
        *oldest =
            theirs.siblings.iter().chain(&*oldest).min_by_key(|one| (own.context.covers(&one.dot), one.dot)).cloned();
        if let Some((asked, differs)) = &self.outline {
            let is_omitted =
                |one: &&Sibling<Held>| !is_disputed(&one.dot, asked, differs) && theirs.sibling(&one.dot).is_none();
            theirs.siblings.extend(Vec::from_iter(own.siblings.iter().filter(is_omitted).cloned()));
            theirs.siblings.sort_by_key(|sibling| sibling.dot);
        }
        let mut merged = own.merged(theirs, arrival.conflict);
        merged.end_expired(self.now_ms);
        if let Some(gc_watermark) = self.stable_at {
            merged.drop_reaped(gc_watermark, replica.clock.expiry_margin_ms(gc_watermark), own);
        }
        self.sides.check_age()?;
        self.has_members |= merged.has_members();
        if self.has_members && self.has_strings {
            return Err(NotMerged::NeedsWhole);
        }
        self.remember_changes(own, &merged);
        self.builder.add(&merged, &mut |page| self.staging.write(page)).ok_or(NotMerged::NeedsWhole)?;
        Ok(self.staging.commit()?)
    }

    fn remember_changes(&mut self, own: &Object<Held>, merged: &Object<Held>) {
        let Some((changes, bytes)) = &mut self.changes else { return };
        // A slice would keep its whole piece or page in memory.
        let mut copy = |slice: &mut Bytes| {
            *bytes += slice.len() + size_of::<Sibling<Held>>() / 2;
            *slice = Bytes::copy_from_slice(slice);
        };
        for mut removed in own.siblings.iter().filter(|one| merged.sibling(&one.dot).is_none()).map(Removed::of) {
            removed.name.iter_mut().for_each(&mut copy);
            changes.removed.push(removed);
        }
        for mut written in merged.siblings.iter().filter(|one| own.sibling(&one.dot) != Some(one)).cloned() {
            if let (Some(name), Some(Held::Here(value))) = (&mut written.name, &mut written.value) {
                [&mut name.name, value].into_iter().for_each(&mut copy);
            }
            changes.written.siblings.push(written);
        }
        self.changes.take_if(|(_, bytes)| *bytes > self.changes_bytes_max);
    }

    /// Makes the result visible. The caller submits the batch.
    pub fn finish(self, batch: &mut Batch) -> Result<(), NotMerged> {
        let PiecewiseMerge { sides, snapshot, builder, mut staging, changes, .. } = self;
        let Sides { replica, key, base, arrival: Arrival { gc_watermark, conflict, home, .. }, .. } = &sides;
        let share = snapshot
            .as_ref()
            .map_or_else(|| Share::with(&base.sample, base.summary.digest), |own| Share::of_index(key, own));
        // The snapshot would retain the pages that are about to be removed.
        drop(snapshot);
        if !self.has_members {
            // This node has removed all members of the other copy, so only its tombstones and context are left to merge.
            let past = sides.theirs.past.clone().with(|value| value.shared().ok_or(NotMerged::NeedsWhole))?;
            return replica.merge(batch, key, past, *gc_watermark, *conflict, *home).map_err(NotMerged::Refused);
        }
        let built = builder.finish(key, staging.name, staging.pages(), &mut |page| staging.write(page));
        staging.remove_scratch()?;
        let built = built.ok_or(NotMerged::NeedsWhole)?;
        let terms = Terms { gc_watermark: *gc_watermark, is_put: false, conflict: *conflict, home: *home };
        replica.begin_merge(batch, key, &built.sample, terms).map_err(NotMerged::Refused)?;
        let _held = replica.hints.hold(key, *home);
        let is_installed = staging.install(batch, &built, |now| {
            let accepts = base.is_unchanged(key, now) && sides.check_age().is_ok();
            if accepts {
                replica.note_change_from(key, (&base.sample, share), (&built.sample, Some(built.digest)));
            }
            accepts
        })?;
        if !is_installed {
            sides.check_age()?;
            let applied = replica.store.edit_indexed(batch, key.as_bytes(), |now| sides.apply(now, changes?.0))?;
            applied.ok_or(NotMerged::Raced)?;
        }
        replica.drop_flushed_since(self.flushed, batch, key);
        replica.note_hint(batch, key, *home, built.layout.bytes, wall_ms());
        Ok(())
    }
}

impl Replica {
    /// Like [`Replica::merge`], but follows all the rules of an [`Arrival`].
    pub fn merge_arrival(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        mut copy: Object,
        arrival: Arrival,
    ) -> Result<(), Refusal> {
        if arrival.drops_forgotten {
            let dropped = copy.drop_forgotten(arrival.gc_watermark, &self.describe(key)?.1);
            self.stats.resurrections_refused.fetch_add(dropped as u64, Ordering::Relaxed);
        }
        if copy.is_empty() {
            return Ok(());
        }
        self.merge(batch, key, copy, arrival.gc_watermark, arrival.conflict, arrival.home)
    }
}

#[cfg(test)]
mod tests;
