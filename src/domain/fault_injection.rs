//! Mutation testing: the simulation deliberately breaks one rule at a time, to verify that its checks detect the
//! violation. A server never breaks any of these rules.
//!
//! Inject a fault with `if is_broken(Mutation::…)` at the place that upholds the rule. In a server [`is_broken`] is the
//! constant `false`, so the branch needs no `cfg` attribute and costs nothing.

use crate::util::simulated::is_simulated;
use std::cell::Cell;

/// A rule to be broken on purpose, to see that the simulation notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Merging keeps only the newest of concurrent siblings.
    MergeDropsSibling,
    /// A put with a context is computed as a merge.
    PutIsMerge,
    /// An actor is continued after an unclean stop.
    ActorSurvivesCrash,
    /// A hint goes whatever became of the copy on its way to the home.
    HintGoesUnacknowledged,
    /// No hint is noted for a copy kept for a home that is away.
    HintForgotten,
    /// A comparison overlooks some leaves of the trees.
    ExchangeSkipsLeaves,
    /// The past is forgotten after some time, whoever has missed it.
    ReapsByTimer,
    /// Copies older than something forgotten are taken for news.
    OldCopiesTaken,
    /// A word is given as soon as the clock is read: whoever missed something, whatever is under way or not fsynced.
    WatermarkWithoutWaiting,
    /// Words go on after a change of lives without the homes having compared.
    RoundSkipped,
    /// Adding goes on in the name of before an unclean stop.
    CountsUnderOldName,
    /// A copy that arrives replaces what was added to the one that is here.
    CountsReplaced,
    /// A new write may be stamped in a past that is settled: nobody refuses it, and no clock passes what others have settled.
    StableTimestampsAccepted,
    /// A member confirms that it has everything on disk while requests run there that may not have seen it.
    ConfirmedTooEarly,
    /// Whoever sees wishes takes the next configuration for decided (rule 1).
    ChangeWithoutVote,
    /// A wish is not told to others (2).
    DropDesiredState,
    /// A change is cancelled after the switch, too (3).
    CancelLate,
    /// While the ring changes W of the ring that is read are enough (4).
    WriteToOneRing,
    /// Whoever hears that all new homes are complete reads by the next ring (5).
    ReadOnceCopied,
    /// A ring is said to be known while requests by an older one run (6).
    KnowsTooEarly,
    /// A new home answers reads before it has copied (7).
    ReadWhileCopying,
    /// New homes copy before all members write to them (8).
    CopyBeforeAllKnow,
    /// A new home takes what a single old home holds (9).
    CopyFromOne,
    /// A new home is complete before its copies are on its disk (10).
    CompleteBeforeSync,
    /// Who was complete by one version of the ring is so by every later one (11).
    CompleteForEver,
    /// Homes that stay are complete whatever the quorums were (12).
    StaysWithoutComparing,
    /// What a new home held of old, and others have forgotten, stays (13).
    StaleCopiesStay,
    /// Writes to the old ring end while some still read by it (14).
    StableBeforeAllKnow,
    /// A former home deletes once a single home has its copies (15).
    HandsOverToOne,
    /// Copies that were given away go though the ring may be an old one (16).
    DeletesUnasked,
    /// Who is in no ring coordinates writes (17).
    UnplacedServes,
    /// What a dead member sends is taken (18).
    DeadMayReturn,
    /// A second member is declared dead before all know of the first (19).
    TwoDeadAtOnce,
    /// Watermarks rise while the ring changes (20).
    WatermarksRiseInChange,
    /// A newcomer stamps by its own clock alone (21).
    NewcomerTimestampsLow,
    /// Changes of a long collection are applied by a replica that has not seen what they were made to.
    ChangesAppliedUnseen,
    /// A collection that is cut into pages keeps of its context only what its siblings say.
    CutForgetsContext,
    /// A page that is missing counts as one without members.
    LostPageIsEmpty,
    /// A home answers by its copy of a quiet long collection, and asks nobody whether it has missed something.
    QuietCopyUnconfirmed,
    /// Members are changed after reading one home alone.
    RemovesUnread,
    /// The removal of a member has no stamp of its own.
    RemovalUnstamped,
    /// It has one, and leaves no tombstone.
    RemovalWithoutTombstone,
    /// An expiry holds only for the members that it has read.
    ExpiryOnlyForSeen,
    /// An expiry that has passed is not written into the members that it has ended.
    PassedExpiryUnwritten,
    /// One that has not passed is written into the members of every copy.
    FutureExpiryWritten,
    /// One that has passed also ends members that were written later.
    PassedExpiryEndsNewMembers,
    /// A new member does not take over the expiry of the others.
    NewMemberHasOwnExpiry,
    /// A key that begins anew keeps its expiry.
    ExpiryOutlivesKey,
    /// An index never writes an expiry into the members.
    ExpiryAlwaysLazy,
    /// `CONFLICT newest` applies to siblings of one member.
    NewestMemberAlone,
    /// A transaction locks each key at any one home node.
    LocksAtOneHome,
    /// A transaction does not lock its keys at more than a majority.
    LocksSkipSlowHomes,
    /// A plain write does not wait for a transaction.
    PlainWriteIgnoresLock,
    /// A plain read does not wait for a transaction.
    PlainReadIgnoresLock,
    /// A restarted node has forgotten its locks.
    LocksNotLogged,
    /// A restarted acceptor has forgotten its votes.
    VotesNotLogged,
    /// A lock is released when its executor is silent.
    LocksExpire,
    /// The executor stores its writes before it proposes them.
    AppliesBeforeCommit,
    /// A recovery acts on its decision without having it accepted.
    RecoverySkipsAccept,
    /// A recovery aborts a group even if it finds its writes.
    RecoveryIgnoresWrites,
    /// Acceptors forget a group as soon as it is recovered.
    OutcomeForgotten,
    /// A group that has written nothing is not voted on.
    ReadsWithoutCommit,
    /// A draft is made without catching up with the other home nodes.
    DraftFromStaleCopy,
    /// Changes are committed even if only one node has what they were made to.
    ChangesOnLoneCopy,
    /// A transaction writes under the actor of a node.
    TransactionUnderOwnActor,
    /// Keys are unlocked before their writes are sent.
    UnlocksBeforeApply,
    /// A home node that has missed a write unlocks its key at once.
    UnlocksWithoutCatchUp,
    /// During a ring change, a transaction needs a majority in only one ring.
    LocksInOneRing,
    /// Ring changes and garbage collection do not wait for locks.
    LockWithoutEpoch,
    /// A node that has lost its store takes part in transactions at once.
    VotesAfterLoss,
    /// `SET` replaces only the versions that its first home holds.
    OverwritesUnread,
    /// Fallback nodes alone can make a key look absent.
    FallbacksReportAbsent,
    /// Every transaction that has no majority runs as plain commands.
    RunsWithoutMajority,
}

impl Mutation {
    /// All of them.
    pub const ALL: [Mutation; 73] = [
        Mutation::MergeDropsSibling,
        Mutation::PutIsMerge,
        Mutation::ActorSurvivesCrash,
        Mutation::HintGoesUnacknowledged,
        Mutation::HintForgotten,
        Mutation::ExchangeSkipsLeaves,
        Mutation::ReapsByTimer,
        Mutation::OldCopiesTaken,
        Mutation::WatermarkWithoutWaiting,
        Mutation::RoundSkipped,
        Mutation::CountsUnderOldName,
        Mutation::CountsReplaced,
        Mutation::StableTimestampsAccepted,
        Mutation::ConfirmedTooEarly,
        Mutation::ChangeWithoutVote,
        Mutation::DropDesiredState,
        Mutation::CancelLate,
        Mutation::WriteToOneRing,
        Mutation::ReadOnceCopied,
        Mutation::KnowsTooEarly,
        Mutation::ReadWhileCopying,
        Mutation::CopyBeforeAllKnow,
        Mutation::CopyFromOne,
        Mutation::CompleteBeforeSync,
        Mutation::CompleteForEver,
        Mutation::StaysWithoutComparing,
        Mutation::StaleCopiesStay,
        Mutation::StableBeforeAllKnow,
        Mutation::HandsOverToOne,
        Mutation::DeletesUnasked,
        Mutation::UnplacedServes,
        Mutation::DeadMayReturn,
        Mutation::TwoDeadAtOnce,
        Mutation::WatermarksRiseInChange,
        Mutation::NewcomerTimestampsLow,
        Mutation::ChangesAppliedUnseen,
        Mutation::CutForgetsContext,
        Mutation::LostPageIsEmpty,
        Mutation::QuietCopyUnconfirmed,
        Mutation::RemovesUnread,
        Mutation::RemovalUnstamped,
        Mutation::RemovalWithoutTombstone,
        Mutation::ExpiryOnlyForSeen,
        Mutation::PassedExpiryUnwritten,
        Mutation::FutureExpiryWritten,
        Mutation::PassedExpiryEndsNewMembers,
        Mutation::NewMemberHasOwnExpiry,
        Mutation::ExpiryOutlivesKey,
        Mutation::ExpiryAlwaysLazy,
        Mutation::NewestMemberAlone,
        Mutation::LocksAtOneHome,
        Mutation::LocksSkipSlowHomes,
        Mutation::PlainWriteIgnoresLock,
        Mutation::PlainReadIgnoresLock,
        Mutation::LocksNotLogged,
        Mutation::VotesNotLogged,
        Mutation::LocksExpire,
        Mutation::AppliesBeforeCommit,
        Mutation::RecoverySkipsAccept,
        Mutation::RecoveryIgnoresWrites,
        Mutation::OutcomeForgotten,
        Mutation::ReadsWithoutCommit,
        Mutation::DraftFromStaleCopy,
        Mutation::ChangesOnLoneCopy,
        Mutation::TransactionUnderOwnActor,
        Mutation::UnlocksBeforeApply,
        Mutation::UnlocksWithoutCatchUp,
        Mutation::LocksInOneRing,
        Mutation::LockWithoutEpoch,
        Mutation::VotesAfterLoss,
        Mutation::OverwritesUnread,
        Mutation::FallbacksReportAbsent,
        Mutation::RunsWithoutMajority,
    ];
}

thread_local! {
    static MUTATION: Cell<Option<Mutation>> = const { Cell::new(None) };
}

/// From now on this rule is broken on this thread.
pub fn mutate(mutation: Option<Mutation>) {
    MUTATION.set(mutation);
}

/// Whether this rule is to be broken.
#[inline]
pub fn is_broken(mutation: Mutation) -> bool {
    is_simulated() && MUTATION.get() == Some(mutation)
}
