//! The address that a node announces to the other members, and how a change of it reaches them.
//!
//! # Contract
//! - [`Membership::announce`] rewrites this node's line in the member list, under its next generation, as a node does that
//!   comes back from elsewhere. Once it returns the line is saved and shown here, and on its way to every member; who misses
//!   it hears of it when digests are compared.
//! - Who is told by hand to announce what another member has taken is refused, and nothing changes.
//! - A node that listens on every address, and was not told what to announce, is where its connections with others end
//!   ([`crate::peer::own_address`]): [`Driver::locate`] says so as soon as that is seen, and before anybody new is let in.
//! - Members that are told another host or node port leave the old one and dial the new one. If nobody is there, this node
//!   still reaches them by its own links, and can say something better.

use super::driver::Driver;
use super::{Command, Membership, broadcast};
use crate::config::Config;
use crate::dynamo::message::control::{Announced, JoinRequest, Refusal};
use tokio::sync::oneshot;

/// Where a node is to be found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnouncedAddress {
    /// The host name or address under which the others reach it.
    pub host: String,
    /// The port for nodes.
    pub cluster_port: u16,
    /// What cluster clients are told of it.
    pub announced: Announced,
    /// Whether the host is only to be taken until its connections show a better one.
    pub is_found_out: bool,
}

impl AnnouncedAddress {
    /// What a node with these settings says of itself.
    pub fn of(config: &Config) -> AnnouncedAddress {
        AnnouncedAddress {
            host: config.announced_host().to_owned(),
            cluster_port: config.announced_cluster_port(),
            announced: Announced {
                port: config.announced_view_port(),
                hostname: config.cluster_announce_hostname.clone(),
            },
            is_found_out: config.is_everywhere(),
        }
    }

    /// A node's request to join, from there.
    pub fn put_into(self, request: JoinRequest) -> JoinRequest {
        let AnnouncedAddress { host, cluster_port, announced, .. } = self;
        JoinRequest { host, cluster_port, announced, ..request }
    }
}

impl Membership {
    /// Tells all members where this node is to be found from now on. Returns once that is saved and shown here. An error
    /// says why nothing changed.
    pub async fn announce(&self, announced_address: AnnouncedAddress) -> Result<(), String> {
        let (done, outcome) = oneshot::channel();
        let stopped = || "the node is stopping; nothing changed".to_owned();
        self.commands.send(Command::Announce { announced_address, done }).await.map_err(|_| stopped())?;
        outcome.await.unwrap_or_else(|_| Err(stopped()))
    }
}

impl Driver {
    /// Says where this node is, if its connections have shown by now that it is elsewhere than it says.
    pub(super) async fn locate(&mut self) {
        let host = self.own_address().found().filter(|host| *host != self.me.host);
        let Some(host) = host else { return };
        if self.state.is_none() {
            self.me.host = host;
            return;
        }
        let (cluster_port, announced) = (self.me.cluster_port, self.me.announced.clone());
        if let Err(refusal) =
            self.announce(AnnouncedAddress { host, cluster_port, announced, is_found_out: true }).await
        {
            self.mention(&refusal);
        }
    }

    /// Says it here, then to the others.
    pub(super) async fn announce(&mut self, mut announced_address: AnnouncedAddress) -> Result<(), Refusal> {
        let (was_wanted, is_wanted) = (self.own_address().is_wanted(), announced_address.is_found_out);
        self.own_address().want(is_wanted);
        announced_address.host = self.own_address().found().unwrap_or(announced_address.host);
        let announced = self.announce_there(announced_address).await;
        if announced.is_err() {
            self.own_address().want(was_wanted);
        }
        announced
    }

    async fn announce_there(&mut self, announced_address: AnnouncedAddress) -> Result<(), Refusal> {
        let is_found_out = announced_address.is_found_out;
        let me = announced_address.put_into(self.me.clone());
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet)?;
        if !is_found_out {
            state.check_address(&me)?;
        }
        let admitted = state.admit(&me, true)?;
        self.adopt(state).await?;
        self.me = me;
        tracing::info!(address = self.me.host, port = self.me.cluster_port, ?admitted, "announced anew");
        // Also to those that cannot be reached by what was announced before: the way from here to there may stand.
        tokio::spawn(broadcast::push(self.peers.iter().cloned().collect(), self.news()));
        Ok(())
    }
}
