//! The context that the steps of one ring change share.

use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::transfer::Share;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::repair::stability::StabilityDriver;
use crate::replica::Replica;
use parking_lot::Mutex;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

/// The pause before a blocked step is retried.
pub(super) const AGAIN: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(super) struct Ctx {
    pub(super) membership: Arc<Membership>,
    pub(super) stability: Arc<StabilityDriver>,
    pub(super) replica: Arc<Replica>,
    /// The version of the ring configuration that this change belongs to.
    pub(super) version: u64,
    /// Whether this node has finished copying for any version in this incarnation.
    pub(super) was_complete: Arc<std::sync::atomic::AtomicBool>,
    /// The last pass that this node has completed, until the next one starts.
    pub(super) copied: Arc<Mutex<Option<Pass>>>,
}

/// The shares that a node has copied under one version.
pub(super) struct Pass {
    pub(super) version: u64,
    pub(super) shares: Arc<[Share]>,
}

impl Ctx {
    pub(super) fn view(&self) -> Arc<View> {
        self.membership.view()
    }

    /// Returns once every member knows this version.
    pub(super) async fn all_know(&self) {
        let mut news = self.membership.change_news();
        loop {
            let change = news.borrow_and_update().clone();
            if is_broken(Mutation::CopyBeforeAllKnow) {
                return;
            }
            if change.version == self.version && change.all_know {
                return;
            }
            if news.changed().await.is_err() {
                pending::<()>().await;
            }
        }
    }
}
