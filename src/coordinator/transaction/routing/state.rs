//! A node's state for routing transactions.

use crate::domain::causality::NodeTag;
use crate::domain::key::Token;
use crate::dynamo::transaction::detours::Detours;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Starts the task of a forwarded transaction, which returns the response. An empty response declines the transaction.
pub type Execute = Box<dyn Fn(Bytes) -> JoinHandle<Vec<u8>> + Send + Sync>;

/// A node's state for routing transactions.
#[derive(Default)]
pub struct Routing {
    pub(super) execute: OnceLock<Execute>,
    pub(super) detours: Mutex<Detours>,
    /// The origin of the detours' times, which is unset until the first collision.
    pub(super) origin: OnceLock<Instant>,
    pub(super) is_disabled: AtomicBool,
}

impl Routing {
    /// Sets the handler for the transactions of other nodes. A second call changes nothing.
    pub fn set_handler(&self, execute: Execute) {
        let _ = self.execute.set(execute);
    }

    /// Sets whether this node forwards transactions. Tests turn that off to choose the executor.
    pub fn set_enabled(&self, is_enabled: bool) {
        self.is_disabled.store(!is_enabled, Relaxed);
    }

    /// Adds a detour that this node or another has announced.
    pub(in crate::coordinator) fn add_detour(&self, key: Token, executor: NodeTag) {
        self.detours.lock().add(key, executor, self.now());
    }

    pub(super) fn now(&self) -> Duration {
        self.origin.get_or_init(Instant::now).elapsed()
    }
}
