//! Checks the invariants that must hold after all faults have healed, whatever the faults were.
//!
//! Replicas record every write event when they assign its dot ([`Minted`]): the dot, the siblings that it replaced, and
//! the context that it was given. Together with the clients' records, this is the complete causal history. The checker
//! infers nothing from the contexts currently stored in the replicas, which may be wrong, or garbage-collected once
//! they are causally stable.

use crate::clients::{History, Written};
use crate::machine::Machine;
use crate::records::{Outcome, shown};
use dynamis::coordinator::Coordinator;
use dynamis::domain::causality::context::is_request;
use dynamis::domain::causality::{Context, Dot, token};
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::Object;
use dynamis::domain::ring_config::Phase;
use dynamis::runtime::env::simulation::{Minted, all_minted};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// Describes a difference between replicas, or unfinished background work. Returns `None` once the cluster has
/// converged.
pub fn unsettled(machines: &[Rc<Machine>], keys: &[StorageKey]) -> Option<String> {
    let mut nodes = Vec::new();
    let members = machines.iter().filter(|machine| !machine.gone.get()).count();
    for (number, machine) in machines.iter().enumerate().filter(|(_, machine)| !machine.gone.get()) {
        let Some(node) = machine.node.borrow().clone() else { return Some(format!("n{number} does not serve yet")) };
        let view = node.view();
        if view.phase != Phase::Stable || node.replica().may_keep_strays(view.version) {
            return Some(format!("n{number} is at version {} of the ring, {:?}", view.version, view.phase));
        }
        let hints = node.replica().store().stats().hints;
        if hints != Some(0) {
            let homes = node.replica().hinted_homes();
            let kept: Vec<_> =
                homes.iter().map(|home| node.replica().hinted_copies(*home, None, 100, 1 << 20)).collect();
            return Some(format!("n{number} still keeps {hints:?} copies for others: {homes:?} {kept:?}"));
        }
        if node.replica().is_rebuilding() || node.replica().is_backfilling() {
            return Some(format!("n{number} is still rebuilding or backfilling"));
        }
        if node.participant.open_groups() > 0 {
            return Some(format!(
                "n{number} still holds the locks or votes of {} groups",
                node.participant.open_groups()
            ));
        }
        if view.nodes.len() != members || !(0..members).all(|node| view.is_in_ring(node)) {
            return Some(format!("n{number} knows {} members", view.nodes.len()));
        }
        nodes.push(node);
    }
    for key in keys {
        let view = nodes[0].view();
        let n = usize::from(view.policies[0].n);
        let homes = view.ring.homes(view.ring.partitions().of(key.token()), n);
        let ids: BTreeSet<_> = homes.iter().map(|home| view.nodes[usize::from(*home)].id).collect();
        let homes = nodes.iter().enumerate().filter(|(_, node)| ids.contains(&node.view().own().id));
        let copies: Vec<_> = homes.map(|(number, node)| (number, node.local(key))).collect();
        let digests: BTreeSet<_> =
            copies.iter().map(|(_, copy)| copy.as_ref().map(|copy| copy.digest(key).0).ok()).collect();
        if copies.len() != n || digests.len() != 1 || digests.contains(&None) {
            return Some(format!("the homes of {} differ: {copies:#?}", shown(key)));
        }
    }
    None
}

/// The final object of each key. The cluster must have converged.
pub fn copies(machines: &[Rc<Machine>], keys: &[StorageKey]) -> BTreeMap<StorageKey, Object> {
    let nodes: Vec<_> = machines.iter().filter_map(|machine| machine.node.borrow().clone()).collect();
    let held = |key: &StorageKey| {
        let view = nodes[0].view();
        let home = view.ring.homes(view.ring.partitions().of(key.token()), 1)[0];
        let id = view.nodes[usize::from(home)].id;
        let node = nodes.iter().find(|node| node.view().own().id == id).expect("every member runs");
        node.local(key).expect("no record is damaged")
    };
    keys.iter().map(|key| (key.clone(), held(key))).collect()
}

/// Describes every violated guarantee.
pub fn faults(copies: &BTreeMap<StorageKey, Object>, history: &History) -> Vec<String> {
    let mut faults = history.short_retries.borrow().clone();
    let minted = all_minted();
    let (writes, shown_with) = (history.writes.borrow(), history.shown.borrow());
    for (key, copy) in copies {
        let name = shown(key);
        let key = Key {
            name: &name,
            copy,
            minted: minted.iter().filter(|event| event.key == key.as_bytes()).collect(),
            writes: writes.iter().filter(|write| write.key == name).collect(),
            shown: &shown_with,
        };
        key.lost(&mut faults);
        key.erased(&mut faults);
        key.resurrected(&mut faults);
        key.fabricated(&mut faults);
    }
    ids_in_contexts(history, &mut faults);
    for (key, value) in history.seen.borrow().iter() {
        if !writes.iter().any(|write| write.key == *key && write.value.as_ref() == Some(value)) {
            faults.push(format!("{key}: a read showed {value}, which nobody wrote there"));
        }
    }
    faults
}

/// Reports a context that a client has received, and that a request ID has made longer.
fn ids_in_contexts(history: &History, faults: &mut Vec<String>) {
    let (writes, shown, ids) = (history.writes.borrow(), history.shown.borrow(), history.ids.borrow());
    let has_id = |text: &&String| {
        let token = token::decode(text.as_bytes()).expect("the context is valid");
        token.seen.entries().iter().any(|(actor, _)| is_request(actor) || ids.contains(actor))
    };
    let mut contexts = shown.keys().filter(|text| !text.is_empty()).chain(writes.iter().filter_map(returned));
    faults.extend(contexts.find(has_id).map(|text| format!("a client got a context with a request ID: {text}")));
}

/// Describes the nodes whose key counts or Merkle trees do not match their records. No crash may cause that.
pub fn wrong_sums(machines: &[Rc<Machine>]) -> Vec<String> {
    let nodes = machines.iter().filter_map(|machine| machine.node.borrow().clone());
    let wrong = |(number, node): (usize, Arc<Coordinator>)| Some((number, node.replica().wrong_sums()?));
    nodes.enumerate().filter_map(wrong).map(|(number, why)| format!("n{number} has wrong summaries: {why}")).collect()
}

/// A key's final object and its history.
struct Key<'a> {
    name: &'a str,
    copy: &'a Object,
    minted: Vec<&'a Minted>,
    writes: Vec<&'a Written>,
    shown: &'a BTreeMap<String, BTreeSet<String>>,
}

impl Key<'_> {
    /// Reports acknowledged values that are missing although no write that had seen them replaced them.
    fn lost(&self, faults: &mut Vec<String>) {
        let accounted = self.accounted();
        for write in self.writes.iter().filter(|write| matches!(write.outcome, Outcome::Acknowledged(_))) {
            let Some(value) = &write.value else { continue };
            let mut events = self.events_of(value).peekable();
            if events.peek().is_none() {
                faults.push(format!("{}: {value} was acknowledged but no replica assigned it a dot", self.name));
            } else if !events.any(|event| accounted.contains(&event.dot)) {
                faults.push(format!("{}: LOST {write:?}\n{}", self.name, self.story()));
            }
        }
    }

    /// Reports values that a write's context has removed, although its client had neither read nor written them, and no
    /// other write had replaced them.
    fn erased(&self, faults: &mut Vec<String>) {
        for later in &self.minted {
            let Some(write) = self.writes.iter().find(|write| write.known.is_some() && self.made(write, later)) else {
                continue;
            };
            let is_erased = |event: &&&Minted| {
                let is_replaced_by = |other: &&Minted| had_seen(other, event) && other.dot < later.dot;
                later.replaced.contains(&event.dot)
                    && event.value.is_some()
                    && event.value != later.value
                    && !event.expires
                    && !has_known(write, event)
                    && !self.minted.iter().any(is_replaced_by)
                    && !self.minted.iter().any(|retry| retry.value == event.value && retry.dot > event.dot)
            };
            if let Some(event) = self.minted.iter().find(is_erased) {
                faults.push(format!(
                    "{}: ERASED {event:?}\nwhich {write:?} had never seen\n{}",
                    self.name,
                    self.story()
                ));
            }
        }
    }

    /// Whether an event is known to come from a write.
    fn made(&self, write: &Written, event: &Minted) -> bool {
        match &write.value {
            Some(value) => event.value.as_deref() == Some(value.as_bytes()),
            None => named(write).is_some_and(|dot| {
                // A read may return the same context as the one that a restamp records.
                let is_read = || self.shown.contains_key(&token::encode(&context_of(event.dot)));
                let is_restamped =
                    |new: &&Minted| new.dot == dot && new.given == Some(context_of(event.dot)) && !is_read();
                event.value.is_none() && (dot == event.dot || self.minted.iter().any(is_restamped))
            }),
        }
    }

    /// Whether a write with a context that no read has returned was entitled to replace an event. Either its client had
    /// written the event, or it is a `DYN.DEL` without a context. A delete without a reply may have made any tombstone.
    fn is_entitled(&self, later: &Minted, event: &Minted) -> bool {
        let is_unread = || later.given.as_ref().is_some_and(|given| !self.shown.contains_key(&token::encode(given)));
        self.writes.iter().any(|write| {
            let is_blind_delete = write.known.is_none() && write.words.starts_with("DYN.DEL ");
            let is_in_doubt = write.value.is_none() && matches!(write.outcome, Outcome::Unsure(_));
            (is_blind_delete || has_known(write, event))
                && (self.made(write, later)
                    || (is_in_doubt && later.value.is_none() && (is_blind_delete || is_unread())))
        })
    }

    /// Returns the writes that do not count as lost. A write qualifies if it is still stored, is a delete or has an
    /// expiry. It also qualifies if a qualifying write replaced it.
    fn accounted(&self) -> BTreeSet<Dot> {
        let mut events = self.minted.clone();
        // A write has a higher dot than every event that it has seen.
        events.sort_by_key(|event| std::cmp::Reverse(event.dot));
        let mut accounted: BTreeSet<Dot> = BTreeSet::new();
        for (at, event) in events.iter().enumerate() {
            let is_there = self.copy.siblings.iter().any(|sibling| sibling.dot == event.dot);
            let overwritten =
                events[..at].iter().any(|later| accounted.contains(&later.dot) && self.replaced(later, event));
            if is_there || overwritten || event.value.is_none() || event.expires {
                accounted.insert(event.dot);
            }
        }
        accounted
    }

    /// Whether a write legitimately replaced another, because its coordinator or its client had seen that one. It is
    /// not enough that a client's context covers the event, because the context may be wrong. An event that was covered
    /// but not returned to the client had already been replaced by another write, which accounts for it.
    fn replaced(&self, later: &Minted, event: &Minted) -> bool {
        let shown = || {
            let shown = later.given.as_ref().and_then(|given| self.shown.get(&token::encode(given)));
            let value = event.value.as_deref().map(String::from_utf8_lossy);
            shown.zip(value).is_some_and(|(shown, value)| shown.contains(&*value))
        };
        (later.dot != event.dot && (later.replaced.contains(&event.dot) || shown()))
            || (had_seen(later, event) && (self.is_plain_set(later) || self.is_entitled(later, event)))
    }

    /// Whether an event comes from `SET`, which also replaces the versions that its first home finds at other replicas.
    fn is_plain_set(&self, event: &Minted) -> bool {
        let has_value = |write: &Written| write.value.as_deref().map(str::as_bytes) == event.value.as_deref();
        self.writes.iter().any(|write| has_value(write) && write.words.starts_with("SET "))
    }

    /// Reports values that are present although an acknowledged write replaced them.
    fn resurrected(&self, faults: &mut Vec<String>) {
        let live = self.copy.siblings.iter().filter(|sibling| sibling.value.is_some());
        for event in live.filter_map(|sibling| self.minted.iter().find(|event| event.dot == sibling.dot)) {
            let by = self.minted.iter().find(|later| had_seen(later, event) && self.is_acknowledged(later));
            if let Some(by) = by {
                faults.push(format!(
                    "{}: RESURRECTED {event:?}\nwhich {by:?} had overwritten\n{}",
                    self.name,
                    self.story()
                ));
            }
        }
    }

    /// Reports values that no client wrote, or whose writes were refused.
    fn fabricated(&self, faults: &mut Vec<String>) {
        for value in self.copy.siblings.iter().filter_map(|sibling| sibling.value.as_ref()) {
            let value = String::from_utf8_lossy(value);
            let mut writes = self.writes.iter().filter(|write| write.value.as_deref() == Some(&*value)).peekable();
            if writes.peek().is_none() {
                faults.push(format!("{}: holds {value}, which nobody wrote there", self.name));
            } else if writes.all(|write| matches!(write.outcome, Outcome::Refused(_))) {
                faults.push(format!("{}: holds {value}, which was refused\n{}", self.name, self.story()));
            }
        }
    }

    fn events_of<'a>(&'a self, value: &'a str) -> impl Iterator<Item = &'a &'a Minted> {
        self.minted.iter().filter(move |event| event.value.as_deref() == Some(value.as_bytes()))
    }

    /// Whether the write was acknowledged with exactly this event's dot.
    fn is_acknowledged(&self, event: &Minted) -> bool {
        let acknowledged = |write: &&&Written| matches!(write.outcome, Outcome::Acknowledged(_));
        match &event.value {
            Some(value) => {
                // A retried request may have received several dots, and we cannot tell which one was acknowledged.
                let single = self.minted.iter().filter(|other| other.value == event.value).count() == 1;
                let value = String::from_utf8_lossy(value);
                let mut writes = self.writes.iter().filter(acknowledged);
                single && writes.any(|write| write.value.as_deref() == Some(&*value))
            }
            None => self.writes.iter().filter(acknowledged).any(|write| named(write) == Some(event.dot)),
        }
    }

    fn story(&self) -> String {
        let mut story = format!("  now: {:?}\n", self.copy);
        self.minted.iter().for_each(|event| story += &format!("  named: {event:?}\n"));
        self.writes.iter().for_each(|write| story += &format!("  asked: {write:?}\n"));
        story
    }
}

/// Whether a write covers another, through its coordinator's copy or through its context.
fn had_seen(later: &Minted, event: &Minted) -> bool {
    let given = || later.given.as_ref().is_some_and(|given| given.covers(&event.dot));
    later.dot != event.dot && (later.replaced.contains(&event.dot) || given())
}

/// Whether a write's client had read or written an event's value.
fn has_known(write: &Written, event: &Minted) -> bool {
    let value = event.value.as_deref().map(String::from_utf8_lossy);
    write.known.as_ref().zip(value).is_some_and(|(known, value)| known.contains(&*value))
}

fn context_of(dot: Dot) -> Context {
    Context::from_iter([(dot.actor, dot.hlc)])
}

/// The context that a write has returned.
fn returned(write: &Written) -> Option<&String> {
    if let Outcome::Acknowledged(context) = &write.outcome { context.as_ref() } else { None }
}

/// The dot of an acknowledged `DYN.*` write, which the returned context names.
fn named(write: &Written) -> Option<Dot> {
    token::decode(returned(write)?.as_bytes()).expect("the context is valid").written
}
