//! The table of connected clients, with their ids, subscriptions and monitors.
//!
//! # Contract
//! - [`Clients::enter`] refuses a client that would exceed the given limit. Dropping an [`Entry`] removes the client
//!   from the table.
//! - Ids increase and are never reused while the process runs.
//! - [`Clients::subscriptions`] holds all subscriptions; dropping an [`Entry`] removes the client's subscriptions too.
//! - Subscriptions are added and removed under the table's write lock, and messages are queued under its read lock.
//!   Under that lock, [`PushQueue::pushed`](super::push_queue::PushQueue::pushed) therefore shows which messages
//!   arrived before the change.

use super::client::Client;
use super::subscriptions::{Counts, Register};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// All client connections.
#[derive(Debug, Default)]
pub struct Clients {
    last_id: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    pub subscriptions: RwLock<Register<Arc<Client>>>,
    /// The clients in `MONITOR` mode, by id.
    monitors: RwLock<BTreeMap<u64, Arc<Client>>>,
    has_monitors: AtomicBool,
}

impl Clients {
    /// Creates an empty table.
    pub fn new() -> Arc<Clients> {
        Arc::new(Clients::default())
    }

    /// Creates an empty table whose IDs start at a point that `random` selects. An ID from another node or an earlier
    /// incarnation then names no client here. The IDs stay below 2^53, so JavaScript represents them exactly.
    pub fn with_unique_ids(random: u64) -> Arc<Clients> {
        Arc::new(Clients { last_id: AtomicU64::new(random >> 12), ..Clients::default() })
    }

    /// Adds a connection. Returns `None` if `limit` clients are already connected.
    pub fn enter(
        self: &Arc<Self>,
        limit: usize,
        address: String,
        local_address: String,
        descriptor: i32,
    ) -> Option<Entry> {
        let mut open = self.open.lock();
        if open.len() >= limit {
            return None;
        }
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let client = Arc::new(Client::new(id, address, local_address, descriptor));
        open.insert(client.id, client.clone());
        Some(Entry { client, clients: self.clone(), is_alias: false })
    }

    /// Returns all clients in id order. As in Redis, a killed client is omitted even if its task is still running.
    pub fn all(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().filter(|client| !client.is_killed()).cloned().collect()
    }

    pub fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).filter(|client| !client.is_killed()).cloned()
    }

    /// Whether any client is in `MONITOR` mode. This costs one atomic load.
    pub fn is_watched(&self) -> bool {
        self.has_monitors.load(Ordering::Relaxed)
    }

    /// Calls `each` for every client in `MONITOR` mode.
    pub fn monitors(&self, each: impl FnMut(&Arc<Client>)) {
        self.monitors.read().values().for_each(each);
    }

    /// The number of open connections.
    pub fn count(&self) -> usize {
        self.open.lock().len()
    }
}

/// A client's entry in the table. Dropping it removes the client.
#[derive(Debug)]
pub struct Entry {
    client: Arc<Client>,
    clients: Arc<Clients>,
    is_alias: bool,
}

impl Entry {
    /// Another entry for the same client. Dropping it leaves the client in the table.
    pub fn alias(&self) -> Entry {
        Entry { client: self.client.clone(), clients: self.clients.clone(), is_alias: true }
    }

    /// Returns an owned handle to the client.
    pub fn share(&self) -> Arc<Client> {
        self.client.clone()
    }

    /// Enters `MONITOR` mode. Returns the number of messages pushed to the client so far.
    pub fn watch(&self) -> u64 {
        let mut monitors = self.clients.monitors.write();
        monitors.insert(self.client.id, self.client.clone());
        self.clients.has_monitors.store(true, Ordering::Relaxed);
        self.client.is_monitor.store(true, Ordering::Relaxed);
        self.client.push_queue.pushed()
    }

    /// Leaves `MONITOR` mode. Returns the number of messages pushed to the client so far.
    pub fn unwatch(&self) -> u64 {
        let mut monitors = self.clients.monitors.write();
        monitors.remove(&self.client.id);
        self.clients.has_monitors.store(!monitors.is_empty(), Ordering::Relaxed);
        self.client.is_monitor.store(false, Ordering::Relaxed);
        self.client.push_queue.pushed()
    }

    /// Changes the client's subscriptions. Returns the result of `change`, the new subscription counts, and the number
    /// of messages pushed to the client so far.
    pub fn resubscribe<T>(
        &self,
        change: impl FnOnce(&mut Register<Arc<Client>>, &Arc<Client>) -> T,
    ) -> (T, Counts, u64) {
        let mut register = self.clients.subscriptions.write();
        let changed = change(&mut register, &self.client);
        let counts = register.counts(self.client.id);
        for (shown, count) in self.client.subscriptions.iter().zip(counts) {
            shown.store(count, Ordering::Relaxed);
        }
        (changed, counts, self.client.push_queue.pushed())
    }
}

impl Deref for Entry {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.is_alias {
            return;
        }
        if self.client.is_subscribed() {
            self.clients.subscriptions.write().leave(self.client.id);
        }
        if self.client.is_monitor.load(Ordering::Relaxed) {
            self.unwatch();
        }
        self.clients.open.lock().remove(&self.client.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::OutputLimit;
    use crate::session::client::Unblock;
    use crate::session::subscriptions::Kind;
    use bytes::Bytes;

    fn enter(clients: &Arc<Clients>, limit: usize) -> Option<Entry> {
        clients.enter(limit, "a:1".into(), "b:2".into(), 3)
    }

    #[test]
    fn table_enforces_the_limit_and_never_reuses_ids() {
        let clients = Clients::new();
        let first = enter(&clients, 2).unwrap();
        let second = enter(&clients, 2).unwrap();
        assert!(enter(&clients, 2).is_none());
        assert_eq!((first.id, second.id, clients.count()), (1, 2, 2));
        drop(first);
        assert_eq!(enter(&clients, 2).unwrap().id, 3);
        assert_eq!(clients.all().iter().map(|client| client.id).collect::<Vec<_>>(), [2]);
    }

    #[test]
    fn disconnecting_removes_subscriptions() {
        let clients = Clients::new();
        let entry = enter(&clients, 1).unwrap();
        let (_, counts, pushed_count) = entry.resubscribe(|register, client| {
            register.subscribe(client.id, client, Kind::Channel, b"a");
        });
        assert_eq!((counts, pushed_count, entry.is_subscribed()), ([1, 0, 0], 0, true));
        drop(entry);
        assert_eq!(clients.subscriptions.read().clients(), 0);
    }

    #[test]
    fn monitoring_ends_when_the_last_monitor_leaves() {
        let clients = Clients::new();
        let (one, other) = (enter(&clients, 2).unwrap(), enter(&clients, 2).unwrap());
        one.watch();
        other.watch();
        one.unwatch();
        assert!(clients.is_watched());
        let mut ids = Vec::new();
        clients.monitors(|client| ids.push(client.id));
        assert_eq!(ids, [other.id]);
        drop(other);
        assert!(!clients.is_watched());
    }

    #[tokio::test]
    async fn push_wakes_the_task_and_overflow_kills_the_client() {
        let limit = OutputLimit { hard_bytes: 200, soft_bytes: 0, soft_s: 0 };
        let clients = Clients::new();
        let entry = enter(&clients, 1).unwrap();
        let shared = entry.share();
        let waiting = tokio::spawn(async move { shared.called().await });
        tokio::task::yield_now().await;
        assert!(entry.send(Bytes::from_static(b"x"), &limit));
        waiting.await.unwrap();
        assert!(entry.has_pushed() && !entry.is_killed());
        entry.looked();
        assert!(!entry.has_pushed());
        assert!(entry.send(Bytes::from_static(b"x"), &limit));
        assert!(entry.has_pushed());
        assert!(!entry.send(Bytes::from(vec![0; 100]), &limit));
        assert!(entry.is_killed());
        assert!(entry.send(Bytes::from_static(b"x"), &limit), "an overflow is reported only once");
    }

    #[tokio::test]
    async fn only_a_blocked_client_can_be_unblocked_and_only_once() {
        let clients = Clients::new();
        let client = enter(&clients, 1).unwrap();
        assert!(!client.unblock(Unblock::TimedOut));
        let shared = client.share();
        let waiting = tokio::spawn(async move { shared.unblocked().await });
        tokio::task::yield_now().await;
        assert!(client.unblock(Unblock::WithError));
        assert!(!client.unblock(Unblock::TimedOut), "the client is already unblocked");
        assert_eq!(waiting.await.unwrap(), Unblock::WithError);
        assert!(!client.unblock(Unblock::TimedOut));
        let shared = client.share();
        let waiting = tokio::spawn(async move { shared.unblocked().await });
        tokio::task::yield_now().await;
        waiting.abort();
        assert!(waiting.await.is_err());
        assert!(!client.unblock(Unblock::TimedOut), "the client is no longer waiting");
    }

    #[tokio::test]
    async fn kill_is_noticed_before_or_during_a_wait() {
        let clients = Clients::new();
        let client = enter(&clients, 1).unwrap();
        let shared = client.share();
        let waiting = tokio::spawn(async move { shared.killed().await });
        tokio::task::yield_now().await;
        client.kill();
        assert!(clients.all().is_empty(), "a killed client is not listed");
        waiting.await.unwrap();
        client.killed().await;
        assert!(client.is_killed());
    }

    #[tokio::test]
    async fn kill_is_deferred_until_the_spare_guard_is_dropped() {
        let clients = Clients::new();
        let client = enter(&clients, 1).unwrap();
        let spared = client.share().spare();
        client.kill();
        assert!(!client.is_killed());
        drop(spared);
        client.killed().await;
        let other = enter(&clients, 2).unwrap();
        drop(other.share().spare());
        assert!(!other.is_killed(), "no kill was requested");
    }
}
