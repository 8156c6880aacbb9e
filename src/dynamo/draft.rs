//! The voted commit, which takes one round trip and one fsync. A *draft* is the result of some commands that their keys'
//! first home node, the *drafter*, has computed from its own copies, the *bases*.
//!
//! 1. The drafter logs the draft as a *note*, and offers it to the other home nodes while its fsync runs.
//! 2. A *voter* that has the same bases holds the keys, and logs the same note.
//! 3. Each of the three votes yes once its note is fsynced. Any two of these votes choose the draft.
//! 4. A node that knows of two votes stores the draft, in a record that shares a later fsync, and may reply.
//!
//! An offer that comes after the drafter's vote needs no note at the voter, which stores the draft at once. That is how
//! drafts commit without fsyncs, and how a node that holds a note finishes its draft after a failure.
//!
//! | Role | Part | Stages |
//! |---|---|---|
//! | The drafter | [`proposer`], which counts [`votes`] | logging, voting, settling, claiming, voiding, storing, collecting, done |
//! | A voter that gets an offer | [`voting`] | none |
//! | A voter that has logged the note | [`holder`] | syncing, voted, stored early, done |
//! | A node whose note is still undecided after a failure | [`recovery`] | none |
//!
//! # Invariants
//! - Only a chosen draft enters a store, so repair, scans and backups never see an undecided one.
//! - A node that holds a draft grants no lock on its keys, and votes for no rival. Reads wait for it once it has voted.
//! - A drafter forgets an offer only in a power failure. It is then [unsure](super::transaction::reboot), and writes only
//!   with locks. One voter's note therefore proves that a draft is valid, unless a transaction has written its keys.
//! - The commands of a draft run again only if no node has voted for it, and none ever will.

pub mod votes;
pub mod proposer;
pub mod voting;
pub mod holder;
pub mod recovery;
