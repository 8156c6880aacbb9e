//! The requests that the benchmark sends, and the closed loop that fills the nodes and finds their maximum rate.

use crate::batch::{self, Plan, Task, Waits};
use crate::crew::{Run, perform};
use std::net::SocketAddr;
use std::time::Duration;

pub const VALUE_BYTES: usize = 100;
/// Each request is one of these commands. The script is a rate limiter.
const COMMANDS: &str = "GET key:{key} | GET key:{key} | SET key:{key} {value} | HSET hash:{key} field:{digit} {value} | \
    EVAL return(redis.call('INCR',KEYS[1])==1)and(redis.call('EXPIRE',KEYS[1],600))or(0) 1 limit:{key}";
/// Connections of the closed loop.
pub const CLIENTS: u64 = 50;

/// The size of a run.
pub struct Extent {
    pub keys: u64,
    /// Requests per second, or `None` for a third of the maximum rate.
    pub rate: Option<u64>,
    /// The factor for the duration of each phase.
    pub scale: f64,
    /// The scenarios that follow the quiet phase.
    pub scenarios: Vec<String>,
}

pub fn plan(task: Task, pipeline: u64, extent: &Extent) -> Plan {
    Plan {
        task,
        pipeline,
        waits: Waits::None,
        replicas: 0,
        keys: extent.keys,
        value_bytes: VALUE_BYTES,
        values: None,
        seed: 1,
        command: (task == Task::Mixed).then(|| batch::Command::read(COMMANDS)),
    }
}

/// Sends requests in a closed loop, and returns the rate per second.
pub fn closed(addresses: &[SocketAddr], task: Task, requests: u64, extent: &Extent) -> Result<f64, String> {
    let plan = plan(task, if task == Task::Fill { 16 } else { 1 }, extent);
    let (addresses, time_max) = (addresses.to_vec(), Duration::from_secs(60));
    let done = perform(&Run { plan, requests, clients: CLIENTS, threads: 1, addresses, lots: Vec::new(), time_max })?;
    match done.all.tally.first_error {
        Some(error) => {
            Err(format!("{} of {requests} requests failed in the closed loop: {error}", done.all.tally.errors))
        }
        None => Ok(requests as f64 / done.elapsed.as_secs_f64()),
    }
}
