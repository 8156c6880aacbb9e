use super::*;
use crate::command::arguments::target::test_support::dot;
use crate::domain::causality::{Context, Hlc};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::counter::{Entry, Numbers};
use crate::domain::update::Request;
use crate::dynamo::message::operation::{Basis, Counted, Edit, Put};
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// What the fake commands do.
#[derive(Clone, Debug)]
enum Order {
    /// Reads a key.
    Get(u8),
    /// Writes a key blindly.
    Set(u8, u8),
    /// Reads keys, then writes the sum of what it saw, plus one, to all of them.
    Bump(Vec<u8>),
    /// Writes a key for which other clients wait.
    Signal(u8, u8),
    /// Reads several keys at one moment, and returns their sum.
    Sum(Vec<u8>),
    /// An update that adds one to a key and returns the result.
    Update(u8),
    /// Adds to a key.
    Add(u8, i8),
    /// Reads two keys, writes the first one's value to the second, then 0 to the first; returns the value.
    Move(u8, u8),
    /// Reads two keys; when both are 0, writes this to the first, then to the second. Returns the sum that it read.
    Claim(u8, u8, u8),
    /// Reads two keys, then reads the second again and returns its value.
    Look(u8, u8),
    /// Reads a key and then an undeclared one, which the scheduler forbids.
    Stray(u8, u8),
    /// A write that cannot restart. Returns whether it raced.
    Commit(u8),
    /// Answers at once.
    Now,
    /// Immediately returns the number of rounds so far, so its reply depends on other commands.
    Around,
    /// A barrier.
    Wait,
    /// Starts after the earlier commands, and replies once this many others have started. Returns the number of rounds
    /// before its start.
    Start(usize),
    /// Inserts these commands after itself. It replies immediately or, with the flag, as a barrier.
    Open(Vec<Order>, bool),
    /// Like [`Order::Get`], but the host blocks it first.
    Held(u8),
    /// Closes the connection.
    Quit,
}

/// A host whose store is a map. Values travel in the context of an empty object, so objects need no siblings. Reads run
/// as late as possible: they see every write of their round, including later ones.
struct Fake {
    orders: Vec<Order>,
    store: Mutex<BTreeMap<Vec<u8>, u64>>,
    rounds: Arc<Mutex<Vec<usize>>>,
    started: Arc<Semaphore>,
    races_left: Mutex<u32>,
    answers: Vec<Option<Reply>>,
    /// The joint number of each operation that has run, or 0.
    joints: Vec<u32>,
    is_single_node: bool,
    is_ordered: bool,
    has_sequences: bool,
    closing: bool,
    /// How many blocked commands may continue.
    released: usize,
}

fn key(number: u8) -> StorageKey {
    StorageKey::new(0, &[number]).unwrap()
}

fn put(number: u8, value: u64, basis: Basis) -> Operation {
    let put = Put { value: Some(Bytes::from(value.to_string())), expiry: None, basis, id: None };
    Operation::new(key(number), OperationKind::Put(put))
}

/// A write that can lose a race. The fake store takes its value from the expiry.
fn conditional_put(number: u8, value: u64) -> Operation {
    Operation::new(key(number), Edit::kind(Work::Write { writes: Vec::new(), expiry: Some(value), if_absent: true }))
}

fn get(number: u8) -> Operation {
    Operation::new(key(number), OperationKind::Get)
}

fn ask(operations: impl IntoIterator<Item = Operation>, then: Then) -> Step {
    Step::Ask(operations.into_iter().collect(), then)
}

const RETURN_OK: Then = Then::Plain(|_, _| Reply::Ok);
const RETURN_SEEN: Then = Then::Plain(|outcomes, _| Reply::Integer(outcomes.iter().map(seen).sum::<u64>() as i64));
const RETURN_COUNTED: Then = Then::Plain(|outcomes, _| Reply::Integer(after(&outcomes[0])));

fn followed_by(step: Step) -> Then {
    Then::With(Box::new(move |_, _| step))
}

fn return_number(number: u64) -> Then {
    Then::Answer(Box::new(move |_, _| Reply::Integer(number as i64)))
}

/// Extracts the value from a read. The fake store encodes it as the HLC of a single-entry context.
fn seen(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Got(object) => object.context.highest().0,
        other => panic!("{other:?}"),
    }
}

/// The number after an addition.
fn after(outcome: &Outcome) -> i64 {
    match outcome {
        Outcome::Counted(counted) => counted.numbers[0].unwrap(),
        Outcome::Edited(edited) => edited.result.replies()[0].clone().unwrap().get_i64(),
        other => panic!("{other:?}"),
    }
}

fn counted(numbers: Numbers) -> Outcome {
    let dot = dot(1, 1);
    let entry = Entry { sibling: dot, actor: dot.actor, hlc: dot.hlc };
    Outcome::Counted(Box::new(Counted { numbers, context: Default::default(), entry }))
}

fn holding(value: u64) -> Object {
    Object { context: Context::from_iter([(dot(1, 1).actor, Hlc(value))]), ..Object::default() }
}

impl Fake {
    fn new(orders: Vec<Order>) -> Fake {
        let answers = vec![None; orders.len()];
        Fake {
            orders,
            store: Mutex::default(),
            rounds: Arc::default(),
            started: Arc::new(Semaphore::new(0)),
            races_left: Mutex::default(),
            answers,
            joints: Vec::new(),
            is_single_node: false,
            is_ordered: false,
            has_sequences: false,
            closing: false,
            released: 0,
        }
    }

    /// Uses up one of the races that are left.
    fn loses_race(&self) -> bool {
        let mut left = self.races_left.lock();
        let loses = *left > 0;
        *left -= u32::from(loses);
        loses
    }

    fn run_sequence(&self, steps: Vec<Operation>) -> Outcome {
        if self.loses_race() {
            return Outcome::Raced;
        }
        Outcome::Sequence(steps.into_iter().flat_map(|step| self.run_together(vec![step])).collect())
    }

    fn run_together(&self, operations: Vec<Operation>) -> Vec<Outcome> {
        let mut store = self.store.lock();
        let mut write = |operation: Operation| match operation.kind {
            OperationKind::Edit(edit) if matches!(edit.work, Work::Write { .. }) => {
                if self.loses_race() {
                    return Outcome::Raced;
                }
                let Work::Write { expiry: Some(value), .. } = edit.work else { unreachable!() };
                store.insert(operation.key.as_bytes().to_vec(), value);
                Outcome::Written(Default::default())
            }
            OperationKind::Put(put) => {
                let value = String::from_utf8(put.value.unwrap().to_vec()).unwrap().parse().unwrap();
                store.insert(operation.key.as_bytes().to_vec(), value);
                Outcome::Written(Default::default())
            }
            OperationKind::Increment(_) if self.loses_race() => Outcome::Raced,
            OperationKind::Increment(amounts) => {
                let number = store.entry(operation.key.as_bytes().to_vec()).or_default();
                let add = |amount: i64| {
                    *number = number.wrapping_add_signed(amount);
                    Some(*number as i64)
                };
                counted(amounts.into_iter().map(add).collect())
            }
            kind => {
                let number = store.entry(operation.key.as_bytes().to_vec()).or_default();
                let update = |_| {
                    *number += 1;
                    Ok(Bytes::copy_from_slice(&number.to_be_bytes()))
                };
                Outcome::from_replies(kind.updates().unwrap().iter().map(update).collect())
            }
        };
        let late = |operation: Operation| match operation.kind {
            OperationKind::Get => Err(operation.key),
            _ => Ok(write(operation)),
        };
        let begun: Vec<Result<Outcome, StorageKey>> = operations.into_iter().map(late).collect();
        let read = |key: StorageKey| Outcome::Got(holding(store.get(key.as_bytes()).copied().unwrap_or(0)));
        begun.into_iter().map(|outcome| outcome.unwrap_or_else(read)).collect()
    }

    fn done(&self) -> Vec<String> {
        self.answers.iter().map(|answer| format!("{answer:?}")).collect()
    }
}

impl Host for Fake {
    fn count(&self) -> usize {
        self.orders.len()
    }

    fn is_signal(&self, number: usize) -> bool {
        matches!(self.orders[number], Order::Signal(..))
    }

    fn keeps_order(&self, _number: usize) -> bool {
        self.is_ordered || self.is_single_node
    }

    fn can_join_round(&self) -> bool {
        self.is_single_node
    }

    fn can_sequence(&self, _operations: &[Operation]) -> bool {
        self.has_sequences
    }

    fn is_joint(&self, number: usize) -> bool {
        matches!(self.orders[number], Order::Sum(_))
    }

    fn is_boundary(&self, _next: usize) -> bool {
        false
    }

    async fn cross_boundary(&mut self, _next: usize) {}

    fn came(&mut self, _number: usize, _outcomes: &Outcomes, _now_ms: u64) {}

    fn begin(&mut self, number: usize, _again: bool) -> Begun {
        let order = self.orders[number].clone();
        let reads_only =
            matches!(order, Order::Get(_) | Order::Held(_) | Order::Sum(_) | Order::Look(..) | Order::Stray(..));
        let step = match order {
            Order::Get(from) | Order::Held(from) => ask([get(from)], RETURN_SEEN),
            Order::Sum(keys) => ask(keys.into_iter().map(get), RETURN_SEEN),
            Order::Update(to) => {
                ask([Operation::new(key(to), Edit::kind(Work::Update(vec![Request::default()])))], RETURN_COUNTED)
            }
            Order::Set(to, value) | Order::Signal(to, value) => ask([put(to, value.into(), Basis::Local)], RETURN_OK),
            Order::Bump(keys) => {
                let reads = keys.clone().into_iter().map(get);
                let then = Then::With(Box::new(move |outcomes, _| {
                    let sum = outcomes.iter().map(seen).sum::<u64>() + 1;
                    ask(keys.iter().map(|key| conditional_put(*key, sum)), return_number(sum))
                }));
                ask(reads, then)
            }
            Order::Add(to, amount) => {
                let kind = OperationKind::Increment([amount.into()].into_iter().collect());
                ask([Operation::new(key(to), kind)], RETURN_COUNTED)
            }
            Order::Move(from, to) => {
                let then = Then::With(Box::new(move |outcomes, _| {
                    let value = seen(&outcomes[0]);
                    let clear = ask([put(from, 0, Basis::Nothing)], return_number(value));
                    ask([conditional_put(to, value)], followed_by(clear))
                }));
                ask([get(from), get(to)], then)
            }
            Order::Claim(first, second, value) => {
                let then = Then::With(Box::new(move |outcomes, _| {
                    let [first, second] = [first, second].map(|key| put(key, value.into(), Basis::Nothing));
                    match outcomes.iter().map(seen).sum::<u64>() {
                        0 => ask([first], followed_by(ask([second], return_number(0)))),
                        found => Step::Reply(Reply::Integer(found as i64)),
                    }
                }));
                ask([get(first), get(second)], then)
            }
            Order::Look(first, second) => ask([get(first), get(second)], followed_by(ask([get(second)], RETURN_SEEN))),
            Order::Stray(first, second) => ask([get(first)], followed_by(ask([get(second)], RETURN_OK))),
            Order::Commit(to) => {
                let then = Then::Committed(Box::new(|outcomes, _| {
                    Step::Reply(Reply::Integer(matches!(outcomes[0], Outcome::Raced).into()))
                }));
                ask([conditional_put(to, 1)], then)
            }
            Order::Open(_, true) => Step::Wait(Box::pin(async { Reply::Ok })),
            Order::Around => Step::Reply(Reply::Integer(self.rounds.lock().len() as i64)),
            Order::Now | Order::Open(_, false) => Step::Reply(Reply::Ok),
            Order::Wait => Step::Wait(Box::pin(async { Reply::Null })),
            Order::Start(others) => {
                let (rounds, started) = (self.rounds.clone(), self.started.clone());
                let start = move || -> Waiting {
                    let rounds = rounds.lock().len() as i64;
                    started.add_permits(1);
                    Box::pin(async move {
                        let _all = started.acquire_many(1 + others as u32).await;
                        Reply::Integer(rounds)
                    })
                };
                Step::Start(Box::new(start))
            }
            Order::Quit => {
                self.closing = true;
                Step::Reply(Reply::Ok)
            }
        };
        Begun { step, reads_only }
    }

    fn is_closing(&self, _next: usize) -> bool {
        self.closing
    }

    fn may_overtake_start(&self, next: usize) -> bool {
        !matches!(self.orders[next], Order::Now)
    }

    fn reads_server_state(&self, next: usize) -> bool {
        matches!(self.orders[next], Order::Around)
    }

    fn answer(&mut self, number: usize, reply: Reply) {
        assert!(self.answers[number].is_none(), "answered twice");
        self.answers[number] = Some(reply);
        if let Order::Open(orders, _) = self.orders[number].clone() {
            self.answers.splice(number + 1..number + 1, orders.iter().map(|_| None));
            self.orders.splice(number + 1..number + 1, orders);
        }
    }

    fn is_held(&self, next: usize) -> bool {
        let held = self.orders[..=next].iter().filter(|order| matches!(order, Order::Held(_))).count();
        matches!(self.orders[next], Order::Held(_)) && held > self.released
    }

    async fn run(&mut self, operations: Vec<Operation>) -> Vec<Outcome> {
        self.rounds.lock().push(operations.len());
        self.joints.extend(operations.iter().map(|operation| operation.local.joint.map_or(0, NonZeroU32::get)));
        let is_sequence = |operation: &Operation| matches!(operation.kind, OperationKind::Sequence(_));
        let mut outcomes =
            self.run_together(operations.iter().filter(|operation| !is_sequence(operation)).cloned().collect());
        for (at, operation) in operations.into_iter().enumerate() {
            if let OperationKind::Sequence(steps) = operation.kind {
                outcomes.insert(at, self.run_sequence(steps));
            }
        }
        outcomes
    }

    async fn wait(&mut self, waiting: Waiting) -> Option<Reply> {
        Some(waiting.await)
    }

    fn now_ms(&mut self) -> u64 {
        0
    }
}

/// Runs the commands to their end, after losing this many races.
async fn after_races(races: u32, orders: Vec<Order>) -> Fake {
    let mut fake = Fake { races_left: Mutex::new(races), ..Fake::new(orders) };
    assert_eq!(run(&mut fake).await, Ended::Done);
    fake
}

async fn rounds_of(orders: Vec<Order>) -> (Vec<String>, Vec<usize>) {
    let fake = after_races(0, orders).await;
    (fake.done(), fake.rounds.lock().clone())
}

#[tokio::test]
async fn plain_commands_cost_one_round() {
    let orders = vec![Order::Set(1, 7), Order::Get(1), Order::Now, Order::Get(2), Order::Set(3, 8)];
    let (answers, rounds) = rounds_of(orders).await;
    assert_eq!(answers, ["Some(Ok)", "Some(Integer(7))", "Some(Ok)", "Some(Integer(0))", "Some(Ok)"]);
    assert_eq!(rounds, [5 - 1]);
}

#[tokio::test]
async fn reads_of_one_key_share_a_round_and_so_do_writes() {
    let (answers, rounds) = rounds_of(vec![Order::Set(1, 1), Order::Set(1, 2), Order::Set(1, 3)]).await;
    assert_eq!((answers.len(), rounds), (3, vec![3]));
    let (answers, rounds) = rounds_of(vec![Order::Get(1), Order::Get(1), Order::Get(1)]).await;
    assert_eq!((answers.len(), rounds), (3, vec![3]));
}

#[tokio::test]
async fn a_write_waits_only_for_earlier_reads_of_its_key() {
    let orders =
        vec![Order::Get(1), Order::Get(2), Order::Set(1, 7), Order::Set(3, 8), Order::Get(1), Order::Set(1, 9)];
    let (answers, rounds) = rounds_of(orders).await;
    let wanted = ["Some(Integer(0))", "Some(Integer(0))", "Some(Ok)", "Some(Ok)", "Some(Integer(7))", "Some(Ok)"];
    assert_eq!(answers, wanted);
    assert_eq!(rounds, [3, 2, 1]);
    let (answers, rounds) = rounds_of(vec![Order::Get(1), Order::Add(1, 2), Order::Get(2)]).await;
    assert_eq!(answers, ["Some(Integer(0))", "Some(Integer(2))", "Some(Integer(0))"]);
    assert_eq!(rounds, [2, 1]);
}

#[tokio::test]
async fn a_second_step_shares_its_round_and_holds_only_its_keys() {
    let orders = vec![Order::Bump(vec![1]), Order::Bump(vec![2]), Order::Get(3), Order::Get(1)];
    let (answers, rounds) = rounds_of(orders).await;
    assert_eq!(answers, ["Some(Integer(1))", "Some(Integer(1))", "Some(Integer(0))", "Some(Integer(1))"]);
    assert_eq!(rounds, [3, 2, 1]);
}

#[tokio::test]
async fn waits_are_barriers_and_nothing_begins_after_quit() {
    let orders = vec![Order::Set(1, 1), Order::Wait, Order::Get(1), Order::Quit, Order::Get(1)];
    let (answers, rounds) = rounds_of(orders).await;
    assert_eq!(answers, ["Some(Ok)", "Some(Null)", "Some(Integer(1))", "Some(Ok)", "None"]);
    assert_eq!(rounds, [1, 1]);
}

#[tokio::test]
async fn a_command_that_reads_server_state_waits_for_earlier_commands() {
    let orders = vec![Order::Around, Order::Set(1, 1), Order::Around, Order::Around, Order::Get(1), Order::Get(2)];
    let (answers, rounds) = rounds_of(orders).await;
    let wanted = ["Some(Integer(0))", "Some(Ok)", "Some(Integer(1))", "Some(Integer(1))", "Some(Integer(1))"];
    assert_eq!(answers[..5], wanted);
    assert_eq!(rounds, [1, 2]);
}

#[tokio::test]
async fn a_command_holds_the_keys_of_its_first_step_until_it_is_answered() {
    let orders = vec![Order::Move(1, 2), Order::Set(1, 7), Order::Get(3), Order::Get(2)];
    let (answers, rounds) = rounds_of(orders).await;
    assert_eq!(answers, ["Some(Integer(0))", "Some(Ok)", "Some(Integer(0))", "Some(Integer(0))"]);
    assert_eq!(rounds, [3, 1, 3], "the move takes three rounds, and the waiting commands share its last one");
}

#[tokio::test]
#[should_panic(expected = "keys that the first did not")]
async fn a_later_step_that_uses_an_undeclared_key_panics() {
    rounds_of(vec![Order::Stray(1, 2)]).await;
}

#[tokio::test]
async fn a_start_step_waits_for_earlier_commands_and_does_not_block_later_ones() {
    let orders = vec![Order::Set(1, 1), Order::Start(1), Order::Bump(vec![2]), Order::Start(1), Order::Start(0)];
    let (answers, rounds) = rounds_of(orders).await;
    assert_eq!(
        answers,
        ["Some(Ok)", "Some(Integer(1))", "Some(Integer(1))", "Some(Integer(2))", "Some(Integer(2))"],
        "the first one replies only after a later one has started"
    );
    assert_eq!(rounds, [2, 1]);
    let (_, rounds) = rounds_of(vec![Order::Set(1, 1), Order::Start(0), Order::Now, Order::Set(2, 1)]).await;
    assert_eq!(rounds, [1, 1], "the host keeps the third command behind the start");
}

#[tokio::test]
async fn a_raced_command_restarts_a_limited_number_of_times() {
    let fake = after_races(u32::from(ATTEMPTS_MAX) - 1, vec![Order::Bump(vec![1]), Order::Get(1)]).await;
    assert_eq!(fake.done(), ["Some(Integer(1))", "Some(Integer(1))"]);
    let fake = after_races(u32::from(ATTEMPTS_MAX), vec![Order::Bump(vec![1]), Order::Get(1)]).await;
    assert_eq!(fake.answers[0], Some(Reply::error(RACED_OUT)));
    assert_eq!(fake.answers[1], Some(Reply::Integer(0)));
}

#[tokio::test]
async fn a_committed_command_handles_a_race_instead_of_restarting() {
    for (races, first_reply) in [(1, 1), (0, 0)] {
        let fake = after_races(races, vec![Order::Commit(1), Order::Get(1)]).await;
        assert_eq!(
            fake.done(),
            [format!("Some(Integer({first_reply}))"), format!("Some(Integer({}))", 1 - first_reply)]
        );
    }
}

#[tokio::test]
async fn increments_of_one_key_become_one_operation() {
    let orders = vec![Order::Set(1, 5), Order::Add(1, 1), Order::Add(2, 1), Order::Add(1, 2), Order::Get(3)];
    let (answers, rounds) = rounds_of(orders).await;
    assert_eq!(answers, ["Some(Ok)", "Some(Integer(6))", "Some(Integer(1))", "Some(Integer(8))", "Some(Integer(0))"]);
    assert_eq!(rounds, [4]);
}

#[tokio::test]
async fn reads_and_writes_wait_for_earlier_increments() {
    let orders = vec![Order::Add(1, 1), Order::Get(1), Order::Add(1, 1), Order::Set(1, 5), Order::Add(1, 2)];
    let (answers, rounds) = rounds_of(orders).await;
    let wanted = ["Some(Integer(1))", "Some(Integer(1))", "Some(Integer(2))", "Some(Ok)", "Some(Integer(7))"];
    assert_eq!(answers, wanted);
    assert_eq!(rounds, [1, 1, 1, 2], "a write shares its round with the next increment");
}

#[tokio::test]
async fn inserted_commands_run_in_place_and_share_rounds() {
    for (waits, wanted) in [(false, vec![2, 2]), (true, vec![1, 1, 2])] {
        let opened = Order::Open(vec![Order::Get(1), Order::Set(1, 2)], waits);
        let (answers, rounds) = rounds_of(vec![Order::Set(1, 1), opened, Order::Get(1)]).await;
        assert_eq!(answers, ["Some(Ok)", "Some(Ok)", "Some(Integer(1))", "Some(Ok)", "Some(Integer(2))"]);
        assert_eq!(rounds, wanted);
    }
}

#[tokio::test]
async fn the_rounds_end_at_a_blocked_command() {
    let orders = vec![Order::Held(1), Order::Set(1, 1), Order::Held(1), Order::Get(1)];
    let mut fake = Fake { released: 1, ..Fake::new(orders.clone()) };
    assert_eq!(run(&mut fake).await, Ended::Held(2));
    assert_eq!(fake.done(), ["Some(Integer(0))", "Some(Ok)", "None", "None"]);
    let mut fake = Fake { released: 2, ..Fake::new(orders) };
    assert_eq!(run(&mut fake).await, Ended::Done);
    assert_eq!(fake.done(), ["Some(Integer(0))", "Some(Ok)", "Some(Integer(1))", "Some(Integer(1))"]);
}

/// Checks the replies, and returns the size of each round and the joint number of each operation.
async fn schedule(orders: &[Order], is_single_node: bool) -> (Vec<usize>, Vec<u32>) {
    let mut fake = Fake { is_single_node, ..Fake::new(orders.to_vec()) };
    assert_eq!(run(&mut fake).await, Ended::Done);
    assert_eq!(fake.answers, one_by_one(orders));
    (fake.rounds.lock().clone(), fake.joints)
}

#[tokio::test]
async fn a_signal_waits_only_for_earlier_writes_of_data() {
    use Order::{Bump, Get, Set, Signal};
    assert_eq!(schedule(&[Set(1, 1), Signal(0, 1), Set(2, 1), Set(3, 1), Signal(0, 2)], false).await.0, [3, 2]);
    assert_eq!(schedule(&[Bump(vec![1]), Signal(0, 1)], false).await.0, [1, 1, 1]);
    assert_eq!(schedule(&[Get(1), Signal(0, 1), Signal(2, 1), Set(3, 1)], false).await.0, [4]);
    assert_eq!(schedule(&[Signal(0, 1), Set(0, 2), Signal(1, 1)], false).await.0, [3]);
}

#[tokio::test]
async fn on_a_single_node_writes_and_the_reads_after_them_take_effect_at_one_moment() {
    use Order::{Bump, Set, Signal};
    assert_eq!(schedule(&[Set(1, 1), Signal(0, 1)], true).await, (vec![2], vec![u32::MAX; 2]));
    assert_eq!(schedule(&[Bump(vec![1]), Signal(0, 1)], true).await.0, [1, 1, 1]);
    assert_eq!(schedule(&[Set(1, 1), Order::Get(2), Set(3, 1)], true).await.0, [2, 1]);
}

#[tokio::test]
async fn in_a_cluster_ordered_commands_share_a_round_only_as_reads_or_on_one_key() {
    use Order::{Get, Set};
    let orders = [Set(0, 1), Set(0, 2), Set(1, 1), Get(0), Get(1), Get(2), Set(3, 1)];
    let mut fake = Fake { is_ordered: true, ..Fake::new(orders.to_vec()) };
    assert_eq!(run(&mut fake).await, Ended::Done);
    assert_eq!(fake.answers, one_by_one(&orders));
    assert_eq!(*fake.rounds.lock(), [2, 1, 3, 1]);
    assert_eq!(fake.joints, [0, 0, 0, u32::MAX, u32::MAX, u32::MAX, 0]);
}

#[tokio::test]
async fn each_command_on_several_keys_has_its_own_joint_number() {
    let orders = [vec![1, 2], vec![1], vec![2, 3]].map(Order::Sum);
    assert_eq!(schedule(&orders, false).await, (vec![5], vec![1, 1, 0, 3, 3]));
}

#[tokio::test]
async fn consecutive_updates_of_a_key_become_one_operation() {
    use Order::{Add, Get, Update};
    assert_eq!(schedule(&[Update(1), Update(2), Update(1)], false).await.0, [2]);
    assert_eq!(schedule(&[Update(1), Get(1), Update(1), Add(1, 5)], false).await.0, [1, 1, 1, 1]);
}

#[tokio::test]
async fn mixed_commands_of_one_key_become_a_sequence() {
    let orders =
        [Order::Get(0), Order::Add(0, 2), Order::Get(0), Order::Signal(0, 7), Order::Update(0), Order::Signal(1, 1)];
    // A declined sequence is followed by one round without it. The other key's signal always comes last.
    for (races, rounds) in [(0, 2), (1, 4)] {
        let mut fake = Fake { has_sequences: true, races_left: Mutex::new(races), ..Fake::new(orders.to_vec()) };
        assert_eq!(run(&mut fake).await, Ended::Done);
        assert_eq!(fake.answers, one_by_one(&orders));
        assert_eq!(*fake.rounds.lock(), vec![1; rounds]);
    }
}

/// The replies that the commands return if they run one at a time.
fn one_by_one(orders: &[Order]) -> Vec<Option<Reply>> {
    let mut store = BTreeMap::<u8, i64>::new();
    let mut answers = Vec::new();
    for order in orders {
        answers.push(Some(match order {
            Order::Get(key) | Order::Held(key) | Order::Look(_, key) => {
                Reply::Integer(store.get(key).copied().unwrap_or(0))
            }
            Order::Sum(keys) => Reply::Integer(keys.iter().map(|key| store.get(key).copied().unwrap_or(0)).sum()),
            Order::Update(key) => Reply::Integer(*store.entry(*key).and_modify(|number| *number += 1).or_insert(1)),
            Order::Set(key, value) | Order::Signal(key, value) => {
                store.insert(*key, i64::from(*value));
                Reply::Ok
            }
            Order::Bump(keys) => {
                let sum = keys.iter().map(|key| store.get(key).copied().unwrap_or(0)).sum::<i64>() + 1;
                store.extend(keys.iter().map(|key| (*key, sum)));
                Reply::Integer(sum)
            }
            Order::Add(key, amount) => {
                let number = store.entry(*key).or_insert(0);
                *number += i64::from(*amount);
                Reply::Integer(*number)
            }
            Order::Move(from, to) => {
                let value = store.get(from).copied().unwrap_or(0);
                store.extend([(*to, value), (*from, 0)]);
                Reply::Integer(value)
            }
            Order::Claim(first, second, value) => {
                let found = [first, second].map(|key| store.get(key).copied().unwrap_or(0)).iter().sum();
                if found == 0 {
                    store.extend([first, second].map(|key| (*key, i64::from(*value))));
                }
                Reply::Integer(found)
            }
            Order::Wait => Reply::Null,
            Order::Start(_) | Order::Around => unreachable!("its answer depends on the rounds"),
            Order::Stray(..) => unreachable!("it breaks the rule"),
            Order::Commit(_) => unreachable!("its answer depends on races"),
            Order::Now | Order::Quit | Order::Open(..) => Reply::Ok,
        }));
    }
    answers
}

fn any_order() -> impl Strategy<Value = Order> {
    prop_oneof![
        (0u8..4).prop_map(Order::Get),
        (0u8..4, any::<u8>()).prop_map(|(key, value)| Order::Set(key, value)),
        proptest::collection::vec(0u8..4, 1..3).prop_map(Order::Bump),
        (0u8..4, 0i8..100).prop_map(|(key, amount)| Order::Add(key, amount)),
        (0u8..2, 0i8..100).prop_map(|(key, amount)| Order::Add(key, amount)),
        (0u8..4, 0u8..4).prop_map(|(from, to)| Order::Move(from, to)),
        (0u8..4, 0u8..4, 0u8..3).prop_map(|(first, second, value)| Order::Claim(first, second, value)),
        (0u8..4, 0u8..4).prop_map(|(first, second)| Order::Look(first, second)),
        (0u8..4, any::<u8>()).prop_map(|(key, value)| Order::Signal(key, value)),
        proptest::collection::vec(0u8..4, 1..3).prop_map(Order::Sum),
        (0u8..4).prop_map(Order::Update),
        Just(Order::Now),
        Just(Order::Wait),
    ]
}

proptest! {
    #[test]
    fn replies_match_sequential_execution(orders in proptest::collection::vec(any_order(), 0..30), races in 0u32..20, has_sequences: bool, is_ordered: bool, is_single_node: bool) {
        // A multi-key command may have written some keys before it races on another, so only single-key commands race
        // here.
        let several = |order: &Order| match order {
            Order::Bump(keys) => keys.len() > 1,
            Order::Move(..) | Order::Claim(..) => true,
            _ => false,
        };
        let alone = !orders.iter().any(several);
        let mut fake = Fake { has_sequences: has_sequences && !is_single_node, is_ordered, is_single_node, ..Fake::new(orders.clone()) };
        fake.races_left = Mutex::new(if alone { races } else { 0 });
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        prop_assert_eq!(runtime.block_on(run(&mut fake)), Ended::Done);
        prop_assert_eq!(fake.answers, one_by_one(&orders));
    }
}
