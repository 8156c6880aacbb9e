//! Publishes `expired` keyspace events: finds expired keys among this node's replicas, and publishes the events that
//! this node is responsible for.
//!
//! # Contract
//! - [`crate::dynamo::expiry_events`] decides which home node publishes an event: the first reachable one.
//! - No event is published for a key that has expired only on this node. R home nodes are read first, because the key's
//!   expiry may have been extended elsewhere. Of a hash that still exists, only one expired field is read. If that field
//!   was extended, the others are found again when the extension arrives here.
//! - After the ring or the set of serving nodes has changed, a node [pauses](Coordinator::hand_over_events), so that its
//!   view and that of the former publisher agree. A stopping node publishes nothing.
//! - Expiries wait only in the due index. If a recount loses any, all client-side caches are flushed.
//! - The task runs only while these events or [reports](super::interest) are wanted, and after each step of a search it
//!   sleeps for as long as that step took.

use super::Coordinator;
use super::caller::CallerState;
use super::request::placement::{first_reachable_home, homes};
use crate::domain::causality::NodeTag;
use crate::domain::collection::{AccessPattern, Request};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::value::Metadata;
use crate::domain::ring_config::Phase;
use crate::dynamo::expiry_events::{Expired, Expiry, ExpiryEvents, KEPT_MS, Published};
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::keys::State;
use crate::dynamo::message::operation::{Operation, OperationKind, Outcome};
use crate::membership::view::View;
use crate::replica::summary::due_index::Consumer;
use crate::runtime::ticks;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two searches.
const PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of keys whose expiry is confirmed in one batch.
const ASKED: usize = 1_000;

/// The pages of the due index in one step of a search.
const PAGES: usize = 3;

/// After a change, a node waits this long before it repeats what has been published, and twice as long before it continues.
const HANDOVER_PAUSE: Duration = Duration::from_millis(200);

/// Called for each key that has expired or has lost fields to expiry.
pub type OnExpired = Box<dyn Fn(&Expiry) + Send + Sync>;

impl Coordinator {
    /// Searches for expired keys forever, and calls `on_expired` to publish each one.
    pub async fn publish_expired(self: Arc<Self>, on_expired: Arc<OnExpired>) {
        let (mut watching, started) = (None, Instant::now());
        loop {
            ticks::pause(PAUSE).await;
            if !self.replica.expired.is_watched() {
                watching = None;
                *self.expiry_events.lock() = ExpiryEvents::default();
                self.search(self.now_ms()).await;
                self.replica.rest(Consumer::Events).await;
                continue;
            }
            let now = Roles::of(&self.glance());
            let known = watching.get_or_insert_with(|| {
                self.expiry_events.lock().forget_before(self.replica.expired.from_ms());
                // Another node may have published for this one until its start.
                let is_returning = started.elapsed() < Duration::from_millis(KEPT_MS) && !self.is_single_node();
                (!is_returning).then(|| now.clone())
            });
            if known.as_ref() != Some(&now) {
                // A node that has just started does not know what expired before then.
                let arrived = known.iter().flat_map(|known| now.serving.difference(&known.serving));
                let arrived = Vec::from_iter(arrived.copied());
                if !arrived.is_empty() {
                    self.look(&arrived, &on_expired).await;
                }
                *known = Some(now);
                self.hand_over_events().await;
            }
            self.look(&[], &on_expired).await;
        }
    }

    /// Tells each key's home nodes, which may be new, what has been published, and waits for them to do the same.
    async fn hand_over_events(&self) {
        sleep(HANDOVER_PAUSE).await;
        let announced = Vec::from_iter(self.expiry_events.lock().announced());
        announced.chunks(ASKED).for_each(|published| self.tell_homes(published));
        sleep(2 * HANDOVER_PAUSE).await;
    }

    /// Records the events that another home node has published.
    pub(super) fn note_published(&self, published: Vec<Published>) {
        let mut events = self.expiry_events.lock();
        published.into_iter().for_each(|event| events.mark_announced(event));
    }

    fn tell_homes(&self, published: &[Published]) {
        let (view, mut shares) = (self.glance(), BTreeMap::<u16, Vec<&Published>>::new());
        for event @ Published { key, .. } in published {
            let database = usize::from(key.database());
            let others = view.other.iter().flat_map(|other| {
                other.ring.homes(other.ring.partitions().of(key.token()), other.policies[database].n.into())
            });
            for node in homes(&view, key, view.policies[database].n).chain(others.copied()) {
                let share = shares.entry(node).or_default();
                share.extend((share.last() != Some(&event)).then_some(event));
            }
        }
        for (node, share) in shares {
            if let Some(link) = &view.node(node).link {
                link.tell(postcard::to_extend(&share, vec![DATA, RequestKind::Expired as u8]).unwrap_or_default());
            }
        }
    }

    /// Finds and publishes the expiries, as if the `absent` nodes were down.
    async fn look(self: &Arc<Self>, absent: &[NodeTag], on_expired: &OnExpired) {
        let (now_ms, filter) = (self.now_ms(), &self.replica.expired);
        // A recount reaches some keys long after their deadlines.
        let is_recounting = self.replica.is_backfilling();
        if filter.has_lost.swap(false, Relaxed) {
            self.interests.report(None, 0);
        }
        loop {
            let (found, has_more) = self.search(now_ms).await;
            for expiry in self.publish(found, absent, on_expired).await {
                self.replica.queue_expiry(now_ms + 1, &expiry);
            }
            match has_more {
                Some(true) => {}
                Some(false) if !is_recounting && !self.replica.is_backfilling() => break,
                _ => return,
            }
        }
        filter.forget_before(self.expiry_events.lock().looked(now_ms));
    }

    /// Takes a few pages of expiries from the due index. Also returns whether there are more, unless the search has failed.
    async fn search(&self, now_ms: u64) -> (Vec<Expiry>, Option<bool>) {
        if !self.replica.has_expiries(now_ms) {
            return (Vec::new(), Some(false));
        }
        let (replica, began) = (self.replica.clone(), Instant::now());
        let searching = self.local_keys.scans.run(move || {
            let mut found = Vec::new();
            let has_more =
                (0..PAGES).map(|_| replica.take_expiries(now_ms, &mut found)).find(|more| !matches!(more, Ok(true)));
            let warn = |error| tracing::warn!(%error, "could not search for expired keys; will retry");
            (found, has_more.unwrap_or(Ok(true)).map_err(warn).ok())
        });
        let searched = searching.await.unwrap_or_default();
        sleep(began.elapsed()).await;
        searched
    }

    /// Publishes the expiries for which this node is responsible. Returns those that have to be examined again.
    async fn publish(self: &Arc<Self>, found: Vec<Expiry>, absent: &[NodeTag], on_expired: &OnExpired) -> Vec<Expiry> {
        let events = &self.expiry_events;
        let (due, mut kept) = {
            let view = self.glance();
            let is_first = |key: &StorageKey| {
                let n = view.policy_of(key).n;
                first_reachable_home(&view, key, n, absent).is_some_and(|home| usize::from(home) == view.me)
            };
            events.lock().split(found, |key| !self.membership().is_leaving() && is_first(key))
        };
        for due in due.chunks(ASKED) {
            let mut published = Vec::new();
            for (expiry, has_expired) in due.iter().zip(self.have_expired(due).await) {
                match has_expired {
                    _ if events.lock().is_announced(expiry) => continue,
                    // The stop may have begun during the read. The next home node then publishes the event.
                    _ if self.membership().is_leaving() => kept.push(expiry.clone()),
                    Some(true) => {
                        on_expired(expiry);
                        events.lock().mark_announced(expiry.published());
                        published.push(expiry.published());
                    }
                    Some(false) => {}
                    None => kept.push(expiry.clone()),
                }
                // Other fields may have expired even if this one has not, and a needless invalidation is harmless.
                if has_expired != Some(false) || expiry.what == Expired::Fields {
                    self.interests.report(Some(std::slice::from_ref(&expiry.key)), 0);
                }
            }
            self.tell_homes(&published);
        }
        kept
    }

    /// Confirms each expiry with R home nodes. An entry is `None` if its read has failed.
    async fn have_expired(self: &Arc<Self>, due: &[Expiry]) -> Vec<Option<bool>> {
        let reads: Vec<Option<Operation>> = due.iter().map(confirming_read).collect();
        let operations: Vec<Operation> = reads.iter().flatten().cloned().collect();
        let outcomes =
            if operations.is_empty() { Vec::new() } else { self.run(operations, &CallerState::default()).await };
        let (mut outcomes, now_ms) = (outcomes.into_iter(), self.now_ms());
        let mut confirm = |expiry: &Expiry| match outcomes.next()? {
            Outcome::GotMetadata(head) => Some(has_expired(&head, expiry.at_ms, now_ms)),
            Outcome::Got(hash) => Some(!expiry.is_refuted_by(&hash)),
            Outcome::Edited(edited) => {
                let part = Object::decode(edited.result.replies().first()?.as_ref().ok()?).ok()?;
                Some(!expiry.is_refuted_by(&part))
            }
            _ => None,
        };
        due.iter().zip(reads).map(|(expiry, read)| if read.is_some() { confirm(expiry) } else { Some(true) }).collect()
    }
}

/// A value that changes whenever a key may get another first home node.
#[derive(Clone, PartialEq)]
struct Roles {
    ring: (u64, Phase),
    serving: BTreeSet<NodeTag>,
}

impl Roles {
    fn of(view: &View) -> Roles {
        let serving = view.nodes.iter().filter(|node| node.is_reachable() && !node.is_leaving());
        Roles { ring: (view.version, view.phase), serving: serving.map(|node| node.tag).collect() }
    }
}

/// The read that shows whether an expiry has really happened, or `None` if no read can.
fn confirming_read(expiry: &Expiry) -> Option<Operation> {
    let kind = match expiry.is_replaced || expiry.what == Expired::Fields {
        true => OperationKind::Query(Box::new(Request::excerpt(AccessPattern::Siblings, [expiry.field.clone()?]))),
        false => OperationKind::GetMetadata,
    };
    Some(Operation::new(expiry.key.clone(), kind))
}

/// Whether the key has expired, rather than been deleted before its deadline `at_ms`. The confirming read deletes an
/// expired key, so a tombstone from after the deadline counts as an expiry. So does a key that has been garbage-collected.
fn has_expired(head: &Metadata, at_ms: u64, now_ms: u64) -> bool {
    match State::until_ms_of(head) {
        0 => head.siblings.iter().map(|tombstone| tombstone.dot.hlc.ms()).max().is_none_or(|latest| latest >= at_ms),
        until_ms => until_ms <= now_ms,
    }
}
