//! Applies a write to an object on the node that coordinates it.

use super::tracked::has_tracked;
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Context, Hlc};
use crate::domain::policy::Conflict;

impl<V: Value> Object<V> {
    /// Adds a sibling, removes those that the writer has `seen`, and keeps the others. The writer's context and the new
    /// dot are joined into the object's context.
    ///
    /// The new sibling's dot must be above [`Object::highest`] and above everything in `seen`.
    pub fn put(&mut self, seen: &Context, sibling: Sibling<V>, conflict: Conflict) {
        debug_assert!(sibling.dot.hlc > self.highest() && sibling.dot.hlc > seen.highest());
        self.remove(|old| seen.covers(&old.dot));
        self.date_removals(sibling.dot.hlc);
        self.context.join(seen);
        self.context.add(sibling.dot);
        self.siblings.push(sibling);
        self.apply_conflict_rule(conflict);
        self.detach_newest();
    }

    /// Replaces all siblings. This serves plain SET and DEL, which cover everything that their coordinator holds.
    pub fn overwrite(&mut self, sibling: Sibling<V>) {
        *self = self.overwritten(sibling);
    }

    /// Returns the object that [`Object::overwrite`] would produce. The sibling's dot must be above
    /// [`Object::highest`].
    pub fn overwritten(&self, sibling: Sibling<V>) -> Object<V> {
        debug_assert!(sibling.dot.hlc > self.highest());
        let mut object =
            Object { context: self.context.clone(), siblings: Vec::with_capacity(1), lifetime: self.lifetime };
        if has_tracked(&self.context) {
            object.siblings.extend(self.siblings.iter().filter(|old| old.is_tracked()).cloned());
            object.remove(|_| true);
            object.date_removals(sibling.dot.hlc);
        }
        object.context.add(sibling.dot);
        object.siblings.push(sibling);
        object
    }

    /// Sets the expiry of every sibling that is live at `now_ms`: each sibling's own register, and the one that members
    /// share. `timestamp` must be above [`Object::highest`].
    pub fn expire(&mut self, now_ms: u64, timestamp: Hlc, at: Option<u64>) {
        debug_assert!(timestamp > self.highest());
        let deadlines = self.deadlines();
        let mut is_shared = false;
        for sibling in &mut self.siblings {
            let is_live = deadlines.is_key_live(sibling, now_ms);
            is_shared |= is_live && sibling.name.is_some();
            sibling.expiry = if is_live { (timestamp, at) } else { deadlines.register(sibling) };
        }
        if is_shared {
            self.lifetime = (timestamp, at);
        }
    }
}
