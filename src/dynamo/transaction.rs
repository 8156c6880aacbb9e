//! The state machines of cluster transactions: two-phase locking, with a redo record that is decided by Paxos.
//!
//! The client's node is the *executor*. It [queues](queue) its transactions and runs several of them as one *group*:
//!
//! 1. It locks every key at a [majority of its home nodes](homes).
//! 2. It runs the transactions in turn. Their writes go to drafts that no other reader sees.
//! 3. It proposes the writes to the group's *acceptors*, which are the home nodes of its first key. The group is
//!    committed once a majority has [accepted](votes) them.
//! 4. It sends the writes to the home nodes, and releases the locks when a majority has each of them.
//!
//! A lock never expires. If the executor disappears, a node that holds one of its locks *recovers* the group: it asks
//! the acceptors to abort, and carries out step 4 if it finds the writes there instead.

pub mod homes;
pub mod queue;
pub mod votes;
