//! Runs the rounds of eviction, which choose keys and delete them through the coordinator as a client would.

use crate::config::Config;
use crate::config::value::EvictionPolicy;
use crate::coordinator::Coordinator;
use crate::coordinator::caller::CallerState;
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::watch_version::WatchVersion;
use crate::dynamo::eviction::accesses::Measure;
use crate::dynamo::eviction::{Rank, Rounds, Usage, live_limit, write_rate};
use crate::dynamo::message::operation::{Basis, Edit, Operation, OperationKind, Outcome, Put, Work};
use crate::replica::eviction::{Candidate, usage_of};
use crate::runtime::env::{random_u64, spawn_blocking, yield_to_ready};
use crate::runtime::ticks;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

/// How often the disk usage is checked while eviction is enabled, and how often the settings are checked otherwise.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// The number of records that a sample reads at each place, and the number of places.
const SAMPLE_RECORDS: usize = 64;
const SAMPLE_PLACES: usize = 64;

/// The records that are read at a time, and the keys that are deleted in one batch.
const PAGE_RECORDS: usize = 8192;
const BATCH_KEYS: usize = 256;

/// Called for each evicted key.
pub type OnEvicted<'a> = &'a (dyn Fn(&StorageKey) + Sync);

/// One round of eviction.
struct Round<'a> {
    coordinator: &'a Arc<Coordinator>,
    settings: &'a (dyn Fn() -> Arc<Config> + Sync),
    policy: EvictionPolicy,
    on_evicted: OnEvicted<'a>,
    caller: CallerState,
    /// The number and the size of the keys that stay.
    kept: (u64, u64),
}

impl Coordinator {
    /// Runs forever, and evicts keys whenever the settings require it.
    pub async fn evict(self: &Arc<Self>, settings: &(dyn Fn() -> Arc<Config> + Sync), on_evicted: OnEvicted<'_>) {
        let (mut rounds, mut applied, store) = (Rounds::default(), None, self.replica.store());
        loop {
            self.eviction.write_rate.store(0, Relaxed);
            let config = settings();
            let wanted = Some((config.maxmemory_policy, config.maxdisk))
                .filter(|(policy, limit)| *policy != EvictionPolicy::NoEviction && *limit > 0);
            self.eviction.is_enabled.store(wanted.is_some(), Relaxed);
            if std::mem::replace(&mut applied, wanted) != wanted {
                rounds = Rounds::default();
                self.eviction.is_over_limit.store(false, Relaxed);
                wanted.iter().for_each(|(policy, maxdisk)| {
                    tracing::info!(policy = policy.word(), maxdisk, "keys will be evicted to limit the data on disk");
                });
            }
            if wanted.is_some() && !self.stability.status().is_stalled {
                rounds.set_pinned(0);
                self.eviction.is_over_limit.store(false, Relaxed);
            }
            let start_bytes = wanted.map_or(0, |_| store.disk_bytes());
            let Some((policy, limit)) = wanted.filter(|(_, limit)| rounds.is_due(start_bytes, *limit)) else {
                if wanted.is_some() {
                    sleep(CHECK_INTERVAL).await
                } else {
                    ticks::pause(IDLE_INTERVAL).await
                }
                continue;
            };
            let threshold = rounds.threshold(limit);
            let slow_writers = async {
                loop {
                    let rate = write_rate(store.disk_bytes(), start_bytes, threshold, limit);
                    self.eviction.write_rate.store(rate.unwrap_or(0), Relaxed);
                    sleep(CHECK_INTERVAL).await;
                }
            };
            let round =
                Round { coordinator: self, settings, policy, on_evicted, caller: CallerState::default(), kept: (0, 0) };
            tokio::select! {
                biased;
                () = round.run(&mut rounds, start_bytes, limit) => {}
                () = slow_writers => {}
            }
        }
    }
}

impl Round<'_> {
    async fn run(mut self, rounds: &mut Rounds, start_bytes: u64, limit: u64) {
        let (coordinator, replica) = (self.coordinator, &self.coordinator.replica);
        // The cutoff needs the number of keys. Waiting within the round keeps the writers slowed down meanwhile.
        if !replica.counted().await {
            return;
        }
        self.caller.set_background();
        let flushed_before = replica.store().stats().background.flushed_bytes;
        let is_stalled = coordinator.stability.status().is_stalled;
        let live_limit = live_limit(limit, if is_stalled { replica.gc_candidates.tombstone_bytes() } else { 0 });
        let cutoff = rounds.cutoff(&self.sample().await, self.policy, (replica.live_keys(), start_bytes), live_limit);
        // Nodes that evict at the same time start at different places, so that they share the work.
        let (start, mut evicted) = (Bytes::copy_from_slice(&random_u64().to_be_bytes()), 0);
        for (from, to) in [(start.clone(), None), (Bytes::new(), Some(start))] {
            let (mut candidates, mut next) = (Vec::new(), Some(from));
            while (next.is_some() || !candidates.is_empty()) && (self.settings)().maxmemory_policy == self.policy {
                // Another thread reads the next page while the keys of the current page are deleted.
                let read_ahead = async {
                    match next {
                        Some(from) => page(coordinator, from, to.clone(), PAGE_RECORDS).await,
                        None => Default::default(),
                    }
                };
                let count;
                ((candidates, next), count) = tokio::join!(biased; read_ahead, self.evict(candidates, cutoff));
                evicted += count;
            }
        }
        replica.compact().await;
        let disk_bytes = replica.store().disk_bytes();
        // What was written during the round has not been considered yet.
        let fresh_bytes = replica.store().stats().background.flushed_bytes.saturating_sub(flushed_before);
        let left_bytes = disk_bytes.saturating_sub(fresh_bytes);
        rounds.end(evicted > 0, self.kept, left_bytes);
        if is_stalled {
            coordinator.eviction.is_over_limit.store(left_bytes > limit, Relaxed);
            // The fresh bytes include this round's tombstones, which stay too.
            rounds.set_pinned((replica.gc_candidates.tombstone_bytes() + self.kept.1).clamp(left_bytes, disk_bytes));
        }
        if evicted == 0 && disk_bytes > limit && self.kept.1 > limit {
            tracing::warn!(
                disk_bytes,
                maxdisk = limit,
                "the data exceeds maxdisk, but no key could be evicted; check maxmemory-policy, and whether nodes are down"
            );
        }
    }

    async fn sample(&self) -> Vec<Usage> {
        let mut sample = Vec::new();
        for slot in (0..SAMPLE_PLACES).filter_map(|_| self.coordinator.replica.random_slot()) {
            // The keys of one hash tag fill a single slot, and a slot of a small store may hold only one key.
            let within = slot.0 | random_u64() >> (64 - Token::SLOT_SHIFT);
            for token in [within, slot.0] {
                let (found, _) =
                    page(self.coordinator, Bytes::copy_from_slice(&token.to_be_bytes()), None, SAMPLE_RECORDS).await;
                if !found.is_empty() {
                    sample.extend(found);
                    break;
                }
            }
        }
        self.add_scores(sample.iter_mut().collect()).await;
        sample.into_iter().map(|(_, usage)| usage).collect()
    }

    /// Fills in the access scores of some candidates, if the policy uses them.
    async fn add_scores(&self, candidates: Vec<&mut (Candidate, Usage)>) {
        let Some(measure) = Measure::of(self.policy) else { return };
        let keys: Vec<&StorageKey> = candidates.iter().map(|(candidate, _)| &candidate.key).collect();
        let scores = self.coordinator.eviction.access_scores(&keys, measure).await;
        candidates.into_iter().zip(scores).for_each(|((_, usage), score)| usage.score = score);
    }

    /// Evicts the candidates up to the cutoff, and returns how many are gone.
    async fn evict(&mut self, mut candidates: Vec<(Candidate, Usage)>, cutoff: Option<Rank>) -> u64 {
        let (coordinator, policy) = (self.coordinator, self.policy);
        let is_chosen = |usage: &Usage| usage.rank(policy).is_some_and(|rank| Some(rank) <= cutoff);
        // A score can only raise a key's rank, so keys that are already above the cutoff need no score.
        let at_risk = candidates.iter_mut().filter(|(_, usage)| is_chosen(usage)).collect();
        self.add_scores(at_risk).await;
        let (mut deletes, mut reads) = (Vec::new(), Vec::new());
        for (Candidate { key, context, .. }, usage) in candidates {
            match context {
                _ if !is_chosen(&usage) => self.kept = (self.kept.0 + 1, self.kept.1 + usage.bytes),
                // A context does not cover the expiry time, so a delete by context would also remove a key whose expiry
                // has just been cleared.
                Some(context) if !policy.is_volatile() => {
                    let delete = Put { value: None, expiry: None, basis: Basis::given(context), id: None };
                    deletes.push(Operation::new(key, OperationKind::Put(delete)));
                }
                _ => reads.push((Operation::new(key, OperationKind::GetMetadata), usage.bytes)),
            }
        }
        // The metadata of a large collection is large too.
        for batch in reads.chunk_by(|a, b| a.1.max(b.1) < 64 << 10).flat_map(|similar| similar.chunks(BATCH_KEYS)) {
            let outcomes = coordinator.run(batch.iter().map(|(read, _)| read.clone()).collect(), &self.caller).await;
            for ((Operation { key, .. }, _), outcome) in batch.iter().zip(outcomes) {
                if let (Outcome::GotMetadata(head), now_ms) = (outcome, coordinator.now_ms())
                    && usage_of(key, &head, 0, now_ms).is_some_and(|usage| is_chosen(&usage))
                {
                    let seen = Some(WatchVersion::of_live(key, &head, now_ms));
                    let edit = Edit { work: Work::deletion(), seen, is_atomic: false };
                    deletes.push(Operation::new(key.clone(), OperationKind::Edit(Box::new(edit))));
                }
            }
        }
        let mut evicted = 0;
        for batch in deletes.chunks(BATCH_KEYS) {
            for (Operation { key, .. }, outcome) in
                batch.iter().zip(coordinator.run(batch.to_vec(), &self.caller).await)
            {
                if outcome.has_changed() {
                    (self.on_evicted)(key);
                    evicted += 1;
                }
            }
            yield_to_ready().await;
        }
        coordinator.eviction.evicted.fetch_add(evicted, Relaxed);
        evicted
    }
}

/// Reads a page of candidates. Returns them with their usage, and the start of the next page.
async fn page(
    coordinator: &Coordinator,
    from: Bytes,
    to: Option<Bytes>,
    records: usize,
) -> (Vec<(Candidate, Usage)>, Option<Bytes>) {
    let replica = coordinator.replica.clone();
    let (candidates, next) = match spawn_blocking(move || replica.candidates(&from, to.as_deref(), records)).await {
        Ok(Ok(page)) => page,
        Ok(Err(error)) => {
            tracing::warn!(%error, "could not search for keys to evict; check this node's disk");
            Default::default()
        }
        Err(_) => Default::default(),
    };
    let mut known = Vec::with_capacity(candidates.len());
    for candidate in candidates {
        let usage = match candidate.usage {
            None => coordinator.replica.usage_of_large(&candidate.key).await,
            usage => usage,
        };
        known.extend(usage.map(|usage| (candidate, usage)));
    }
    (known, next)
}
