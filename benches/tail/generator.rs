//! An open-loop load generator: it sends each request at its scheduled time, whether or not earlier requests have been
//! answered.
//!
//! This avoids coordinated omission. If a server stalls for a second, the generator keeps sending, and the waiting time
//! of those requests is measured too.
//!
//! # Contract
//! - Latency is measured from a request's scheduled time. It includes the generator's own lag, which is also reported
//!   separately.
//! - The generator uses one thread, so that it shares a few cores evenly with the servers. It uses [`CONNECTIONS`]
//!   connections round-robin, spread over all nodes.
//! - When a connection breaks, its in-flight requests fail. Its later requests go to the next node that accepts a
//!   connection, until [`Control::call_home`] is called.
//! - At most [`UNANSWERED_MAX`] requests are in flight. A request that is due beyond that limit fails.

use crate::batch::{Batches, Plan};
use crate::replies::Tally;
use crate::statistics::sample::{Outcome, Sample, microseconds};
use crate::statistics::schedule::Schedule;
use crate::wire::{Interest, Scratch, Wire, scratch};
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The total number of connections to all nodes. With this many, a request rarely queues behind another on its connection.
pub const CONNECTIONS: usize = 200;
/// The limit on requests in flight, which is about one second of load on a fast machine.
const UNANSWERED_MAX: usize = 100_000;
/// Space for this many seconds of samples is reserved at the start. Unused pages cost no memory.
const RUN_SECONDS: u64 = 300;
/// How long the generator waits for outstanding replies after its last request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest sleep, which determines how soon the generator notices a signal from [`Control`].
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The signals from [`Control`] to the running generator.
#[derive(Debug, Default)]
struct Signals {
    stop: AtomicBool,
    /// The number of calls of [`Control::call_home`].
    calls: AtomicU64,
}

/// A handle to a running generator.
pub struct Control {
    signals: Arc<Signals>,
    /// The origin of all times in the samples.
    pub begun: Instant,
    thread: JoinHandle<Result<Load, String>>,
}

/// The results of a load.
pub struct Load {
    /// Every request, in the order in which they ended.
    pub samples: Vec<Sample>,
    /// The counts of replies.
    pub tally: Tally,
}

impl Control {
    /// Starts sending. The plan's pipeline depth is ignored, because each write contains all requests that are due.
    pub fn start(addresses: &[SocketAddr], plan: &Plan, per_second: u64) -> Result<Control, String> {
        let signals = Arc::<Signals>::default();
        let begun = Instant::now();
        let mut generator = Generator::new(addresses, plan, per_second, begun, signals.clone())?;
        let thread = std::thread::spawn(move || {
            generator.run()?;
            Ok(generator.load)
        });
        Ok(Control { signals, begun, thread })
    }

    /// Makes each connection that has failed over return to its original node as soon as it is idle.
    pub fn call_home(&self) {
        self.signals.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// Stops sending, waits for the outstanding replies, and returns the results.
    pub fn stop(self) -> Result<Load, String> {
        self.signals.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| "the load generator panicked".to_owned())?
    }
}

/// A request that waits for its answer.
struct Pending {
    node: u8,
    due: Duration,
    sent_late_us: u32,
}

/// One connection, and the node it belongs to.
struct Line {
    home: usize,
    at: usize,
    wire: Option<Wire>,
    interest: Interest,
    pending: VecDeque<Pending>,
    /// The last call of [`Control::call_home`] that this connection has acted on.
    calls: u64,
    /// Whether the connection has unsent requests.
    touched: bool,
}

struct Generator {
    addresses: Vec<SocketAddr>,
    plan: Plan,
    batches: Batches,
    schedule: Schedule,
    begun: Instant,
    signals: Arc<Signals>,
    poll: OwnedFd,
    lines: Vec<Line>,
    /// The number of requests sent so far.
    sent: u64,
    unanswered: usize,
    load: Load,
}

impl Generator {
    fn new(
        addresses: &[SocketAddr],
        plan: &Plan,
        per_second: u64,
        begun: Instant,
        signals: Arc<Signals>,
    ) -> Result<Generator, String> {
        let line = |number: usize| {
            let home = number % addresses.len();
            Line {
                home,
                at: home,
                wire: None,
                interest: Interest::Read,
                pending: VecDeque::new(),
                calls: 0,
                touched: false,
            }
        };
        // Growing the vector during the run would stall the generator.
        let room = usize::try_from(per_second * RUN_SECONDS).map_err(|error| error.to_string())?;
        let mut generator = Generator {
            addresses: addresses.to_vec(),
            plan: plan.clone(),
            batches: Batches::new(plan, 1),
            schedule: Schedule::new(per_second),
            begun,
            signals,
            poll: epoll::create(CreateFlags::CLOEXEC).map_err(poll_failed)?,
            lines: (0..CONNECTIONS).map(line).collect(),
            sent: 0,
            unanswered: 0,
            load: Load { samples: Vec::with_capacity(room), tally: Tally::default() },
        };
        for number in 0..CONNECTIONS {
            generator.connect(number, number % addresses.len())?;
        }
        Ok(generator)
    }

    fn run(&mut self) -> Result<(), String> {
        let mut events: Vec<Event> = Vec::with_capacity(CONNECTIONS);
        let mut room = scratch();
        let mut last = None;
        loop {
            if last.is_none() && self.signals.stop.load(Ordering::Relaxed) {
                last = Some(Instant::now() + DRAIN_TIMEOUT);
            }
            let asleep = match last {
                None => self.send_due()?,
                Some(_) if self.unanswered == 0 => return Ok(()),
                Some(deadline) if Instant::now() >= deadline => {
                    (0..CONNECTIONS).for_each(|number| self.fail(number));
                    return Ok(());
                }
                Some(_) => POLL_INTERVAL,
            };
            let timeout = Timespec::try_from(asleep.min(POLL_INTERVAL)).map_err(|error| error.to_string())?;
            events.clear();
            epoll::wait(&self.poll, rustix::buffer::spare_capacity(&mut events), Some(&timeout))
                .map_err(poll_failed)?;
            for event in &events {
                self.receive(event.data.u64() as usize, &mut room)?;
            }
        }
    }

    /// Sends the requests that are due, and returns the time until the next one.
    fn send_due(&mut self) -> Result<Duration, String> {
        let due = self.schedule.due_by(self.begun.elapsed());
        while self.sent < due {
            self.ask(self.sent as usize % CONNECTIONS, self.schedule.due(self.sent))?;
            self.sent += 1;
        }
        for number in 0..CONNECTIONS {
            if std::mem::take(&mut self.lines[number].touched) {
                self.flush(number)?;
            }
        }
        Ok(self.schedule.due(self.sent).saturating_sub(self.begun.elapsed()))
    }

    /// Queues a request on a connection, and opens the connection if necessary.
    fn ask(&mut self, number: usize, due: Duration) -> Result<(), String> {
        let calls = self.signals.calls.load(Ordering::Relaxed);
        let line = &mut self.lines[number];
        if line.calls != calls && line.pending.is_empty() {
            line.calls = calls;
            if line.at != line.home {
                (line.wire, line.at) = (None, line.home);
            }
        }
        if line.wire.is_none() {
            self.connect_somewhere(number)?;
        }
        let late_us = microseconds(self.begun.elapsed().saturating_sub(due));
        let line = &mut self.lines[number];
        match &mut line.wire {
            Some(wire) if self.unanswered < UNANSWERED_MAX => {
                self.batches.fill(&self.plan, None, 0, 1, wire.out());
                line.pending.push_back(Pending { node: line.at as u8, due, sent_late_us: late_us });
                line.touched = true;
                self.unanswered += 1;
            }
            _ => self.load.samples.push(Sample {
                node: line.at as u8,
                due_us: microseconds(due),
                sent_late_us: late_us,
                latency_us: late_us,
                outcome: Outcome::Failed,
            }),
        }
        Ok(())
    }

    /// Tries the connection's current node and then the others. If all refuse, the connection stays closed.
    fn connect_somewhere(&mut self, number: usize) -> Result<(), String> {
        let nodes = self.addresses.len();
        let first = self.lines[number].at;
        for node in (0..nodes).map(|step| (first + step) % nodes) {
            if self.connect(number, node).is_ok() {
                return Ok(());
            }
        }
        Ok(())
    }

    fn connect(&mut self, number: usize, node: usize) -> Result<(), String> {
        let wire = Wire::open(self.addresses[node], self.plan.replicas)?;
        epoll::add(&self.poll, &wire, EventData::new_u64(number as u64), EventFlags::IN).map_err(poll_failed)?;
        let line = &mut self.lines[number];
        (line.wire, line.at, line.interest) = (Some(wire), node, Interest::Read);
        Ok(())
    }

    fn flush(&mut self, number: usize) -> Result<(), String> {
        let line = &mut self.lines[number];
        let Some(wire) = &mut line.wire else { return Ok(()) };
        match wire.flush() {
            Ok(interest) if interest == line.interest => Ok(()),
            Ok(interest) => {
                line.interest = interest;
                let flags =
                    if interest == Interest::ReadAndWrite { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN };
                epoll::modify(&self.poll, &*wire, EventData::new_u64(number as u64), flags).map_err(poll_failed)
            }
            Err(_) => {
                self.fail(number);
                Ok(())
            }
        }
    }

    fn receive(&mut self, number: usize, room: &mut Scratch) -> Result<(), String> {
        let errors = self.load.tally.errors;
        let line = &mut self.lines[number];
        let Some(wire) = &mut line.wire else { return Ok(()) };
        let Ok(came) = wire.receive(&mut self.load.tally, room) else {
            self.fail(number);
            return Ok(());
        };
        let now = self.begun.elapsed();
        // It does not matter which replies of this read were errors, because errors are only counted.
        let mut errors = self.load.tally.errors - errors;
        for _ in 0..came {
            let pending = line.pending.pop_front().ok_or("more replies than requests")?;
            let outcome = if errors > 0 { Outcome::Failed } else { Outcome::Answered };
            errors = errors.saturating_sub(1);
            self.load.samples.push(pending.ended(now, outcome));
            self.unanswered -= 1;
        }
        self.flush(number)
    }

    /// Closes a connection and fails its outstanding requests. Its next request tries another node.
    fn fail(&mut self, number: usize) {
        let now = self.begun.elapsed();
        let line = &mut self.lines[number];
        line.wire = None;
        line.touched = false;
        line.at = (line.at + 1) % self.addresses.len();
        self.unanswered -= line.pending.len();
        self.load.samples.extend(line.pending.drain(..).map(|pending| pending.ended(now, Outcome::Failed)));
    }
}

impl Pending {
    fn ended(self, now: Duration, outcome: Outcome) -> Sample {
        let latency_us = microseconds(now.saturating_sub(self.due));
        Sample { node: self.node, due_us: microseconds(self.due), sent_late_us: self.sent_late_us, latency_us, outcome }
    }
}

fn poll_failed(error: rustix::io::Errno) -> String {
    format!("waiting for replies failed: {error}")
}
