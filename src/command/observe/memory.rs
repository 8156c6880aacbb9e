//! `MEMORY`: the memory usage of keys and of the process.
//!
//! # Contract
//! - `USAGE` reads with quorum R and returns the size of one replica's copy: the stored key, and the object with all
//!   its siblings and causal context. For a large collection, the size is estimated from some of its members. Values
//!   are stored on disk, and only recently used ones are also in memory.
//! - `STATS` uses Redis's field names. The process size is the resident memory that the operating system reports. The
//!   same figure is reported for the allocator, because there is no separate accounting.

use super::process;
use crate::command::arguments::target::{Target, got};
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::run::collection::excerpt::{self, Excerpt};
use crate::command::step::{Outcomes, Step, Then};
use crate::command::{CommandContext, Server, done, failure};
use crate::domain::key::DATABASES;
use crate::domain::key::databases::Databases;
use crate::domain::object::encode::member_bytes;
use crate::dynamo::message::operation::Outcome;
use crate::resp::reply::Reply;
use crate::runtime::memory_budget::allowed::machine_bytes;
use bytes::Bytes;
use smallvec::smallvec;

/// The number of members that are sampled to estimate the size of a large collection.
const SAMPLES: usize = 256;

/// As in Redis, `MEMORY DOCTOR` gives no diagnosis below this memory usage.
const SMALL_BYTES: u64 = 5 << 20;

/// As in Redis, `MEMORY DOCTOR` warns if the average client's buffers exceed this size.
const LARGE_CLIENT_BYTES: u64 = 200 << 10;

/// The memory usage of this process, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The current resident memory.
    pub used: u64,
    pub peak: u64,
    /// The resident memory when the node began to serve clients.
    pub startup: u64,
    /// Read and reply buffers of the clients.
    pub clients: u64,
    pub machine: u64,
}

impl Memory {
    /// Measures the current memory usage.
    pub fn of(server: &Server) -> Memory {
        let resident = process::resident();
        let clients = server.clients.all().iter().map(|client| client.buffer_bytes() as u64).sum();
        Memory {
            used: resident.now,
            peak: resident.peak,
            startup: server.startup_bytes,
            clients,
            machine: machine_bytes(),
        }
    }

    /// The memory that holds no data: the startup size plus the client buffers.
    pub fn overhead(&self) -> u64 {
        self.startup.saturating_add(self.clients).min(self.used)
    }

    /// The memory that holds data: caches, tables and pending writes.
    pub fn dataset(&self) -> u64 {
        self.used - self.overhead()
    }

    /// The dataset as a percentage of the growth since startup.
    pub fn dataset_percent(&self) -> f64 {
        percent(self.dataset(), self.used.saturating_sub(self.startup)).min(100.0)
    }

    /// The current usage as a percentage of the peak.
    pub fn peak_percent(&self) -> f64 {
        percent(self.used, self.peak)
    }

    fn warnings(&self, clients: u64) -> Vec<&'static str> {
        let warnings = [
            (
                self.used.saturating_mul(3) / 2 < self.peak,
                "Peak memory: this node used much more memory in the past than it does now. This is usually \
                 harmless; the allocator may take a while to release the unused memory.",
            ),
            (
                self.machine > 0 && self.used > self.machine / 5 * 4,
                "Large process: this node uses more than four fifths of the machine's memory. Lower cache-bytes, or give \
                 it a larger machine.",
            ),
            (
                clients > 0 && self.clients / clients > LARGE_CLIENT_BYTES,
                "Big client buffers: client buffers use more than 200 KiB each on average. This happens when \
                 clients send or request very large values, or do not read their replies. See CLIENT LIST.",
            ),
        ];
        warnings.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text).collect()
    }
}

fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 * 100.0 / whole as f64 }
}

/// `MEMORY USAGE key [SAMPLES count]`
pub fn usage(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    match &arguments[3..] {
        [] => {}
        [option, count] if is(option, "SAMPLES") && integer(count)? >= 0 => {}
        _ => return Err(syntax_error()),
    }
    let target = Target::named(context, &arguments[2])?;
    let key_bytes = target.key().as_bytes().len();
    let read = excerpt::sample(&context.server.coordinator, target, SAMPLES);
    let then = move |mut outcomes: Outcomes, now_ms| {
        let bytes = bytes(outcomes.pop().ok_or_else(failure::out_of_step)?, now_ms)?;
        Ok(bytes.map_or(Reply::Null, |bytes| Reply::Integer((key_bytes + bytes) as i64)))
    };
    Ok(Step::Ask(smallvec![read], Then::try_answer(then)))
}

/// The size of the object that was read, or `None` if the key does not exist.
fn bytes(outcome: Outcome, now_ms: u64) -> Result<Option<usize>, Reply> {
    let Outcome::Edited(edited) = outcome else {
        return got(outcome).map(|object| object.shown(now_ms).map(|_| object.encoded_bytes()));
    };
    let sample = Excerpt::read(&edited)?;
    let bytes = sample.members().iter().map(|member| member_bytes(member.name.len() + member.value.len(), &[]));
    Ok((bytes.sum::<usize>() * sample.length()).checked_div(sample.members().len()))
}

/// `MEMORY STATS`: waits while keys are still being counted after an unclean stop.
pub fn stats(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let (server, mapping) = (context.server.clone(), context.session.scope.databases);
    if !server.coordinator.replica().is_backfilling() {
        return done(stats_of(&server, mapping));
    }
    Step::Wait(Box::pin(async move {
        match server.coordinator.replica().counted().await {
            true => stats_of(&server, mapping),
            false => {
                Reply::error("ERR could not count the keys: this node's disk is not responding; nothing was changed")
            }
        }
    }))
}

fn stats_of(server: &Server, mapping: Databases) -> Reply {
    let memory = Memory::of(server);
    let replica = server.coordinator.replica();
    let databases: Vec<(u8, u64)> =
        (0..DATABASES).map(|index| (index, replica.keyspace(mapping.stored(index)).0)).collect();
    let keys: u64 = databases.iter().map(|(_, keys)| keys).sum();
    let grown = memory.used.saturating_sub(memory.startup);
    let tables = ["overhead.hashtable.main", "overhead.hashtable.expires", "overhead.hashtable.slot-to-keys"];
    let no_tables = || Reply::fields(tables.map(|name| (name, Reply::Integer(0))));
    let facts = [
        ("peak.allocated", Reply::number(memory.peak)),
        ("total.allocated", Reply::number(memory.used)),
        ("startup.allocated", Reply::number(memory.startup)),
        ("replication.backlog", Reply::Integer(0)),
        ("clients.slaves", Reply::Integer(0)),
        ("clients.normal", Reply::number(memory.clients)),
        ("cluster.links", Reply::Integer(0)),
        ("aof.buffer", Reply::Integer(0)),
        ("lua.caches", Reply::Integer(0)),
        ("functions.caches", Reply::Integer(0)),
    ];
    let more = [
        ("overhead.total", Reply::number(memory.overhead())),
        ("keys.count", Reply::number(keys)),
        ("keys.bytes-per-key", Reply::number(grown.checked_div(keys).unwrap_or(0))),
        ("dataset.bytes", Reply::number(memory.dataset())),
        ("dataset.percentage", Reply::Double(memory.dataset_percent())),
        ("peak.percentage", Reply::Double(memory.peak_percent())),
        ("allocator.allocated", Reply::number(memory.used)),
        ("allocator.active", Reply::number(memory.used)),
        ("allocator.resident", Reply::number(memory.used)),
        ("allocator-fragmentation.ratio", Reply::Double(1.0)),
        ("allocator-fragmentation.bytes", Reply::Integer(0)),
        ("allocator-rss.ratio", Reply::Double(1.0)),
        ("allocator-rss.bytes", Reply::Integer(0)),
        ("rss-overhead.ratio", Reply::Double(1.0)),
        ("rss-overhead.bytes", Reply::Integer(0)),
        ("fragmentation", Reply::Double(1.0)),
        ("fragmentation.bytes", Reply::Integer(0)),
    ];
    let named = |(name, value): (&str, Reply)| (Reply::text(name), value);
    let databases = databases.into_iter().filter(|(_, keys)| *keys > 0);
    let databases = databases.map(|(index, _)| (Reply::text(format!("db.{index}")), no_tables()));
    Reply::Map(facts.into_iter().map(named).chain(databases).chain(more.into_iter().map(named)).collect())
}

/// `MEMORY DOCTOR`
pub fn doctor(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let memory = Memory::of(context.server);
    let warnings = memory.warnings(context.server.clients.count() as u64);
    done(Reply::Verbatim(match warnings.as_slice() {
        _ if memory.used < SMALL_BYTES => {
            "Hi Sam, this instance is empty or is using very little memory, my issues detector can't be used in these \
             conditions. Please, leave for your mission on Earth and fill it with some data. The new Sam and I will be \
             back to our programming as soon as I finished rebooting.\n"
                .to_owned()
        }
        [] => {
            "Hi Sam, I can't find any memory issue in your instance. I can only account for what occurs on this base.\n"
                .to_owned()
        }
        warnings => {
            let list: String = warnings.iter().map(|warning| format!(" * {warning}\n\n")).collect();
            format!(
                "Sam, I detected a few issues in this Dynamis node's memory:\n\n{list}I'm here to keep you safe, Sam. I want to help you.\n"
            )
        }
    }))
}

/// `MEMORY MALLOC-STATS`
pub fn malloc_stats(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Verbatim("Stats not supported for the current allocator".to_owned()))
}

/// The reply to `MEMORY HELP`.
pub const HELP: &str = "\
MEMORY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
DOCTOR
    Report memory problems on this node.
MALLOC-STATS
    Show the allocator's statistics.
PURGE
    Ask the allocator to release unused memory.
STATS
    Show a breakdown of this node's memory usage.
USAGE <key> [SAMPLES <count>]
    Return the size in bytes of one replica of a key. SAMPLES has no effect.";

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Memory =
        Memory { used: 100 << 20, peak: 110 << 20, startup: 20 << 20, clients: 1 << 20, machine: 1 << 30 };

    #[test]
    fn overhead_and_dataset_add_up_to_used_memory() {
        assert_eq!(HEALTHY.overhead() + HEALTHY.dataset(), HEALTHY.used);
        assert!((HEALTHY.dataset_percent() - 98.75).abs() < 1e-9 && HEALTHY.peak_percent() < 100.0);
        let small = Memory { used: 10, startup: 20, ..HEALTHY };
        assert_eq!((small.overhead(), small.dataset(), small.dataset_percent()), (10, 0, 0.0));
    }

    #[test]
    fn doctor_reports_only_actual_problems() {
        let warnings = |memory: Memory| memory.warnings(10).len();
        assert_eq!(warnings(HEALTHY), 0);
        assert_eq!(warnings(Memory { peak: 200 << 20, ..HEALTHY }), 1);
        assert_eq!(warnings(Memory { machine: 110 << 20, clients: 30 << 20, ..HEALTHY }), 2);
    }
}
