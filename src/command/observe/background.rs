//! `DYN.BACKGROUND`: lists background tasks with their rates and remaining work, and pauses or rate-limits them.
//!
//! # Contract
//! - The reply has one row for each [`Task`], computed from samples taken every second ([`pace`]). No other node is
//!   contacted.
//! - A pause ends automatically, at the latest when the node restarts. Tasks that others depend on cannot be paused,
//!   and tasks that reclaim disk space can be paused only while enough space is free ([`crate::repair::pauses`]).
//! - A subcommand that controls a task returns the task's row, which describes the consequences.

pub mod pace;

use crate::command::arguments::{integer, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, Server, done, text};
use crate::config::value::memory;
use crate::repair::pauses;
use crate::replica::Replica;
use crate::resp::reply::Reply;
use crate::runtime::throttle::steering::TaskStats;
use crate::runtime::throttle::task::{Pausing, Task};
use bytes::Bytes;
use pace::{Pace, Paces, Sample};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The default length of a pause, in seconds.
const PAUSE_S: i64 = 3600;

/// The longest pause, in seconds.
const PAUSE_S_MAX: i64 = 86_400;

/// The lowest allowed rate limit, which is the size of one page of copied records.
const BYTES_PER_S_MIN: u64 = 1 << 20;

impl Paces {
    /// Samples every task. Call this once per second.
    pub fn sample(&mut self, server: &Server) {
        let replica = server.coordinator.replica();
        let (at_ms, engine) = (server.started.elapsed().as_millis() as u64, replica.store().stats().background);
        for (task, pace) in Task::ALL.into_iter().zip(&mut self.0) {
            let (bytes, backlog) = match task {
                Task::Compaction => (engine.compaction_bytes, Some(engine.compaction_backlog_bytes)),
                _ => (replica.throttle.task(task).bytes, backlog(server, task)),
            };
            pace.add(Sample { at_ms, bytes, backlog });
        }
    }
}

/// A task's remaining work, in its [`unit`].
fn backlog(server: &Server, task: Task) -> Option<u64> {
    let (coordinator, replica) = (&server.coordinator, server.coordinator.replica());
    match task {
        Task::Handoff => Some(replica.hints_bytes()),
        Task::Exchange => Some(coordinator.stability().to_compare().map_or(0, |(_, members)| members.len() as u64)),
        Task::Transfer => {
            let change = coordinator.membership().change();
            let own = change.progress.get(&coordinator.view().own().id);
            Some(own.map_or(0, |own| {
                u64::from(own.partitions - own.partitions_done.min(own.partitions) + own.to_hand_over)
            }))
        }
        Task::Rebuild => Some(if replica.is_rebuilding() { replica.partitions_to_rebuild() } else { 0 }),
        Task::Reap if replica.is_backfilling() => None,
        Task::Reap => Some(u64::try_from(replica.gc_candidates.tombstones()).unwrap_or(0)),
        Task::Flush => Some(replica.slots_to_purge().into()),
        Task::Count => Some(replica.slots_to_count().into()),
        Task::Compaction => None,
        Task::Export => Some(0),
        Task::Scrub => Some(replica.stats.scrub_percent_left.load(Ordering::Relaxed)),
    }
}

fn unit(task: Task) -> &'static str {
    match task {
        Task::Handoff | Task::Compaction | Task::Export => "bytes",
        Task::Exchange => "members",
        Task::Transfer | Task::Rebuild => "partitions",
        Task::Reap => "keys",
        Task::Flush | Task::Count => "slots",
        Task::Scrub => "percent",
    }
}

/// The status of one task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The task that this row describes.
    pub task: Task,
    /// The task's byte count, rate limit and pause state.
    pub stats: TaskStats,
    /// The total bytes processed as of the latest sample.
    pub bytes: u64,
    /// The recent throughput.
    pub bytes_per_s: u64,
    /// The remaining work in the task's unit, or `None` if it is unknown.
    pub backlog: Option<u64>,
    /// The estimated time to completion, or `None` if there is no estimate.
    pub seconds_left: Option<u64>,
    /// The client address of the node for which the task is waiting.
    pub awaited: Option<String>,
}

/// A row for each task.
pub fn rows(server: &Server) -> Vec<Row> {
    let (stable, view) = (server.coordinator.stability().status(), server.coordinator.view());
    let holder = view.nodes.iter().find(|node| stable.is_stalled && node.tag == stable.holder);
    let (replica, paces) = (server.coordinator.replica(), server.paces.lock());
    let row = |(task, pace): (Task, &Pace)| Row {
        task,
        stats: replica.throttle.task(task),
        bytes: pace.bytes(),
        bytes_per_s: pace.bytes_per_s(),
        backlog: pace.backlog(),
        seconds_left: pace.seconds_left(),
        awaited: holder.filter(|_| task == Task::Reap).map(|node| node.client_address()),
    };
    Task::ALL.into_iter().zip(&paces.0).map(row).collect()
}

/// The comma-separated names of the paused tasks, for `INFO`.
pub fn paused(replica: &Replica) -> String {
    let paused = Task::ALL.into_iter().filter(|task| replica.throttle.is_paused(*task));
    paused.map(Task::name).collect::<Vec<_>>().join(",")
}

impl Row {
    fn state(&self) -> &'static str {
        match self.backlog {
            _ if self.stats.pause_left.is_some() => "paused",
            _ if self.awaited.is_some() => "waiting",
            _ if self.bytes_per_s > 0 || self.seconds_left.is_some_and(|left| left > 0) => "running",
            Some(0) => "idle",
            _ => "waiting",
        }
    }

    /// Whether the task has nothing to do.
    pub(super) fn is_idle(&self) -> bool {
        self.state() == "idle"
    }

    pub(super) fn shown(&self) -> Reply {
        let pause_left = self.stats.pause_left;
        let remark = match self.task.pausing() {
            Pausing::Free(why) | Pausing::WhileRoom(why) if pause_left.is_some() => why.to_owned(),
            _ => {
                self.awaited.as_ref().map(|node| format!("tombstones wait for the node at {node}")).unwrap_or_default()
            }
        };
        Reply::fields([
            ("task", Reply::text(self.task.name())),
            ("state", Reply::text(self.state())),
            ("bytes-per-s", Reply::number(self.bytes_per_s)),
            ("bytes-per-s-max", Reply::number(self.stats.bytes_per_s_max)),
            ("backlog", self.backlog.map_or(Reply::Null, Reply::number)),
            ("unit", Reply::text(unit(self.task))),
            ("seconds-left", self.seconds_left.map_or(Reply::Null, Reply::number)),
            ("pause-ends-in-s", Reply::number(pause_left.map_or(0, |left| left.as_secs() + 1))),
            ("remark", Reply::text(remark)),
        ])
    }
}

/// `DYN.BACKGROUND`: a row for each task.
pub fn list(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Array(rows(context.server).iter().map(Row::shown).collect()))
}

fn task(argument: &[u8]) -> Result<Task, Reply> {
    let names = || Task::ALL.map(Task::name).join(", ");
    let refusal =
        || format!("ERR unknown task '{}'; the tasks are {}", text(argument).replace(char::is_control, " "), names());
    Task::named(argument).ok_or_else(|| Reply::Error(refusal()))
}

/// Applies `control` to the task that `argument` names, and replies with the task's row.
fn control(
    context: &CommandContext,
    argument: &[u8],
    control: impl FnOnce(&Replica, Task) -> Result<(), Reply>,
) -> Result<Step, Reply> {
    let replica = context.server.coordinator.replica();
    let task = task(argument)?;
    control(replica, task)?;
    pauses::apply(replica);
    Ok(done(rows(context.server).iter().find(|row| row.task == task).map_or(Reply::Null, Row::shown)))
}

/// `DYN.BACKGROUND PAUSE task [seconds]`
pub fn pause(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let seconds = match &arguments[3..] {
        [] => PAUSE_S,
        [seconds] => integer(seconds)?,
        _ => return Err(syntax_error()),
    };
    if !(1..=PAUSE_S_MAX).contains(&seconds) {
        return Err(Reply::Error(format!("ERR a pause must last 1 to {PAUSE_S_MAX} seconds; nothing was changed")));
    }
    let seconds = seconds.unsigned_abs();
    control(context, &arguments[2], |replica, task| {
        let refuse = |why: &str| {
            Err(Reply::Error(format!("ERR {} cannot be paused: {why}; use RATE to slow it down", task.name())))
        };
        match task.pausing() {
            Pausing::Never(why) => refuse(why),
            Pausing::WhileRoom(_) if replica.store().is_low_on_space() => {
                refuse("it reclaims disk space, and the disk is nearly full")
            }
            Pausing::WhileRoom(what) | Pausing::Free(what) => {
                replica.throttle.pause(task, Some(Duration::from_secs(seconds)));
                tracing::warn!(
                    task = task.name(),
                    seconds,
                    "paused by DYN.BACKGROUND: {what}; run DYN.BACKGROUND RESUME {} to resume it",
                    task.name()
                );
                Ok(())
            }
        }
    })
}

/// `DYN.BACKGROUND RESUME task`
pub fn resume(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    control(context, &arguments[2], |replica, task| {
        if replica.throttle.is_paused(task) {
            replica.throttle.pause(task, None);
            tracing::info!(task = task.name(), "resumed by DYN.BACKGROUND");
        }
        Ok(())
    })
}

/// `DYN.BACKGROUND RATE task bytes`
pub fn rate(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let bytes_per_s = std::str::from_utf8(&arguments[3]).ok().and_then(memory);
    let Some(bytes_per_s) = bytes_per_s.filter(|bytes| *bytes == 0 || *bytes >= BYTES_PER_S_MIN) else {
        return Err(Reply::error(
            "ERR the rate must be at least 1mb per second (in Redis's units), or 0 to apply only the shared \
             budget; nothing was changed",
        ));
    };
    control(context, &arguments[2], |replica, task| {
        replica.throttle.limit(task, bytes_per_s);
        tracing::info!(
            task = task.name(),
            bytes_per_s,
            "rate limit set by DYN.BACKGROUND until the next restart; 0 removes the limit"
        );
        Ok(())
    })
}

/// `DYN.BACKGROUND CLIENT`: marks this connection as background work. Otherwise, a backup's large pipelines would count
/// as client latency, and the backup would throttle itself.
pub fn client(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.session.caller.set_background();
    done(Reply::Ok)
}

/// `DYN.BACKGROUND COMPACT`: flushes the memtables, and starts a full compaction of this node.
pub fn compact(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let replica = context.server.coordinator.replica().clone();
    if !replica.store().takes_removals() {
        return done(Reply::error(
            "MISCONF this node's storage has failed; nothing was changed; check its disk and log",
        ));
    }
    Step::Wait(Box::pin(async move {
        replica.reclaim().await;
        replica.store().compact_all();
        Reply::Ok
    }))
}

/// The reply to `DYN.BACKGROUND HELP`.
pub const HELP: &str = "\
DYN.BACKGROUND [<subcommand> <task> [<arg>]]. Without a subcommand it lists the tasks. Subcommands are:
CLIENT
    Mark this connection as background work, whose latency does not slow the tasks down.
COMPACT
    Start compacting all data of this node, which frees the space of overwritten and deleted values.
PAUSE <task> [<seconds>]
    Pause a task for the given number of seconds (default: 3600), or until this node restarts.
RATE <task> <bytes>
    Limit a task to the given number of bytes per second (for example 10mb; 0 removes the limit).
RESUME <task>
    End a pause.";

#[cfg(test)]
mod tests {
    use super::*;

    fn row(task: Task) -> Row {
        Row {
            task,
            stats: TaskStats::default(),
            bytes: 0,
            bytes_per_s: 0,
            backlog: Some(0),
            seconds_left: Some(0),
            awaited: None,
        }
    }

    #[test]
    fn state_reflects_progress_and_pauses() {
        let idle = row(Task::Handoff);
        assert_eq!(idle.state(), "idle");
        let stalled = Row { backlog: Some(7), seconds_left: None, ..idle.clone() };
        assert_eq!(stalled.state(), "waiting", "the home node is still down");
        assert_eq!(Row { bytes_per_s: 5, ..stalled.clone() }.state(), "running");
        assert_eq!(
            Row { seconds_left: Some(3), ..stalled.clone() }.state(),
            "running",
            "the backlog can shrink without moving bytes"
        );
        let stats = TaskStats { pause_left: Some(Duration::from_millis(1)), ..TaskStats::default() };
        assert_eq!(Row { bytes_per_s: 5, stats, ..stalled }.state(), "paused");
    }

    #[test]
    fn only_a_paused_task_has_a_remark() {
        let stats = TaskStats { pause_left: Some(Duration::from_millis(1500)), ..TaskStats::default() };
        let (Reply::Map(running), Reply::Map(paused)) =
            (row(Task::Reap).shown(), Row { stats, ..row(Task::Reap) }.shown())
        else {
            panic!("rows are maps")
        };
        let Reply::Bulk(remark) = &paused[8].1 else { panic!("{paused:?}") };
        assert!(remark.starts_with(b"deleted and expired keys"), "{remark:?}");
        assert_eq!(
            (&running[8].1, &running[7].1, &paused[7].1),
            (&Reply::text(""), &Reply::Integer(0), &Reply::Integer(2))
        );
    }

    #[test]
    fn tasks_are_found_by_name_and_errors_list_the_valid_names() {
        assert!(Task::ALL.into_iter().all(|known| task(known.name().to_uppercase().as_bytes()) == Ok(known)));
        let Err(Reply::Error(refusal)) = task(b"x\r\ny") else { panic!("an unknown task was accepted") };
        assert!(refusal.starts_with("ERR unknown task 'x  y'; the tasks are handoff, exchange, "), "{refusal}");
    }
}
