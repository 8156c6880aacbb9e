//! Keyspace notifications: publishes changes of keys to subscribers, as configured by `notify-keyspace-events`.
//!
//! # Contract
//! - The node that runs a command publishes its events once the command has its reply. The events of one connection are
//!   published in the order of its commands.
//! - While events have subscribers, every write runs as a transaction, which publishes before it unlocks its keys. The
//!   events of one key therefore follow the order of its writes.
//! - Events are delivered like `PUBLISH` messages: at most once, to the subscribers on every reachable node.
//! - While there is nothing to publish, the overhead for a command is reading one integer.
//!
//! [`crate::coordinator::expiry_events`] publishes the events for expired keys.

pub mod switch;
mod field_expiry;
mod rules;
mod trace;

pub use rules::Event;

use crate::command::Server;
use crate::command::step::{Step, Waiting};
use crate::command::table::{Entry, flag};
use crate::config::KeyspaceEvents;
use crate::coordinator::Coordinator;
use crate::coordinator::caller::CallerState;
use crate::domain::key::{DATABASES, StorageKey};
use crate::dynamo::expiry_events::{Expired, Expiry};
use crate::dynamo::message::publish::Published;
use crate::dynamo::message_order::Marks;
use crate::resp::reply::Reply;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use switch::Switch;
use trace::Trace;

/// Sends an event to its subscribers on all nodes, if its class is wanted.
fn publish(coordinator: &Coordinator, caller: Option<&CallerState>, wanted: KeyspaceEvents, event: &Event) {
    if !wanted.has(event.class) {
        return;
    }
    let databases = coordinator.databases();
    let index = (0..DATABASES).find(|index| databases.stored(*index) == event.key.database()).unwrap_or_default();
    let (name, key) = (Bytes::from_static(event.name.as_bytes()), Bytes::copy_from_slice(event.key.user_key()));
    let send = |channel: Vec<u8>, message: &Bytes| {
        let published = Published { shard: false, channel: channel.into(), message: message.clone() };
        // The message is sent regardless, and the number of receivers is not needed.
        drop(match caller {
            Some(caller) => caller.publish_after_commit(&coordinator.pubsub, published),
            None => coordinator.pubsub.publish(&published, None, &mut Marks::new()),
        });
    };
    if wanted.has(b'K') {
        send([format!("__keyspace@{index}__:").as_bytes(), &key].concat(), &name);
    }
    if wanted.has(b'E') {
        send([format!("__keyevent@{index}__:").as_bytes(), &name].concat(), &key);
    }
}

/// Publishes that a key or some of its fields have expired.
pub fn publish_expired(server: &Server, Expiry { key, what, .. }: &Expiry) {
    let send = |event: Event| publish(&server.coordinator, None, server.keyspace_events.get(), &event);
    match what {
        Expired::Key => send(Event::expired(key)),
        Expired::Fields | Expired::LastField => send(Event { class: b'h', name: "hexpired", key: key.clone() }),
    }
    if *what == Expired::LastField {
        send(Event { class: b'g', name: "del", key: key.clone() });
    }
}

pub fn publish_evicted(server: &Server, key: &StorageKey) {
    let event = Event { class: b'e', name: "evicted", key: key.clone() };
    publish(&server.coordinator, None, server.keyspace_events.get(), &event);
}

/// The commands of a batch whose events are to be published.
pub struct Watching {
    wanted: KeyspaceEvents,
    /// The traces of the running commands, by their numbers in the batch.
    traces: BTreeMap<usize, Arc<Mutex<Trace>>>,
    /// The events of finished commands that are waiting for an earlier command.
    waiting: BTreeMap<usize, Vec<Event>>,
}

impl Watching {
    /// Starts tracing a batch. Returns `None` if no events are enabled.
    pub fn begin(switch: &Switch) -> Option<Watching> {
        let wanted = switch.get();
        wanted.is_on().then(|| Watching { wanted, traces: BTreeMap::new(), waiting: BTreeMap::new() })
    }

    /// Whether a write may publish an event that has a subscriber.
    pub fn has_audience(&self, coordinator: &Coordinator) -> bool {
        b"g$lshztdn".iter().any(|class| self.wanted.has(*class)) && coordinator.pubsub.has_event_subscribers()
    }

    /// Traces a command that starts or restarts in `database`.
    pub fn listen(&mut self, (number, entry): (usize, &Entry), arguments: &[Bytes], database: u8, step: Step) -> Step {
        let writes = entry.command.is(flag::WRITE);
        let reads = entry.command.is(flag::READONLY) && self.wanted.has(b'm');
        if !writes && !reads {
            return step;
        }
        let trace = Arc::new(Mutex::new(Trace { needs_names: writes, ..Trace::default() }));
        let step = match step {
            Step::Wait(waiting) if writes && entry.command.further_keys.is_some() => {
                sorted(waiting, arguments, database, &trace)
            }
            Step::Wait(_) | Step::Start(_) | Step::Reply(_) => return step,
            Step::Ask(..) => trace::listen(step, &trace, writes && self.wanted.has(b'n')),
        };
        self.traces.insert(number, trace);
        step
    }

    /// Records a command's reply. Returns the events that no longer wait for an earlier command.
    pub fn answered(&mut self, number: usize, entry: Option<&Entry>, arguments: &[Bytes], reply: &Reply) -> Vec<Event> {
        let Some(trace) = self.traces.remove(&number) else { return Vec::new() };
        let events = entry.map(|entry| rules::events(entry, arguments, reply, &trace.lock())).unwrap_or_default();
        self.waiting.insert(number, events);
        let still = match self.traces.first_key_value() {
            Some((first, _)) => self.waiting.split_off(first),
            None => BTreeMap::new(),
        };
        std::mem::replace(&mut self.waiting, still).into_values().flatten().collect()
    }

    /// Takes the unpublished events of the finished commands, after the client has disconnected.
    pub fn rest(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.waiting).into_values().flatten().collect()
    }

    pub fn publish(&self, coordinator: &Coordinator, caller: &CallerState, events: &[Event]) {
        events.iter().for_each(|event| publish(coordinator, Some(caller), self.wanted, event));
    }
}

/// Traces a SORT with key patterns. Only its reply shows what it has stored.
fn sorted(waiting: Waiting, arguments: &[Bytes], database: u8, trace: &Arc<Mutex<Trace>>) -> Step {
    let store = arguments
        .iter()
        .rposition(|argument| argument.eq_ignore_ascii_case(b"store"))
        .and_then(|at| arguments.get(at + 1));
    let Some(to) = store.map(|to| StorageKey::any(database, to)) else { return Step::Wait(waiting) };
    let trace = trace.clone();
    Step::Wait(Box::pin(async move {
        let reply = waiting.await;
        if let Reply::Integer(members @ 1..) = &reply {
            trace.lock().wrote(&to, *members as usize);
        }
        reply
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::table;

    #[test]
    fn events_of_one_connection_come_in_the_order_of_its_commands() {
        let key = |name: &str| StorageKey::new(0, name.as_bytes()).unwrap();
        let traces = (0..3).map(|number| (number, Arc::new(Mutex::new(Trace::default())))).collect();
        let mut watching = Watching { wanted: KeyspaceEvents::default(), traces, waiting: BTreeMap::new() };
        for (number, name) in [(0, "a"), (1, "b"), (2, "c")] {
            watching.traces[&number].lock().wrote(&key(name), 1);
        }
        let append = table().named(b"append");
        let mut answered = |number| {
            let events = watching.answered(number, append, &[], &Reply::Integer(1));
            events.into_iter().map(|event| (event.name, event.key)).collect::<Vec<_>>()
        };
        assert_eq!(answered(1), []);
        assert_eq!(answered(0), [("append", key("a")), ("append", key("b"))]);
        assert_eq!(answered(2), [("append", key("c"))]);
        assert_eq!(answered(2), [], "a command's events are returned only once");
    }
}
