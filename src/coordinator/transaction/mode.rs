//! The kinds and options of transactions, and the pure function that decides whether their commands run isolated, run as
//! plain commands, or are refused.
//!
//! Without a majority of each key's home nodes, or without W of them, a transaction is refused. In a best-effort database, it
//! runs as plain commands instead, unless it has a script, a stream write or a blocking pop.
//!
//! Where quorums do not overlap, [`TransactionKind::MultiKey`] always runs as plain commands. In a regional database,
//! [`TransactionKind::MergingCommands`] does too, so that both stay within the region.

use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::transaction::queue::Sharing;
use crate::runtime::memory_budget::Holder;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The kind of commands that a transaction runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionKind {
    /// Writes to single keys, which need locks only because they got no draft, or to order their keyspace events. Also the reads
    /// that have found an expired value.
    PlainWrites,
    /// Commands such as `MSET` or `SUNIONSTORE`, which need locks only because they use several keys.
    MultiKey,
    /// An `EXEC` without `WATCH` whose writes all merge. Client libraries wrap their pipelines in this way.
    MergingCommands,
    /// Any other `EXEC`, or a command on which applications build locks and queues, such as `SET NX` or `LMOVE`.
    Commands,
    /// Commands that include a stream write or a blocking pop, which must not run without isolation in a cluster.
    StrictCommands,
    /// An `EXEC` that contains a script.
    CommandsWithScript,
    /// One script, which can start again with more keys.
    Script,
    /// An early attempt of one or more scripts. In a cluster, it may read a state that never existed, and then fails.
    OptimisticScripts,
}

impl TransactionKind {
    /// Whether the transaction is refused if it exceeds the memory limit of a request. A plain write has been admitted
    /// already, and must not fail only because it got no draft.
    pub fn has_memory_limit(self) -> bool {
        self != Self::PlainWrites
    }

    /// Whether the commands run without isolation if a best-effort database lacks a majority.
    fn may_run_unisolated(self) -> bool {
        matches!(self, Self::PlainWrites | Self::MultiKey | Self::MergingCommands | Self::Commands)
    }

    pub fn has_script(self) -> bool {
        matches!(self, Self::CommandsWithScript | Self::Script | Self::OptimisticScripts)
    }

    /// How long the transaction waits for an undeclared key. It holds other keys meanwhile, so the wait may be a
    /// deadlock. A script gives up early, because it can start again.
    pub(super) fn patience(self) -> Duration {
        Duration::from_millis(if matches!(self, Self::Script | Self::OptimisticScripts) { 20 } else { 2000 })
    }
}

/// The keys and options with which a transaction begins.
pub struct TransactionOptions {
    /// The keys that the commands declare.
    pub keys: Vec<StorageKey>,
    /// The kind of commands that the transaction runs.
    pub kind: TransactionKind,
    /// The connection's R and W. With `None`, the database's value applies.
    pub quorums: (Option<u8>, Option<u8>),
    /// Whether the transaction may write, and so needs W home nodes if that is more than a majority.
    pub writes: bool,
    /// Whether it is known to write a stream, which in a local database needs the first region.
    pub writes_stream: bool,
    /// The stored databases that it may flush or swap (bit 0 is database 0). All other commands then wait for it.
    pub resets: u16,
    /// Whether the caller runs the transaction again if it aborts. It may then be committed as a draft.
    pub may_repeat: bool,
    /// Which other transactions may join the same group.
    pub sharing: Sharing,
    /// When the first attempt started. In a cluster, this lets a restarted transaction keep its place in the queue.
    pub first_attempt: Option<Instant>,
    /// The client's memory account.
    pub holder: Arc<Holder>,
}

/// The facts about a transaction's keys in a cluster.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// Whether R + W > N for every key.
    pub quorums_overlap: bool,
    /// Whether there are keys, and all of them are in regional databases.
    pub is_regional: bool,
    /// Why the transaction cannot commit, if too few home nodes are available for a majority or for W.
    pub no_majority: Option<Failure>,
    /// Whether every key is in a best-effort database, whose plain commands may succeed without that majority.
    pub is_best_effort: bool,
    /// Whether only this node may have lost the majority, because no peer confirms that enough home nodes are missing.
    pub may_be_cut_off: bool,
}

/// How the commands run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The commands run without isolation, because their quorums guarantee no ordering.
    Plain,
    /// The commands run with their keys locked.
    Isolated,
    /// The commands run without isolation, because their best-effort database has no majority.
    Downgraded,
    /// The commands wait for a majority or for a confirmed network partition, and are refused if neither comes.
    Waiting(Failure),
    Refused(Failure),
}

pub fn mode(kind: TransactionKind, facts: Facts) -> Mode {
    match (kind, facts.no_majority) {
        (TransactionKind::MultiKey, _) if !facts.quorums_overlap => Mode::Plain,
        (TransactionKind::MergingCommands, _) if facts.is_regional => Mode::Plain,
        (_, None) => Mode::Isolated,
        (TransactionKind::PlainWrites, _) if facts.is_best_effort => Mode::Plain,
        _ if facts.is_best_effort && kind.may_run_unisolated() => Mode::Downgraded,
        (_, Some(failure)) if facts.may_be_cut_off => Mode::Waiting(failure),
        (_, Some(failure)) => Mode::Refused(failure),
    }
}

#[cfg(test)]
mod tests {
    use super::TransactionKind::*;
    use super::*;

    const KINDS: [TransactionKind; 8] = [
        PlainWrites,
        MultiKey,
        MergingCommands,
        Commands,
        StrictCommands,
        CommandsWithScript,
        Script,
        OptimisticScripts,
    ];

    /// The mode of each kind of transaction. A run of equal modes is named once, with the kind at which it begins.
    fn modes(facts: Facts) -> String {
        let name = |kind| format!("{:?}", mode(kind, facts.clone())).split('(').next().unwrap().to_owned();
        let runs = KINDS.chunk_by(|one, next| name(*one) == name(*next));
        runs.map(|run| format!("{:?}: {}", run[0], name(run[0]))).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn transactions_are_isolated_whatever_the_quorums() {
        assert_eq!(modes(Facts { quorums_overlap: true, ..Facts::default() }), "PlainWrites: Isolated");
        assert_eq!(
            modes(Facts { is_best_effort: true, ..Facts::default() }),
            "PlainWrites: Isolated, MultiKey: Plain, MergingCommands: Isolated"
        );
        assert_eq!(
            modes(Facts { is_regional: true, ..Facts::default() }),
            "PlainWrites: Isolated, MultiKey: Plain, Commands: Isolated"
        );
    }

    #[test]
    fn only_a_best_effort_database_runs_without_a_majority() {
        let no_majority = Some(Failure::NoReplicas { reachable: 1, needed: 2 });
        let strict = Facts { quorums_overlap: true, no_majority, ..Facts::default() };
        assert_eq!(modes(strict.clone()), "PlainWrites: Refused");
        assert_eq!(modes(Facts { may_be_cut_off: true, ..strict.clone() }), "PlainWrites: Waiting");
        assert_eq!(
            modes(Facts { is_best_effort: true, ..strict }),
            "PlainWrites: Plain, MultiKey: Downgraded, StrictCommands: Refused"
        );
    }
}
