//! Edits shared registers in [turns](crate::dynamo::gossip::registers::turn).
//!
//! A majority makes an edit safe. The editor still exchanges with every reachable node, so that of two editors that
//! begin together, one notices the other before it has written anything.
//!
//! # Waits
//! An edit waits [`PATIENCE`] for one turn of a reachable node, and gives up if it has no turn after [`WAIT_MAX`].

use super::{Audience, SharedRegisters};
use crate::dynamo::gossip::registers::Registers;
use crate::dynamo::gossip::registers::turn::{Edits, Turn, write_tentatively};
use crate::membership::NotDone;
use crate::membership::view::View;
use crate::peer::link::Link;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// A turn that stays open for this long was probably abandoned.
const PATIENCE: Duration = Duration::from_secs(5);

const WAIT_MAX: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

const NO_MAJORITY: &str = "it is in effect on this node and will spread, but a majority of the nodes has not confirmed \
    it, so a change that this node has missed would replace it; repeat it when more nodes are reachable";

const OVERTAKEN: &str = "a change through another node overlapped with it, and may replace it; repeat it";

fn busy() -> NotDone {
    NotDone::NothingChanged("too many other changes are in progress; retry later".to_owned())
}

impl Audience {
    /// Whether these nodes and this one include a majority of the nodes that serve reads.
    fn is_majority(&self, view: &View) -> bool {
        let voters = || (0..view.nodes.len()).filter(|at| view.is_read_from(*at) && !view.nodes[*at].is_dead);
        let takes_part = |at: &usize| *at == view.me || self.nodes.iter().any(|(id, _)| *id == view.nodes[*at].id);
        2 * voters().filter(takes_part).count() > voters().count()
    }
}

impl SharedRegisters {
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
                sleep(POLL_INTERVAL).await;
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
}
