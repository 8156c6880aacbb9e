//! One connection in a closed loop: it sends a batch, reads all the replies, and then sends the next batch.

use crate::batch::{Batches, Plan};
use crate::replies::Tally;
use crate::wire::{Interest, Scratch, Wire};
use hdrhistogram::Histogram;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Instant;

/// The upper limit of the latency histogram, in nanoseconds.
const LATENCY_NS_MAX: u64 = 120_000_000_000;

/// The state that all connections of a thread share.
pub struct Shared {
    /// The workload to run.
    pub plan: Plan,
    /// Generates the requests.
    pub batches: Batches,
    /// The number of the next command.
    pub next: u64,
    /// The number after this thread's last command.
    pub end: u64,
    /// The counts of replies.
    pub tally: Tally,
    /// Latency of each command in nanoseconds: from the write of its batch until the batch's last reply.
    pub latencies: Histogram<u64>,
}

impl Shared {
    /// Creates the state for the commands numbered `first..end`.
    pub fn new(plan: &Plan, first: u64, end: u64) -> Result<Shared, String> {
        let latencies = Histogram::new_with_max(LATENCY_NS_MAX, 3).map_err(|error| error.to_string())?;
        let batches = Batches::new(plan, first + 1);
        Ok(Shared { plan: plan.clone(), batches, next: first, end, tally: Tally::default(), latencies })
    }
}

/// One connection.
pub struct Connection {
    wire: Wire,
    /// The keys that this connection requests, or `None` for all keys.
    lot: Option<Arc<[u64]>>,
    commands: u64,
    /// The number of replies that are still outstanding.
    missing: u64,
    sent: Instant,
}

impl Connection {
    /// Blocks until the connection is open.
    pub fn open(address: SocketAddr, plan: &Plan, lot: Option<Arc<[u64]>>) -> Result<Connection, String> {
        // The integer replies of a custom command cannot be distinguished from those of `WAIT`.
        let wire = Wire::open(address, if plan.command.is_some() { 0 } else { plan.replicas })?;
        Ok(Connection { wire, lot, commands: 0, missing: 0, sent: Instant::now() })
    }

    /// Sends the next batch.
    pub fn send(&mut self, shared: &mut Shared) -> Result<Interest, String> {
        self.commands = shared.plan.pipeline.min(shared.end - shared.next);
        if self.commands == 0 {
            return Ok(Interest::Done);
        }
        let lot = self.lot.as_deref();
        self.missing = shared.batches.fill(&shared.plan, lot, shared.next, self.commands, self.wire.out());
        shared.next += self.commands;
        self.sent = Instant::now();
        self.wire.flush()
    }

    /// Writes and reads without blocking, using `scratch` as the read buffer.
    pub fn advance(&mut self, shared: &mut Shared, scratch: &mut Scratch) -> Result<Interest, String> {
        let interest = self.wire.flush()?;
        let came = self.wire.receive(&mut shared.tally, scratch)?;
        if came == 0 {
            return Ok(interest);
        }
        self.missing = self.missing.checked_sub(came).ok_or("more replies than requests")?;
        if self.missing > 0 {
            return Ok(interest);
        }
        let latency_ns = u64::try_from(self.sent.elapsed().as_nanos()).unwrap_or(LATENCY_NS_MAX);
        shared.latencies.saturating_record_n(latency_ns, self.commands);
        self.send(shared)
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wire.as_fd()
    }
}
