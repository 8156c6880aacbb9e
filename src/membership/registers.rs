//! Shared registers: replicates [their values](crate::dynamo::gossip::registers) to every node and persists them.
//!
//! # Contract
//! - [`SharedRegisters::change`] completes when every reachable node has saved the change. An unreachable node
//!   learns of it when it returns.
//! - [`SharedRegisters::edit`] also orders the change among concurrent ones, for which it needs a majority.
//! - A local or received change is saved *before* it is published, acted on or acknowledged, unless the disk does not
//!   respond. The change then takes effect and is saved later, so that a revoked password stops working here too. A
//!   received change is still acknowledged, because its sender has saved it.
//! - Every second this node compares a hash of its registers with one other node. It also compares with each node
//!   as soon as that node comes up.
//! - Registers belong to a cluster. A node that joins another cluster discards its registers first, and sends them to
//!   no node.
//! - This module runs independently of the membership driver.
//!
//! # Edits
//! Edits take [turns](crate::dynamo::gossip::registers::turn). A majority makes an edit safe. The editor still exchanges
//! with every reachable node, so that of two editors that begin together, one notices the other before it has written
//! anything.
//!
//! # Waits
//! An edit waits [`PATIENCE`] for one turn of a reachable node, and gives up if it has no turn after [`WAIT_MAX`].

use super::call::ask;
use super::view::View;
use super::{Membership, NotDone, Saving};
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::registers::turn::{Edits, Turn, write_tentatively};
use crate::dynamo::gossip::registers::{Registers, RegistersError};
use crate::dynamo::message::control::{Control, DiskState, Refusal};
use crate::membership::Responder;
use crate::peer::link::Link;
use crate::runtime::env::spawn;
use crate::runtime::ticks;
use arc_swap::ArcSwap;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How often this node compares with another one.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

/// How often a node that is catching up looks for a reachable peer.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a node may take to compare digests, or to save the state that it was sent.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long a received change waits for the disk. This leaves time to respond within [`TIMEOUT`].
const SAVE_WAIT: Duration = Duration::from_secs(1);

/// A turn that stays open for this long was probably abandoned.
const PATIENCE: Duration = Duration::from_secs(5);

const WAIT_MAX: Duration = Duration::from_secs(20);

const TURN_POLL_INTERVAL: Duration = Duration::from_millis(5);

const NO_MAJORITY: &str = "it is in effect on this node and will spread, but a majority of the nodes has not confirmed \
    it, so a change that this node has missed would replace it; repeat it when more nodes are reachable";

const OVERTAKEN: &str = "a change through another node overlapped with it, and may replace it; repeat it";

fn busy() -> NotDone {
    NotDone::NothingChanged("too many other changes are in progress; retry later".to_owned())
}

/// A callback that durably replaces the saved registers.
pub type Save = Box<dyn Fn(Vec<u8>) -> Saving + Send + Sync>;

/// A callback that receives the registers whenever they change.
pub type Follower = Box<dyn Fn(&Registers) + Send + Sync>;

/// This node's copy of the shared registers. The module documentation gives the contract.
pub struct SharedRegisters {
    membership: Arc<Membership>,
    /// The id of the cluster that the registers belong to, and the registers.
    current: ArcSwap<(u64, Arc<Registers>)>,
    /// Serializes changes to the registers.
    file: Mutex<File>,
    /// Held during [`SharedRegisters::edit`], so that this node has one turn at a time.
    editing: Mutex<()>,
    followers: parking_lot::Mutex<Vec<Follower>>,
}

/// The saved copy of the registers.
struct File {
    save: Save,
    /// The unfinished save. The next one waits for it, so that older registers never replace newer ones.
    saving: Option<Saving>,
    /// Whether the registers in effect may not have been saved.
    is_behind: bool,
}

impl File {
    /// Replaces the contents. This method is cancel safe.
    async fn write(&mut self, bytes: Vec<u8>) -> Result<(), Refusal> {
        if let Some(earlier) = &mut self.saving {
            drop(earlier.await);
        }
        let saved = self.saving.insert((self.save)(bytes)).await;
        self.saving = None;
        saved.map_err(Refusal::NotSaved)
    }
}

/// The other nodes that take part in one change.
struct Audience {
    /// The nodes that have answered every request so far.
    nodes: Vec<(NodeId, Arc<Link>)>,
    /// Why each of the remaining nodes has dropped out.
    failures: Vec<String>,
}

impl Audience {
    /// Whether these nodes and this one include a majority of the nodes that serve reads.
    fn is_majority(&self, view: &View) -> bool {
        let voters = || (0..view.nodes.len()).filter(|at| view.is_read_from(*at) && !view.nodes[*at].is_dead);
        let takes_part = |at: &usize| *at == view.me || self.nodes.iter().any(|(id, _)| *id == view.nodes[*at].id);
        2 * voters().filter(takes_part).count() > voters().count()
    }

    /// Sends a request to all nodes at once. Those that fail drop out, so that each delays a change only once.
    async fn ask_each<F: Future<Output = Result<(), String>>>(&mut self, request: impl Fn(Arc<Link>) -> F) {
        let requests: Vec<F> = self.nodes.iter().map(|(_, link)| request(link.clone())).collect();
        let responses = join_all(requests).await;
        for ((id, link), response) in std::mem::take(&mut self.nodes).into_iter().zip(responses) {
            match response {
                Ok(()) => self.nodes.push((id, link)),
                Err(why) => self.failures.push(format!("{id}: {why}")),
            }
        }
    }
}

impl SharedRegisters {
    /// Restores the registers that an earlier incarnation saved, if any.
    pub fn new(
        membership: Arc<Membership>,
        saved: Option<&[u8]>,
        save: Save,
    ) -> Result<SharedRegisters, RegistersError> {
        let current = saved.map(SharedRegisters::decode).transpose()?.unwrap_or_default();
        let file = Mutex::new(File { save, saving: None, is_behind: false });
        let (editing, followers) = Default::default();
        Ok(SharedRegisters { membership, current: ArcSwap::from_pointee(current), file, editing, followers })
    }

    /// Decodes the saved file into the id of its cluster and the registers.
    pub fn decode(saved: &[u8]) -> Result<(u64, Arc<Registers>), RegistersError> {
        let (cluster_id, registers) = saved.split_first_chunk().ok_or(RegistersError::Damaged)?;
        Ok((u64::from_le_bytes(*cluster_id), Arc::new(Registers::decode(registers)?)))
    }

    /// Returns a snapshot of all registers.
    pub fn get(&self) -> Arc<Registers> {
        let current = self.current.load();
        if current.0 == self.membership.glance().cluster_id { current.1.clone() } else { Arc::default() }
    }

    /// The contents of the file that holds a cluster's registers.
    pub fn encode(cluster_id: u64, registers: &Registers) -> Vec<u8> {
        [&cluster_id.to_le_bytes()[..], &registers.encode()].concat()
    }

    /// Calls `follower` now, and after each change before that change is acknowledged.
    pub fn follow(&self, follower: Follower) {
        let mut followers = self.followers.lock();
        follower(&self.get());
        followers.push(follower);
    }

    /// Changes the registers, and waits until every reachable node has saved them.
    pub async fn change(&self, change: impl FnOnce(&mut Registers)) -> Result<(), NotDone> {
        if !self.change_here(change).await? {
            return Ok(());
        }
        let mut audience = Audience { nodes: self.others(), failures: Vec::new() };
        self.send(&mut audience).await;
        self.outcome(&audience.failures).await
    }

    /// Edits the registers that have a prefix. `edit` is called at most once. After `Ok`, it has seen every edit that
    /// succeeded before, and every later one that succeeds will see its result.
    ///
    /// Without a majority, the edit takes effect where it can, but the result is an error.
    pub async fn edit(
        &self,
        prefix: &'static str,
        now_ms: u64,
        mut edit: impl FnMut(&Registers) -> Edits,
    ) -> Result<(), NotDone> {
        let deadline = Instant::now() + WAIT_MAX;
        let _editing = timeout_at(deadline, self.editing.lock()).await.map_err(|_| busy())?;
        let view = self.membership.view();
        let by = view.own().tag;
        if view.nodes.len() == 1 {
            let write = |registers: &mut Registers| {
                for (name, text) in edit(registers) {
                    registers.set(&format!("{prefix}{name}"), text, now_ms, by);
                }
            };
            return self.change(write).await;
        }
        let mut audience = Audience { nodes: self.others(), failures: Vec::new() };
        while audience.is_majority(&view) {
            let turn = self.begin_turn(prefix, now_ms, &view, deadline).await?;
            let outcome = self.edit_in_turn(turn, &view, &mut audience, &mut edit).await;
            // If the end does not reach a node, that only delays its next edit.
            if self.change_here(|registers| turn.end(registers)).await == Ok(true) {
                self.send(&mut audience).await;
            }
            if outcome? {
                return Ok(());
            }
        }
        let write = |registers: &mut Registers| {
            let edits = edit(registers);
            write_tentatively(registers, prefix, edits, by);
        };
        self.change_here(write).await?;
        self.send(&mut audience).await;
        Err(NotDone::NotEverywhere(NO_MAJORITY.to_owned()))
    }

    /// Waits until no other node is editing, and begins a turn on this node.
    async fn begin_turn(
        &self,
        prefix: &'static str,
        now_ms: u64,
        view: &View,
        deadline: Instant,
    ) -> Result<Turn, NotDone> {
        let (mut awaited, mut since) = (None, Instant::now());
        while Instant::now() < deadline {
            let open = Turn::open(&self.get(), prefix);
            if open != awaited {
                (awaited, since) = (open, Instant::now());
            }
            let editor = open.and_then(|turn| view.index_of_tag(turn.by));
            if editor.is_some_and(|at| at != view.me && view.nodes[at].is_reachable()) && since.elapsed() < PATIENCE {
                sleep(TURN_POLL_INTERVAL).await;
                continue;
            }
            let mut begun = None;
            let begin = |registers: &mut Registers| {
                // Another turn may have arrived while this task waited for the file.
                if Turn::open(registers, prefix) == open {
                    begun = Some(Turn::begin(registers, prefix, now_ms, view.own().tag, (view.me, view.nodes.len())));
                }
            };
            self.change_here(begin).await?;
            if let Some(turn) = begun {
                return Ok(turn);
            }
        }
        Err(busy())
    }

    /// Returns false, without calling `edit`, if the turn has no majority or is not the latest.
    async fn edit_in_turn(
        &self,
        turn: Turn,
        view: &View,
        audience: &mut Audience,
        edit: &mut impl FnMut(&Registers) -> Edits,
    ) -> Result<bool, NotDone> {
        self.exchange(audience).await;
        let mut may_write = audience.is_majority(view);
        let write = |registers: &mut Registers| {
            may_write &= turn.may_write(registers);
            if may_write {
                let edits = edit(registers);
                turn.write(registers, edits);
            }
        };
        if !self.change_here(write).await? {
            return Ok(may_write);
        }
        self.exchange(audience).await;
        if !audience.is_majority(view) {
            return Err(NotDone::NotEverywhere(NO_MAJORITY.to_owned()));
        }
        if !turn.is_latest(&self.get()) {
            return Err(NotDone::NotEverywhere(OVERTAKEN.to_owned()));
        }
        self.outcome(&audience.failures).await.map(|()| true)
    }

    /// Sends this node's registers to the audience, and then merges theirs.
    async fn exchange(&self, audience: &mut Audience) {
        self.send(audience).await;
        let read = |link: Arc<Link>| async move {
            if self.compare(&link).await { Ok(()) } else { Err("could not compare the registers".to_owned()) }
        };
        audience.ask_each(read).await;
    }

    /// Changes and saves this node's registers, and returns whether they differ from before.
    async fn change_here(&self, change: impl FnOnce(&mut Registers)) -> Result<bool, NotDone> {
        let mut file = self.file.lock().await;
        if self.membership.disk() == DiskState::Stalled {
            return Err(NotDone::NothingChanged(Refusal::NotSaved("the disk has stalled".to_owned()).to_string()));
        }
        let before = self.get();
        let mut registers = Registers::clone(&before);
        change(&mut registers);
        if registers == *before {
            return Ok(false);
        }
        registers.check().map_err(|error| NotDone::NothingChanged(error.to_string()))?;
        let adopted = self.adopt(&mut file, registers, self.disk_stalled()).await;
        adopted.map(|()| true).map_err(|refusal| NotDone::NothingChanged(refusal.to_string()))
    }

    /// Has the audience merge and save this node's registers.
    async fn send(&self, audience: &mut Audience) {
        let request = &Control::SetRegisters(self.get().encode());
        let save = |link: Arc<Link>| async move {
            match ask(&link, request.clone(), TIMEOUT).await? {
                Control::Same => Ok(()),
                Control::Refused(refusal) => Err(refusal.to_string()),
                _ => Err("unexpected response".to_owned()),
            }
        };
        audience.ask_each(save).await;
    }

    /// The result of a change that is in effect on this node, given the failures of other nodes.
    async fn outcome(&self, failed: &[String]) -> Result<(), NotDone> {
        if self.file.lock().await.is_behind {
            let why = "the change is in effect and will spread, but this node has not saved it yet; check its disk";
            return Err(NotDone::NotEverywhere(why.to_owned()));
        }
        if failed.is_empty() {
            return Ok(());
        }
        Err(NotDone::NotEverywhere(format!(
            "the change is in effect and saved on this node and will spread, but not all nodes have confirmed it \
             yet: {}",
            failed.join("; ")
        )))
    }

    async fn disk_stalled(&self) {
        while self.membership.disk() != DiskState::Stalled {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Publishes the registers once they are saved or `patience` has ended.
    async fn adopt(&self, file: &mut File, registers: Registers, patience: impl Future) -> Result<(), Refusal> {
        let cluster_id = self.membership.glance().cluster_id;
        let saved = SharedRegisters::encode(cluster_id, &registers);
        file.is_behind = tokio::select! {
            biased;
            written = file.write(saved) => written.map(|()| false)?,
            _ = patience => true,
        };
        let registers = Arc::new(registers);
        self.current.store(Arc::new((cluster_id, registers.clone())));
        self.followers.lock().iter().for_each(|follower| follower(&registers));
        Ok(())
    }

    /// Discards the registers if they belong to another cluster.
    async fn discard_if_foreign(&self) {
        let mut file = self.file.lock().await;
        if self.current.load().0 != self.membership.glance().cluster_id
            && let Err(refusal) = self.adopt(&mut file, Registers::default(), self.disk_stalled()).await
        {
            tracing::error!(
                "could not remove the users and settings of this node's previous cluster: {refusal}; check this \
                 node's disk"
            );
        }
    }

    /// Saves the changes that took effect while the disk did not respond.
    async fn save_if_behind(&self) {
        let mut file = self.file.lock().await;
        if file.is_behind
            && matches!(self.membership.disk(), DiskState::Responsive | DiskState::Unwritable)
            && let Err(refusal) = self.adopt(&mut file, Registers::clone(&self.get()), sleep(SAVE_WAIT)).await
        {
            tracing::error!("could not store the cluster's users and settings: {refusal}; will retry");
        }
    }

    /// Merges another node's registers into the local ones.
    async fn merge(&self, bytes: &[u8]) -> Result<(), Refusal> {
        let theirs = Registers::decode(bytes).map_err(|error| Refusal::Malformed(error.to_string()))?;
        // After this timeout the sender has given up, and will send them again.
        let mut file = timeout(TIMEOUT, self.file.lock()).await.map_err(|_| Refusal::Busy)?;
        let mut registers = Registers::clone(&self.get());
        if registers.merge(&theirs) {
            registers.check().map_err(|error| Refusal::Malformed(error.to_string()))?;
            let wait = if file.is_behind { Duration::ZERO } else { SAVE_WAIT };
            self.adopt(&mut file, registers, timeout(wait, self.disk_stalled())).await?;
        }
        Ok(())
    }

    /// Handles another node's message about registers.
    pub fn handle(self: &Arc<Self>, from: NodeId, message: Control, answer: Responder) {
        let reply = match message {
            // Only current members have access. Knowing the cluster secret is not enough.
            _ if self.membership.glance().index_of(&from).is_none() => Control::Refused(Refusal::NoClusterYet),
            Control::Registers(theirs) => {
                let ours = self.get();
                if ours.digest() == theirs { Control::Same } else { Control::RegistersAre(ours.encode()) }
            }
            Control::SetRegisters(bytes) => {
                let registers = self.clone();
                spawn(async move {
                    let merged = registers.merge(&bytes).await;
                    answer(merged.map_or_else(Control::Refused, |()| Control::Same).encode());
                });
                return;
            }
            _ => Control::Refused(Refusal::Malformed("not a request about shared registers".to_owned())),
        };
        answer(reply.encode());
    }

    fn others(&self) -> Vec<(NodeId, Arc<Link>)> {
        let view = self.membership.glance();
        let known = view.nodes.iter().filter(|node| node.is_reachable());
        known.filter_map(|node| Some((node.id, node.link.clone()?))).collect()
    }

    /// Compares registers with one node and exchanges any newer values. Returns whether that succeeded.
    async fn compare(&self, link: &Link) -> bool {
        match ask(link, Control::Registers(self.get().digest()), TIMEOUT).await {
            Ok(Control::Same) => true,
            Ok(Control::RegistersAre(bytes)) => match self.merge(&bytes).await {
                Ok(()) if self.get().encode() == bytes => true,
                // The other node lacks some of this node's values.
                Ok(()) => {
                    matches!(ask(link, Control::SetRegisters(self.get().encode()), TIMEOUT).await, Ok(Control::Same))
                }
                Err(refusal) => {
                    tracing::error!(
                        "could not store the cluster's users and settings: {refusal}; check this node's disk"
                    );
                    false
                }
            },
            _ => false,
        }
    }

    /// Waits until this node has synchronized its registers with another node. Returns at once if there is no other
    /// node.
    pub async fn caught_up(&self) {
        self.discard_if_foreign().await;
        loop {
            for (_, link) in self.others() {
                if self.compare(&link).await {
                    return;
                }
            }
            if self.membership.view().nodes.iter().all(|node| node.link.is_none()) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Compares registers with each node in turn. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut ticks = ticks::interval(COMPARE_EVERY);
        let mut compared: Vec<NodeId> = Vec::new();
        for turn in 0usize.. {
            ticks.tick().await;
            self.discard_if_foreign().await;
            self.save_if_behind().await;
            let others = self.others();
            // A node that has just become reachable goes first.
            let next =
                others.iter().find(|(id, _)| !compared.contains(id)).or_else(|| others.get(turn % others.len().max(1)));
            let asked = match next {
                Some((id, link)) if self.compare(link).await => Some(*id),
                _ => None,
            };
            compared.retain(|id| others.iter().any(|(other, _)| other == id));
            compared.extend(asked.filter(|id| !compared.contains(id)));
        }
    }
}
