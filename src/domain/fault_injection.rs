//! Mutation testing: the simulation deliberately breaks one rule at a time, to verify that its checks detect the
//! violation. A server never breaks any of these rules.
//!
//! Inject a fault with `if is_broken(Mutation::…)` at the place that upholds the rule. In a server [`is_broken`] is the
//! constant `false`, so the branch needs no `cfg` attribute and costs nothing.

use crate::util::simulated::is_simulated;
use std::cell::Cell;

/// Declares [`Mutation`] and [`Mutation::ALL`] from one list, so that the simulation cannot overlook a mutation.
macro_rules! mutations {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate bug that the simulation must detect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutation {
            $($(#[$doc])* $name,)*
        }

        impl Mutation {
            pub const ALL: [Mutation; [$(Mutation::$name),*].len()] = [$(Mutation::$name),*];
        }
    };
}

mutations! {
    /// Merging keeps only the newest of concurrent siblings.
    MergeDropsSibling,
    /// A put with a context is computed as a merge.
    PutIsMerge,
    /// A node reuses its actor after a crash.
    ActorSurvivesCrash,
    /// A hint is deleted even if the home node has not acknowledged the copy.
    HintGoesUnacknowledged,
    /// A fallback node stores a copy without a hint.
    HintForgotten,
    /// Anti-entropy skips some leaves of the Merkle trees.
    ExchangeSkipsLeaves,
    /// Tombstones are collected after a fixed time, even if a replica has missed them.
    ReapsByTimer,
    /// A replica accepts copies that are older than a collected tombstone.
    OldCopiesTaken,
    /// A node announces its clock as its watermark, regardless of missed, in-flight or unsynced writes.
    WatermarkWithoutWaiting,
    /// Watermarks advance after a restart without a round of anti-entropy.
    RoundSkipped,
    /// A node keeps adding to its old counter entry after a crash.
    CountsUnderOldName,
    /// An incoming copy of a counter replaces the local increments.
    CountsReplaced,
    /// Replicas accept new writes with causally stable timestamps, and clocks do not advance past the watermark.
    StableTimestampsAccepted,
    /// A node confirms that a watermark is durable while it still runs requests that may have missed earlier writes.
    ConfirmedTooEarly,
    /// A node adopts the next ring configuration without a vote (rule 1 of ring changes).
    ChangeWithoutVote,
    /// A requested change is not gossiped (rule 2).
    DropDesiredState,
    /// A change can be cancelled after the switch (rule 3).
    CancelLate,
    /// During a ring change, a write needs a quorum only in the ring that serves reads (rule 4).
    WriteToOneRing,
    /// A node reads from the next ring as soon as it hears that all new home nodes are complete (rule 5).
    ReadOnceCopied,
    /// A node reports that it knows a ring while its requests still use an older one (rule 6).
    KnowsTooEarly,
    /// A new home node serves reads before it has copied its data (rule 7).
    ReadWhileCopying,
    /// New home nodes start copying before all nodes write to them (rule 8).
    CopyBeforeAllKnow,
    /// A new home node copies from only one old home node (rule 9).
    CopyFromOne,
    /// A new home node reports that it is complete before it has fsynced its copies (rule 10).
    CompleteBeforeSync,
    /// A node that was complete in one version of the ring counts as complete in all later ones (rule 11).
    CompleteForEver,
    /// During a ring change, nodes that remain home nodes skip copying even if the quorums change (rule 12).
    StaysWithoutComparing,
    /// A new home node keeps its stale copies of keys whose tombstones have been collected (rule 13).
    StaleCopiesStay,
    /// Writes to the old ring stop while some nodes still read from it (rule 14).
    StableBeforeAllKnow,
    /// A former home node deletes its copies as soon as one home node has them (rule 15).
    HandsOverToOne,
    /// A former home node deletes its copies without confirming that its ring is the latest (rule 16).
    DeletesUnasked,
    /// A node that is in no ring coordinates writes (rule 17).
    UnplacedServes,
    /// Messages from a node that was declared dead are accepted (rule 18).
    DeadMayReturn,
    /// A node that starts from an old copy of its disk is trusted.
    OldDiskTrusted,
    /// A clone is admitted while its original is connected.
    CloneAdmitted,
    /// Nodes are declared dead although too few home nodes remain (rule 19).
    TwoDeadAtOnce,
    /// The recovery of a transaction waits for a majority that includes dead nodes.
    RecoveryWaitsForDead,
    /// The next ring's home nodes do not count as fallback nodes for a dead node.
    DeadHaveNoFallbacks,
    /// A strict quorum needs more nodes than remain.
    QuorumsCountDead,
    /// Watermarks advance during a ring change (rule 20).
    WatermarksRiseInChange,
    /// A new node takes its timestamps only from its own clock (rule 21).
    NewcomerTimestampsLow,
    /// A replica applies a delta to a large collection without having the delta's base.
    ChangesAppliedUnseen,
    /// A collection that is split into pages keeps only its siblings' dots as its context.
    CutForgetsContext,
    /// A missing page is treated as empty.
    LostPageIsEmpty,
    /// A home node reads an idle large collection without comparing its copy with other replicas.
    QuietCopyUnconfirmed,
    /// An edit reads only one replica before it changes members.
    RemovesUnread,
    /// The removal of a member has no timestamp of its own.
    RemovalUnstamped,
    /// The removal of a member leaves no tombstone.
    RemovalWithoutTombstone,
    /// An expiry applies only to the members that its command read.
    ExpiryOnlyForSeen,
    /// An expiry that has passed is not recorded in the expired members.
    PassedExpiryUnwritten,
    /// An expiry that has not passed yet is recorded in the members of every copy.
    FutureExpiryWritten,
    /// An expiry that has passed also removes members that were written later.
    PassedExpiryEndsNewMembers,
    /// A new member does not inherit the collection's expiry.
    NewMemberHasOwnExpiry,
    /// A key that is deleted and recreated keeps its expiry.
    ExpiryOutlivesKey,
    /// The index of a large collection never writes a new expiry into the members.
    ExpiryAlwaysLazy,
    /// `CONFLICT newest` applies to siblings of one member.
    NewestMemberAlone,
    /// A background renewal extends a lease without the peer's response.
    LeaseRenewedWithoutReply,
    /// A transaction locks each key at any one home node.
    LocksAtOneHome,
    /// A transaction accepts any majority of locks, even one that does not include the first home node.
    LocksSkipSlowHomes,
    /// A plain write does not wait for a transaction.
    PlainWriteIgnoresLock,
    /// A Redis command goes ahead of a transaction that no majority can decide.
    StrictCommandOvertakes,
    /// A plain read does not wait for a transaction.
    PlainReadIgnoresLock,
    /// A restarted node has forgotten its locks.
    LocksNotLogged,
    /// A restarted acceptor has forgotten its votes.
    VotesNotLogged,
    /// A restart loses the whole writes that the patches of open groups stand for.
    StagedWritesNotLogged,
    /// A lock is released when its executor is silent.
    LocksExpire,
    /// The executor stores its writes before it proposes them.
    AppliesBeforeCommit,
    /// A recovery acts on its decision without having it accepted.
    RecoverySkipsAccept,
    /// Recovery aborts a transaction group even if an acceptor has already accepted the group's writes.
    RecoveryIgnoresWrites,
    /// Acceptors forget a group as soon as it is recovered.
    OutcomeForgotten,
    /// A group that has written nothing is not voted on.
    ReadsWithoutCommit,
    /// A draft is made without catching up with the other home nodes.
    DraftFromStaleCopy,
    /// A delta is committed even if only one node has its base.
    ChangesOnLoneCopy,
    /// A transaction writes under the actor of a node.
    TransactionUnderOwnActor,
    /// The transactions of all regions write a key of a local database under one actor.
    RegionsShareActor,
    /// Each region orders its own writes to a stream.
    StreamsStayLocal,
    /// Removing a number in a local database also discards the increments that it has not seen.
    RemovalDiscardsUnseen,
    /// The locks that a spare holds for another region block its own.
    SparesShareLocks,
    /// A transaction in a local database unlocks its keys before its messages have reached their relays.
    RelaysNotAwaited,
    /// Keys are unlocked before their writes are sent.
    UnlocksBeforeApply,
    /// A home node that has missed a write unlocks its key at once.
    UnlocksWithoutCatchUp,
    /// During a ring change, a transaction needs a majority in only one ring.
    LocksInOneRing,
    /// Ring changes and garbage collection do not wait for locks.
    LockWithoutEpoch,
    /// A transaction is acknowledged before a majority has voted for it.
    RepliesBeforeDecision,
    /// A transaction is acknowledged before the home nodes of all its keys have voted.
    RepliesBeforeWitnesses,
    /// A read does not wait for a transaction that has voted.
    VoteWithoutFence,
    /// A home node releases a group's locks when it votes, before it has applied the group's writes.
    UnlocksAtVote,
    /// Scans and key counts do not wait for open votes.
    ScansIgnoreVotes,
    /// A flush does not wait for open votes.
    FlushIgnoresVotes,
    /// A node that has lost its store takes part in transactions at once.
    VotesAfterLoss,
    /// A node that has lost its store ignores the executors that do not respond.
    SilentExecutorNotBarred,
    /// A node forgets in a restart which executors it has barred.
    BarsNotLogged,
    /// A transaction whose keys have different home nodes is not fsynced.
    SpreadCommitNotSynced,
    /// An acceptor skips the fsync of its vote, as a witness does.
    AcceptorSkipsFsync,
    /// The writes of a spread commit do not wait for the fsync that they share with a later group.
    SharedFsyncSkipped,
    /// A database with `FIRST-HOMES shared` keeps the ring's order of its home nodes.
    FirstHomesStaySpread,
    /// A node grants locks after a power failure as if it had lost nothing.
    VotesAfterReboot,
    /// A node offers drafts after a power failure, before it has compared its copy.
    DraftsAfterReboot,
    /// After a power failure, one peer that has kept its power ends the wait for the absent ones.
    OnePeerVouches,
    /// A node judges a power failure by its present `appendfsync`, not by the one under which it wrote.
    TrustsPresentFsyncMode,
    /// A node uses its own clock unless a majority outvotes it.
    OwnClockTrusted,
    /// A node keeps using its old readings of the other clocks after its own has jumped ahead.
    JumpUnnoticed,
    /// A node keeps using its old readings of the other clocks after all other nodes have closed their connections.
    LostContactUnnoticed,
    /// A recovery applies writes whose home nodes have lost the state that they build on.
    RecoversForgottenWrites,
    /// A command leaves an expired value in the store.
ExpiryIsNoWrite,
/// An increment changes a counter, and an edit replaces all siblings, even where a majority orders the writes.
IncrementsAreNoVersions,
/// A node serves the commands of a peer that may have missed a flush or swap.
UnawarePeersAreServed,
/// A committed transaction does not publish its flush.
CommitForgetsFlush,
/// `KEYS` and `DBSIZE` do not hold commits back.
ScansSeeHalfCommits,
    /// A forwarded transaction runs again if its response is lost.
    RepeatsLostForward,
    /// Only the executor logs popped elements, and without an fsync.
    PopsAreNotCopied,
    /// A node that restarts forgets which pops it has settled or left in doubt.
    RestartForgetsPops,
    /// A node fails to catch up with its own earlier copy of a counter that has been overwritten since.
    CatchesUpWithItself,
    /// The node of a draft stores it although no other node has accepted it.
    VotesWithoutAcceptance,
    /// A read does not wait for an open draft that its origin may have acknowledged.
    ReadsIgnoreLoggedDraft,
    /// A restart drops the drafts whose writes the node has logged.
    LoggedDraftsForgotten,
    /// The second offer of a draft is accepted although a key that it has only read has changed.
    ReadKeysUnchecked,
    /// A change to such a key counts as proof that no node has accepted the draft.
    ReadKeyProvesLoss,
    /// A node that has one write of a draft does not store the others.
    DraftStaysPartial,
    /// A lost draft is withdrawn although a node that may have acknowledged it has lost its data.
    NeverInsists,
    /// A lost draft is withdrawn while a voter is silent, although none of its keys has changed.
    WithdrawsUnchanged,
    /// Two lost drafts of one key wait for each other, because the third home node has lost its data.
    RivalDraftsWait,
    /// A transaction that was not forwarded replies before its node has logged that the draft was accepted.
    RepliesBeforeStore,
    /// After a power failure, a node abstains from a draft although it had fenced its request before.
    FencedVoterAbstains,
    /// A transaction writes as a draft although one of its keys is about to expire.
    DraftsNearDeadline,
    /// The commands of a refused draft run again before an fsync has removed its note.
    RefusedDraftKeepsNote,
    /// A command takes effect although the time that it has used has proved wrong.
    WrongTimeCommitted,
    /// A node confirms a transaction without locks, although another transaction has locked one of its keys.
    ConfirmsLockedCopy,
    /// A node confirms such a transaction, although it has different copies.
    ConfirmsOtherCopy,
    /// `SET` replaces only the versions that its first home holds.
    OverwritesUnread,
    /// After the read of a `SET` has timed out, a home node counts towards the write quorum even if it holds a version
    /// that the `SET` does not replace.
    LateHomeUnchecked,
    /// A replica accepts a draft that was computed from a different copy.
    DraftBaseUnchecked,
    /// A replica accepts a draft although a transaction holds the key.
    DraftIgnoresLock,
    /// A transaction gets its lock at the first home while the key has an open draft.
    LockIgnoresDraft,
    /// The first home writes a key directly while it has an open draft.
    WriteIgnoresDraft,
    /// The commands of a draft run again although a silent replica may have stored it.
    DraftInDoubtRetried,
    /// The first home keeps its actor after it has discarded a draft that a replica may have stored.
    AbandonedDraftKeepsActor,

    /// A drafter takes one voter's acceptance as a decision, before its own vote is durable.
    OneVoteChooses,
    /// A drafter makes a second offer while no vote is durable.
    ReoffersBeforeVote,
    /// A voter stores a draft without a second vote.
    VoterStoresAlone,
    /// A read does not wait for a draft that its node has voted for.
    ReadsIgnoreVotersNote,
    /// A voter withdraws a draft that its drafter may still commit.
    VoterTakesVoteBack,
    /// A voter's offer is accepted although a transaction has overtaken it.
    CheckedDraftIgnoresTransactions,
    /// A node that may have forgotten its own drafts accepts a rival, and tells no other node.
    ForgottenDraftsStayTrusted,
    /// Self-healing forgets a node although the others may have lost writes.
    HealingIgnoresLostWrites,
    /// Fallback nodes count toward the quorums of Redis commands.
    FallbacksReportAbsent,
    /// A read returns its result even if too few home nodes could store it.
    FailedRepairIgnored,
    /// Every database is best-effort.
    RunsWithoutMajority,
    /// A write returns its object's whole context, which covers values that the client has never read.
    WriteReturnsWholeContext,
    /// Each request ID is an actor, which stays in the contexts that clients get.
    IdsInContexts,
    /// A retry succeeds as soon as a read finds its ID, without waiting for W replicas.
    RetrySkipsQuorum,
    /// A grantor counts a lease for no longer than its holder does.
    LeaseWithoutMargin,
    /// A node that has just started assumes that it has granted no lease.
    RestartForgetsLeases,
    /// A grantor renews the lease that it is waiting out.
    LateHolderRenewed,
    /// A holder keeps its trust although a grantor has not waited for it.
    TermIgnored,
    /// A holder does not check its lease against the wall clock.
    SuspensionKeepsLease,
    /// A holder reads alone with a lease from any node.
    OneLeaseSuffices,
    /// A holder trusts a leaf that has changed since it was compared.
    ChangedLeafTrusted,
    /// A comparison that began before a revocation restores the trust.
    OldComparisonTrusted,
    /// A holder keeps trusting a sum that differs from a claim.
    ClaimRevokesNothing,
    /// A holder trusts a sum that only a read quorum has.
    MajorityIsTrusted,
    /// A grantor replies while holders trust a sum that no read quorum has.
    UnconfirmedSumKept,
    /// A grantor replies without asking the holders.
    HoldersNotAwaited,
    /// A leaf with a locked key is compared like any other.
    LockedLeafCompared,
    /// A transaction commits without revoking its leaves.
    TransactionKeepsTrust,
    /// A holder reads a key alone although it has expired or is about to.
    LeaseIgnoresExpiry,
}

thread_local! {
    static MUTATION: Cell<Option<Mutation>> = const { Cell::new(None) };
    static ARE_WRITES_DIRECT: Cell<bool> = const { Cell::new(false) };
}

/// Sets the active mutation of this thread.
pub fn mutate(mutation: Option<Mutation>) {
    MUTATION.set(mutation);
    ARE_WRITES_DIRECT.set(false);
}

/// Makes every write without a draft skip its transaction, as in a network partition, until the next call of [`mutate`].
pub fn store_writes_directly() {
    ARE_WRITES_DIRECT.set(true);
}

/// Whether a simulation has called [`store_writes_directly`].
#[inline]
pub fn are_writes_direct() -> bool {
    is_simulated() && ARE_WRITES_DIRECT.get()
}

#[inline]
pub fn is_broken(mutation: Mutation) -> bool {
    is_simulated() && MUTATION.get() == Some(mutation)
}
