//! Bounds the client batches that a node of a cluster runs at once, so that overload costs only time.
//!
//! Every running batch puts tasks and frames ahead of the requests and probes of other nodes. With thousands of them,
//! requests would time out and running nodes would look dead. A batch that waits here costs nothing, and its deadlines
//! have not started. The requests of other nodes never wait here.
//!
//! # Contract
//! - Batches are admitted in the order of their arrival.
//! - While batches wait, this node pings its peers one after another. The pings pass through the same queues as the
//!   work, so a batch that outlasts [`PINGS_PER_PERIOD`] of them is waiting for something else, such as a lock, a disk
//!   or its client. All permits therefore expire after that many pings, and their batches continue without one.
//! - The capacity grows while the pings are quick, and is halved when this node's tasks wait too long for a thread.
//! - Permits expire after [`PERIOD_MAX`] at the latest, so no batch can keep another one waiting for good.

use crate::dynamo::message::control::Control;
use crate::membership::Membership;
use crate::runtime::env::spawn;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// The most small batches for each serving thread on a local network. Each millisecond of the network's own round
/// trip adds as many again, because a batch uses no CPU time while its frames travel.
const BATCHES_MAX: usize = 128;

const BATCHES_MIN: usize = 8;

/// The capacity of a node that has not shown yet how fast it is.
const BATCHES_FIRST: usize = 32;

/// The longest that a ready task should wait for its thread. A request waits like this several times before its deadline.
const DELAY_MAX: Duration = Duration::from_millis(100);

/// A pipeline counts as one more batch for each this many requests.
const REQUESTS_PER_WEIGHT: usize = 32;

/// This is twice the round trips of a forwarded transaction with undeclared keys.
const PINGS_PER_PERIOD: usize = 8;

const PING_PAUSE: Duration = Duration::from_millis(1);

const PERIOD_MAX: Duration = Duration::from_secs(1);

/// The timeout of a ping. It is long, because an overdue call makes the link reconnect.
const PING_TIME_MAX: Duration = Duration::from_secs(30);

/// A node's permits for client batches.
pub struct ConcurrencyLimit {
    membership: Arc<Membership>,
    threads: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    capacity: usize,
    /// The weight of the permits of the current period.
    used: usize,
    period: u64,
    /// The weight of each waiting batch, and the channel for its permit's period. A connection has at most one entry.
    waiting: VecDeque<(usize, oneshot::Sender<u64>)>,
    /// Whether the task that ends the periods is running.
    is_pacing: bool,
    delayed: u64,
}

impl State {
    /// Afterwards, either no batch is waiting or the capacity is used up.
    fn admit_waiting(&mut self) {
        while self.used < self.capacity
            && let Some((weight, admit)) = self.waiting.pop_front()
        {
            if admit.send(self.period).is_ok() {
                self.used += weight;
            }
        }
    }
}

/// Counts a batch as running until it is dropped or expires.
pub struct Permit<'a> {
    state: &'a Mutex<State>,
    weight: usize,
    period: u64,
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if state.period == self.period {
            state.used -= self.weight;
            state.admit_waiting();
        }
    }
}

impl ConcurrencyLimit {
    /// Creates the limit of a node with this many serving threads.
    pub fn new(membership: Arc<Membership>, threads: usize) -> Arc<ConcurrencyLimit> {
        let state = Mutex::new(State { capacity: threads * BATCHES_FIRST, ..State::default() });
        Arc::new(ConcurrencyLimit { membership, threads, state })
    }

    /// Admits a batch of this many requests, unless it would have to wait.
    #[inline]
    pub fn try_admit(&self, requests: usize) -> Option<Permit<'_>> {
        let (weight, mut state) = (weight(requests), self.state.lock());
        (state.used < state.capacity).then(|| {
            state.used += weight;
            Permit { state: &self.state, weight, period: state.period }
        })
    }

    /// Waits until a batch of this many requests may run. A permit that is lost by cancelling this expires as usual.
    pub async fn admit<'a>(self: &'a Arc<Self>, requests: usize) -> Permit<'a> {
        let (weight, (admit, admitted)) = (weight(requests), oneshot::channel());
        {
            let mut state = self.state.lock();
            state.delayed += 1;
            state.waiting.push_back((weight, admit));
            state.admit_waiting();
            if !std::mem::replace(&mut state.is_pacing, true) {
                spawn(self.clone().pace());
            }
        }
        let period = admitted.await.expect("an entry leaves the queue only when it is admitted");
        Permit { state: &self.state, weight, period }
    }

    /// The number of batches that have had to wait.
    pub fn delayed(&self) -> u64 {
        self.state.lock().delayed
    }

    /// Ends one period after another, for as long as batches wait.
    async fn pace(self: Arc<Self>) {
        let mut turn = 0;
        loop {
            let _ = timeout(PERIOD_MAX, self.ping_peers(&mut turn)).await;
            let mut state = self.state.lock();
            if state.waiting.is_empty() {
                state.is_pacing = false;
                return;
            }
            (state.period, state.used) = (state.period + 1, 0);
            state.admit_waiting();
        }
    }

    /// Sends the pings of one period, and adjusts the capacity to the delays that they show.
    async fn ping_peers(&self, turn: &mut usize) {
        let view = self.membership.view();
        let links: Vec<_> = view.nodes.iter().filter(|node| node.responds()).flat_map(|node| &node.link).collect();
        let distance = links.iter().filter_map(|link| link.least_round_trip()).max().unwrap_or_default();
        let scale = self.threads * (1 + distance.as_millis() as usize);
        let resize = |change: fn(usize) -> usize| {
            let mut state = self.state.lock();
            state.capacity = change(state.capacity).clamp(scale * BATCHES_MIN, scale * BATCHES_MAX);
            state.admit_waiting();
        };
        // On long links, even the least capacity is above the first one.
        resize(|capacity| capacity);
        for _ in 0..PINGS_PER_PERIOD {
            let started = Instant::now();
            sleep(PING_PAUSE).await;
            // Only this node's own delay lowers the capacity, so that one slow peer cannot throttle the others.
            if started.elapsed() > DELAY_MAX {
                resize(|capacity| capacity / 2);
            }
            *turn += 1;
            let Some(link) = turn.checked_rem(links.len()).map(|at| links[at]) else { continue };
            // A peer that has just failed must not take up the whole period, because most batches do not need it.
            drop(timeout(link.round_trip() + DELAY_MAX, link.ask(Control::Ping.encode_probe(), PING_TIME_MAX)).await);
            if started.elapsed() < link.round_trip() + DELAY_MAX / 4 {
                resize(|capacity| capacity + capacity / 8);
            }
        }
    }
}

fn weight(requests: usize) -> usize {
    1 + requests / REQUESTS_PER_WEIGHT
}
