//! The voted commit: a write is stored once another home node has accepted it. This combines the quorum read with the
//! write, and takes one round trip.
//!
//! The first home runs the commands of a key on a private [draft](crate::replica::write::offer), and offers the result
//! to the other home nodes. [A state machine](crate::dynamo::plain_write::draft) decides what becomes of the draft.
//!
//! [`queue`] collects the operations, `round` evaluates and offers them, and `proposal` carries out the decision on each
//! key. `voter` is the other nodes' side. [`gate`] keeps other writes away from an open draft, and [`log`] remembers it
//! across a restart.
//!
//! # Contract
//! - A draft is stored only after an acceptance, unless its writes merge and the key has lost its majority.
//! - The operations that reach this node together share one [round](round), whichever connections they come from. Each
//!   key is decided separately. A large value gets its own round, so that it delays no other key.
//! - A key has one open draft at a time. The operations that arrive meanwhile share the next one, in arrival order. The
//!   queue holds only the operations of batches whose callers are waiting.
//! - An operation that is *declined* has had no effect, or may be repeated. Its batch then runs it as a transaction,
//!   which also waits for other transactions and repairs stale replicas.

pub mod log;
pub mod gate;
mod proposal;
mod round;
pub mod queue;
pub(in crate::coordinator) mod voter;
