//! Reads the other nodes' clocks for the [cluster time](crate::replica::clock::cluster_time).

use super::Membership;
use super::call::ask;
use crate::domain::causality::NodeId;
use crate::dynamo::message::control::Control;
use crate::peer::link::Link;
use crate::replica::clock::NodeClock;
use crate::replica::clock::cluster_time::JUMP_MS_MIN;
use crate::runtime::env::{poll_once, spawn, wall_ms};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Reads another node's clock. A missing response is ignored.
pub(super) async fn read(link: Arc<Link>, clock: Arc<NodeClock>) {
    let (asked, asked_ms) = (Instant::now(), wall_ms());
    let Ok(Control::TimeIs(their_ms, settled_ms)) = ask(&link, Control::Time, TIMEOUT).await else { return };
    let took_ms = u32::try_from(asked.elapsed().as_millis()).unwrap_or(u32::MAX);
    // If this machine was suspended meanwhile, the response is older than its round trip suggests.
    if wall_ms() <= asked_ms + u64::from(took_ms) + JUMP_MS_MIN {
        clock.record_peer_clock(link.peer(), (their_ms, settled_ms), took_ms);
    }
    link.record_round_trip(asked.elapsed());
}

impl Membership {
    /// Checks an uncertain time as soon as a link is up. The driver may be waiting for the disk, while requests already
    /// use the link.
    pub(super) fn check_clock_with(&self, id: NodeId) {
        let view = self.view();
        if !self.clock.time.is_certain()
            && let Some(link) = view.node_of(&id).and_then(|node| node.link.clone())
        {
            spawn(read(link, self.clock.clone()));
        }
    }

    /// Waits for at most `limit` until another node's clock has been read, unless all of them are known to be down.
    pub async fn clock_checked(&self, limit: Duration) {
        let (deadline, view) = (Instant::now() + limit, self.view());
        let may_respond = || {
            let mut links = view.nodes.iter().filter(|node| !node.is_dead).filter_map(|node| node.link.as_ref());
            // After a suspension, the other nodes have closed their connections although they are up.
            self.clock.time.has_jumped() || links.any(|link| link.is_up() || poll_once(link.dialed()).is_none())
        };
        while self.clock.time.is_unchecked() && may_respond() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
}
