//! Threads that drive connections in closed loops until all commands are answered.

use crate::batch::Plan;
use crate::connection::{Connection, Shared};
use crate::wire::{Interest, scratch};
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use std::net::SocketAddr;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

/// The settings of one run.
pub struct Run {
    /// The workload to run.
    pub plan: Plan,
    /// The total number of commands.
    pub requests: u64,
    /// The number of connections.
    pub clients: u64,
    /// The number of threads that share the connections.
    pub threads: u64,
    /// The servers, which are assigned to connections round-robin.
    pub addresses: Vec<SocketAddr>,
    /// The keys to request from each address. If this is empty, any key can go to any address.
    pub lots: Vec<Arc<[u64]>>,
    /// The time limit of the run.
    pub time_max: Duration,
}

/// The result of a run.
pub struct Done {
    /// The time from the start of the threads until the last reply.
    pub elapsed: Duration,
    /// The combined results of all threads.
    pub all: Shared,
}

/// Divides the connections and commands among the threads, starts them together, and combines their results.
pub fn perform(run: &Run) -> Result<Done, String> {
    let mut crews = Vec::new();
    for thread in 0..run.threads {
        let mine = (0..run.clients).filter(|client| client % run.threads == thread);
        let open = |client: u64| {
            let at = client as usize % run.addresses.len();
            Connection::open(run.addresses[at], &run.plan, run.lots.get(at).cloned())
        };
        let connections = mine.map(open).collect::<Result<Vec<_>, _>>()?;
        let edge = |thread: u64| run.requests * thread / run.threads;
        crews.push((connections, Shared::new(&run.plan, edge(thread), edge(thread + 1))?));
    }
    let barrier = Barrier::new(crews.len() + 1);
    let (elapsed, done) = std::thread::scope(|scope| {
        let work = |(connections, shared)| {
            let barrier = &barrier;
            scope.spawn(move || {
                barrier.wait();
                drive(connections, shared, run.time_max)
            })
        };
        let threads: Vec<_> = crews.into_iter().map(work).collect();
        barrier.wait();
        let start = Instant::now();
        let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|_| Err("a thread of the load generator panicked".to_owned()))
        };
        let done: Result<Vec<Shared>, String> = threads.into_iter().map(join).collect();
        (start.elapsed(), done)
    });
    let mut all = Shared::new(&run.plan, 0, 0)?;
    for shared in done? {
        all.latencies.add(&shared.latencies).map_err(|error| error.to_string())?;
        all.tally.errors += shared.tally.errors;
        all.tally.misses += shared.tally.misses;
        all.tally.unreplicated += shared.tally.unreplicated;
        all.tally.first_error = all.tally.first_error.or(shared.tally.first_error);
    }
    Ok(Done { elapsed, all })
}

/// Runs a thread's connections until all commands are answered.
fn drive(mut connections: Vec<Connection>, mut shared: Shared, time_max: Duration) -> Result<Shared, String> {
    let failed = |error: rustix::io::Errno| format!("waiting for replies failed: {error}");
    let deadline = Instant::now() + time_max;
    let poll = epoll::create(CreateFlags::CLOEXEC).map_err(failed)?;
    let flags =
        |interest| if interest == Interest::ReadAndWrite { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN };
    let mut interests = Vec::with_capacity(connections.len());
    for (at, connection) in connections.iter_mut().enumerate() {
        let interest = connection.send(&mut shared)?;
        epoll::add(&poll, &*connection, EventData::new_u64(at as u64), flags(interest)).map_err(failed)?;
        interests.push(interest);
    }
    let mut busy = interests.iter().filter(|interest| **interest != Interest::Done).count();
    let mut events: Vec<Event> = Vec::with_capacity(connections.len());
    let mut buffer = scratch();
    let timeout = rustix::event::Timespec { tv_sec: 1, tv_nsec: 0 };
    while busy > 0 {
        events.clear();
        epoll::wait(&poll, rustix::buffer::spare_capacity(&mut events), Some(&timeout)).map_err(failed)?;
        for event in &events {
            let at = event.data.u64() as usize;
            let interest = connections[at].advance(&mut shared, &mut buffer)?;
            if interest != interests[at] {
                epoll::modify(&poll, &connections[at], EventData::new_u64(at as u64), flags(interest))
                    .map_err(failed)?;
                interests[at] = interest;
                busy -= usize::from(interest == Interest::Done);
            }
        }
        if Instant::now() > deadline {
            return Err(format!("not done after {} s: {} replies came", time_max.as_secs(), shared.tally.replies));
        }
    }
    Ok(shared)
}
