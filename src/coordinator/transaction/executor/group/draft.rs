//! Commits a group as one [draft](crate::coordinator::draft), in one round trip and one fsync.
//!
//! The first home node of all the keys locks them only here, and runs the transactions on its own copies. The other home
//! nodes vote for their writes if they have equal copies of every key that they have used.
//!
//! # Contract
//! - The transactions may have read stale copies, so no reply is valid without an acceptance.
//! - Undeclared keys join the draft if they have the same home nodes in the same order.
//! - The writes use this node's actor, which is safe only in a draft. A group that is refused, or turns out not to fit
//!   into one, therefore aborts. Its callers then run their transactions again, with locks.

use super::{Committed, Drafting, Replication, RunningGroup};
use crate::coordinator::draft::gate::Keeper;
use crate::coordinator::draft::proposal::{Author, Proposal, Setting};
use crate::coordinator::draft::round::Round;
use crate::coordinator::request::placement::has_full_link;
use crate::coordinator::request::waits::Cause;
use crate::coordinator::transaction::distribution::{Distribution, Learners};
use crate::coordinator::transaction::locks::LockSet;
use crate::coordinator::transaction::participant::QUEUE_WAIT;
use crate::coordinator::transaction::voting::{self, Reply};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::value_patch::value_bytes_min;
use crate::domain::ring_config::Phase;
use crate::dynamo::draft::proposer::{Draft, Effects, Outcome};
use crate::dynamo::draft::votes::{Effect, Vote, Votes};
use crate::dynamo::first_home::Contact;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::{LoggedDraft, NewState, Write, size_of_writes};
use crate::dynamo::standing::Standing;
use crate::dynamo::transaction::homes::Homes;
use crate::dynamo::transaction::lock_round::NotLocked;
use crate::dynamo::transaction::locked_key::{LockedKey, share};
use crate::dynamo::transaction::queue::SHARED_KEYS_MAX;
use crate::replica::write::offer::Offered;
use crate::replica::write::renewal::DRAFT_MARGIN_MS;
use crate::replica::write::workspace::Workspace;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// A group as the author of its draft.
struct Group {
    /// The private copies, unless the writes are merged like those of another node.
    workspace: Option<Workspace>,
    /// Shows the group's task the state of the draft, once that has an outcome.
    progress: watch::Sender<Draft>,
}

impl Author for Group {
    const IS_TRANSACTION: bool = true;
    /// See [`RunningGroup::responder`].
    type Context = Arc<Mutex<Option<NodeTag>>>;
    /// Whether the event has decided the draft.
    type Actions = bool;

    fn store(
        &mut self,
        Setting { participant, view, .. }: &Setting<Group>,
        draft: &LoggedDraft,
        batch: &mut Batch,
    ) -> bool {
        let replica = &participant.replica;
        match self.workspace.take() {
            Some(workspace) => workspace.apply(replica, batch, replica.clock.now_ms()).is_ok(),
            None => replica.merge_draft(batch, &draft.writes, &view.policies),
        }
    }

    fn advance(proposal: &mut Proposal<Group>, _: &Setting<Group>, effects: &Effects, is_decided: &mut bool) {
        *is_decided |= effects.outcome.is_some();
        if proposal.machine.outcome().is_some() {
            proposal.author.progress.send_replace(proposal.machine.clone());
        }
    }

    fn perform(setting: &Setting<Group>, is_decided: bool, causes: &[Cause]) {
        if let (true, [Cause::Peer(node, _)]) = (is_decided, causes) {
            *setting.context.lock() = Some(*node);
        }
    }

    fn is_awaited(proposal: &Proposal<Group>) -> bool {
        proposal.machine.outcome().is_none()
    }
}

/// Waits for at most this long until a draft is in some state, and returns the state that it is in then.
async fn state_when(
    progress: &mut watch::Receiver<Draft>,
    limit: Duration,
    is_ready: impl Fn(&Draft) -> bool,
) -> Draft {
    if !is_ready(&progress.borrow()) {
        drop(timeout(limit, progress.wait_for(is_ready)).await);
    }
    progress.borrow().clone()
}

impl RunningGroup {
    /// Whether the group commits as a draft.
    pub fn is_draft(&self) -> bool {
        self.drafting.is_some()
    }

    /// Locks a new group's keys only at this node. Returns false if the group has to lock them at a majority.
    pub async fn lock_for_draft(&mut self, keys: &[StorageKey]) -> bool {
        let Some(homes) = keys.first().map(|key| self.homes(key)).filter(|homes| self.may_draft(homes)) else {
            return false;
        };
        let (locks, locked_ms) = (LockSet::default(), self.participant.replica.clock.now_ms());
        self.header.acceptors = homes.read.iter().map(|node| self.tag(*node)).collect();
        self.drafting = Some(Drafting { locks, locked_ms, cutoff_ms: u64::MAX });
        match self.lock_here(keys, Arc::new(homes), QUEUE_WAIT).await {
            Ok(()) => self.workspace.write_as_draft(),
            Err(_) => (self.drafting, self.keys, self.header.acceptors) = Default::default(),
        }
        self.is_draft()
    }

    /// Whether this node can draft the keys that have these home nodes.
    fn may_draft(&self, homes: &Homes) -> bool {
        let (participant, view) = (&self.participant, &*self.view);
        let may_be_first = |node: &&u16| participant.first_homes.may_be_first(view, homes, **node);
        // If the only local peer refused, the group would have to wait for another region.
        let are_equally_near = homes.has_spare() || homes.count(|node| view.is_distant(node)) != 1;
        view.phase == Phase::Stable
            && homes.read.len() == 3
            && homes.own_region.is_none()
            && are_equally_near
            && participant.may_draft_groups()
            && self.has_room_in_backlog()
            && homes.read.iter().filter(may_be_first).eq([&(view.me as u16)])
    }

    /// Adds keys to a draft. They must have the same first home node, because rival drafts of a key could block it.
    pub(super) async fn lock_here(
        &mut self,
        keys: &[StorageKey],
        homes: Arc<Homes>,
        patience: Duration,
    ) -> Result<(), NotLocked> {
        const UNFIT: NotLocked = NotLocked::TooFew(Failure::Aborted, false);
        let (participant, now, me) = (&self.participant, Instant::now(), self.view.me as u16);
        let fits = |key: &StorageKey| {
            let policy = self.view.policy_of(key);
            (policy.r, policy.w, policy.dw) == (2, 2, 0)
                && self.homes(key) == *homes
                && !participant.locks.drafts.is_suspended(key.token(), now)
        };
        let are_fit = self.keys.len() + keys.len() <= SHARED_KEYS_MAX && keys.iter().all(fits);
        let drafting = self.drafting.as_mut().filter(|_| are_fit).ok_or(UNFIT)?;
        let tokens = Vec::from_iter(keys.iter().map(StorageKey::token));
        for lock in drafting.locks.request(&participant.locks, &tokens.into()) {
            // The draft of a plain write may hold a key for a round trip.
            let granted = timeout(patience + 2 * participant.peers.round_trip(), lock.granted()).await;
            granted.map_err(|_| NotLocked::Contended)?;
        }
        let (copies, deadline_ms) = participant.inspect_with_deadline(keys, drafting.locked_ms).await;
        drafting.cutoff_ms = drafting.cutoff_ms.min(deadline_ms.unwrap_or(u64::MAX));
        for (key, summary) in keys.iter().zip(copies.summaries) {
            let grants = [(me, Some(share(summary.ok_or(UNFIT)?, None)))].into_iter().collect();
            self.keys.insert(key.clone(), LockedKey { homes: homes.clone(), host: me, hosted_bytes: 0, grants });
        }
        Ok(())
    }

    /// Offers the draft, and stores it once it is accepted. Returns the home nodes that have missed it.
    pub(super) async fn commit_draft(
        &mut self,
        report_early: &mut (dyn FnMut(Committed) + Send),
    ) -> Result<Vec<NodeTag>, Failure> {
        let (participant, id) = (self.participant.clone(), self.header.id);
        let (proposal, mut progress) = self.propose_draft().ok_or(Failure::Aborted)?;
        let (writes, gc_watermark) = (proposal.draft.writes.clone(), participant.replica.gc_watermark_sent());
        let (context, view, epoch) = (self.responder.clone(), self.view.clone(), self.epoch.clone());
        let setting = Setting { participant: participant.clone(), context, view, epoch, id, gc_watermark };
        participant.own_groups.applies.lock().begin(id.timestamp);
        Round::start(
            setting,
            vec![proposal],
            Some(participant.first_homes.hold()),
            participant.pops(&|group| group == id),
        );

        let (time, straggler_wait) =
            (participant.peers.time_for(size_of_writes(&writes)), participant.peers.straggler_wait());
        let limit = 2 * time + participant.peers.lock_wait_max();
        let outcome = state_when(&mut progress, limit, |draft| draft.outcome().is_some()).await.outcome();
        if outcome != Some(Outcome::Committed) || writes.is_empty() {
            let is_in_doubt = outcome != Some(Outcome::Void) && !writes.is_empty();
            participant.own_groups.note_applied(id, if is_in_doubt { &self.header.acceptors } else { &[] });
            return match outcome {
                Some(Outcome::Committed) => Ok(Vec::new()),
                _ if is_in_doubt => Err(Failure::InDoubt),
                _ => Err(Failure::Aborted),
            };
        }
        self.has_written = true;
        self.publish().await;
        self.unlock_draft();
        let is_reported = state_when(&mut progress, straggler_wait, |draft| draft.satisfies(2)).await.satisfies(2);
        if is_reported {
            report_early(Ok(Replication::Logged(id)));
        }
        let mut missed = self.replicate(&writes, &mut progress).await;
        let patience = if is_reported || missed.is_empty() { Duration::ZERO } else { time };
        let has_copy = state_when(&mut progress, patience, Draft::has_own_copy).await.has_own_copy();
        missed.extend((!has_copy).then_some(id.executor));
        participant.own_groups.note_applied(id, &missed);
        Ok(missed)
    }

    pub(super) fn unlock_draft(&mut self) {
        self.drafting.iter_mut().for_each(|drafting| drafting.locks = LockSet::default());
    }

    /// The nodes that get the first offer. An overdue one may be about to take over, so it is the last resort.
    fn voters(&self) -> Votes {
        let contact = |node| (node, self.participant.first_homes.voter_contact(&self.view, node));
        let contacts = Vec::from_iter(self.keys[0].homes.all().map(contact));
        let best = contacts.iter().map(|(_, contact)| *contact).fold(Contact::Overdue, Contact::max);
        Votes::new(contacts.into_iter().filter(|(_, contact)| *contact == best).map(|(node, _)| node))
    }

    /// Turns the workspace into a proposal, unless it cannot be offered.
    fn propose_draft(&mut self) -> Option<(Proposal<Group>, watch::Receiver<Draft>)> {
        let (participant, me, now, votes) = (&self.participant, self.view.me as u16, Instant::now(), self.voters());
        let (replica, cutoff_ms) = (&participant.replica, self.drafting.as_ref()?.cutoff_ms);
        let workspace = std::mem::replace(&mut self.workspace, Workspace::new(replica));
        if votes.nodes().next().is_none() || self.is_broken || offload::is_large(0, workspace.size().encoded) {
            return None;
        }
        let writes = workspace.writes(replica).filter(|writes| !offload::is_large(0, size_of_writes(writes)))?;
        if writes.iter().any(|write| replica.replaces_large_collection(write)) {
            return None;
        }
        // If one voter failed and the offer reached the other too late, the draft would stay in doubt.
        let is_near_deadline = cutoff_ms < replica.clock.now_ms() + DRAFT_MARGIN_MS;
        if is_near_deadline && !writes.is_empty() && !is_broken(Mutation::DraftsNearDeadline) {
            return None;
        }
        let mut unwritten = Vec::from_iter(self.keys.values().map(|locked| Some(locked.copy_at(me)?.digest)));
        unwritten.iter().all(Option::is_some).then_some(())?;
        let (mut keys, mut bases) = (SmallVec::new(), Vec::with_capacity(unwritten.len()));
        for Write { key, .. } in &writes {
            // Keys of different databases can share a token, and then take the route with locks.
            keys.push(participant.locks.drafts.open(key.token(), Keeper::Transaction, now).ok()?);
            let base = unwritten[self.keys.get_index_of(key)?].take()?;
            // Repair does not wait for the lock, and neither does a write during a network partition.
            replica.digest_as_home(key, 0).ok().filter(|own| *own == base)?;
            bases.push((key.clone(), base));
        }
        bases.extend(self.keys.keys().zip(unwritten).filter_map(|(key, base)| Some((key.clone(), base?))));
        let records: Arc<[_]> =
            if writes.is_empty() { Arc::default() } else { std::mem::take(&mut self.records).into() };
        participant.ledger.admit(&records, None).ok()?;
        let offered = |write: &Write| {
            let patch = (write.bytes() >= value_bytes_min()).then(|| replica.patch_write(write)).flatten();
            match patch.map_or_else(|| write.state.clone(), |patch| patch.state) {
                NewState::Object(object) => Offered::Object(object),
                NewState::Changes(changes) => Offered::Changes(changes),
            }
        };
        let machine = Draft::new(if writes.is_empty() { Effect::None } else { Effect::Computes }, votes);
        let ((progress, watcher), id) = (watch::channel(machine.clone()), self.header.id);
        let proposal = Proposal {
            offered: writes.iter().map(offered).collect(),
            draft: LoggedDraft { id, last: id.timestamp, bases, cutoff_ms, writes: writes.into(), records },
            logs_writes: true,
            // A client's next message must not overtake those of its transaction.
            may_acknowledge: self.messages.is_empty() && !self.view.has_regions(),
            sync: false,
            machine,
            keys,
            // A region's transactions share an actor, which must not become this node's own.
            author: Group { workspace: self.keys[0].homes.learners.is_empty().then_some(workspace), progress },
        };
        Some((proposal, watcher))
    }

    /// Sends a stored draft to the home nodes that have not accepted it, and returns those that still lack it.
    async fn replicate(&self, writes: &Arc<[Write]>, progress: &mut watch::Receiver<Draft>) -> Vec<NodeTag> {
        let (participant, view, homes) = (&self.participant, &*self.view, &self.keys[0].homes);
        let proposal = || voting::Proposal::new(view, self.scope, writes.clone(), Reply::WhenDecided);
        let has_learners = !homes.learners.is_empty();
        let learners = has_learners.then(|| Learners::send(participant, view, &self.header, &proposal())).flatten();
        let is_slow = |at: u16| {
            view.node(at).health.is_suspected()
                || view.node(at).standing() == Standing::Lagging
                || has_full_link(view, at)
        };
        let has_votes = |draft: &Draft| {
            draft.has_own_copy()
                && draft.votes().nodes().all(|node| draft.votes().of(node) != Vote::Pending || is_slow(node))
        };
        let machine = state_when(progress, participant.peers.straggler_wait(), has_votes).await;
        let has_it = |node: u16| usize::from(node) == view.me || machine.votes().of(node) == Vote::Accepted;
        let mut missed = Vec::new();
        if !homes.all().all(has_it) {
            let proposal = proposal();
            let mut distribution = Distribution::new(participant, view, &self.header, &proposal);
            distribution.send_to_stragglers(has_it);
            missed = distribution.finish(0).await.0;
        }
        if let Some(mut learners) = learners {
            missed.extend(Box::pin(learners.finish()).await);
        }
        for node in &missed {
            writes.iter().for_each(|write| participant.replica.note_missed(*node, &write.key));
        }
        missed
    }
}
