//! Cluster-wide SWAPDB: appends an entry to the replicated log of swaps ([`crate::dynamo::gossip::swaps`]). The swap
//! becomes visible once it is saved.
//!
//! # Contract
//! - OK means that every reachable node has saved and applied the swap. An unreachable node learns of it before
//!   it [is served](super::resets) again.
//! - If a node cannot save the swap, it stays in effect on all the others.

use super::driver::Driver;
use super::{Command, Membership, NotDone};
use crate::domain::key::databases::Databases;
use crate::dynamo::gossip::swaps::{Full, SWAPS_MAX};
use crate::dynamo::message::control::Refusal;

/// The maximum number of unreachable nodes that the error message lists.
const NAMED_MAX: usize = 3;

impl Membership {
    /// Returns this node's mapping from database indexes to stored databases. The call is cheap.
    pub fn databases(&self) -> Databases {
        self.databases.get()
    }

    /// Swaps two databases, whose indexes must be below 16. Returns once every reachable node has saved the swap.
    pub async fn swap_databases(&self, first: u8, second: u8) -> Result<(), NotDone> {
        let unknown = "the node is stopping; the swap may or may not have taken effect";
        self.change_everywhere(|done| Command::Swap { pair: (first, second), done }, unknown).await
    }
}

impl Driver {
    /// Swaps two databases, and saves that on this node.
    pub(super) async fn swap(&mut self, pair: (u8, u8)) -> Result<(), String> {
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet.to_string())?;
        state.swap(pair, (self.hooks.now_ms)(), self.me.id.tag()).map_err(|full| self.too_many(&full))?;
        self.adopt(state).await.map_err(|refusal| refusal.to_string())
    }

    fn too_many(&self, full: &Full) -> String {
        let ids = self.peers.iter().map(|peer| peer.id).filter(|id| full.behind.contains(&id.tag()));
        let named: Vec<String> = ids.take(NAMED_MAX).map(|id| id.to_string()).collect();
        let more = if full.behind.len() > named.len() { " and others" } else { "" };
        format!(
            "{SWAPS_MAX} swaps are already being kept for a node that has been unreachable since they were made \
             ({}{more}); nothing changed; bring it back, then try again",
            named.join(", ")
        )
    }
}
