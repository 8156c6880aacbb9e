//! The pipeline scheduler: decides which commands of one read buffer run together, and which must wait for an earlier
//! command on the same key.
//!
//! # Rounds
//! - Requests start in order. A request that needs no operations (`SELECT`, `PING`, an error) gets its reply
//!   immediately.
//! - A *round* is one call of [`Host::run`] with the operations of every command that is ready. A buffer of plain reads
//!   and writes takes one round and no allocation per command.
//!
//! # Ordering by key
//! - Two commands on the same key run in request order. They share a round if the earlier one is certain to finish in
//!   that round; otherwise the later one starts after the earlier one has its reply. A command is certain to finish if
//!   it only reads ([`Begun::reads_only`]), or if it replies after this step ([`Then::answers`]) and requests only
//!   writes that cannot race.
//! - **A command declares its keys in the first step that requests operations.** Later steps may access only those
//!   keys. The command holds all of them until it replies, whichever keys the current step uses. A step that requests
//!   another key panics in debug builds, and `compat-tests/redis/batches.rs` sends every command to such a build.
//! - A command that depends on more than its keys and its connection (`INFO`, `CONFIG SET` and so on) cannot be ordered
//!   by key. It starts after all earlier commands have their replies ([`Host::reads_server_state`]), unless it is a
//!   [`Step::Wait`], which does so anyway.
//! - **A write starts only after every earlier read of its key has its reply**, and so in a later round. Otherwise the
//!   read could see the write. A read completes when R replicas have responded, and one of them may already have the
//!   later write: it may be queried late because another replica was slow or failed, or it may receive the write
//!   through anti-entropy, hinted handoff or repair. Ordering the frames cannot prevent this; only delaying the write
//!   can.
//! - A read after a write can share its round, because the coordinator starts the read only once the write is in its
//!   own copy. Any number of writes of one key can also share a round, as can any number of reads.
//! - Increments ([`OperationKind::Increment`]) share a round, and those on the same key become one operation. Each
//!   returns the value after its own increment, and a pipeline of them costs as much as one.
//! - Commands that are evaluated on a node that stores their only key ([`OperationKind::Edit`]) are combined in the
//!   same way. Each sees the result of the earlier ones.
//! - In a cluster, single-step commands on one key do not wait for each other at all. They become one
//!   [sequence](sequences), which the first home runs in order. If it declines, they restart under the rules above.
//!
//! # Ordering across keys
//! - A command that [keeps its order](Host::keeps_order) takes effect after all earlier ones, and before all later ones.
//!   [`order`] has the rules.
//! - Among the other commands, a [signal](Host::is_signal) takes effect only after the earlier writes of other kinds, so a
//!   worker never sees a job before its data. A write that follows a signal on the same key, such as `LTRIM`, counts as
//!   part of that signal. Otherwise each such pair would cost two rounds.
//! - The operations of `MGET` and similar commands are [joint](crate::dynamo::message::operation::LocalOptions::joint).
//!
//! # Retries
//! - A command restarts, at most [`ATTEMPTS_MAX`] times, if garbage collection has outdated its read or a conditional
//!   write has failed. A command that has already
//!   changed something ([`Then::Committed`]) instead receives the outcome and handles it itself.
//! - A command also restarts if one of its reads was deferred because there was no memory for the response yet
//!   ([`Outcome::Deferred`]), or if its own claim for memory was [deferred](Step::is_deferred).
//!
//! # Waiting
//! - [`Step::Wait`] starts after all earlier commands have their replies, and no later command starts until it
//!   finishes.
//! - [`Step::Start`] also starts after all earlier commands have their replies. Later commands share their rounds if
//!   the host [allows it](Host::may_overtake_start), and otherwise wait only for the start. Its reply is awaited at the
//!   end.
//! - If the host blocks a command ([`Host::is_held`]), the rounds end there, once all earlier commands have their
//!   replies.
//! - At a [boundary](Host::is_boundary) of a transaction, all earlier commands get their replies first.
//! - When a command replies immediately or after a wait, the host may insert more commands directly after it (`EXEC`).

mod order;
mod sequences;
mod task;

use crate::command::step::{Operations, Outcomes, Step, Then, Waiting};
use crate::domain::object::request_ids::is_archive;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome, Work};
use crate::resp::reply::Reply;
use foldhash::{HashMap, HashMapExt, HashSet};
use sequences::Sequences;
use std::collections::VecDeque;
use std::num::NonZeroU32;
use task::{Access, Declared, Place, Share, Task};

/// The maximum number of attempts for one command.
pub const ATTEMPTS_MAX: u16 = 1000;

/// The bounds on the number of commands that are planned together. Each round visits all of them, so a long `EXEC`
/// would otherwise take quadratic time.
const WINDOW_MIN: usize = 16;
const WINDOW_MAX: usize = 2048;

/// The number of rounds that one window should take.
const ROUNDS_PER_WINDOW: usize = 16;

/// The error for a command that has lost a race [`ATTEMPTS_MAX`] times.
pub const RACED_OUT: &str = "ERR key changed too often while this command ran; nothing was changed";

/// A command that has started.
pub struct Begun {
    /// The command's first step.
    pub step: Step,
    pub reads_only: bool,
}

/// The batch as the scheduler sees it: it starts commands and runs their operations.
pub trait Host {
    /// How many commands the batch has.
    fn count(&self) -> usize;

    /// Starts a command. First attempts come in request order, and `again` marks a restart.
    fn begin(&mut self, number: usize, again: bool) -> Begun;

    /// Whether the connection is closing, so that neither this command nor a later one may start.
    fn is_closing(&self, next: usize) -> bool;

    /// Whether a command must not begin yet (CLIENT PAUSE, or large replies that are to be written first).
    fn is_held(&self, next: usize) -> bool;

    /// Whether a command's effect or reply depends on more than its connection and the keys that it names.
    fn reads_server_state(&self, next: usize) -> bool;
    /// Whether a command may begin while an earlier [`Step::Start`] has yet to start.
    fn may_overtake_start(&self, next: usize) -> bool;
    /// Whether a command that has begun is ordered with those on other keys.
    fn keeps_order(&self, number: usize) -> bool;
    /// Whether other clients wait for this command's write, as for a push to a queue.
    fn is_signal(&self, number: usize) -> bool;
    /// Whether a round with joint writes takes effect at one moment, as it does on a single node.
    fn can_join_round(&self) -> bool;
    /// Whether these operations may be steps of an [`OperationKind::Sequence`].
    fn can_sequence(&self, operations: &[Operation]) -> bool;
    /// Whether the operations of this command have to be joint, because no transaction protects them.
    fn is_joint(&self, number: usize) -> bool;

    /// Whether a transaction ends or starts before this command, which may be one past the last.
    fn is_boundary(&self, next: usize) -> bool;

    /// Ends or starts the transaction at a boundary. Afterwards there is no boundary before the command, unless it may
    /// not begin.
    fn cross_boundary(&mut self, next: usize) -> impl Future<Output = ()> + Send;

    /// Receives a command's reply. It is called once for each command that has started.
    fn answer(&mut self, number: usize, reply: Reply);

    /// Runs operations. Those on the same key run in order.
    fn run(&mut self, operations: Vec<Operation>) -> impl Future<Output = Vec<Outcome>> + Send;

    /// Reports the outcomes of a command's operations before the command continues.
    fn came(&mut self, number: usize, outcomes: &Outcomes, now_ms: u64);

    /// Waits for a [`Step::Wait`]. Returns `None` if the client disconnects first.
    fn wait(&mut self, waiting: Waiting) -> impl Future<Output = Option<Reply>> + Send;

    /// Reads the wall clock in Unix milliseconds. Commands that start later use this reading.
    fn now_ms(&mut self) -> u64;

    /// Reads the clock like [`Host::now_ms`], and returns the time at which the reads of a round have taken effect.
    fn time_of_reads(&mut self, _outcomes: &[Outcome]) -> u64 {
        self.now_ms()
    }
}

type Start = Box<dyn FnOnce() -> Waiting + Send>;

/// A step that waits for all earlier commands.
enum Barrier {
    Wait(Waiting),
    Start(Start),
}

/// The [`Step::Start`] commands whose replies are pending.
#[derive(Default)]
struct Starts {
    /// Those that wait for earlier commands, in request order.
    queued: VecDeque<(usize, Start)>,
    running: Vec<(usize, Waiting)>,
}

impl Starts {
    /// Starts the commands that precede all unfinished tasks, which are in request order.
    fn start_before(&mut self, unfinished: &[Task]) {
        let count =
            self.queued.partition_point(|(number, _)| unfinished.first().is_none_or(|task| *number < task.number));
        self.running.extend(self.queued.drain(..count).map(|(number, start)| (number, start())));
    }
}

/// How the rounds of a batch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// Every command that was allowed to start has its reply.
    Done,
    /// The client went away.
    Gone,
    /// This command is blocked and has not started. All earlier commands have their replies.
    Held(usize),
}

/// Runs the commands of a batch and answers each.
pub async fn run<H: Host + Send>(host: &mut H) -> Ended {
    let (mut next, mut window) = (0, WINDOW_MAX);
    let mut starts = Starts::default();
    loop {
        if host.is_boundary(next) {
            Box::pin(host.cross_boundary(next)).await;
        }
        if next >= host.count() || host.is_closing(next) || host.is_held(next) {
            break;
        }
        let mut tasks = Vec::with_capacity(window.min(host.count() - next));
        let mut barrier = None;
        while barrier.is_none() && next < host.count() && !host.is_closing(next) && !host.is_held(next) {
            if tasks.len() == window || (!tasks.is_empty() && host.reads_server_state(next)) || host.is_boundary(next) {
                break;
            }
            if !starts.queued.is_empty() && !host.may_overtake_start(next) {
                break;
            }
            let begun = host.begin(next, false);
            match take(host, &mut tasks, next, begun, Declared::new(), 1) {
                Some((number, Barrier::Start(start))) => {
                    starts.queued.push_back((number, start));
                    starts.start_before(&tasks);
                }
                other => barrier = other,
            }
            next += 1;
        }
        let is_full = tasks.len() == window;
        let Some(rounds) = finish(host, tasks, &mut starts).await else { return Ended::Gone };
        if is_full {
            window = (window * ROUNDS_PER_WINDOW / rounds).clamp(WINDOW_MIN, WINDOW_MAX);
        }
        if let Some((number, barrier)) = barrier
            && !pass(host, number, barrier, &mut starts).await
        {
            return Ended::Gone;
        }
    }
    for (number, waiting) in starts.running {
        if !answer_later(host, number, waiting).await {
            return Ended::Gone;
        }
    }
    let held = next < host.count() && !host.is_closing(next);
    if held { Ended::Held(next) } else { Ended::Done }
}

/// Waits for a barrier's reply, or only starts it. Returns false if the client has disconnected.
async fn pass<H: Host + Send>(host: &mut H, number: usize, barrier: Barrier, starts: &mut Starts) -> bool {
    match barrier {
        Barrier::Wait(waiting) => return answer_later(host, number, waiting).await,
        Barrier::Start(start) => starts.running.push((number, start())),
    }
    true
}

/// Waits for a command's reply and passes it to the host. Returns false if the client has disconnected.
async fn answer_later<H: Host + Send>(host: &mut H, number: usize, waiting: Waiting) -> bool {
    let reply = host.wait(waiting).await;
    let is_here = reply.is_some();
    reply.into_iter().for_each(|reply| host.answer(number, reply));
    is_here
}

/// Handles a step: passes a reply to the host, queues operations as a task, or returns a barrier. `declared` holds the
/// keys of an earlier step.
fn take<H: Host>(
    host: &mut H,
    tasks: &mut Vec<Task>,
    number: usize,
    begun: Begun,
    mut declared: Declared,
    attempts: u16,
) -> Option<(usize, Barrier)> {
    match begun.step {
        Step::Reply(reply) => host.answer(number, reply),
        Step::Wait(waiting) => return Some((number, Barrier::Wait(waiting))),
        Step::Start(start) => return Some((number, Barrier::Start(start))),
        Step::Ask(mut operations, then) => {
            if operations.len() > 1 && host.is_joint(number) {
                operations.iter_mut().for_each(|operation| operation.local.joint = NonZeroU32::new(number as u32 + 1));
            }
            debug_assert!(
                !begun.reads_only || operations.iter().all(|operation| operation.kind.is_read()),
                "a read-only command tried to write: {operations:?}"
            );
            debug_assert!(
                declared.is_empty() || covers(&declared, &operations),
                "a later step asks for keys that the first did not: {operations:?}"
            );
            let access = match &operations[..] {
                _ if begun.reads_only => Access::SurelyDone,
                _ if !then.answers() => Access::Alone,
                _ if operations.iter().all(writes_blindly) => Access::SurelyDone,
                [Operation { kind: OperationKind::Increment(_), .. }] => Access::Adds,
                [Operation { kind: OperationKind::Edit(edit), .. }] if matches!(edit.work, Work::Run(_)) => {
                    Access::Edits
                }
                [operation] if operation.kind.updates().is_some() => Access::Updates,
                _ => Access::Alone,
            };
            if declared.is_empty() && !then.answers() {
                declared = operations.iter().map(Place::of).collect();
            }
            let is_ordered = host.keeps_order(number);
            tasks.push(Task {
                number,
                operations,
                declared,
                then,
                access,
                reads_only: begun.reads_only,
                is_signal: !is_ordered && !begun.reads_only && host.is_signal(number),
                is_ordered,
                is_sequenced: false,
                pinned: None,
                attempts,
            });
        }
    }
    None
}

/// Whether all keys of these operations were declared.
fn covers(declared: &Declared, operations: &Operations) -> bool {
    let declared: HashSet<&Place> = declared.iter().collect();
    // Writes to an archive of request IDs only add to it, so they need no order.
    operations.iter().all(|operation| declared.contains(&Place::of(operation)) || is_archive(&operation.key))
}

/// Whether an operation is a blind write, which cannot race and does not depend on the key's state.
fn writes_blindly(operation: &Operation) -> bool {
    matches!(operation.kind, OperationKind::Put(_))
}

/// Runs rounds until no task is left. Returns their number, or `None` if the client has gone.
async fn finish<H: Host + Send>(host: &mut H, mut tasks: Vec<Task>, starts: &mut Starts) -> Option<usize> {
    let (mut rounds, mut was_declined) = (0, false);
    while !tasks.is_empty() {
        rounds += 1;
        // After a sequence is declined, one round runs without sequences. That round waits for the transaction or
        // repairs the replica that blocked the sequence.
        let (mut going, staying) = part(tasks, host, !std::mem::take(&mut was_declined));
        let (operations, shares) = gather(&mut going);
        let asked = operations.len();
        let mut outcomes = host.run(operations).await;
        debug_assert_eq!(outcomes.len(), asked, "one outcome for each operation");
        let read_ms = going.iter().any(|task| task.reads_only).then(|| host.time_of_reads(&outcomes));
        let write_ms = going.iter().any(|task| !task.reads_only).then(|| host.now_ms());
        tasks = Vec::with_capacity(staying.len());
        let mut is_behind = false;
        for (mut task, share) in going.into_iter().zip(shares) {
            let mut outcomes: Outcomes = match share {
                Share::Step { operation, step, part } => {
                    let outcome = match outcomes.get_mut(operation) {
                        Some(Outcome::Sequence(steps)) => steps.get_mut(step),
                        failed => failed,
                    };
                    was_declined |= matches!(outcome, Some(Outcome::Raced));
                    outcome.map(|outcome| outcome.take_part(part)).into_iter().collect()
                }
                Share::Own(own) => outcomes.get_mut(own).into_iter().flatten().map(take_outcome).collect(),
                Share::Amounts { operation, amounts } => {
                    outcomes.get_mut(operation).map(|outcome| outcome.take_part(amounts)).into_iter().collect()
                }
            };
            // A read that starts again would return a later state than the reads that follow it.
            let is_ordered_read = task.is_ordered && task.reads_only && task.then.answers() && !task.is_sequenced;
            if is_ordered_read && is_behind && !matches!(task.then, Then::Committed(_)) {
                outcomes.fill(Outcome::Deferred);
            }
            let pinned = match (task.pinned.take(), &mut outcomes[..]) {
                (Some(pinned), [outcome]) => {
                    outcome.clone_from(&pinned);
                    Some(pinned)
                }
                (None, [read @ Outcome::Got(_)]) if task.is_sequenced => Some(Box::new(read.clone())),
                _ => None,
            };
            let (queued, now_ms) = (tasks.len(), if task.reads_only { read_ms } else { write_ms }.unwrap_or_default());
            if let Some((number, barrier)) = advance(host, &mut tasks, task, outcomes, now_ms)
                && !pass(host, number, barrier, starts).await
            {
                return None;
            }
            if let Some(restarted) = tasks.get_mut(queued) {
                restarted.pinned = pinned;
                is_behind |= is_ordered_read;
            }
        }
        tasks.extend(staying);
        tasks.sort_unstable_by_key(|task| task.number);
        starts.start_before(&tasks);
    }
    Some(rounds)
}

/// Collects the operations of a round, and each task's share of the outcomes. Increments, edits or updates of one key
/// become one operation.
fn gather(going: &mut [Task]) -> (Vec<Operation>, Vec<Share>) {
    let mut operations: Vec<Operation> = Vec::with_capacity(going.len());
    let mut shares = Vec::with_capacity(going.len());
    let mut adding: HashMap<Place, usize> = HashMap::new();
    let tasks = going.len();
    for task in going {
        if task.is_sequenced
            && let Some(step) = task.operations.pop()
        {
            let at = *adding.entry(Place::of(&step)).or_insert(operations.len());
            shares.push(sequences::append(&mut operations, at, step));
            continue;
        }
        if !matches!(task.access, Access::Adds | Access::Edits | Access::Updates) {
            shares.push(Share::Own(operations.len()..operations.len() + task.operations.len()));
            operations.extend(task.operations.drain(..));
            continue;
        }
        for mut operation in task.operations.drain(..) {
            let earlier = adding.get(&Place::of(&operation)).copied();
            match earlier.and_then(|at| Some((at, operations[at].absorb(&mut operation)?))) {
                Some((at, amounts)) => shares.push(Share::Amounts { operation: at, amounts }),
                None => {
                    let at = operations.len();
                    shares.push(Share::Amounts { operation: at, amounts: 0..operation.kind.parts() });
                    adding.reserve(tasks - adding.len());
                    adding.insert(Place::of(&operation), at);
                    operations.push(operation);
                }
            }
        }
    }
    (operations, shares)
}

/// Moves out an outcome that no other task needs.
fn take_outcome(outcome: &mut Outcome) -> Outcome {
    std::mem::replace(outcome, Outcome::Raced)
}

/// Continues a task whose operations have run.
fn advance<H: Host>(
    host: &mut H,
    tasks: &mut Vec<Task>,
    task: Task,
    mut outcomes: Outcomes,
    now_ms: u64,
) -> Option<(usize, Barrier)> {
    let begins_again = !matches!(task.then, Then::Committed(_));
    if begins_again && outcomes.iter().any(|outcome| matches!(outcome, Outcome::Deferred)) {
        // The command only lacked memory, so this does not count as an attempt.
        let begun = host.begin(task.number, true);
        return take(host, tasks, task.number, begun, task.declared, task.attempts);
    }
    let raced = begins_again && outcomes.iter().any(|outcome| matches!(outcome, Outcome::Raced));
    if raced && task.attempts >= ATTEMPTS_MAX {
        host.answer(task.number, Reply::error(RACED_OUT));
        return None;
    }
    let (begun, attempts) = if raced {
        (host.begin(task.number, true), task.attempts + 1)
    } else {
        if !begins_again {
            fail_deferred(&mut outcomes);
        }
        host.came(task.number, &outcomes, now_ms);
        let step = task.then.run(outcomes, now_ms);
        match begins_again && step.is_deferred() {
            true => (host.begin(task.number, true), task.attempts),
            false => (Begun { step, reads_only: task.reads_only }, task.attempts),
        }
    };
    take(host, tasks, task.number, begun, task.declared, attempts)
}

/// Fails the operations that were deferred for lack of memory, when their commands will not restart.
pub fn fail_deferred(outcomes: &mut [Outcome]) {
    let left_out = outcomes.iter_mut().filter(|outcome| matches!(outcome, Outcome::Deferred));
    left_out.for_each(|outcome| *outcome = Outcome::Failed(Failure::NoMemory));
}

/// Separates the tasks of the next round from those that wait for an earlier one.
fn part<H: Host>(mut tasks: Vec<Task>, host: &H, may_sequence: bool) -> (Vec<Task>, Vec<Task>) {
    let later = tasks.split_off(order::leading(&tasks, host.can_join_round()));
    let (mut going, mut staying) = part_by_key(tasks, host, may_sequence);
    if let Some(first) = staying.first().filter(|first| first.is_ordered) {
        let mut overtaking = going.split_off(going.partition_point(|task| task.number < first.number));
        staying.append(&mut overtaking);
    }
    order::join(&mut going);
    staying.extend(later);
    (going, staying)
}

/// Separates the tasks that may share a round from those that wait for an earlier one on their keys, or for a signal's data.
fn part_by_key<H: Host>(mut tasks: Vec<Task>, host: &H, may_sequence: bool) -> (Vec<Task>, Vec<Task>) {
    let first_data = tasks.iter().position(|task| !task.reads_only && !task.is_signal).unwrap_or(tasks.len());
    let has_late_signal = tasks[first_data..].iter().any(|task| task.is_signal);
    if !has_late_signal && go_together(&tasks) {
        return (tasks, Vec::new());
    }
    let mut sequences = (may_sequence && host.can_sequence(&[])).then(Sequences::default);
    let mut waits = waiting(&tasks, host, sequences.as_mut()).into_iter();
    let sequenced: Vec<bool> =
        sequences.map_or_else(Vec::new, |sequences| tasks.iter().map(|task| sequences.includes(task)).collect());
    for ((task, is_sequenced), is_waiting) in tasks.iter_mut().zip(sequenced).zip(waits.as_slice()) {
        task.is_sequenced = is_sequenced && !is_waiting;
    }
    tasks.into_iter().partition(|_| waits.next() == Some(false))
}

/// Whether the tasks can share a round whatever their keys are. That holds for blind writes followed by reads, for
/// edits alone, and for updates alone.
fn go_together(tasks: &[Task]) -> bool {
    let mut has_read = false;
    tasks.len() == 1
        || [Access::Edits, Access::Updates].iter().any(|access| tasks.iter().all(|task| task.access == *access))
        || tasks.iter().all(|task| {
            has_read |= task.reads_only;
            task.access == Access::SurelyDone && (task.reads_only || !has_read)
        })
}

/// Which tasks wait for an earlier one.
fn waiting<'a, H: Host>(tasks: &'a [Task], host: &H, mut sequences: Option<&mut Sequences<'a>>) -> Vec<bool> {
    let mut data_keys = HashSet::<Place>::default();
    let (mut signal_keys, mut is_data_pending) = (HashSet::<Place>::default(), false);
    let mut locks: HashMap<Place, LockMode> = HashMap::with_capacity(tasks.len());
    let mut waits = Vec::with_capacity(tasks.len());
    for task in tasks {
        let held =
            |operation: &Operation| locks.get(&Place::of(operation)).is_some_and(|hold| hold.keeps(task, operation));
        let mut is_waiting = task.operations.iter().any(held) || (task.is_signal && is_data_pending);
        if let Some(sequences) = &mut sequences {
            let own = task.operations.first().map(Place::of);
            // A sequence orders a signal only after the data in its own key.
            let follows_other_keys = task.is_signal && data_keys.iter().any(|place| Some(*place) != own);
            is_waiting = sequences.add(task, is_waiting, !follows_other_keys && host.can_sequence(&task.operations));
            if !task.is_signal && !task.reads_only {
                data_keys.extend(task.operations.iter().map(Place::of).filter(|place| !signal_keys.contains(place)));
            }
        }
        let mut places = task.operations.iter().map(Place::of);
        if task.is_signal {
            signal_keys.extend(places);
        } else if !task.reads_only && !is_data_pending {
            is_data_pending = places.any(|place| !signal_keys.contains(&place));
        }
        if let Some(hold) = LockMode::by(task, is_waiting) {
            if task.declared.is_empty() {
                task.operations.iter().map(Place::of).for_each(|place| hold.lay(&mut locks, place));
            } else {
                task.declared.iter().for_each(|place| hold.lay(&mut locks, *place));
            }
        }
        waits.push(is_waiting);
    }
    waits
}

/// Which later tasks an earlier task excludes from a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockMode {
    /// Writers, because the key is being read.
    Writers,
    /// All tasks except those that can be combined with it.
    AllBut(Access),
    /// All tasks.
    All,
}

impl LockMode {
    /// The lock that a task holds on its keys.
    fn by(task: &Task, is_waiting: bool) -> Option<LockMode> {
        match task.access {
            _ if is_waiting => Some(LockMode::All),
            Access::SurelyDone => task.reads_only.then_some(LockMode::Writers),
            Access::Adds | Access::Edits | Access::Updates => Some(LockMode::AllBut(task.access)),
            Access::Alone => Some(LockMode::All),
        }
    }

    /// Adds this lock to those that earlier tasks hold on a key.
    fn lay(self, locks: &mut HashMap<Place, LockMode>, place: Place) {
        let held = locks.entry(place).or_insert(self);
        *held = if *held == self { self } else { LockMode::All };
    }

    /// Whether a task's operation on the key has to wait.
    fn keeps(self, task: &Task, operation: &Operation) -> bool {
        match self {
            LockMode::Writers => !operation.kind.is_read(),
            LockMode::AllBut(access) => task.access != access,
            LockMode::All => true,
        }
    }
}

#[cfg(test)]
mod tests;
