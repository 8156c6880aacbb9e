//! Deterministic simulation: runs whole nodes on one thread inside turmoil, with the clock, randomness and faults
//! derived from a seed.
//!
//! # Contract
//! - A simulated host calls [`enter`] first, in every incarnation. From then on, its clock and random numbers come from
//!   its [`Host`].
//! - Blocking work runs as a task on the host, a few simulated milliseconds later.
//! - All state belongs to the thread that runs the simulation, so simulations on different threads are independent.

use crate::domain::causality::{Context, Dot};
use crate::domain::fault_injection::{Mutation, is_broken, mutate};
use crate::util::simulated::HAS_REAL_FRAMES;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::{Handle, Id};

/// The maximum duration of blocking work, in simulated milliseconds.
pub(super) const BLOCKED_MS_MAX: u64 = 3;

/// The maximum delay of a duplicated frame, in simulated milliseconds.
const DUPLICATE_DELAY_MS_MAX: u64 = 3_000;

/// The free space on a disk that is not full.
const FREE_BYTES: u64 = 16 << 30;

/// The free space on a full disk. It is below the default of `free-space-min-bytes`, but leaves room for deletes.
const FULL_FREE_BYTES: u64 = 200 << 20;

/// The state of a simulated machine that survives a restart of its node.
pub struct Host {
    skew_ms: AtomicI64,
    boots: AtomicU64,
    boot_clock_per_mille: AtomicU64,
    suspended_ms: AtomicU64,
    is_disk_full: AtomicBool,
    fsync_ms: AtomicU64,
    random: Mutex<StdRng>,
}

impl Host {
    /// Creates a machine without clock skew, and seeds its random number generator.
    pub fn new(seed: u64) -> Arc<Host> {
        Arc::new(Host {
            skew_ms: AtomicI64::new(0),
            boots: AtomicU64::new(1),
            boot_clock_per_mille: AtomicU64::new(1000),
            suspended_ms: AtomicU64::new(0),
            is_disk_full: AtomicBool::new(false),
            fsync_ms: AtomicU64::new(0),
            random: Mutex::new(StdRng::seed_from_u64(seed)),
        })
    }

    /// Makes the machine's next node find that it has rebooted.
    pub fn reboot(&self) {
        self.boots.fetch_add(1, Ordering::Relaxed);
    }

    /// Sets how many milliseconds the boot clock advances in a second. Call it before the node uses that clock.
    pub fn set_boot_clock_rate(&self, per_mille: u64) {
        self.boot_clock_per_mille.store(per_mille, Ordering::Relaxed);
    }

    /// Advances the boot clock by the time for which the machine was suspended.
    pub fn count_suspension(&self, ms: u64) {
        self.suspended_ms.fetch_add(ms, Ordering::Relaxed);
    }

    /// Fills the machine's disk, or frees that space again.
    pub fn set_disk_full(&self, is_full: bool) {
        self.is_disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Sets the longest time that an fsync takes, in milliseconds. A power failure meanwhile may take its writes.
    pub fn set_fsync_ms(&self, fsync_ms: u64) {
        self.fsync_ms.store(fsync_ms, Ordering::Relaxed);
    }

    /// Sets how far its wall clock is ahead of the simulation's, in milliseconds.
    pub fn set_skew_ms(&self, skew_ms: i64) {
        self.skew_ms.store(skew_ms, Ordering::Relaxed);
    }
}

thread_local! {
    /// The runtime of each host's present incarnation.
    static HOSTS: RefCell<Vec<(Id, Arc<Host>)>> = const { RefCell::new(Vec::new()) };
    /// The wall clock of a thread in [lockstep](super::lockstep), which cannot ask Turmoil.
    static ADOPTED_WALL_MS: Cell<Option<u64>> = const { Cell::new(None) };
    /// The simulation's wall clock while a host runs on a runtime of its own, whose time Turmoil does not know.
    pub static OWN_RUNTIME_MS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// The state of the simulation's thread that a thread in [lockstep](super::lockstep) needs.
pub(super) struct Surroundings {
    host: Option<Arc<Host>>,
    wall_ms: u64,
    mutation: Option<Mutation>,
    has_real_frames: bool,
}

impl Surroundings {
    pub(super) fn current() -> Surroundings {
        let mutation = Mutation::ALL.into_iter().find(|mutation| is_broken(*mutation));
        Surroundings { host: current(), wall_ms: wall_ms(), mutation, has_real_frames: HAS_REAL_FRAMES.get() }
    }

    pub(super) fn adopt(self) {
        self.host.iter().for_each(enter);
        ADOPTED_WALL_MS.set(Some(self.wall_ms));
        mutate(self.mutation);
        HAS_REAL_FRAMES.set(self.has_real_frames);
    }
}

/// Associates the current runtime with `host`.
pub fn enter(host: &Arc<Host>) {
    let id = Handle::current().id();
    HOSTS.with_borrow_mut(|hosts| {
        hosts.retain(|(_, known)| !Arc::ptr_eq(known, host));
        hosts.push((id, host.clone()));
    });
}

/// Resets this thread's hosts, recorded writes and injected faults.
pub fn leave() {
    HOSTS.with_borrow_mut(Vec::clear);
    MINTED.with_borrow_mut(Vec::clear);
    mutate(None);
    DUPLICATE_ONE_IN.set(0);
    HAS_REAL_FRAMES.set(false);
}

/// A write as seen by the replica that assigned its dot. Checkers compare the final state with these records.
#[derive(Clone, Debug)]
pub struct Minted {
    pub key: Vec<u8>,
    /// The dot that identifies the write.
    pub dot: Dot,
    /// The written value, or `None` for a delete.
    pub value: Option<Vec<u8>>,
    /// Whether the write can expire.
    pub expires: bool,
    /// The siblings that the write replaced on that replica.
    pub replaced: Vec<Dot>,
    /// The context that the client supplied.
    pub given: Option<Context>,
}

thread_local! {
    static MINTED: RefCell<Vec<Minted>> = const { RefCell::new(Vec::new()) };
    static DUPLICATE_ONE_IN: Cell<u64> = const { Cell::new(0) };
}

/// Duplicates each frame with a probability of one in `frames`. Zero disables duplication.
pub fn double_one_in(frames: u64) {
    DUPLICATE_ONE_IN.set(frames);
}

/// Decides whether to duplicate a frame, and if so returns the delay of the duplicate.
pub fn sent_again_after() -> Option<Duration> {
    let frames = DUPLICATE_ONE_IN.get();
    (frames > 0 && u64::from_le_bytes(random_bytes()).is_multiple_of(frames)).then(|| some_time(DUPLICATE_DELAY_MS_MAX))
}

/// The time that the current host's next fsync takes, unless it takes none.
pub fn fsync_time() -> Option<Duration> {
    current().map(|host| host.fsync_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0).map(some_time)
}

/// Records that a replica has assigned a dot to a write.
pub fn minted(event: Minted) {
    MINTED.with_borrow_mut(|all| all.push(event));
}

/// All writes of this thread's simulation, in the order in which their dots were assigned.
pub fn all_minted() -> Vec<Minted> {
    MINTED.with_borrow(Clone::clone)
}

fn current() -> Option<Arc<Host>> {
    let id = Handle::try_current().ok()?.id();
    HOSTS.with_borrow(|hosts| hosts.iter().find(|(known, _)| *known == id).map(|(_, host)| host.clone()))
}

/// The host's wall clock in Unix milliseconds. Outside a host, this is the simulation's clock.
pub fn wall_ms() -> u64 {
    if let Some(adopted) = ADOPTED_WALL_MS.get() {
        return adopted;
    }
    #[cfg(feature = "turmoil")]
    let now = turmoil::since_epoch().unwrap_or_default().as_millis() as u64;
    #[cfg(not(feature = "turmoil"))]
    let now = 0_u64;
    let skew_ms = current().map_or(0, |host| host.skew_ms.load(Ordering::Relaxed));
    OWN_RUNTIME_MS.get().unwrap_or(now).saturating_add_signed(skew_ms)
}

/// The host's boot clock, given the time that has passed on its timers.
pub fn boot_time(elapsed: Duration) -> Duration {
    let Some(host) = current() else { return elapsed };
    let suspended = Duration::from_millis(host.suspended_ms.load(Ordering::Relaxed));
    (elapsed + suspended) * host.boot_clock_per_mille.load(Ordering::Relaxed) as u32 / 1000
}

/// The free space on the host's disk.
pub fn free_bytes() -> u64 {
    if current().is_some_and(|host| host.is_disk_full.load(Ordering::Relaxed)) { FULL_FREE_BYTES } else { FREE_BYTES }
}

/// How many times the host has booted.
pub fn boots() -> u64 {
    current().map_or(0, |host| host.boots.load(Ordering::Relaxed))
}

/// Draws bytes from the host's random number generator.
pub fn random_bytes<const COUNT: usize>() -> [u8; COUNT] {
    let mut bytes = [0; COUNT];
    match current() {
        Some(host) => host.random.lock().fill_bytes(&mut bytes),
        None => rand::rng().fill_bytes(&mut bytes),
    }
    bytes
}

/// Draws a random duration of at most `ms_max` milliseconds.
pub fn some_time(ms_max: u64) -> Duration {
    let drawn = |host: Arc<Host>| host.random.lock().random_range(0..=ms_max);
    Duration::from_millis(current().map_or(0, drawn))
}
