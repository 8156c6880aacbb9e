//! The index of a large collection: two B+ trees that order its members by name and by score. A command can read or
//! change some members without visiting the others or loading them into memory. The tree nodes are stored in pages
//! under a [root record](root).
//!
//! # Contract
//! - The index is equivalent to the [`Record`] that it was built from, and stays equivalent after every
//!   [change](Indexed::take).
//! - As on every other path, [`Object::edit`] executes the commands. It runs on a [part](Indexed::part) of the object
//!   that gives the same outcome as the whole. The most common commands have a [fast path](in_place).
//! - A change that another replica sends without its object is [applied](Indexed::apply) only if merging the whole
//!   object would give the same result, apart from which members an [expiry] has been written into.
//! - The context, the expiry and the tombstones belong to the whole collection and are not stored in any page. Home
//!   nodes may therefore split the collection into pages differently, and the members of a lost page are never mistaken
//!   for deleted ones. Instead the index [has failed](Indexed::has_failed), and everything that it has returned or
//!   changed since then is invalid.
//!
//! # Limits
//! A collection is indexed only if the same key expiry is in effect for all of its members, so that one remaining member
//! can represent all others. Nearly every collection qualifies. Callers must first check whether the collection
//! [has expired](Indexed::is_over).

use super::delta::{Delta, Removed};
use super::digest::of_members;
use super::field_expiry::FieldExpiry;
use super::lifetime::{Deadlines, ExpiryBounds};
use super::member_patch::Base;
use super::members::name_of;
use super::record::Record;
use super::summary::Summary;
use super::tracked::{has_tracked, increment_dots, name_hash};
use super::value::Held;
use super::watch_version::WatchVersion;
use super::watch_version::stream::{ENTRY, HEADER, Outline};
use super::{Object, Register, Sibling};
use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::collection::{self, Change, Collection, FieldDeadlines, Kind, Member, Write};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::util::btree::{Entry, Pages, RankedMap};
use entry::{IndexEntry, Pair};
use rivals::Rivals;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The pages of a larger collection are checked before it is assembled, so that finding damage takes little memory.
const CHECKED_BYTES_MIN: usize = 16 << 20;

#[derive(Clone, Debug)]
pub struct Indexed {
    actor_epoch: Option<Hlc>,
    kind: Kind,
    context: Context,
    /// The context, extended with the timestamps of the members' increments.
    seen: Context,
    lifetime: Register,
    /// The newest expiry register of the key and its members. It applies to every member.
    newest: Register,
    expiry_bounds: ExpiryBounds,
    /// A lower bound on the siblings' timestamps.
    lowest: Hlc,
    /// The newest sibling of each name, by its [key](entry::key).
    members: RankedMap<IndexEntry>,
    /// Siblings that share their name with a newer one in `members`.
    rivals: Rivals,
    /// The members of a sorted set by their scores ([`score_order`](crate::domain::collection::score_order)), then by their names.
    /// A hash keeps its [deadlines] here.
    scores: RankedMap<Pair>,
    /// The page store for both trees.
    pages: Option<Arc<dyn Pages>>,
    tombstones: Vec<Sibling<Held>>,
    /// The counter tombstones, by the hashes of their former names.
    counter_tombstones: Rivals,
    /// A lower bound on the timestamps of their removals, if there are any.
    oldest_removal: Option<Hlc>,
    /// The sum of all siblings' digests.
    digests: u128,
    bytes: usize,
    /// The number of changes so far.
    changes: u64,
}

impl Indexed {
    /// Indexes a record. Returns `None` unless it is a collection that can be indexed.
    pub fn of(Record { actor_epoch, object }: Record) -> Option<Indexed> {
        Indexed::of_object(&object, actor_epoch)
    }

    /// Like [`Indexed::of`], but borrows the object.
    pub fn of_object(object: &Object<Held>, actor_epoch: Option<Hlc>) -> Option<Indexed> {
        let mut indexed = Indexed::without_siblings(object, actor_epoch)?;
        let kind = indexed.kind;
        let key = |sibling| entry::key(kind, name_of(sibling).unwrap_or_default());
        let mut siblings: Vec<_> = object.siblings.iter().map(|sibling| (key(sibling), sibling)).collect();
        // Inserting in key order is faster and makes the tree more compact.
        siblings.sort_unstable_by_key(|(key, _)| *key);
        for (_, sibling) in siblings {
            indexed.put_unscored(sibling)?;
        }
        if kind == Kind::SortedSet || object.first_field_deadline().is_some() {
            let mut scores = Vec::with_capacity(indexed.len());
            indexed.members.for_each(|entry| scores.extend(indexed.secondary_entry(entry)))?;
            scores.sort_unstable_by(|one, other| one.0.cmp(&other.0).then_with(|| one.1.name().cmp(other.1.name())));
            indexed.scores = scores.into_iter().collect();
        }
        Some(indexed)
    }

    /// The index of an object before any of its siblings is added.
    fn without_siblings(object: &Object<Held>, actor_epoch: Option<Hlc>) -> Option<Indexed> {
        let kind = object.siblings.iter().find_map(Sibling::kind)?;
        let lowest = object.siblings.first()?.dot.hlc;
        let empty = Indexed::empty(kind, object.context.clone(), object.lifetime);
        Some(Indexed { actor_epoch, seen: object.seen(), newest: object.deadlines().newest(), lowest, ..empty })
    }

    /// An index without siblings. The caller sets `seen` and `newest`, which depend on the siblings to come.
    fn empty(kind: Kind, context: Context, lifetime: Register) -> Indexed {
        Indexed {
            actor_epoch: None,
            kind,
            seen: Context::new(),
            lifetime,
            newest: lifetime,
            expiry_bounds: ExpiryBounds::NONE,
            lowest: Hlc(u64::MAX),
            members: RankedMap::default(),
            rivals: Rivals::default(),
            scores: RankedMap::default(),
            pages: None,
            tombstones: Vec::new(),
            counter_tombstones: Rivals::default(),
            oldest_removal: None,
            digests: 0,
            changes: 0,
            bytes: Object::<Held> { context: context.clone(), ..Object::default() }.encoded_bytes(),
            context,
        }
    }

    /// Builds the equivalent record. Returns `None` if the index [has failed](Indexed::has_failed).
    pub fn record(&self) -> Option<Record> {
        if self.bytes > CHECKED_BYTES_MIN {
            self.members.for_each(|_| ())?;
        }
        let mut siblings = Vec::with_capacity(self.len() + self.rivals.iter().count() + self.tombstones.len());
        // Missing pages are detected at the end of this function.
        self.members.for_each(|entry| siblings.push(entry.sibling(self.kind)));
        siblings.extend(self.rivals.iter().cloned());
        self.unless_failed(Record { actor_epoch: self.actor_epoch, object: self.object_with(siblings) })
    }

    /// Whether one of the index's pages could not be read.
    pub fn has_failed(&self) -> bool {
        (self.members.has_failed() || self.scores.has_failed()) && !is_broken(Mutation::LostPageIsEmpty)
    }

    /// Returns `answer`, unless a page could not be read.
    fn unless_failed<T>(&self, answer: T) -> Option<T> {
        (!self.has_failed()).then_some(answer)
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// The epoch of this node's actor for the key.
    pub fn actor_epoch(&self) -> Option<Hlc> {
        self.actor_epoch
    }

    /// Sets the actor epoch. Call this before [applying](Indexed::apply) changes that this node made to a snapshot.
    pub fn set_actor_epoch(&mut self, actor_epoch: Option<Hlc>) {
        self.actor_epoch = actor_epoch;
    }

    /// The names that have several siblings, in no particular order.
    pub fn contested_names(&self) -> impl Iterator<Item = &[u8]> {
        self.rivals.names().map(|name| &name[..])
    }

    pub fn context(&self) -> &Context {
        &self.context
    }

    /// An upper bound on the timestamps in the collection.
    pub fn highest(&self) -> Hlc {
        self.seen.highest().max(self.newest.0)
    }

    /// A lower bound on the siblings' timestamps.
    pub fn lowest(&self) -> Hlc {
        self.lowest
    }

    /// Whether the collection has expired, or all of its fields have.
    pub fn is_over(&self, now_ms: u64) -> bool {
        self.end().is_some_and(|at| at <= now_ms)
    }

    /// The tombstones, including those of counters, in no particular order.
    fn all_tombstones(&self) -> impl Iterator<Item = &Sibling<Held>> {
        self.tombstones.iter().chain(self.counter_tombstones.iter())
    }

    /// The object without its members: the context, lifetime and tombstones.
    pub fn past(&self) -> Object<Held> {
        self.object_with(Vec::new())
    }

    /// The object with its tombstones and only these members, which may be in any order.
    fn object_with(&self, mut siblings: Vec<Sibling<Held>>) -> Object<Held> {
        siblings.extend(self.all_tombstones().cloned());
        siblings.sort_unstable_by_key(|sibling| sibling.dot);
        Object { context: self.context.clone(), siblings, lifetime: self.lifetime }
    }

    /// The delta of a change that the index has just made. `siblings` must be sorted by dot.
    fn delta(&self, removed: Vec<Removed>, siblings: Vec<Sibling<Held>>) -> Delta {
        let written = Object { context: self.context.clone(), siblings, lifetime: self.lifetime };
        Delta { actor_epoch: self.actor_epoch.unwrap_or_default(), removed, written }
    }

    /// The object without the members that this context covers; `None` if it [has failed](Indexed::has_failed).
    pub fn unseen_by(&self, seen: &Context) -> Option<Object<Held>> {
        if seen.descends(&self.context) {
            return Some(self.past());
        }
        let mut unseen: Vec<_> = self.rivals.iter().filter(|rival| !seen.covers(&rival.dot)).cloned().collect();
        self.members.for_each(|entry| {
            if !seen.covers(&entry.dot) {
                unseen.push(entry.sibling(self.kind));
            }
        })?;
        Some(self.object_with(unseen))
    }

    /// The version that `WATCH` records. It is valid only if the collection has not [expired](Indexed::is_over).
    pub fn watch_version(&self, key: &StorageKey, now_ms: u64) -> WatchVersion {
        let members = self.all_tombstones().fold(self.digests, |sum, tombstone| sum.wrapping_sub(tombstone.digest()));
        let live = members.wrapping_sub(self.expired_digests(now_ms));
        WatchVersion::with(of_members(live, self.lifetime, key), self.context.clone())
            .with_outline(key, self.watched_outline())
    }

    /// The equivalent of [`Outline::of`].
    fn watched_outline(&self) -> Option<Outline> {
        if self.kind != Kind::Stream || !self.rivals.is_empty() {
            return None;
        }
        let entries = self.members.rank(entry::key(self.kind, &[ENTRY]))..self.len();
        let last = entries.clone().next_back()?;
        Some(Outline {
            header: self.member(&[HEADER])?.value,
            entries: entries.len(),
            last: self.members.range(last..last + 1).next()?.1.dot,
            expiry: self.newest,
        })
    }

    /// The summary that replicas use to compare their copies.
    pub fn summary(&self, key: &StorageKey) -> Summary {
        Summary { digest: self.digest(key), seen: self.seen.clone(), newest: self.newest }
    }

    /// The digest of the whole object.
    pub fn digest(&self, key: &StorageKey) -> super::digest::Digest {
        of_members(self.digests, self.lifetime, key)
    }

    /// The approximate size of the encoded record.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the collection is small again, and has to be read in the order of its writes. Its index stays for a while.
    pub fn has_shrunk(&self) -> bool {
        self.bytes < super::paged_bytes_min()
    }

    /// A counter that increases with each change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// How many members the collection has, including expired hash fields.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// A member as readers see it.
    pub fn member(&self, name: &[u8]) -> Option<Member> {
        self.entry(name).map(|entry| self.shown(&entry))
    }

    /// The members in a range of ranks. Lists and streams use their own order, and other types use a hash order that is
    /// the same on every node.
    pub fn members(&self, ranks: std::ops::Range<usize>) -> impl Iterator<Item = Member> {
        self.members.range(ranks).map(|(_, entry)| self.shown(entry))
    }

    /// The whole collection, ordered as readers see it. Returns `None` if the index [has failed](Indexed::has_failed).
    pub fn held(&self, now_ms: u64) -> Option<collection::Held> {
        let mut members: Vec<(Dot, Member)> = Vec::with_capacity(self.len());
        let mut deadlines = Vec::new();
        self.members.for_each(|entry| {
            if let Some((member, deadline)) = self.shown_at(entry, now_ms) {
                deadlines.extend(deadline.map(|at| (member.name.clone(), at)));
                members.push((entry.dot, member));
            }
        })?;
        let deadlines = FieldDeadlines::from_iter(deadlines);
        if !self.kind.is_ordered() {
            members.sort_unstable_by_key(|(dot, _)| *dot);
        }
        let mut members: Vec<Member> = members.into_iter().map(|(_, member)| member).collect();
        if self.kind == Kind::Set {
            collection::sort_integer_set(&mut members, |member| &member.name[..]);
        }
        self.unless_failed(collection::Held::Collection(Collection { kind: self.kind, members, deadlines }))
    }

    /// The dot and the stored value of the newest sibling with this name.
    pub fn base(&self, name: &[u8]) -> Option<Base> {
        self.entry(name).map(|entry| (entry.dot, entry.pair.member().value))
    }

    fn entry(&self, name: &[u8]) -> Option<Cow<'_, IndexEntry>> {
        self.members.get(entry::key(self.kind, name))
    }

    pub fn has_rival(&self, name: &[u8]) -> bool {
        !self.rivals.named(name).is_empty()
    }

    /// Whether readers see the entry's stored value unchanged, because it has no increments or rivals.
    fn is_plain(&self, entry: &IndexEntry) -> bool {
        entry.is_plain() && !self.has_rival(entry.name())
    }

    /// An entry as readers see it, if no field has expired.
    fn shown(&self, entry: &IndexEntry) -> Member {
        if self.is_plain(entry) {
            return entry.pair.member();
        }
        self.shown_at(entry, 0).map_or_else(|| entry.pair.member(), |(member, _)| member)
    }

    /// An entry as a reader at `now_ms` sees it, and its deadline. Returns `None` for an expired field.
    fn shown_at(&self, entry: &IndexEntry, now_ms: u64) -> Option<(Member, Option<u64>)> {
        if self.is_plain(entry) {
            let register = entry.field_expiry();
            return (!register.has_passed(now_ms)).then(|| (entry.pair.member(), register.deadline()));
        }
        let name = entry.name();
        let mut siblings = self.with_rivals(name, Some(entry));
        siblings.retain(|sibling| !sibling.field_expiry.has_passed(now_ms));
        let object = Object { context: Context::new(), siblings, lifetime: self.newest };
        // Callers have already checked that the collection has not expired.
        let (newest, value) = object.siblings_of(self.kind, name, 0).pop()?;
        Some((Member { value, ..entry.pair.member() }, newest.field_expiry.deadline()))
    }

    /// A member's entry in the tree of scores or of deadlines, if it has one.
    fn secondary_entry(&self, entry: &IndexEntry) -> Option<(u64, Pair)> {
        match self.kind {
            Kind::SortedSet => Some(self.scored_pair(entry)),
            Kind::Hash => self.deadline_of(entry).map(|deadline| (deadline, Pair::new(entry.name(), &[]))),
            _ => None,
        }
    }

    /// A member's entry in the score tree.
    fn scored_pair(&self, entry: &IndexEntry) -> (u64, Pair) {
        let pair = match self.is_plain(entry) {
            true => entry.pair.clone(),
            false => Pair::new(entry.name(), &self.shown(entry).value),
        };
        (order(pair.value()), pair)
    }

    /// All siblings of a name, sorted by dot.
    fn siblings_of(&self, name: &[u8]) -> Vec<Sibling<Held>> {
        self.with_rivals(name, self.entry(name).as_deref())
    }

    fn with_rivals(&self, name: &[u8], newest: Option<&IndexEntry>) -> Vec<Sibling<Held>> {
        let rivals = self.rivals.named(name).iter().cloned();
        let mut siblings: Vec<_> = rivals.chain(newest.map(|entry| entry.sibling(self.kind))).collect();
        siblings.sort_unstable_by_key(|sibling| sibling.dot);
        siblings
    }

    /// Extracts the part of the object that `writes` need: the members that they name, the tombstones (which every
    /// write removes), and one untouched member, so that the edit does not recreate the key. Returns `None` if they
    /// need more. New timestamps must be above [`Indexed::highest`].
    pub fn part(&self, writes: &[Write]) -> Option<Object<Held>> {
        let mut names = BTreeSet::new();
        for write in writes {
            let Write::Change(kind, changes) = write else { return None };
            if *kind != self.kind {
                return None;
            }
            names.extend(changes.iter().filter_map(Change::name).map(|name| &name[..]));
        }
        self.part_with(names)
    }

    /// The [part](Indexed::part) for changes of these members.
    pub fn part_with(&self, names: BTreeSet<&[u8]>) -> Option<Object<Held>> {
        let (_, untouched) = self.members.range(0..self.len()).find(|(_, entry)| !names.contains(entry.name()))?;
        let mut untouched = untouched.sibling(self.kind);
        if self.may_have_deadlines() {
            // This field stands for all untouched ones, so it must live as long as any of them.
            untouched.field_expiry = FieldExpiry::initial(untouched.dot.hlc, self.last_deadline_except(&names));
        }
        let named = names.iter().flat_map(|name| self.siblings_of(name));
        let mut siblings: Vec<_> = named.chain([untouched]).collect();
        if !self.counter_tombstones.is_empty() {
            let hashes: BTreeSet<u64> = names.iter().map(|name| name_hash(name)).collect();
            siblings.extend(hashes.into_iter().flat_map(|hash| self.counter_tombstones_of(hash)).cloned());
        }
        siblings.extend(self.tombstones.iter().cloned());
        siblings.sort_unstable_by_key(|sibling| sibling.dot);
        self.unless_failed(Object { context: self.context.clone(), siblings, lifetime: self.newest })
    }

    /// Updates the index with an edit of a [part](Indexed::part), made by the actor with `actor_epoch`. Returns the
    /// delta, or `None` if the collection can no longer be indexed.
    pub fn take(&mut self, actor_epoch: Hlc, before: &Object<Held>, after: Object<Held>) -> Option<Delta> {
        self.changes += 1;
        let is_gone = |sibling: &&Sibling<Held>| after.sibling(&sibling.dot) != Some(sibling);
        let removed: Vec<Removed> = before.siblings.iter().filter(is_gone).map(Removed::of).collect();
        let Object { context, mut siblings, .. } = after;
        siblings.retain(|sibling| before.sibling(&sibling.dot) != Some(sibling));
        self.actor_epoch = Some(actor_epoch);
        self.see(&context, &siblings);
        let removed = self.exchange(removed, &siblings)?;
        Some(Delta { actor_epoch, removed, written: Object { context, siblings, lifetime: self.lifetime } })
    }

    /// Applies changes that another replica made to the state that `before` summarizes, and returns the resulting local
    /// deltas. If it returns `None`, the whole object is needed, and this index must be discarded if it has
    /// [changed](Indexed::changes).
    ///
    /// This replica must hold the same state, or have seen all of it. Any sibling of that state that is missing here
    /// was then removed, so the new context covers no write that this replica has yet to receive.
    pub fn apply(&mut self, key: &StorageKey, before: &Summary, changes: Vec<Delta>) -> Option<Vec<Delta>> {
        let own = self.summary(key);
        if !own.includes(before) || own.newest < before.newest || !self.can_merge(before.newest) {
            return None;
        }
        self.changes += 1;
        self.seen.join(&before.seen);
        let mut applied = Vec::with_capacity(changes.len());
        for delta in changes {
            self.set_lifetime(delta.written.lifetime, &mut applied)?;
            applied.push(self.apply_one(delta)?);
        }
        Some(applied)
    }

    fn apply_one(&mut self, Delta { mut removed, written, .. }: Delta) -> Option<Delta> {
        let Object { context, siblings: mut new, .. } = written;
        // A change removes every tombstone that its writer had seen, including those that the writer has
        // garbage-collected.
        removed.extend(self.tombstones.iter().filter(|own| context.covers(&own.dot)).map(Removed::of));
        if self.has_tracked() || has_tracked(&context) {
            (removed, new) =
                self.merge_part(&removed, Object { context: context.clone(), siblings: new, ..Object::default() });
        } else {
            self.merge_siblings(&mut removed, &mut new);
        }
        self.context.join(&context);
        let context = self.context.clone();
        self.see(&context, &new);
        let gone = self.exchange(removed, &new)?;
        // An empty collection cannot stay indexed, because its next member recreates the key.
        let written = Object { context, siblings: new, lifetime: self.lifetime };
        (!self.is_empty()).then(|| Delta { actor_epoch: self.actor_epoch.unwrap_or_default(), removed: gone, written })
    }

    /// Merges the siblings that another replica has written with those of the same dots. This is a faster form of
    /// [`Indexed::merge_part`] for siblings without tracked increments.
    fn merge_siblings(&self, removed: &mut Vec<Removed>, new: &mut Vec<Sibling<Held>>) {
        removed.retain(|one| new.binary_search_by_key(&one.dot, |sibling| sibling.dot).is_err());
        new.retain_mut(|sibling| {
            if !self.context.covers(&sibling.dot) {
                return true;
            }
            // This replica has seen the sibling: either it was removed here, or the change increments it.
            let held = name_of(sibling).map_or_else(|| self.tombstones.clone(), |name| self.siblings_of(name));
            let Some(own) = held.into_iter().find(|own| own.dot == sibling.dot) else { return false };
            removed.push(Removed::of(&own));
            *sibling = own.merge(sibling.clone());
            true
        });
    }

    fn see(&mut self, context: &Context, siblings: &[Sibling<Held>]) {
        self.context.clone_from(context);
        self.seen.join(context);
        siblings.iter().flat_map(|sibling| increment_dots(&sibling.increments)).for_each(|dot| self.seen.add(dot));
    }

    /// Whether a sibling is a member that can be indexed.
    fn fits(&self, sibling: &Sibling<Held>) -> bool {
        sibling.name.as_ref().is_some_and(|name| name.kind == self.kind)
            && matches!(sibling.value, Some(Held::Here(_)))
            && Deadlines::by(self.newest).register(sibling) == self.newest
    }

    /// Removes and inserts siblings. Returns the removals that found their sibling, or `None` if the collection can no
    /// longer be indexed.
    fn exchange(&mut self, mut removed: Vec<Removed>, written: &[Sibling<Held>]) -> Option<Vec<Removed>> {
        // A sibling may be listed both as a member and as a counter tombstone.
        removed.sort_unstable_by(|one, other| (one.dot, &one.name).cmp(&(other.dot, &other.name)));
        removed.dedup_by(|one, other| (one.dot, &one.name) == (other.dot, &other.name));
        // The bases in the writer's copy may have rivals in this one.
        removed.iter_mut().for_each(|one| one.value = None);
        let (mut is_replaced, mut others) = (vec![false; removed.len()], Vec::with_capacity(written.len()));
        for sibling in written {
            // Replace a member in place if it has no rivals, so that no other entry has to move.
            let may_replace = |name: &&[u8]| !removed.is_empty() && self.fits(sibling) && !self.has_rival(name);
            let old = name_of(sibling).filter(may_replace).and_then(|name| Some((name, self.entry(name)?.dot)));
            let old = old.and_then(|(name, dot)| {
                let at = removed.binary_search_by(|one| (one.dot, one.name.as_deref()).cmp(&(dot, Some(name))));
                Some((name, at.ok()?))
            });
            match old {
                Some((name, at)) if !is_replaced[at] => {
                    is_replaced[at] = true;
                    let old = self.replace_entry(name, IndexEntry::of(sibling));
                    removed[at].value = old.and_then(|old| old.patch_base(self.kind));
                }
                _ => others.push(sibling),
            }
        }
        let mut is_replaced = is_replaced.into_iter();
        removed.retain(|one| is_replaced.next() == Some(true) || self.take_out(one));
        others.into_iter().try_for_each(|sibling| self.put(sibling))?;
        self.unless_failed(removed)
    }

    /// Adds a sibling. Returns `None` if the collection can no longer be indexed.
    fn put(&mut self, sibling: &Sibling<Held>) -> Option<()> {
        match name_of(sibling) {
            Some(name) if sibling.field_expiry.is_set() => self.rescheduled(name, |index| index.put_unscored(sibling)),
            Some(name) => self.rescored(name, |index| index.put_unscored(sibling)),
            None => self.put_unscored(sibling),
        }
    }

    /// Adds a sibling without updating the score tree.
    fn put_unscored(&mut self, sibling: &Sibling<Held>) -> Option<()> {
        match (name_of(sibling), &sibling.value) {
            (None, None) => self.put_tombstone(sibling.clone()),
            (Some(_), _) if self.fits(sibling) => {
                let other = self.put_entry(IndexEntry::of(sibling));
                let older =
                    other.and_then(|other| if other.dot > sibling.dot { self.put_entry(other) } else { Some(other) });
                if let Some(older) = older {
                    self.count_in(older.dot, older.digest(), older.encoded_bytes());
                    // Copy the rival, so that it does not keep its page in memory.
                    self.rivals.push(IndexEntry::of(&older.sibling(self.kind)).sibling(self.kind));
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn put_tombstone(&mut self, tombstone: Sibling<Held>) {
        self.count_in(tombstone.dot, tombstone.digest(), tombstone.encoded_bytes());
        if tombstone.is_counter_tombstone() {
            self.push_counter_tombstone(tombstone)
        } else {
            self.tombstones.push(tombstone)
        }
    }

    /// Writes a member that has no rivals into both trees. Returns the entry that it replaced.
    fn replace_entry(&mut self, name: &[u8], entry: IndexEntry) -> Option<IndexEntry> {
        if self.kind != Kind::Hash {
            return self.rescored(name, |index| index.put_entry(entry));
        }
        let deadline = entry.field_expiry().deadline();
        let old = self.put_entry(entry);
        self.move_deadline(name, old.as_ref().and_then(|old| old.field_expiry().deadline()), deadline);
        old
    }

    /// Inserts an entry and updates the totals. Returns the entry that it replaced.
    fn put_entry(&mut self, entry: IndexEntry) -> Option<IndexEntry> {
        self.count_in(entry.dot, entry.digest(), entry.encoded_bytes());
        self.expiry_bounds = self.expiry_bounds.with(entry.expiry);
        let (number, _) = entry::key(self.kind, entry.name());
        self.members.insert(number, entry).inspect(|old| self.count_out(old.digest(), old.encoded_bytes()))
    }

    fn take_entry(&mut self, name: &[u8], predicate: impl FnOnce(&IndexEntry) -> bool) -> Option<IndexEntry> {
        let taken = self.members.remove_if(entry::key(self.kind, name), predicate);
        taken.inspect(|old| self.count_out(old.digest(), old.encoded_bytes()))
    }

    /// Removes a member that has no rivals from both trees. The removed entry has the score, which saves two lookups.
    fn remove_entry(&mut self, name: &[u8], predicate: impl FnOnce(&IndexEntry) -> bool) -> Option<IndexEntry> {
        if self.kind != Kind::SortedSet {
            return self.rescored(name, |index| index.take_entry(name, predicate));
        }
        let entry = self.take_entry(name, predicate)?;
        if !self.members.has_failed() {
            let score = if entry.is_plain() { order(entry.pair.value()) } else { self.scored_pair(&entry).0 };
            self.scores.remove_existing((score, name));
        }
        Some(entry)
    }

    /// Removes a sibling, and returns whether it was present.
    fn take_out(&mut self, one: &Removed) -> bool {
        let Some(name) = &one.name else {
            let at = self.tombstones.iter().position(|own| own.dot == one.dot);
            return at
                .map(|at| self.tombstones.swap_remove(at))
                .inspect(|old| self.count_out(old.digest(), old.encoded_bytes()))
                .is_some();
        };
        if self.take_counter_tombstone(one) {
            return true;
        }
        if !self.has_rival(name) {
            return self.remove_entry(name, |entry| entry.dot == one.dot).is_some();
        }
        self.rescored(name, |index| {
            if let Some(rival) = index.rivals.remove(name, one.dot) {
                index.count_out(rival.digest(), rival.encoded_bytes());
                return true;
            }
            if index.take_entry(name, |entry| entry.dot == one.dot).is_none() {
                return false;
            }
            // The removed sibling's newest rival takes its place.
            if let Some(next) = index.rivals.remove_newest(name) {
                index.members.insert(entry::key(index.kind, name).0, IndexEntry::of(&next));
            }
            true
        })
    }

    fn count_in(&mut self, dot: Dot, digest: u128, bytes: usize) {
        self.lowest = self.lowest.min(dot.hlc);
        self.digests = self.digests.wrapping_add(digest);
        self.bytes += bytes;
    }

    fn count_out(&mut self, digest: u128, bytes: usize) {
        self.digests = self.digests.wrapping_sub(digest);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Runs `change` on the siblings of one name, then updates that member's score or deadline.
    fn rescored<T>(&mut self, name: &[u8], change: impl FnOnce(&mut Indexed) -> T) -> T {
        if self.kind != Kind::SortedSet {
            return if self.may_have_deadlines() { self.rescheduled(name, change) } else { change(self) };
        }
        let scored = |index: &Indexed| index.entry(name).map(|entry| index.scored_pair(&entry));
        let before = scored(self).map(|(order, _)| order);
        let answer = change(self);
        let after = scored(self);
        // The score tree trusts these lookups, so it must not see the result of a failed one.
        if self.members.has_failed() {
            return answer;
        }
        if let Some(before) = before.filter(|before| after.as_ref().is_none_or(|(after, _)| after != before)) {
            self.scores.remove_existing((before, name));
        }
        match after {
            Some((order, pair)) if before == Some(order) => drop(self.scores.insert(order, pair)),
            Some((order, pair)) => self.scores.insert_new(order, pair),
            None => {}
        }
        answer
    }
}

/// The sort key of an encoded score.
fn order(score: &[u8]) -> u64 {
    collection::score_order(collection::score(score).unwrap_or_default())
}

pub mod difference;
pub mod encoded;
mod counters;
mod deadlines;
mod entry;
mod expiry;
mod gc;
pub mod in_place;
pub mod listing;
pub mod pieces;
pub mod builder;
pub mod root;
mod rivals;
mod selection;

#[cfg(test)]
mod tests;
