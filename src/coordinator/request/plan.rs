//! Decides how one operation runs. This is a pure function of the operation, the state of its key and the view.
//!
//! | Operation | Runs at |
//! |---|---|
//! | a Redis write, and everything else on that key in the same batch | the first home |
//! | anything that follows a forwarded write of its key | the node that got that write |
//! | a command on part of a paged collection | the first reachable home node, which is never behind; a read tries here first if the collection is quiet |
//! | any other write | here, or at the fastest home node if this node is not a home node or cannot write |
//! | a read | here, unless too few home nodes are reachable |
//!
//! A write that runs here takes the first [commit](Commit) that applies. The other keys of its batch do not matter.
//!
//! | Commit | The write |
//! |---|---|
//! | [`Commit::Locked`] | is on a key with an operation that is [too large](locked_for_size) for a round |
//! | [`Commit::Voted`] | [fits a draft](fits_draft), as do all operations of the batch on its key, and none has been refused |
//! | [`Commit::Locked`] | is a Redis write with majority quorums, unless its database is best-effort and its key has lost its majority |
//! | [`Commit::Direct`] | is any other. If it was forwarded and its origin expects a record, it is [claimed](Plan::Claim) first |

use super::placement::{
    Forwarding, candidates, fastest_other_home, first_responsive_home, homes, is_alone, is_switching, policy, reaches,
};
use crate::domain::policy::Policy;
use foldhash::HashSet;

use crate::domain::causality::NodeTag;
use crate::dynamo::message::operation::{Operation, OperationKind};
use crate::dynamo::quorum::{Candidates, get};
use crate::membership::view::View;
use crate::replica::write::offer::CHANGES_BYTES_MAX;

/// What this node knows about the key of an operation.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyFacts {
    /// The key's first home, if the batch needs one.
    pub first_home: Option<u16>,
    /// Whether the operation is to run on a draft, unless it has to go to another node.
    pub uses_draft: bool,
    /// Whether the write gets no draft, and is able to run as a transaction.
    pub may_lock: bool,
    /// Whether only home nodes count toward the operation's quorums.
    pub needs_homes: bool,
    /// Whether the operation is a forwarded write that its origin may repeat unless it finds a record.
    pub needs_record: bool,
    /// Whether an earlier `SET` of the batch has just read the key from a quorum.
    pub is_current: bool,
    /// The node that has the connection's previous write, if others may not have it yet.
    pub followed: Option<u16>,
    /// Whether this node is a home node, and the operation can use its index of a paged collection.
    pub uses_index: bool,
    /// Whether that collection has not changed here recently.
    pub is_quiet: bool,
    /// Whether this node's copy is incomplete, or this node cannot store the write.
    pub is_unable: bool,
    /// Whether [`Plan::ReadLocal`] has failed.
    pub local_read_failed: bool,
}

/// How an operation runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Answer from this node's copy.
    ReadLocal,
    /// Read from R replicas.
    Read(Readers),
    /// Evaluate and commit the operation here.
    Commit(Commit),
    /// Ask the origin for permission to write without a record, and plan again.
    Claim,
    /// Send the operation to another coordinator.
    Forward(u16),
}

/// The three ways in which a write takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Commit {
    /// [Store it here, and then replicate it](super::direct).
    Direct(Candidates, Source),
    /// [Store it once another home node has accepted it](super::voted). This reads and writes in one round trip.
    Voted,
    /// [Run it as a transaction](super::locked).
    Locked,
}

/// The state on which a direct write is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// This node's copy, because the write stores a string without having to read.
    Own,
    /// This node's copy, which is the only one.
    Only,
    /// The merge of R replicas.
    Quorum,
}

/// The replicas that a read asks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readers {
    /// The nodes that may be asked.
    pub candidates: Candidates,
    /// Whether the read is that of a `DYN.*` command.
    pub allows_fallbacks: bool,
    /// See [`LocalOptions::deletes_expired`](crate::dynamo::message::operation::LocalOptions::deletes_expired).
    pub deletes_expired: bool,
    /// Whether a string may be returned [undecoded](crate::dynamo::message::operation::Outcome::Packed).
    pub takes_packed: bool,
    /// Whether a replica with a large value should have the read forwarded to it rather than send the value.
    pub may_forward: bool,
    /// Where the read is forwarded if this node's copy of a paged collection turns out to be behind.
    pub if_behind: Option<u16>,
    /// Whether a paged collection has to be read whole.
    pub reads_whole: bool,
    /// A slow node, which is asked last.
    pub slow: Option<u16>,
}

/// Plans an operation. `avoid` lists the nodes that have just refused it.
pub fn plan(operation: &Operation, facts: KeyFacts, view: &View, forwarding: Forwarding, avoid: &[NodeTag]) -> Plan {
    let (key, policy, me) = (&operation.key, policy(view, operation), view.me as u16);
    let policy = Policy { sloppy: policy.sloppy && !facts.needs_homes, ..policy };
    let is_read = operation.kind.is_read();
    let first = facts.first_home;
    let is_locked = facts.may_lock
        && is_unconditional_write(&operation.kind)
        && !operation.local.is_direct
        && policy.uses_majorities();
    match first.or(facts.followed).filter(|node| *node != me) {
        None if facts.uses_draft => return Plan::Commit(Commit::Voted),
        Some(node) if !facts.needs_record => return Plan::Forward(node),
        // A transaction is safe on any node, so a request with a record needs no second forward.
        _ if is_locked => return Plan::Commit(Commit::Locked),
        _ if facts.needs_record => return Plan::Claim,
        _ => {}
    }
    if !facts.local_read_failed && reads_locally(operation, view) {
        return Plan::ReadLocal;
    }
    let may_leave = forwarding == Forwarding::Once && first.is_none();
    let if_behind = (may_leave && facts.uses_index && policy.quorums_overlap())
        .then(|| first_responsive_home(view, key, policy.n, avoid).filter(|first| *first != me))
        .flatten();
    if let Some(first) = if_behind
        && !(is_read && facts.is_quiet && !facts.is_unable)
    {
        return Plan::Forward(first);
    }
    let has_quorum = is_read && reaches(view, key, policy, avoid);
    // Home nodes may have refused a forwarded read only for lack of memory. Avoiding too many of them would leave the
    // read to fallback nodes, which do not have the key. This node therefore asks those home nodes for their copies
    // instead.
    let asks_all_homes = is_read && !has_quorum && !avoid.is_empty();
    // Any node can coordinate a read, which takes fewer messages than a second coordinator would.
    let counts_here = has_quorum && !facts.is_unable;
    if may_leave
        && !asks_all_homes
        && !counts_here
        && (facts.is_unable || homes(view, key, policy.n).all(|home| home != me))
        && let Some(node) = fastest_other_home(view, key, policy.n, avoid)
    {
        return Plan::Forward(node);
    }
    let candidates = candidates(view, key, policy, if asks_all_homes { &[] } else { avoid });
    match &operation.kind {
        _ if is_read => Plan::Read(Readers {
            candidates,
            allows_fallbacks: operation.local.allows_fallbacks,
            takes_packed: operation.local.takes_packed,
            deletes_expired: operation.local.deletes_expired,
            may_forward: may_leave && counts_here,
            if_behind,
            ..Readers::default()
        }),
        // Timestamps cannot order a `SET` after acknowledged writes that this node has missed, so the `SET` first reads
        // a quorum to find them.
        kind if kind.overwrites() && first.is_some() && policy.r > 1 && !facts.is_current => {
            Plan::Commit(Commit::Direct(candidates, Source::Quorum))
        }
        OperationKind::Put(_) => Plan::Commit(Commit::Direct(candidates, Source::Own)),
        _ if (facts.uses_index || !facts.is_unable) && changes_alone(operation, view) => {
            Plan::Commit(Commit::Direct(candidates, Source::Only))
        }
        _ => Plan::Commit(Commit::Direct(candidates, Source::Quorum)),
    }
}

/// Which operations run as one transaction before the rest of their batch: those on the key of a large one. The keys
/// of a joint command are not separated.
pub fn locked_for_size(operations: &[Operation], is_large: impl Fn(&Operation) -> bool) -> Vec<bool> {
    let is_joint = operations.iter().any(|operation| operation.local.joint.is_some());
    let unit = |operation: &Operation| (!is_joint).then(|| operation.key.token());
    let mut locked = HashSet::from_iter(operations.iter().filter(|one| is_large(one)).map(unit));
    for operation in operations.iter().filter(|one| !may_be_isolated(one)) {
        locked.remove(&unit(operation));
    }
    operations.iter().map(|operation| locked.contains(&unit(operation))).collect()
}

/// Whether an operation may run in a transaction. Those of backups and `DYN.*` commands may not, because they choose
/// their own quorums and versions.
pub fn may_be_isolated(operation: &Operation) -> bool {
    match operation.kind.is_read() {
        true => !operation.is_backup_read() && !operation.local.allows_fallbacks,
        false => operation.kind.needs_first_home(),
    }
}

/// Whether an operation is a Redis write without a condition, which neither a draft nor a transaction would check.
pub fn is_unconditional_write(kind: &OperationKind) -> bool {
    kind.needs_first_home() && !matches!(kind, OperationKind::Edit(edit) if edit.seen.is_some())
}

/// Whether an operation's kind, size and quorums allow it to run on a draft. A string may have any size, but processing
/// many members takes so long that it needs a transaction's locks and threads.
pub(super) fn fits_draft(view: &View, operation: &Operation) -> bool {
    let (policy, kind) = (policy(view, operation), &operation.kind);
    policy.r == 2
        && policy.n <= 3
        && policy.quorums_overlap()
        && !is_switching(view, &operation.key)
        && (kind.is_read() || is_unconditional_write(kind))
        && (matches!(kind, OperationKind::Put(_))
            || kind.updates().is_some()
            || kind.written_bytes() < CHANGES_BYTES_MAX)
}

/// Whether the operation is a read that needs only this node's copy.
pub fn reads_locally(operation: &Operation, view: &View) -> bool {
    operation.kind.is_read() && {
        let policy = policy(view, operation);
        get::needs_only(view.me as u16, homes(view, &operation.key, policy.n), policy.r)
    }
}

/// Whether the operation is an increment or an edit that needs no read, because this node has the only copy.
fn changes_alone(operation: &Operation, view: &View) -> bool {
    let changes = match &operation.kind {
        OperationKind::Edit(edit) => edit.uses_index(),
        kind => matches!(kind, OperationKind::Increment(_)),
    };
    changes && is_alone(view, &operation.key, policy(view, operation).n)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::StorageKey;
    use crate::dynamo::message::operation::{Basis, Put};

    fn put(bytes: usize, basis: Basis) -> OperationKind {
        OperationKind::Put(Put { value: Some(vec![0; bytes].into()), expiry: None, basis, id: None })
    }

    /// Plans an operation at the node that has `place` in the key's preference list, and names nodes by their places.
    fn planned(place: usize, command: &str, facts: impl Fn(&[u16]) -> KeyFacts, forwarding: Forwarding) -> String {
        let view = View::five();
        let list = |key: &StorageKey| view.ring.preference(view.ring.partitions().of(key.token())).to_vec();
        let key = (0..=u8::MAX).map(|at| StorageKey::new(0, &[at]).unwrap()).find(|key| list(key)[place] == 0).unwrap();
        let nodes = list(&key);
        let kind = match command {
            "set" | "set R 1" => put(1, Basis::Local),
            "large set" => put(1 << 20, Basis::Local),
            "incr" => OperationKind::Increment([1].into_iter().collect()),
            _ => OperationKind::GetString,
        };
        let r = command.ends_with("R 1").then_some(1);
        let operation = Operation { key, kind, r, w: Some(3), local: Default::default() };
        let place = |node: u16| nodes.iter().position(|other| *other == node).unwrap();
        match plan(&operation, facts(&nodes), &view, forwarding, &[]) {
            Plan::ReadLocal => "local".to_owned(),
            Plan::Read(Readers { if_behind: Some(first), .. }) => format!("read or to {}", place(first)),
            Plan::Read(_) => "read".to_owned(),
            Plan::Commit(Commit::Direct(_, Source::Own)) => "write".to_owned(),
            Plan::Commit(Commit::Voted) => "draft".to_owned(),
            Plan::Commit(Commit::Locked) => "transaction".to_owned(),
            Plan::Claim => "claim".to_owned(),
            Plan::Commit(Commit::Direct(_, Source::Only)) => "alone".to_owned(),
            Plan::Commit(Commit::Direct(_, Source::Quorum)) => "read, write".to_owned(),
            Plan::Forward(node) => format!("to {}", place(node)),
        }
    }

    #[test]
    fn only_the_key_of_a_large_operation_is_locked_for_it() {
        let (small, large, sibling) = (OperationKind::Probe, OperationKind::Get, put(1, Basis::Nothing));
        let mut batch = [(b"a", &small), (b"b", &small), (b"a", &large), (b"c", &large), (b"c", &sibling)]
            .map(|(key, kind)| Operation::new(StorageKey::any(0, key), kind.clone()));
        let locked = |batch: &[Operation]| locked_for_size(batch, |one| matches!(one.kind, OperationKind::Get));
        assert_eq!(locked(&batch), [true, false, true, false, false]);
        batch[1].local.joint = Some(std::num::NonZeroU32::MIN);
        assert_eq!((locked(&batch[..2]), locked(&batch[..3])), (vec![false; 2], vec![true; 3]));
    }

    #[test]
    fn a_write_of_any_size_that_gets_no_draft_takes_locks() {
        for (command, expected) in [
            ("set", "transaction"),
            ("large set", "transaction"),
            ("incr", "transaction"),
            ("set R 1", "write"),
            ("get", "read"),
        ] {
            let facts = |_: &[u16]| KeyFacts { first_home: Some(0), may_lock: true, ..KeyFacts::default() };
            assert_eq!(planned(0, command, facts, Forwarding::Once), expected, "{command}");
        }
    }

    #[test]
    fn operations_are_planned_by_kind_node_and_key_state() {
        use Forwarding::{Never, Once};
        type Facts = fn(&[u16]) -> KeyFacts;
        let plain: Facts = |_| KeyFacts::default();
        let runs: Facts = |nodes| KeyFacts { first_home: Some(nodes[0]), ..KeyFacts::default() };
        let current: Facts = |nodes| KeyFacts { first_home: Some(nodes[0]), is_current: true, ..KeyFacts::default() };
        let refused: Facts = |nodes| KeyFacts { first_home: Some(nodes[0]), may_lock: true, ..KeyFacts::default() };
        let recorded: Facts =
            |nodes| KeyFacts { first_home: Some(nodes[0]), needs_record: true, ..KeyFacts::default() };
        let follows: Facts = |nodes| KeyFacts { followed: Some(nodes[2]), ..KeyFacts::default() };
        let paged: Facts = |_| KeyFacts { uses_index: true, ..KeyFacts::default() };
        let quiet: Facts = |_| KeyFacts { uses_index: true, is_quiet: true, ..KeyFacts::default() };
        let unable: Facts = |_| KeyFacts { is_unable: true, ..KeyFacts::default() };
        for (place, command, facts, forwarding, expected) in [
            (1, "set", plain, Once, "write"),
            (4, "set", plain, Once, "to 0"),
            (4, "set", plain, Never, "write"),
            (0, "set", unable, Once, "to 1"),
            (1, "set", follows, Once, "to 2"),
            (1, "set", runs, Once, "to 0"),
            (0, "set", runs, Once, "read, write"),
            (0, "set", current, Once, "write"),
            (0, "set R 1", runs, Once, "write"),
            (0, "incr", runs, Once, "read, write"),
            (0, "incr", refused, Once, "transaction"),
            (1, "incr", refused, Once, "to 0"),
            (1, "incr", recorded, Never, "claim"),
            (1, "incr", runs, Once, "to 0"),
            (1, "incr", runs, Never, "to 0"),
            (1, "incr", plain, Once, "read, write"),
            (1, "get", plain, Once, "read"),
            (4, "get", plain, Once, "read"),
            (1, "get", runs, Once, "to 0"),
            (1, "get R 1", plain, Once, "local"),
            (4, "get R 1", plain, Once, "read"),
            (1, "get", paged, Once, "to 0"),
            (1, "get", quiet, Once, "read or to 0"),
            (0, "get", paged, Once, "read"),
            (1, "get", paged, Never, "read"),
        ] {
            assert_eq!(planned(place, command, facts, forwarding), expected, "{command} at {place}");
        }
    }
}
