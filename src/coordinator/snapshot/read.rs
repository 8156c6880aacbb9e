//! Reads a cluster snapshot.
//!
//! A read consults every available home node, and needs enough of them for the snapshot's coverage. That also finds
//! writes that were acknowledged by fewer home nodes.
//!
//! The nodes first describe their copies, so that each distinct copy is transferred only once.
//! If the reader has just listed a small key and its copies agree, one copy is read without asking the other nodes.

use super::Snapshot;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::domain::key::{Partition, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::keys::{KeysPage, KeysRequest};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::message::pieces::read_opened;
use crate::dynamo::message::snapshot::{CopyInfo, Request, Response};
use crate::dynamo::scan::Position;
use crate::dynamo::scan::merge::NodePage;
use crate::dynamo::scan::slot_ranges::{PartitionRange, joined};
use crate::dynamo::transaction::homes::majority;
use crate::membership::view::{Node, View};
use crate::repair::pieces::borrow::{Failed, Loan, open_here};
use crate::repair::pieces::merged::MergedCopies;
use crate::runtime::background;
use crate::runtime::throttle::task::Task;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use std::vec::IntoIter;

/// The longest wait for a node that keeps reporting progress.
const READ_WAIT_MAX: Duration = Duration::from_secs(30);

/// One round fetches copies until they reach this size.
const ROUND_BYTES: u64 = 1 << 20;

/// A connection that lists or reads at least this many keys at once moves to the background threads. A backup sends such
/// batches continuously on several connections, so the serving thread would otherwise always have some of them queued.
const BACKGROUND_KEYS_MIN: usize = 256;

struct KeyRead {
    key: StorageKey,
    /// The usable copies, in order of preference.
    copies: Vec<(u16, CopyInfo)>,
    merged: Object,
    merged_digests: Vec<Digest>,
    /// The outcome, if it is known without fetching any copy.
    early_outcome: Option<Outcome>,
}

impl KeyRead {
    fn bytes(&self) -> u64 {
        self.copies.iter().map(|(_, copy)| copy.bytes).max().unwrap_or(0)
    }

    /// The position of the next copy to fetch.
    fn next_copy(&self) -> Option<usize> {
        let is_new = |(_, copy): &(u16, CopyInfo)| !self.merged_digests.contains(&copy.digest);
        self.copies.iter().position(is_new).filter(|_| self.early_outcome.is_none())
    }
}

/// Groups items by the node that is asked about them.
fn by_node<T>(items: impl Iterator<Item = (u16, T)>) -> BTreeMap<u16, Vec<T>> {
    let mut shares = BTreeMap::<u16, Vec<T>>::new();
    items.for_each(|(node, item)| shares.entry(node).or_default().push(item));
    shares
}

impl Snapshot {
    /// Fails unless enough of the home nodes of a database's partition have responded.
    fn check_coverage(
        &self,
        database: u8,
        partition: Partition,
        responded: impl Fn(u16) -> bool,
    ) -> Result<(), Failure> {
        if self.view.covers(self.coverage, (database, partition), &responded) {
            return Ok(());
        }
        let homes = self.view.read_homes_in(partition, database);
        let answered = homes.iter().filter(|home| responded(**home)).count();
        Err(Failure::ReadShort { answered: answered as u8, needed: majority(homes.len()).max(answered + 1) as u8 })
    }

    /// Fails unless these copies of a key, each given with its node, are enough.
    fn check_copies<T>(&self, key: &StorageKey, copies: &[(u16, T)]) -> Result<(), Failure> {
        let partition = self.view.partition_of(key);
        self.check_coverage(key.database(), partition, |home| copies.iter().any(|(node, _)| *node == home))
    }

    /// Moves the reader's connection to the background threads, and charges it for what it has done there so far.
    async fn continue_in_background(&self) {
        background::move_task().await;
        self.snapshots.replica.throttle.take_cpu_time(Task::Export, background::take_cpu_time()).await;
    }

    async fn ask_holders<T>(
        &self,
        shares: &BTreeMap<u16, Vec<T>>,
        request: impl Fn(&[T]) -> Request,
    ) -> Vec<(u16, Response)> {
        self.note_use();
        let requests = shares.iter().map(|(node, share)| (*node, request(share))).collect();
        self.snapshots.round((self.id, &self.view), requests, READ_WAIT_MAX).await
    }

    /// Returns a page of keys from each available home node of these ranges.
    pub(in crate::coordinator) async fn pages(
        &self,
        database: u8,
        from: &Position,
        ranges: &[PartitionRange],
        keys_max: u32,
    ) -> Result<Vec<NodePage>, Failure> {
        let homes = |range: &PartitionRange| self.view.read_homes_in(range.partition, database);
        let shares = by_node(ranges.iter().flat_map(|range| homes(range).iter().map(|home| (*home, range.slots))));
        let responses = self.ask_holders(&shares, |slots| {
            let (from, slots) = (from.as_bytes().clone(), joined(slots.iter().copied()));
            let request = KeysRequest { database, from, keys_max, slots, is_sparse: false };
            Request::List(Bytes::from(request.into_body()).slice(2..))
        });
        let mut pages = BTreeMap::new();
        for (node, response) in responses.await {
            if let Response::Keys(body) = response
                && let Ok(Some(page)) = KeysPage::read(&body)
            {
                pages.insert(node, NodePage { page, from_fallback: false, sparse: Vec::new() });
            }
        }
        for range in ranges {
            self.check_coverage(database, range.partition, |home| pages.contains_key(&home))?;
        }
        let listed: usize = pages.values().map(|listing: &NodePage| listing.page.keys.len()).sum();
        if listed >= BACKGROUND_KEYS_MIN {
            self.continue_in_background().await;
        }
        Ok(pages.into_values().collect())
    }

    /// Opens the copies of a key for reading in pieces, through the links of the `current` view.
    pub async fn borrow_copies<'a>(&self, current: &'a View, key: &StorageKey) -> Result<MergedCopies<'a>, Failed> {
        let (homes, me, mut opened) = (self.view.read_homes(key), self.view.me as u16, Vec::new());
        if let Some(local) = self.snapshots.get(self.id).filter(|_| homes.contains(&me))
            && let Ok((copy, is_complete)) = open_here(&local.replica, key, false).await
        {
            opened.extend(is_complete.then_some((me, copy.map(Loan::Local))));
        }
        let others = by_node(homes.iter().filter(|home| **home != me).map(|home| (*home, ())));
        for (node, response) in self.ask_holders(&others, |_| Request::Lend(key.clone())).await {
            if let Response::Lent(body) = response
                && let Ok((copy, is_complete)) = read_opened(&body)
                && let Some(Node { link: Some(link), .. }) = current.node_of(&self.view.node(node).id)
            {
                opened.extend(is_complete.then_some((node, copy.map(|loan| Loan::Remote(link, loan)))));
            }
        }
        self.check_copies(key, &opened).map_err(|_| Failed::Remote)?;
        let opened = Vec::from_iter(opened.into_iter().map(|(_, copy)| copy));
        Ok(MergedCopies::new(key, opened, self.view.policy_of(key).conflict))
    }

    pub(in crate::coordinator) async fn read(
        &self,
        operations: Vec<Operation>,
        read_budget: &ReadBudget,
    ) -> Vec<Outcome> {
        if operations.len() >= BACKGROUND_KEYS_MIN {
            self.continue_in_background().await;
        }
        let agreed = self.read_agreed(&operations).await;
        let others = operations.into_iter().zip(&agreed).filter(|(_, object)| object.is_none());
        let others: Vec<Operation> = others.map(|(operation, _)| operation).collect();
        let mut unread = self.inspect_copies(&others, read_budget.holder.request_bytes_max()).await.into_iter();
        let (mut outcomes, mut merged) = (Vec::with_capacity(agreed.len()), Vec::new().into_iter());
        // The keys are charged to the budget in order, so that the first key always gets its reply.
        for object in agreed {
            if read_budget.is_over() {
                outcomes.push(Outcome::Deferred);
                continue;
            }
            if object.is_none() && merged.as_slice().is_empty() {
                merged = self.merge_next(&mut unread).await.into_iter();
            }
            outcomes.push(match object.map(Outcome::Got).or_else(|| merged.next()) {
                Some(Outcome::Got(object)) => read_budget.keep(object).map_or(Outcome::Deferred, Outcome::Got),
                outcome => outcome.unwrap_or(Outcome::Deferred),
            });
        }
        outcomes
    }

    /// Reads one copy of each small key whose copies are known to agree.
    async fn read_agreed(&self, operations: &[Operation]) -> Vec<Option<Object>> {
        let (view, mut agreed) = (&self.view, vec![None; operations.len()]);
        let shares = by_node(operations.iter().enumerate().filter_map(|(at, Operation { key, .. })| {
            let reachable = self.view.read_homes(key).iter().filter(|home| view.node(**home).is_reachable());
            Some((*reachable.min_by_key(|home| usize::from(**home) != view.me)?, (at, self.agreed_digest(key)?)))
        }));
        let request = |share: &[(usize, Digest)]| {
            Request::ReadSmall(share.iter().map(|(at, _)| operations[*at].key.clone()).collect())
        };
        for (node, response) in self.ask_holders(&shares, request).await {
            let Response::Objects(objects) = response else { continue };
            for ((at, digest), encoded) in shares[&node].iter().zip(objects) {
                let object: Option<Object> = encoded.and_then(|bytes| Object::decode(&bytes).ok());
                agreed[*at] = object.filter(|object| object.digest(&operations[*at].key) == *digest);
            }
        }
        agreed
    }

    /// Fetches and merges the copies of the next few keys.
    async fn merge_next(&self, unread: &mut IntoIter<KeyRead>) -> Vec<Outcome> {
        let (mut reads, mut bytes) = (Vec::new(), 0);
        while bytes < ROUND_BYTES
            && let Some(read) = unread.next()
        {
            bytes += read.bytes();
            reads.push(read);
        }
        while self.fetch_copies(&mut reads).await {}
        let outcome = |read: KeyRead| {
            read.early_outcome.unwrap_or_else(|| match self.check_copies(&read.key, &read.copies) {
                Ok(()) => Outcome::Got(read.merged),
                Err(failure) => Outcome::Failed(failure),
            })
        };
        reads.into_iter().map(outcome).collect()
    }

    async fn inspect_copies(&self, operations: &[Operation], bytes_max: u64) -> Vec<KeyRead> {
        let key = |at: &usize| operations[*at].key.clone();
        let homes = |at: usize| self.view.read_homes(&operations[at].key).iter().map(move |home| (*home, at));
        let shares = by_node((0..operations.len()).flat_map(homes));
        let mut copies = vec![Vec::new(); operations.len()];
        let responses = self.ask_holders(&shares, |share| Request::Inspect(share.iter().map(key).collect())).await;
        for (node, response) in responses {
            let Response::Copies(described) = response else { continue };
            for (at, copy) in shares[&node].iter().zip(described) {
                copies[*at].extend(copy.map(|copy| (node, copy)));
            }
        }
        let start = |(Operation { key, kind, .. }, mut copies): (&Operation, Vec<(u16, CopyInfo)>)| {
            copies.sort_by_key(|(node, _)| usize::from(*node) != self.view.me);
            let early_outcome = if let Some(slots) = self.snapshots.replica.lost_slots(key) {
                Some(Outcome::Failed(Failure::DataLost { slots }))
            } else if matches!(kind, OperationKind::Query(_)) && copies.iter().any(|(_, copy)| copy.is_large) {
                // An empty reply tells the caller to read the key in pieces.
                Some(Outcome::from_replies(vec![Ok(Bytes::new())]))
            } else {
                copies.iter().any(|(_, copy)| copy.bytes > bytes_max).then_some(Outcome::Failed(Failure::NoMemory))
            };
            KeyRead { key: key.clone(), copies, merged: Object::default(), merged_digests: Vec::new(), early_outcome }
        };
        operations.iter().zip(copies).map(start).collect()
    }

    /// Fetches the next copy of each key, and forgets those that cannot be read. Returns false if none was left.
    async fn fetch_copies(&self, reads: &mut [KeyRead]) -> bool {
        let next = |(at, read): (usize, &KeyRead)| read.next_copy().map(|copy| (read.copies[copy].0, (at, copy)));
        let shares = by_node(reads.iter().enumerate().filter_map(next));
        let request =
            |share: &[(usize, usize)]| Request::Read(share.iter().map(|(at, _)| reads[*at].key.clone()).collect());
        let responses = self.ask_holders(&shares, request).await;
        for (node, response) in responses {
            let mut objects =
                if let Response::Objects(objects) = response { objects.into_iter() } else { Default::default() };
            for (at, copy) in &shares[&node] {
                let read = &mut reads[*at];
                if let Some(object) = objects.next().flatten().and_then(|bytes| Object::decode(&bytes).ok()) {
                    let conflict = self.view.policy_of(&read.key).conflict;
                    read.merged = std::mem::take(&mut read.merged).merge(object, conflict);
                    read.merged_digests.push(read.copies[*copy].1.digest);
                } else {
                    read.copies.remove(*copy);
                }
            }
        }
        !shares.is_empty()
    }
}
