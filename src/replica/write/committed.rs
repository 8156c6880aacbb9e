//! Merges the writes of a committed cluster transaction into this node's copies.
//!
//! Keys stay locked until a majority has their writes. A node must therefore accept a committed write even when it
//! would refuse an ordinary copy; see [`Replica::force_committed`].

use crate::domain::causality::Hlc;
use crate::domain::object::Object;
use crate::domain::object::changes::read_changes;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Value;
use crate::domain::policy::Conflict;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::transaction::{NewState, Write};
use crate::replica::Replica;
use crate::storage::commit::batch::Batch;

impl Replica {
    /// Merges a committed write in the same way as an ordinary write from another coordinator.
    pub fn merge_committed(&self, batch: &mut Batch, write: &Write, conflict: Conflict) -> Result<(), Refusal> {
        let Write { key, state, gc_watermark } = write;
        let merged = match state {
            NewState::Object(object) if self.merge_packed(batch, key, (object, *gc_watermark), self.clock.now_ms()) => {
                Ok(())
            }
            NewState::Object(object) => self.merge_encoded(batch, key, object, (*gc_watermark, true), conflict, None),
            NewState::Changes(changes) => self.merge_changes(batch, key, changes, *gc_watermark, None),
        };
        // The watermark moves past a write only after all home nodes have that write, so a write that is refused as
        // `Behind` is a duplicate.
        merged.or_else(|refusal| if refusal == Refusal::Behind { Ok(()) } else { Err(refusal) })
    }

    /// Merges a write that an ordinary merge has refused, in time proportional to the key's size. The local copy must
    /// have every causally stable write. Fails with [`Refusal::Lacks`] if that copy lacks the base state of the deltas.
    pub fn force_committed(&self, batch: &mut Batch, write: &Write, conflict: Conflict) -> Result<(), Refusal> {
        let (key, gc_watermark) = (&write.key, self.gc_watermark());
        let own = self.read(key)?;
        let mut copy = match &write.state {
            NewState::Object(object) => Object::decode(object).map_err(|_| Refusal::Malformed)?,
            NewState::Changes(changes) => {
                let (before, deltas) = read_changes(changes).map_err(|_| Refusal::Malformed)?;
                if !Summary::of(&own, key).includes_above(&before, self.collectable_up_to()) {
                    return Err(Refusal::Lacks);
                }
                own.clone().into_held().changed_by(deltas).with(|value| value.shared().ok_or(Refusal::Malformed))?
            }
        };
        copy.drop_forgotten(gc_watermark, &own);
        self.merge(batch, key, copy, gc_watermark.max(Hlc(1)), conflict, None)
    }
}
