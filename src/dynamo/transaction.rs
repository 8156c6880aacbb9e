//! The state machines of cluster transactions: two-phase locking, with a redo record that is decided by Paxos.
//!
//! The node that runs a transaction is its *executor*. It [queues](queue) its transactions and runs several of them as
//! one *group*:
//!
//! 1. It [locks](lock_round) every key at a [majority of its home nodes](homes).
//! 2. It runs the transactions in turn. Their writes go to drafts that no other reader sees.
//! 3. It proposes the writes to the group's *acceptors*, which are the home nodes of its first key. The group is
//!    committed once a majority has [accepted](votes) them. The other home nodes of the written keys are *witnesses*:
//!    they log [their share](placement) in the same round, but do not count toward the decision.
//! 4. It tells the home nodes to apply the writes. Each of them unlocks the keys as soon as it has done so.
//! 5. Once a majority has applied each write, it releases the group, and the nodes forget their votes.
//!
//! The [voter] decides what a home node does in each step.
//!
//! Clients usually get their replies after step 3, and the next group's step 1 directly follows step 4 on each link.
//! A group whose keys all have the executor as their first home node takes none of these steps. It is a
//! [draft](super::draft), like a plain write.
//!
//! # Why the early reply is safe
//! - A majority of each key's home nodes keeps the lock until it has the write. Any later write needs one of them.
//! - Reads ignore a lock until the node's vote *fences* it. The executor neither replies nor applies anything before a
//!   majority of each written key's home nodes has voted, so every later read quorum meets a fence or the new value.
//! - Scans, key counts and flushes take no locks, and wait for the votes that are open when they start.
//!
//! A lock never expires. If the executor disappears, a node that holds one of its locks *recovers* the group: it asks
//! the acceptors to abort, and applies the writes if it finds them there instead.

pub mod abstention;
pub mod detours;
pub mod homes;
pub mod locked_key;
pub mod lock_round;
pub mod placement;
pub mod queue;
pub mod reboot;
pub mod receipt;
pub mod voter;
pub mod votes;
