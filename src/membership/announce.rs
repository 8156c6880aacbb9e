//! Tells the other nodes when the address that this node announces changes.
//!
//! # Contract
//! - [`Membership::announce`] rewrites this node's entry in the member list under its next generation, just as when a node
//!   restarts at another address. When it returns, the entry is saved and visible locally, and is being sent to every
//!   node. A node that misses it learns of it when digests are compared.
//! - If an operator sets an address that another node already uses, the change is refused and nothing is changed.
//! - A node that listens on every address and has no configured address to announce learns its address from its
//!   connections with other nodes ([`crate::peer::own_address`]). [`Driver::locate`] announces that address as soon as it
//!   is known, and before the node admits a new node.
//! - When the host or cluster port changes, the other nodes close their links to the old address and connect to the new
//!   one. If the new address is wrong, this node still reaches them over its own links and can announce a correct one.

use super::announced_address::AnnouncedAddress;
use super::driver::Driver;
use super::{Command, Membership, STOPPING, broadcast};
use crate::dynamo::message::control::Refusal;
use crate::runtime::env::spawn;

impl Membership {
    /// Announces this node's new address to all nodes. Returns once it is saved and visible locally. On error, nothing
    /// has changed.
    pub async fn announce(&self, announced_address: AnnouncedAddress) -> Result<(), String> {
        self.ask_driver(|done| Command::Announce { announced_address, done }).await.ok_or(STOPPING)?
    }
}

impl Driver {
    /// Announces the address that this node's connections have revealed, if it differs from the announced one.
    pub(super) async fn locate(&mut self) {
        let host = self.own_address().found().filter(|host| *host != self.me.host);
        let Some(host) = host else { return };
        if self.state.is_none() {
            self.me.host = host;
            return;
        }
        let (cluster_port, announced) = (self.me.cluster_port, self.me.announced.clone());
        if let Err(refusal) =
            self.announce(AnnouncedAddress { host, cluster_port, announced, is_provisional: true }).await
        {
            self.mention(&refusal);
        }
    }

    /// Saves the new address locally, then sends it to the other nodes.
    pub(super) async fn announce(&mut self, mut announced_address: AnnouncedAddress) -> Result<(), Refusal> {
        let (was_wanted, is_wanted) = (self.own_address().is_wanted(), announced_address.is_provisional);
        self.own_address().want(is_wanted);
        announced_address.host = self.own_address().found().unwrap_or(announced_address.host);
        let announced = self.announce_there(announced_address).await;
        if announced.is_err() {
            self.own_address().want(was_wanted);
        }
        announced
    }

    async fn announce_there(&mut self, announced_address: AnnouncedAddress) -> Result<(), Refusal> {
        let is_provisional = announced_address.is_provisional;
        let me = announced_address.put_into(self.me.clone());
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet)?;
        if !is_provisional {
            state.check_address(&me)?;
        }
        let admitted = state.admit(&me, true)?;
        self.adopt(state).await?;
        self.me = me;
        tracing::info!(address = self.me.host, port = self.me.cluster_port, ?admitted, "announced anew");
        // Include nodes that the previous address made unreachable, because the outgoing link may still work.
        spawn(broadcast::push(self.peers.iter().cloned().collect(), self.news()));
        Ok(())
    }
}
