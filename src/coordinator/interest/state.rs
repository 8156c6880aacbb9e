//! The state of interest registration, which the coordinator holds.

use crate::domain::key::databases::Databases;
use crate::domain::key::{DATABASES, StorageKey};
use crate::dynamo::interest::{Subscriber, Subscriptions};
use foldhash::HashMap;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, watch};

/// Receives the changed keys (`None`: any key may have changed) and their
/// [writer](crate::coordinator::request::acks::AckLog::writer). It must not block.
pub type Listener = Box<dyn Fn(Option<&[StorageKey]>, u64) + Send + Sync>;

/// The interests of this node, and those of other nodes in its writes.
#[derive(Default)]
pub struct Interests {
    /// Whether any node is interested in anything.
    pub(super) is_active: AtomicBool,
    pub(super) activated: Notify,
    pub(super) state: Mutex<State>,
    /// The latest [`Subscriber::settled`].
    pub(super) settled: watch::Sender<u64>,
    pub(super) listener: OnceLock<Listener>,
}

impl Interests {
    /// Publishes the settled version. It can decrease, because a node that was unreachable may lack the latest topics
    /// when it responds again.
    pub(super) fn show_settled(&self, subscriber: &Subscriber) {
        let now = subscriber.settled();
        self.settled.send_if_modified(|settled| now > std::mem::replace(settled, now));
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) subscriber: Subscriber,
    pub(super) subscriptions: Subscriptions,
    pub(super) waiters: HashMap<StorageKey, SmallVec<[Arc<Notify>; 1]>>,
    /// The keys to report again at the next tick, and at the one after it.
    pub(super) unsettled: [Vec<StorageKey>; 2],
    /// The flushes and swaps that have been reported.
    pub(super) databases: Option<(Databases, [u64; DATABASES as usize])>,
    pub(super) publishes_expiry: bool,
    pub(super) publishes_field_expiry: bool,
}
