//! Hinted handoff (Dynamo paper §4.6): delivers hinted copies to home nodes that have returned, then deletes them here.
//!
//! # Contract
//! - INFO and DYN.MEMBERS show the progress for each home node. The log has one line when a delivery starts and one
//!   when no hint is left, however many attempts that takes.
//! - Hints are reloaded at startup. No state is kept outside the store, so an interruption repeats at most one page.
//! - A copy counts as delivered only when its home node has fsynced it. If that node is no longer a member, or no
//!   longer a home node of the key, the copy goes to all of the key's home nodes instead, and is deleted when all of
//!   them have it.
//! - Nothing is deleted if the membership changed while a page was in flight, because the home nodes may have changed
//!   too. Deletion also waits until more than half of the voters have confirmed that this node's ring is the latest.
//! - Reads and deletes run on threads that may block, one page at a time per home node; see [`crate::dynamo::handoff`].
//!
//! # Limits
//! Hints are kept within their [limits](crate::dynamo::handoff::hint_limits). A copy whose hint was dropped is an
//! *orphan*, and is found again by a search.
//! - The current ring determines which copies are orphans: every copy of a key of which this node is not a home node.
//!   If the membership changes during a search, the search is abandoned and restarted later. The orphan marker stays
//!   until a search has finished.
//! - A search is limited both by the background budget and by the rate at which the home node accepts the copies found.

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::handoff::hint_limits::{HintScheduler, HintTask, HomeHints};
use crate::dynamo::handoff::{ALL_HOMES, End, Handoff, Page, Settings};
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::dynamo::message::pieces::Offer;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::peer::link::CallError;
use crate::repair::homes::{homes, is_home, is_reachable};
use crate::repair::{on_disk, pieces, time_to_merge};
use crate::replica::Replica;
use crate::replica::hints::rescan::HintFor;
use crate::replica::hints::{HintedCopy, HintedPage};
use crate::runtime::env::{boxed, spawn_blocking, wall_ms};
use crate::runtime::throttle::task::Task;
use crate::runtime::ticks;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The concurrency and backoff limits for delivering pages.
const SETTINGS: Settings = Settings { pages_max: 4, pause_min_ms: 250, pause_max_ms: 10_000 };

/// The maximum number of keys in a page.
const PAGE_KEYS: usize = 128;

/// A page ends once its keys and records reach this size.
const PAGE_BYTES: usize = 256 << 10;

/// How long a home node may take to store and fsync a page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the task checks which nodes are reachable, and whether the hints are within their limits.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The number of polls between two searches for new hints.
const POLLS_PER_SEARCH: u32 = 5;

/// How often a search checks whether the home node has accepted the copies found so far.
const ROOM_PAUSE: Duration = Duration::from_millis(100);

/// Delivers hinted copies to their home nodes. Never returns.
pub async fn run(membership: Arc<Membership>, replica: Arc<Replica>) {
    find(&replica).await;
    tokio::join!(deliver_hints(membership.clone(), replica.clone()), limit_hints(membership, replica));
}

async fn deliver_hints(membership: Arc<Membership>, replica: Arc<Replica>) {
    let begun = Instant::now();
    let now_ms = || begun.elapsed().as_millis() as u64;
    let mut machine = Handoff::new(SETTINGS);
    let mut pages = JoinSet::new();
    let mut homes: HashMap<tokio::task::Id, NodeTag> = HashMap::new();
    let mut started: BTreeSet<NodeTag> = BTreeSet::new();
    let mut polls = ticks::interval(POLL_INTERVAL);
    let mut poll_count = 0u32;
    loop {
        tokio::select! {
            biased;
            _ = polls.tick() => {
                if poll_count.is_multiple_of(POLLS_PER_SEARCH) && replica.store().hint_count() != Some(0) {
                    machine.found(replica.hinted_homes());
                }
                poll_count = poll_count.wrapping_add(1);
            }
            Some(ended) = pages.join_next_with_id() => {
                let (id, end) = ended.unwrap_or_else(|error| (error.id(), End::BrokeOff));
                if let Some(home) = homes.remove(&id) {
                    machine.page_ended(home, end, now_ms());
                    if !machine.has_hints(home) && started.remove(&home) {
                        tracing::info!(home = format!("{:016x}", home.0), "hinted handoff finished");
                    }
                }
            }
        }
        if replica.throttle.is_paused(Task::Handoff) {
            continue;
        }
        let view = membership.view();
        for page in machine.next(now_ms(), |home| is_reachable(&view, home)) {
            let home = page.home;
            if replica.hinted_bytes(home) > 0 && started.insert(home) {
                let bytes = replica.hinted_bytes(home);
                tracing::info!(home = format!("{:016x}", home.0), bytes, "hinted handoff started");
            }
            let id = pages.spawn(boxed(deliver_page(membership.clone(), replica.clone(), page))).id();
            homes.insert(id, home);
        }
    }
}

/// Loads the hints of earlier incarnations, and retries until the store can be read.
async fn find(replica: &Arc<Replica>) {
    loop {
        let finder = replica.clone();
        match spawn_blocking(move || finder.find_hints(wall_ms())).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                tracing::error!(%error, "could not read hints; will retry; check this node's disk")
            }
            // The runtime is stopping.
            Err(_) => return,
        }
        sleep(Duration::from_millis(SETTINGS.pause_max_ms)).await;
    }
}

/// Reads one page of hinted copies, sends it, and deletes the copies that were delivered.
async fn deliver_page(membership: Arc<Membership>, replica: Arc<Replica>, page: Page) -> End {
    replica.writable().await;
    let _epoch = replica.in_flight.enter();
    let reader = replica.clone();
    let read =
        spawn_blocking(move || reader.hinted_copies(page.home, page.after.as_ref(), PAGE_KEYS, PAGE_BYTES)).await;
    let HintedPage { kept, damaged, last } = match read {
        Ok(Ok(page)) => page,
        Ok(Err(error)) => {
            tracing::error!(%error, "could not read hinted copies; will retry; check this node's disk");
            return End::BrokeOff;
        }
        Err(_) => return End::BrokeOff,
    };
    replica.throttle.take(Task::Handoff, kept.iter().map(HintedCopy::bytes).sum()).await;
    let view = membership.view();
    let mut sent = send(&view, &kept).await;
    send_large(&replica, &view, &kept, &mut sent).await;
    let sent = match is_broken(Mutation::HintGoesUnacknowledged) {
        true => Sent { taken: vec![true; sent.taken.len()], failed: false, broke_off: false, ..sent },
        false => sent,
    };
    replica.stats.handoff_bytes.fetch_add(sent.bytes, Ordering::Relaxed);
    // A home node may have been replaced without this node's knowledge. These could then be the last copies.
    let is_given = sent.taken.contains(&true);
    let is_given = is_given && !is_broken(Mutation::DeletesUnasked);
    let is_latest = !is_given || membership.is_latest(view.version).await;
    if !is_latest || membership.view().epoch != view.epoch {
        return End::BrokeOff;
    }
    let taken = sent.taken.iter().filter(|taken| **taken).count();
    let given = kept.into_iter().zip(sent.taken).filter_map(|(kept, taken)| taken.then_some(kept)).collect();
    match delete_delivered(&replica, view, given).await {
        Ok(_) if sent.broke_off => End::BrokeOff,
        Ok(gone) => {
            let left = damaged || gone < taken || sent.failed;
            if last.is_none() {
                // Count the hints that remain after a full pass. If that fails, it is repeated when new hints arrive.
                let _ = on_disk(&replica, move |replica| replica.recount_hints(page.home, wall_ms())).await;
            }
            End::Tried { left, last }
        }
        Err(error) => {
            tracing::error!(%error, "could not delete hinted copies after delivering them; they will be delivered again; check this \
                 node's disk");
            End::BrokeOff
        }
    }
}

/// The result of sending a page.
struct Sent {
    /// For each copy, whether all of its recipients have stored it durably.
    taken: Vec<bool>,
    /// Whether any copy was not accepted.
    failed: bool,
    /// Whether the node did not respond or cannot store anything, so that sending more pages is pointless.
    broke_off: bool,
    bytes: u64,
}

/// The requests for one node, and the index of the copy that each request carries.
#[derive(Default)]
struct Frame {
    requests: Requests,
    copies: Vec<usize>,
}

async fn send(view: &View, kept: &[HintedCopy]) -> Sent {
    let mut sent = Sent { taken: vec![true; kept.len()], failed: false, broke_off: false, bytes: 0 };
    let mut frames: BTreeMap<usize, Frame> = BTreeMap::new();
    for (at, copy) in kept.iter().enumerate() {
        let Some(object) = copy.object() else { continue };
        for node in targets(view, copy) {
            let frame = frames.entry(node).or_default();
            // A hinted copy may be older than anything on its home nodes, so it carries no watermark.
            frame.requests.write(&copy.key, &object, true, None, Hlc(0));
            frame.copies.push(at);
            sent.bytes += object.len() as u64;
        }
    }
    let mut answers = Vec::new();
    for (node, frame) in frames {
        let (sender, receiver) = oneshot::channel::<Result<Bytes, CallError>>();
        let done = move |result| drop(sender.send(result));
        match view.nodes[node].link.as_ref().filter(|_| view.nodes[node].is_reachable()) {
            Some(link) => {
                let body = frame.requests.into_body();
                let timeout = PAGE_TIMEOUT + time_to_merge(body.len());
                link.call(body, timeout, Box::new(done));
            }
            None => done(Err(CallError::NotSent)),
        }
        answers.push((node, frame.copies, receiver));
    }
    // If all copies go to their hinted home node and it does not respond, the next page would fail too.
    let home = kept.first().and_then(|copy| view.index_of_tag(copy.home));
    let single = answers.len() == 1 && answers.first().map(|(node, ..)| *node) == home;
    for (node, copies, receiver) in answers {
        let answered = receiver.await.unwrap_or(Err(CallError::Lost));
        if answered.is_ok() {
            view.nodes[node].health.answered();
        }
        let answers = answered.ok().and_then(|body| read_responses(&body, copies.len()).ok());
        sent.broke_off |= single && answers.is_none();
        let mut answers = answers.unwrap_or_default().into_iter();
        for at in copies {
            let answer = answers.next();
            let unable = matches!(answer, Some(Response::Refused(Refusal::Storage | Refusal::Unwritable)));
            sent.broke_off |= single && unable;
            if answer != Some(Response::Applied { durable: true }) {
                (sent.taken[at], sent.failed) = (false, true);
            }
        }
    }
    sent
}

/// Delivers the collections that [`send`] has left out because they move in pieces.
async fn send_large(replica: &Arc<Replica>, view: &View, kept: &[HintedCopy], sent: &mut Sent) {
    for (at, copy) in kept.iter().enumerate().filter(|(_, copy)| copy.large_bytes.is_some()) {
        for node in targets(view, copy).into_iter().map(|node| &view.nodes[node]) {
            match node.link.as_ref().filter(|_| node.is_reachable()) {
                Some(link) if pieces::send::send(replica, link, &copy.key, Offer::HandOver).await.is_ok() => {
                    sent.bytes += copy.bytes()
                }
                _ => (sent.taken[at], sent.failed) = (false, true),
            }
        }
    }
}

/// Returns the recipients of a copy: the node in its hint or, if that is not a home node of the key, all home nodes.
fn targets(view: &View, copy: &HintedCopy) -> Vec<usize> {
    let homes = homes(view, &copy.key);
    let home = view.index_of_tag(copy.home).filter(|home| homes.contains(home));
    let targets = home.map_or(homes, |home| vec![home]);
    targets.into_iter().filter(|node| *node != view.me).collect()
}

/// Deletes the delivered copies, and returns the number of hints removed.
async fn delete_delivered(
    replica: &Arc<Replica>,
    view: Arc<View>,
    given: Vec<HintedCopy>,
) -> Result<usize, StorageError> {
    let deleting = on_disk(replica, move |replica| {
        let mut gone = 0;
        for kept in given {
            let stays = |marked: &[NodeTag]| {
                let wants = |home: &NodeTag| *home != kept.home && may_want(&view, &kept.key, *home);
                is_home(&view, &kept.key) || marked.iter().any(wants)
            };
            gone += usize::from(replica.ack_hint(&kept, stays, Box::new(drop))?);
        }
        // Submissions are committed in order, so this barrier waits for all the deletions.
        replica.store().commit_barrier()?;
        Ok(gone)
    });
    deleting.await
}

/// Keeps hints within their limits, and never returns. The hints and orphan markers of earlier incarnations must have
/// been loaded first.
async fn limit_hints(membership: Arc<Membership>, replica: Arc<Replica>) {
    let begun = Instant::now();
    let mut machine = HintScheduler::default();
    let mut polls = ticks::interval(POLL_INTERVAL);
    loop {
        polls.tick().await;
        let view = membership.view();
        // The limits apply even while handoff is paused. Only the search for orphans stops.
        let is_paused = replica.throttle.is_paused(Task::Handoff);
        let all_hints: Vec<HomeHints> = replica.home_hints(|home| !is_paused && is_reachable(&view, home));
        let now_ms = begun.elapsed().as_millis() as u64;
        let (task, ended) = match machine.next(now_ms, replica.hint_limits(), &all_hints) {
            None => continue,
            Some(HintTask::Trim(home)) => {
                ("drop old hints", on_disk(&replica, move |replica| replica.trim(home, wall_ms()).map(drop)).await)
            }
            Some(HintTask::Rescan(home)) => {
                ("search for copies whose hints were dropped", rescan(&membership, &replica, view, home).await)
            }
        };
        if let Err(error) = ended {
            tracing::error!(%error, "could not {task}; nothing was lost; will retry; check this node's disk");
        }
        machine.ended();
    }
}

/// Scans all local copies and creates hints for those that `home` needs, so that handoff delivers them.
async fn rescan(
    membership: &Arc<Membership>,
    replica: &Arc<Replica>,
    view: Arc<View>,
    home: NodeTag,
) -> Result<(), StorageError> {
    on_disk(replica, move |replica| replica.accept_hints(home)).await?;
    let mut after: Option<Bytes> = None;
    loop {
        if replica.throttle.is_paused(Task::Handoff) {
            return Ok(());
        }
        while !replica.hint_limits().has_room(replica.hinted_bytes(home)) {
            if !is_reachable(&membership.view(), home) {
                return Ok(());
            }
            sleep(ROOM_PAUSE).await;
        }
        let members = view.clone();
        let page = on_disk(replica, move |replica| {
            replica.rescan(after.as_ref(), wall_ms(), |key| wanted(&members, key, home))
        });
        let page = page.await?;
        replica.throttle.take(Task::Handoff, page.bytes).await;
        if membership.view().epoch != view.epoch {
            return Ok(());
        }
        match page.last {
            Some(last) => after = Some(last),
            None => break,
        }
    }
    on_disk(replica, move |replica| replica.clear_orphans(home)).await?;
    tracing::info!(home = format!("{:016x}", home.0), "restored the hints of all copies held for this home node");
    Ok(())
}

/// Decides which hint a copy gets during a search for the orphans of `home`. If `home` is unknown or no longer a home
/// node of the key, the copy goes to all of the key's home nodes.
fn wanted(view: &View, key: &StorageKey, home: NodeTag) -> HintFor {
    if is_home(view, key) {
        return HintFor::No;
    }
    match view.index_of_tag(home) {
        Some(index) if homes(view, key).contains(&index) => HintFor::By(home),
        Some(_) => HintFor::Unhinted(ALL_HOMES),
        None => HintFor::By(ALL_HOMES),
    }
}

/// Whether a node with an orphan marker may still need a copy of this key.
fn may_want(view: &View, key: &StorageKey, marked: NodeTag) -> bool {
    view.index_of_tag(marked).is_none_or(|index| homes(view, key).contains(&index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_goes_to_its_hinted_node_or_to_all_home_nodes_if_the_hint_is_outdated() {
        let view = View::five();
        let mut own = 0;
        for at in 0..50u8 {
            let key = StorageKey::new(0, &[at]).unwrap();
            let homes = homes(&view, &key);
            let others: Vec<usize> = homes.iter().copied().filter(|home| *home != view.me).collect();
            own += usize::from(is_home(&view, &key));
            for node in 0..view.nodes.len() {
                let copy = HintedCopy::new(view.nodes[node].tag, key.clone(), None);
                let expected = match node {
                    _ if !homes.contains(&node) => others.clone(),
                    0 => vec![],
                    _ => vec![node],
                };
                assert_eq!(targets(&view, &copy), expected, "key {at} for node {node} of {homes:?}");
            }
            for stray in [ALL_HOMES, NodeTag(77)] {
                assert_eq!(targets(&view, &HintedCopy::new(stray, key.clone(), None)), others);
            }
        }
        assert!((1..50).contains(&own));
    }

    #[tokio::test]
    async fn unsent_copies_are_kept_and_only_a_failure_of_the_hinted_node_stops_delivery() {
        let view = View::five();
        let key = (0..50u8).map(|at| StorageKey::new(0, &[at]).unwrap()).find(|key| !is_home(&view, key)).unwrap();
        let record = crate::domain::object::record::Record::default().encode();
        let home = homes(&view, &key)[0];
        let single = send(&view, &[HintedCopy::new(view.nodes[home].tag, key.clone(), Some(record.clone()))]).await;
        assert_eq!((single.taken, single.failed, single.broke_off), (vec![false], true, true));
        let all = [HintedCopy::new(ALL_HOMES, key.clone(), Some(record)), HintedCopy::new(ALL_HOMES, key, None)];
        let all = send(&view, &all).await;
        assert_eq!((all.taken, all.failed, all.broke_off), (vec![false, true], true, false));
    }
}
