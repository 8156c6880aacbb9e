//! Edits the members of a collection on the node that coordinates the write. Removals leave tombstones.
//!
//! Removing one member does not rewrite the collection. Other replicas still hold that member, however, so the removal
//! itself is recorded with its timestamp until all replicas have been compared.
//!
//! # Contract
//! - Every written member gets its own dot, with increasing timestamps. All changes of one call are in the same object,
//!   so they are replicated together or not at all.
//! - A removal that writes nothing else leaves one tombstone, because home nodes compare siblings and not contexts. The
//!   next write removes that tombstone, along with anything that the key's expiry has ended.
//! - Only siblings that are in this object are removed, so unseen concurrent writes survive.
//! - **The position of a list element** is a sequence of 16-byte steps. A step is 2^63 plus the timestamp for an
//!   element at the tail, or minus the timestamp for one at the head, followed by the node's tag. An element inserted
//!   between two others extends the position of the first.
//!
//! # Non-goals
//! This module does not validate changes; the commands have already done that.

use super::counter::Entry;
use super::field_expiry::FieldExpiry;
use super::request_ids::{self, entry_for};
use super::sibling_limits::SiblingLimits;
use super::sum::{Sum, Total, zero};
use super::value::Value;
use super::{Name, Object, Register, Sibling};
use crate::domain::causality::context::is_request;
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::{self, Change, Held, Kind, Member, Write, score_bytes};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::sketch;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::HashMap;

/// The longest position of a list's element, in bytes.
pub const POSITION_BYTES_MAX: usize = 4096;

/// The size of one step of a list position, which consists of a timestamp and a node tag.
pub const STEP_BYTES: usize = 16;

/// The origin of positions. Elements pushed at the tail are above it, and those pushed at the head are below it.
pub(super) const MIDDLE: u64 = 1 << 63;

/// Up to this many names are searched linearly instead of being hashed.
const FEW: usize = 8;

/// The identity and clock with which an edit writes.
pub struct Editor<'a, V> {
    /// The actor of the new dots.
    pub actor: Actor,
    /// The node that creates the dots.
    pub writer: NodeTag,
    /// The time, in Unix milliseconds.
    pub now_ms: u64,
    /// Returns a timestamp above its argument and above all earlier ones, or `None` if the clock lease has run out.
    pub timestamp: &'a mut dyn FnMut(Hlc) -> Option<Hlc>,
    /// Whether another node may have garbage-collected a sibling. Such a sibling is rewritten instead of incremented.
    pub doubtful: &'a dyn Fn(&Sibling<V>) -> bool,
    /// Whether increments are [tracked](super::tracked).
    pub tracks: bool,
    /// Whether increments are [revisions](super::revision).
    pub revises: bool,
}

/// Why nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotEdited {
    /// The clock lease has run out.
    ClockSpent,
    /// An element's position would be longer than [`POSITION_BYTES_MAX`].
    PositionFull,
    /// The member has this many siblings, and no room for another.
    SiblingsFull(u32),
}

/// The details of [settling](Object::settle_member) a member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Settlement {
    /// What happens to the member.
    pub effect: Effect,
    /// The client's last write, which is replaced along with those that it has seen.
    pub written: Option<Dot>,
    /// The [hash](request_ids::request_actor) of the request's ID.
    pub request: Option<Actor>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Replaces the siblings that the client knows with a new value.
    #[default]
    Write,
    /// Removes the siblings that the client knows.
    Remove,
    RemoveAll,
    /// Changes no value, but makes the key reach W replicas. This serves a retry, also that of a string's write.
    Replicate,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Edited {
    pub is_changed: bool,
    /// The counter entry that was incremented last, if any.
    pub entry: Option<Entry>,
}

impl<V: Value> Object<V> {
    /// Applies a command's write. `expiry` applies if the write replaces the key's value. After an error, the object
    /// must be discarded.
    pub fn edit(
        &mut self,
        write: &Write,
        expiry: Option<u64>,
        editor: &mut Editor<'_, V>,
    ) -> Result<Edited, NotEdited> {
        let mut session = Session {
            object: self,
            editor,
            last: Hlc::default(),
            register: Register::default(),
            edited: Edited::default(),
        };
        match write {
            Write::Change(_, changes) if changes.is_empty() => {}
            Write::Change(kind, changes) => session.change(*kind, changes)?,
            Write::Replace(held) => session.replace(held, expiry)?,
            Write::Update(value) => {
                let now_ms = session.editor.now_ms;
                let inherited = sketch::has_header(value).then(|| session.object.inherited_expiry(now_ms));
                session.replace(&Held::String(value.clone()), session.object.expiry(now_ms))?;
                if let Some((register, written)) = inherited.zip(session.object.siblings.last_mut()) {
                    written.expiry.0 = register.0;
                }
            }
        }
        session.object.date_removals(session.last);
        Ok(session.edited)
    }

    /// Applies several writes in order, like [`Object::edit`].
    pub fn edit_all(
        &mut self,
        writes: &[Write],
        expiry: Option<u64>,
        editor: &mut Editor<'_, V>,
    ) -> Result<Edited, NotEdited> {
        writes.iter().try_fold(Edited::default(), |all, write| {
            let edited = self.edit(write, expiry, editor)?;
            Ok(Edited { is_changed: all.is_changed || edited.is_changed, entry: edited.entry.or(all.entry) })
        })
    }

    /// Writes or removes a member, and keeps those of its siblings that were not `seen`. A hash field keeps its deadline.
    /// After an error, the object must be discarded.
    pub fn settle_member(
        &mut self,
        (kind, member): (Kind, &Member),
        (seen, settlement): (&Context, &Settlement),
        limits: SiblingLimits,
        editor: &mut Editor<'_, V>,
    ) -> Result<Edited, NotEdited> {
        let (now_ms, Settlement { effect, written, request }) = (editor.now_ms, settlement.clone());
        let is_retry = request.is_some_and(|request| request_ids::find(&self.context, request).is_some());
        let effect = if is_retry { Effect::Replicate } else { effect };
        let shown = self.live(now_ms).filter(|sibling| sibling.is_named(kind, &member.name)).last();
        let deadline = shown.and_then(|field| field.field_expiry.deadline());
        // A tombstone could replace a string, and only the deltas of a collection need a sibling.
        let is_plain = effect != Effect::Write && self.shown(now_ms).is_some_and(|shown| shown.name.is_none());
        let register = if is_plain { Register::default() } else { self.begin(now_ms) };
        let last = self.highest().max(register.0).max(seen.highest()).max(written.map_or(Hlc(0), |dot| dot.hlc));
        if !is_plain && effect != Effect::Replicate {
            let is_known = |dot: &Dot| effect == Effect::RemoveAll || seen.covers(dot) || written == Some(*dot);
            self.remove(|sibling| sibling.is_named(kind, &member.name) && is_known(&sibling.dot));
            // A document has only one member, whereas a field's write might have gone to another field.
            written.filter(|_| kind == Kind::Json).into_iter().for_each(|written| self.remove_on_arrival(written));
        }
        let edited = Edited { is_changed: true, entry: None };
        let mut session = Session { object: self, editor, last, register, edited };
        match effect {
            Effect::Write => session.put(kind, member, deadline)?,
            _ if is_plain => drop(session.dot()?),
            _ => session.end_removal()?,
        }
        let dot = Dot { hlc: session.last, actor: editor.actor };
        self.context.add(dot);
        // Like a string's write, that of a document also replaces the values that have yet to arrive here. A field's
        // cannot, because the context would cover other fields too.
        self.context
            .join(&seen.filtered(|actor, _| is_request(actor) || (kind == Kind::Json && effect == Effect::Write)));
        request.filter(|_| !is_retry).into_iter().for_each(|request| self.context.add(entry_for(request, dot)));
        self.date_removals(dot.hlc);
        if effect == Effect::Write {
            self.detach_newest();
            self.limit_siblings(limits, now_ms).map_err(NotEdited::SiblingsFull)?;
        }
        Ok(edited)
    }
}

/// An edit under way.
struct Session<'a, 'b, V> {
    object: &'a mut Object<V>,
    editor: &'a mut Editor<'b, V>,
    /// The last timestamp that the edit has used.
    last: Hlc,
    /// The expiry register for the members that are written.
    register: Register,
    edited: Edited,
}

impl<V: Value> Session<'_, '_, V> {
    fn change(&mut self, kind: Kind, changes: &[Change]) -> Result<(), NotEdited> {
        let now_ms = self.editor.now_ms;
        let names = Names::replaced_by(changes);
        let rescheduled =
            Names::of(changes, |change| if let Change::Expire(name, _) = change { Some(name) } else { None });
        let expired =
            Names::of(changes, |change| if let Change::RemoveExpired(name) = change { Some(name) } else { None });
        let is_purged = |field: &Sibling<V>| field.field_expiry.has_passed(now_ms) && expired.has(Kind::Hash, field);
        let purges = || self.object.siblings.iter().any(is_purged) && self.object.live(now_ms).next().is_some();
        let writes = changes
            .iter()
            .any(|change| !matches!(change, Change::Remove(_) | Change::RemoveExpired(_) | Change::Expire(..)));
        let finds_any =
            || self.object.live(now_ms).any(|sibling| names.has(kind, sibling) || rescheduled.has(Kind::Hash, sibling));
        if !writes && !finds_any() && !purges() {
            return Ok(());
        }
        self.register = self.object.begin(now_ms);
        if !names.is_empty() || !expired.is_empty() {
            self.object.remove(|sibling| names.has(kind, sibling) || is_purged(sibling));
        }
        let mut is_written = !rescheduled.is_empty() && self.set_deadlines(&rescheduled, changes)?;
        for (at, change) in changes.iter().enumerate() {
            match change {
                Change::Remove(_) | Change::RemoveExpired(_) | Change::Expire(..) => continue,
                // If a name is written several times, the last value wins.
                Change::Put(member) | Change::PutExpiring(member, _) if names.last(&member.name) != Some(at) => {
                    continue;
                }
                Change::Put(member) | Change::PutExpiring(member, _) | Change::PutSibling(member, _) => {
                    self.put(kind, member, change.deadline())?
                }
                Change::Add(name, amount) => self.add(kind, name, *amount)?,
                Change::CountTo(Member { name, value }) => self.count_to(kind, name, value.clone())?,
                Change::PushHead(value) => self.push(value, |timestamp| MIDDLE - timestamp.0)?,
                Change::PushTail(value) => self.push(value, |timestamp| MIDDLE + timestamp.0)?,
                Change::Insert { after, before, value } => self.insert(after.as_ref(), before.as_ref(), value)?,
            }
            is_written = true;
        }
        self.edited.is_changed = true;
        if is_written { Ok(()) } else { self.end_removal() }
    }

    fn end_removal(&mut self) -> Result<(), NotEdited> {
        let now_ms = self.editor.now_ms;
        // Removing the last live field deletes the key, including its expired fields.
        if self.object.siblings.iter().all(|sibling| sibling.field_expiry.has_passed(now_ms) || sibling.value.is_none())
        {
            self.object.remove(|_| true);
        }
        self.leave_tombstone()
    }

    /// Sets or clears the deadline in every live sibling of the named fields, so that an older value cannot reappear when the
    /// newest expires. Returns whether there was any such sibling.
    fn set_deadlines(&mut self, names: &Names<'_>, changes: &[Change]) -> Result<bool, NotEdited> {
        let now_ms = self.editor.now_ms;
        let change_of = |sibling: &Sibling<V>| {
            let name = sibling.name.as_ref().filter(|name| name.kind == Kind::Hash)?;
            names.last(&name.name).filter(|_| !sibling.field_expiry.has_passed(now_ms))
        };
        if !self.object.siblings.iter().any(|sibling| change_of(sibling).is_some()) {
            return Ok(false);
        }
        let dot = self.dot()?;
        self.object.context.add(dot);
        for sibling in &mut self.object.siblings {
            if let Some(at) = change_of(sibling) {
                sibling.field_expiry = FieldExpiry::new(dot.hlc, changes[at].deadline());
            }
        }
        Ok(true)
    }

    fn replace(&mut self, held: &Held, expiry: Option<u64>) -> Result<(), NotEdited> {
        let collection = match held {
            Held::Collection(collection) if !collection.members.is_empty() => collection,
            Held::String(value) => {
                self.edited.is_changed = true;
                let dot = self.dot()?;
                self.object.overwrite(Sibling::new(dot, self.editor.writer, Some(V::from(value.clone())), expiry));
                return Ok(());
            }
            _ if self.object.live(self.editor.now_ms).next().is_none() => return Ok(()),
            _ => {
                self.object.remove(|_| true);
                self.edited.is_changed = true;
                return self.leave_tombstone();
            }
        };
        self.edited.is_changed = true;
        // The new members must not inherit an expiry from the old contents.
        let passed = self.object.siblings.iter().filter_map(|sibling| sibling.expiry.1).chain(self.object.lifetime.1);
        let passed = passed.filter(|at| *at <= self.editor.now_ms).max().map(Hlc::from_ms).unwrap_or_default();
        let is_new = self.object.is_empty() && self.object.lifetime == Register::default() && expiry.is_none();
        let highest = self.object.highest().max(passed);
        self.object.remove(|_| true);
        self.register = match expiry {
            _ if is_new => Register::default(),
            None => (Hlc(highest.0.saturating_add(1)), None),
            Some(_) => (self.timestamp_above(highest)?, expiry),
        };
        self.object.lifetime = self.register;
        for member @ Member { name, value } in &collection.members {
            match collection.kind {
                // The names are positions in the source list, so the elements get new ones.
                Kind::List => self.push(value, |timestamp| MIDDLE + timestamp.0)?,
                kind => self.put(kind, member, collection.deadlines.get(name))?,
            }
        }
        Ok(())
    }

    fn timestamp_above(&mut self, above: Hlc) -> Result<Hlc, NotEdited> {
        self.last = (self.editor.timestamp)(above.max(self.last)).ok_or(NotEdited::ClockSpent)?;
        Ok(self.last)
    }

    fn dot(&mut self) -> Result<Dot, NotEdited> {
        let above = if self.last == Hlc::default() { self.object.highest() } else { self.last };
        Ok(Dot { hlc: self.timestamp_above(above)?, actor: self.editor.actor })
    }

    /// A tombstone for what was removed.
    fn leave_tombstone(&mut self) -> Result<(), NotEdited> {
        if is_broken(Mutation::RemovalUnstamped) {
            return Ok(());
        }
        let dot = self.dot()?;
        self.write(Sibling::new(dot, self.editor.writer, None, None));
        if is_broken(Mutation::RemovalWithoutTombstone) {
            self.object.siblings.pop();
        }
        Ok(())
    }

    /// Appends a sibling. Its dot is the highest, so the siblings stay sorted.
    fn write(&mut self, sibling: Sibling<V>) {
        self.object.context.add(sibling.dot);
        self.object.siblings.push(sibling);
    }

    /// Writes a member. Only a hash field gets the deadline.
    fn put(&mut self, kind: Kind, member: &Member, deadline: Option<u64>) -> Result<(), NotEdited> {
        let (dot, Member { name, value }) = (self.dot()?, member.clone());
        self.put_at(dot, Name { kind, name }, value, deadline.filter(|_| kind == Kind::Hash));
        Ok(())
    }

    fn put_at(&mut self, dot: Dot, name: Name, value: Bytes, deadline: Option<u64>) {
        let sibling = Sibling::new(dot, self.editor.writer, Some(V::from(value)), None);
        let expiry = if is_broken(Mutation::NewMemberHasOwnExpiry) { sibling.expiry } else { self.register };
        let field_expiry = FieldExpiry::initial(dot.hlc, deadline);
        self.write(Sibling { name: Some(name), expiry, field_expiry, ..sibling });
    }

    fn push(&mut self, value: &Bytes, moment: impl Fn(Hlc) -> u64) -> Result<(), NotEdited> {
        let dot = self.dot()?;
        let name = Bytes::copy_from_slice(&step(moment(dot.hlc), self.editor.writer));
        self.put_at(dot, Name { kind: Kind::List, name }, value.clone(), None);
        Ok(())
    }

    fn insert(&mut self, after: Option<&Bytes>, before: Option<&Bytes>, value: &Bytes) -> Result<(), NotEdited> {
        let (after, before) = match (after, before) {
            (Some(after), Some(before)) => (after, before),
            (None, _) => return self.push(value, |timestamp| MIDDLE - timestamp.0),
            (_, None) => return self.push(value, |timestamp| MIDDLE + timestamp.0),
        };
        let dot = self.dot()?;
        let prefixes = (STEP_BYTES..=after.len()).step_by(STEP_BYTES).map(|length| &after[..length]);
        let free = prefixes.into_iter().find(|prefix| !before.starts_with(prefix));
        let (prefix, moment) = free.map_or((&after[..], MIDDLE - dot.hlc.0), |prefix| (prefix, MIDDLE + dot.hlc.0));
        if prefix.len() + STEP_BYTES > POSITION_BYTES_MAX {
            return Err(NotEdited::PositionFull);
        }
        let name = Bytes::from([prefix, &step(moment, self.editor.writer)].concat());
        self.put_at(dot, Name { kind: Kind::List, name }, value.clone(), None);
        Ok(())
    }

    /// Adds an integer to a member.
    fn add(&mut self, kind: Kind, name: &Bytes, amount: i64) -> Result<(), NotEdited> {
        let now_ms = self.editor.now_ms;
        let result = |object: &Object<V>| {
            plus(
                kind,
                &object.siblings_of(kind, name, now_ms).pop().map(|(_, value)| value).unwrap_or_default(),
                amount,
            )
        };
        if self.editor.revises && matches!(kind, Kind::Hash | Kind::SortedSet) {
            let value = result(self.object);
            return self.revise(kind, name, value);
        }
        let has_floats = |sibling: &Sibling<V>| {
            sibling.increments.iter().any(|(_, _, sum)| matches!(sum, Sum::Decimal(_))) && sibling.is_named(kind, name)
        };
        // The command has added to a rounded score, which may differ from the exact sum.
        if kind == Kind::SortedSet && self.object.siblings.iter().any(has_floats) {
            let value = result(self.object);
            return self.count_to(kind, name, value);
        }
        self.increment(kind, name, Some(amount.into()), result)
    }

    /// Replaces the value that readers see of a member, and keeps its deadline and its rivals.
    fn revise(&mut self, kind: Kind, name: &Bytes, value: Bytes) -> Result<(), NotEdited> {
        let (dot, now_ms) = (self.dot()?, self.editor.now_ms);
        self.object.remove(|sibling| sibling.field_expiry.has_passed(now_ms) && sibling.is_named(kind, name));
        let read = self.object.siblings.iter().rfind(|sibling| sibling.is_named(kind, name));
        let (read, deadline) = read.map(|read| (read.dot, read.field_expiry.deadline())).unzip();
        read.into_iter().for_each(|read| self.object.remove_read(read, now_ms));
        self.put_at(dot, Name { kind, name: name.clone() }, value, deadline.flatten());
        Ok(())
    }

    /// Adds whatever gives a member this value.
    fn count_to(&mut self, kind: Kind, name: &Bytes, value: Bytes) -> Result<(), NotEdited> {
        if self.editor.revises {
            return self.revise(kind, name, value);
        }
        let now_ms = self.editor.now_ms;
        let step = match self.object.live(now_ms).filter(|sibling| sibling.is_named(kind, name)).last() {
            Some(shown) => {
                let total = self.object.total_of(shown, now_ms).unwrap_or_default();
                shown.base().and_then(|base| total.step_to(Some(kind), base, &value))
            }
            None => Total::default().step_to(Some(kind), &zero(Some(kind)), &value),
        };
        self.increment(kind, name, step, |_| value)
    }

    /// Adds a step to a member's newest sibling, or starts a counter at zero if there is none or only a remainder. If there is no finite
    /// step, or the sibling cannot take it, the member is replaced with the `result`.
    fn increment(
        &mut self,
        kind: Kind,
        name: &Bytes,
        step: Option<Sum>,
        result: impl FnOnce(&Object<V>) -> Bytes,
    ) -> Result<(), NotEdited> {
        let dot = self.dot()?;
        let Editor { now_ms, doubtful, tracks, .. } = *self.editor;
        // A Bloom filter's count of items means nothing without its other members.
        let tracks = tracks && matches!(kind, Kind::Hash | Kind::SortedSet);
        self.object.remove(|sibling| sibling.field_expiry.has_passed(now_ms) && sibling.is_named(kind, name));
        let mut at = self.object.siblings.iter().rposition(|sibling| sibling.is_named(kind, name));
        let newest = at.map(|at| &self.object.siblings[at]);
        let deadline = newest.and_then(|sibling| sibling.field_expiry.deadline());
        let step = step.filter(|_| !newest.is_some_and(doubtful));
        if step.is_some() && newest.is_none_or(|sibling| sibling.removed_at().is_some()) {
            at = Some(self.object.siblings.len());
            self.put_at(dot, Name { kind, name: name.clone() }, zero(Some(kind)), deadline);
            self.object.siblings.last_mut().into_iter().for_each(|sibling| sibling.counter = true);
        }
        if let Some(entry) = at.zip(step).and_then(|(at, step)| self.object.add_at(at, (dot, tracks), step).ok()) {
            self.edited.entry = Some(entry);
            return Ok(());
        }
        let value = result(self.object);
        self.object.remove(|sibling| sibling.is_named(kind, name));
        self.put_at(dot, Name { kind, name: name.clone() }, value, deadline);
        Ok(())
    }
}

/// Adds an amount to an encoded value.
fn plus(kind: Kind, value: &[u8], amount: i64) -> Bytes {
    match kind {
        Kind::SortedSet => score_bytes(collection::score(value).unwrap_or_default() + amount as f64),
        _ => {
            let sum = parse_integer(value).unwrap_or_default().saturating_add(amount);
            Bytes::copy_from_slice(itoa::Buffer::new().format(sum).as_bytes())
        }
    }
}

/// One step of a position.
pub(super) fn step(moment: u64, node: NodeTag) -> [u8; STEP_BYTES] {
    (u128::from(moment) << 64 | u128::from(node.0)).to_be_bytes()
}

/// The names that some of the changes refer to, each with the index of its last change.
enum Names<'a> {
    Few(SmallVec<[(&'a Bytes, usize); 2]>),
    Many(HashMap<&'a Bytes, usize>),
}

impl<'a> Names<'a> {
    /// The names whose siblings are removed.
    fn replaced_by(changes: &'a [Change]) -> Names<'a> {
        Names::of(changes, |change| match change {
            Change::Put(Member { name, .. }) | Change::PutExpiring(Member { name, .. }, _) | Change::Remove(name) => {
                Some(name)
            }
            _ => None,
        })
    }

    fn of(changes: &'a [Change], name: impl Fn(&'a Change) -> Option<&'a Bytes>) -> Names<'a> {
        let names = changes.iter().enumerate().filter_map(|(at, change)| Some((name(change)?, at)));
        if changes.len() > FEW {
            return Names::Many(names.collect());
        }
        let mut few = SmallVec::new();
        names.for_each(|name| few.push(name));
        Names::Few(few)
    }

    fn is_empty(&self) -> bool {
        match self {
            Names::Few(names) => names.is_empty(),
            Names::Many(names) => names.is_empty(),
        }
    }

    fn has<V>(&self, kind: Kind, sibling: &Sibling<V>) -> bool {
        sibling.name.as_ref().is_some_and(|name| name.kind == kind && self.last(&name.name).is_some())
    }

    /// The index of the last change to the member with this name.
    fn last(&self, name: &Bytes) -> Option<usize> {
        match self {
            Names::Few(names) => {
                names.iter().rfind(|(own, _)| own.last() == name.last() && *own == name).map(|(_, at)| *at)
            }
            Names::Many(names) => names.get(name).copied(),
        }
    }
}

#[cfg(test)]
mod tests;
