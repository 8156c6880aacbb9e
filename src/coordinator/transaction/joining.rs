//! Starts a transaction in a cluster: chooses its [mode](super::mode), and waits for its turn in a group.

use super::executor::turn::GroupTurn;
use super::mode::{Facts, Mode, TransactionKind, mode};
use super::open::State;
use super::options::TransactionOptions;
use super::scope::{Scope, has_local_database};
use crate::coordinator::Coordinator;
use crate::coordinator::ledger::Ticket;
use crate::coordinator::peers::RETRY_PAUSE;
use crate::domain::policy::Policy;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::transaction::homes::majority;
use crate::dynamo::transaction::lock_round::{NotLocked, too_few};
use crate::dynamo::transaction::queue::Sharing;
use crate::membership::view::{Node, View};
use crate::runtime::offload;
use smallvec::SmallVec;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::{Instant, sleep};

/// Locks the keys. Returns `None` if the commands have to run as plain ones.
pub(super) async fn join(
    coordinator: &Coordinator,
    options: TransactionOptions,
    ticket: Option<&Ticket>,
) -> Result<Option<(State, Mode)>, Failure> {
    let decline = |failure| {
        ticket.inspect(|ticket| ticket.is_declined.store(true, Relaxed));
        Err(failure)
    };
    if ticket.is_some_and(|ticket| coordinator.participant.ledger.lock().is_fenced(ticket.id)) {
        return decline(Failure::Aborted);
    }
    let mut deadline = None;
    let chosen = loop {
        match attempt(coordinator, &options).await {
            (chosen, Some(turn)) => return Ok(Some((State::Member(turn, Vec::new()), chosen))),
            (Mode::Waiting(failure) | Mode::Refused(failure @ Failure::Aborted), _) => {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + coordinator.peers.partition_wait_max());
                let is_alone =
                    !coordinator.glance().nodes.iter().any(|node| node.link.is_some() && node.standing().is_heard());
                // The origin of a forwarded request may be better connected.
                if ticket.is_some() || is_alone || Instant::now() >= deadline {
                    return decline(failure);
                }
                sleep(RETRY_PAUSE).await;
            }
            // A node that cannot call others has waited for its own stuck groups, which do not block the origin.
            (Mode::Refused(Failure::Busy), _) if !coordinator.first_homes.cannot_call() => return Err(Failure::Busy),
            (Mode::Refused(failure), _) => return decline(failure),
            (chosen, None) => break chosen,
        }
    };
    // Plain writes make their own claim just before they are stored.
    if let Some(ticket) = ticket.filter(|_| options.kind != TransactionKind::PlainWrites)
        && !ticket.claim(&coordinator.peers).await
    {
        return decline(Failure::Aborted);
    }
    if let Mode::Downgraded(reason) = chosen
        && coordinator.stats.transactions_unisolated.fetch_add(1, Relaxed).is_multiple_of(10_000)
    {
        tracing::warn!(
            "most home nodes of a key are unavailable, and a transaction is running without isolation because \
             {reason}; DYN.MEMBERS shows the nodes, and INFO counts these as transactions_unisolated"
        );
    }
    Ok(None)
}

/// Chooses the mode, and takes a turn if that mode needs locks.
async fn attempt(coordinator: &Coordinator, options: &TransactionOptions) -> (Mode, Option<GroupTurn>) {
    let TransactionOptions { ref keys, kind, quorums, writes, mut sharing, .. } = *options;
    if offload::is_large(keys.len(), 0) {
        sharing = Sharing::Never;
    }
    let view = coordinator.view();
    let scope = Scope::new(&view, options.writes_stream);
    if scope.includes_first_region {
        sharing = sharing.min(Sharing::SameKeys);
    }
    let policy = |database: u8| coordinator.session_policy(database, quorums);
    let is_lost = |node: u16| view.nodes[usize::from(node)].standing().is_lost();
    let is_reachable = |node: u16| view.nodes[usize::from(node)].is_reachable();
    let (mut no_majority, mut databases, mut can_lock) = (None, SmallVec::<[u8; 2]>::new(), true);
    let (mut common_homes, mut common_first) = (None, None);
    for key in keys {
        let homes = scope.homes(&view, key);
        // Tags are random, so their sum identifies a set of nodes.
        let sum = homes.read.iter().fold(0, |sum: u64, node| sum.wrapping_add(view.nodes[usize::from(*node)].tag.0));
        common_homes.get_or_insert(Some(sum)).take_if(|common| *common != sum);
        let order = homes.read.iter().fold(0, |order: u64, node| order << 16 | u64::from(*node));
        common_first
            .get_or_insert((homes.read.first() == Some(&(view.me as u16))).then_some(order))
            .take_if(|common| *common != order);
        let needed = majority(homes.read.len()).max(if writes { policy(key.database()).w.into() } else { 0 });
        // A write that can use fallback nodes does not wait for silent nodes to be marked as unreachable.
        let skips_lost = kind == TransactionKind::PlainWrites && needs_no_majority(&view, policy(key.database()));
        let is_up = |node: u16| is_reachable(node) && !(skips_lost && is_lost(node));
        if !homes.has_majority(is_up) || homes.count(is_up) < needed {
            can_lock &= homes.has_majority(is_up);
            no_majority = Some(too_few(homes.count(is_up), needed));
        }
        if kind == TransactionKind::CommandsWithScript && !homes.is_read(view.me as u16) {
            // After a write at another host, a script can speculate only if no other transaction has run in its group.
            sharing = Sharing::Never;
        }
        let is_distant = has_local_database(&view) && homes.all().any(|node| view.is_distant(node));
        sharing = sharing.min(match (homes.count(is_lost) > 0, is_distant) {
            (true, true) => Sharing::SameKeys,
            (false, true) => Sharing::Distant,
            (true, false) => Sharing::Degraded,
            (false, false) => Sharing::Freely,
        });
        if !databases.contains(&key.database()) {
            databases.push(key.database());
        }
    }
    let choose = |no_majority: Option<Failure>, can_lock: bool, has_lost_data: bool| {
        let policies = || databases.iter().map(|database| policy(*database));
        let facts = Facts {
            quorums_overlap: policies().all(|policy| policy.quorums_overlap()),
            is_regional: !databases.is_empty() && policies().all(|policy| view.is_regional(policy)),
            has_plain_quorums: policies()
                .all(|policy| needs_no_majority(&view, policy) || (has_lost_data && policy.sloppy)),
            is_best_effort: no_majority.is_some()
                && databases.iter().all(|database| coordinator.is_best_effort(*database, policy(*database))),
            may_be_cut_off: no_majority.is_some()
                && !has_lost_data
                && policies().any(|policy| policy.uses_majorities() || view.is_regional(policy))
                && keys.iter().all(|key| scope.homes(&view, key).has_majority(|node| !is_lost(node))),
            no_majority,
            can_lock,
        };
        match mode(kind, facts) {
            Mode::Refused(failure) if has_unconnected_newcomer(&view) => Mode::Waiting(failure),
            chosen => chosen,
        }
    };
    let chosen = choose(no_majority, can_lock, false);
    if !matches!(chosen, Mode::Isolated | Mode::InPlace) {
        return (chosen, None);
    }
    // Transactions that can be drafted together stay among themselves.
    let homes = common_first.flatten().filter(|_| options.may_repeat).or(common_homes.flatten());
    match coordinator.executor.take_turn(options, (sharing, homes)).await {
        Ok(turn) => (chosen, Some(turn)),
        Err(NotLocked::TooFew(failure @ Failure::NoReplicas { .. }, has_lost_data)) => {
            (choose(Some(failure), false, has_lost_data), None)
        }
        Err(refusal) => (Mode::Refused(refusal.failure()), None),
    }
}

/// Whether this node has yet to connect to a joining node. Two that join together can be a majority in the next ring.
fn has_unconnected_newcomer(view: &View) -> bool {
    let is_joining = |node: &&Node| node.link.is_some() && view.configuration.ring.position_of(&node.id).is_none();
    view.other.is_some() && view.nodes.iter().filter(is_joining).any(|node| node.health.link_since_ms() == 0)
}

/// Whether plain commands may succeed under this policy while most home nodes of their key are unreachable.
fn needs_no_majority(view: &View, policy: Policy) -> bool {
    let n = usize::from(policy.n);
    (policy.sloppy && view.nodes.len() > n) || usize::from(policy.r.min(policy.w)) < majority(n)
}
