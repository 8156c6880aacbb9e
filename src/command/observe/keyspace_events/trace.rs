//! Traces a command for keyspace events: records what its keys held before, and what it wrote. The command's steps run
//! unchanged while the trace observes their operations.
//!
//! # Contract
//! - Tracing changes neither the command's reply nor its writes.
//! - If a command is evaluated on a node that stores its key, the members are counted before and after the command, in
//!   the same step.

use super::field_expiry::{self, Action, OWN_REQUEST};
use crate::command::arguments::has_option;
use crate::command::run::collection;
use crate::command::run::collection::excerpt::Excerpt;
use crate::command::run::collection::report::Report;
use crate::command::run::update::Facts;
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::table::event::Emits;
use crate::command::table::{Entry, Found, find};
use crate::command::types::stream::event::Events;
use crate::domain::collection::{Change, EncodedReply, Held, Kind, Query, Request, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::edit::Effect;
use crate::domain::object::request_ids::is_archive;
use crate::dynamo::message::operation::{EditResult, Operation, OperationKind, Outcome, Work};
use crate::resp::decode::{decode, is_null};
use crate::resp::reply::Reply;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;

/// How a command has changed a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// Its expiry was set.
    Expires,
    /// Its expiry was removed.
    Persists,
    /// Its value was written.
    Holds {
        /// Its new number of members, or 0 if it is gone. A string counts as one.
        members: usize,
        /// Whether the string that was written expires.
        expires: bool,
        /// Whether the value has changed, as far as the command's reply shows.
        is_changed: bool,
    },
}

/// A key that a command has read or written.
#[derive(Clone, Debug, PartialEq)]
pub struct Traced {
    pub key: StorageKey,
    /// Its previous number of members, if that is known.
    pub members: Option<usize>,
    /// Whether an update has found the key with an expiry.
    pub had_expiry: bool,
    /// The command's last write to the key.
    pub written: Option<Written>,
    /// The type of the collection in which one member was written, if the command does not imply it.
    pub settled: Option<Kind>,
    /// The names of the members, if a multi-key command has read them.
    names: HashSet<Bytes>,
    /// The number of members that the command has not read.
    unread: usize,
}

/// The reads and writes of one command.
#[derive(Debug, Default)]
pub struct Trace {
    /// The keys, in the order in which the command first used them.
    pub keys: Vec<Traced>,
    /// The position of each key in `keys`.
    pub positions: foldhash::HashMap<StorageKey, usize>,
    /// Every read, and whether it found anything.
    pub reads: Vec<(StorageKey, bool)>,
    /// The class and name of the events that depend on what the command has found in a key.
    pub reported: Vec<(StorageKey, Vec<(u8, &'static str)>)>,
    /// Whether the command may change collections based on the members that it has read.
    pub needs_names: bool,
}

impl Trace {
    fn of(&mut self, key: &StorageKey) -> &mut Traced {
        let at = *self.positions.entry(key.clone()).or_insert_with(|| {
            self.keys.push(Traced {
                key: key.clone(),
                members: None,
                had_expiry: false,
                written: None,
                settled: None,
                names: HashSet::new(),
                unread: 0,
            });
            self.keys.len() - 1
        });
        &mut self.keys[at]
    }

    /// Records a write that has bypassed the trace.
    pub fn wrote(&mut self, key: &StorageKey, members: usize) {
        self.of(key).written = Some(Written::Holds { members, expires: false, is_changed: true });
    }

    fn read(&mut self, key: &StorageKey, held: Option<&Held>) {
        self.reads.push((key.clone(), held.is_some()));
        let traced = self.of(key);
        traced.names.clear();
        traced.unread = 0;
        traced.members = Some(match held {
            None | Some(Held::Nothing) => 0,
            Some(Held::String(_)) => 1,
            Some(Held::Collection(collection)) => {
                traced.names.extend(collection.members.iter().map(|member| member.name.clone()));
                traced.names.len()
            }
        });
    }

    /// Records the outcome of an operation.
    fn came(&mut self, plan: &TracedOperation, outcome: &mut Outcome, now_ms: u64) {
        let holds = |members, expires| Written::Holds { members, expires, is_changed: true };
        let key = &plan.key;
        match (&plan.what, &mut *outcome) {
            (What::Updates, outcome) => {
                let Some(facts) = Facts::of(outcome) else { return };
                self.read(key, facts.existed.then_some(&Held::String(Bytes::new())));
                self.of(key).had_expiry = facts.had_expiry;
                self.of(key).written = match facts {
                    Facts { has_put: true, expires, .. } => Some(holds(1, expires)),
                    Facts { has_deleted: true, .. } => Some(holds(0, false)),
                    Facts { has_set_expiry: true, expires, .. } => {
                        Some(if expires { Written::Expires } else { Written::Persists })
                    }
                    _ => None,
                };
            }
            (What::ReadsExcerpt, Outcome::Edited(edited)) => {
                if let Ok(Excerpt { held, omitted }) = Excerpt::read(edited) {
                    self.read(key, Some(&held));
                    let traced = self.of(key);
                    (traced.unread, traced.members) = (omitted, Some(traced.names.len() + omitted));
                }
            }
            (What::Reads | What::ReadsExcerpt, Outcome::Got(object)) => {
                let held = object.shown(now_ms).map(|shown| match (shown.kind(), self.needs_names) {
                    (Some(_), true) => object.held(now_ms),
                    _ => Held::String(Bytes::new()),
                });
                self.read(key, held.as_ref());
            }
            (What::Reads, Outcome::Packed(string)) => {
                let is_live = string.register.1.is_none_or(|at| at > now_ms);
                self.read(key, is_live.then(|| Held::String(Bytes::new())).as_ref());
            }
            (What::Reads, Outcome::GotMetadata(head)) => {
                let held = head.shown(now_ms).map(|_| Held::String(Bytes::new()));
                self.read(key, held.as_ref());
            }
            (What::Counts { counts, notification }, Outcome::Edited(edited)) => {
                let all = edited.result.replies();
                let (answer, is_changed) = notification.of(all);
                if answer.is_ok() {
                    let traced = self.of(key);
                    let (members, differs) = match counts {
                        true => {
                            let (before, after) = (count(all.first()), count(all.last()));
                            traced.members = before;
                            (after.unwrap_or(1), before != after)
                        }
                        // The reply itself says whether anything has changed.
                        false => (1, count(Some(&answer)) != Some(0)),
                    };
                    let is_changed = is_changed.unwrap_or(differs);
                    traced.written = Some(Written::Holds { members, expires: false, is_changed });
                }
                edited.result = EditResult::Replies(vec![answer]);
            }
            (What::FieldExpiry(action), Outcome::Edited(edited)) => {
                let all = edited.result.replies();
                self.reported.push((key.clone(), action.events(all)));
                edited.result = EditResult::Replies(Vec::from_iter(all.get(OWN_REQUEST).cloned()));
            }
            (What::Reports, Outcome::Edited(edited)) => {
                if let EditResult::Replies(replies) = &mut edited.result {
                    let reported = replies.iter_mut().flatten().filter_map(Events::take);
                    self.reported.extend(reported.map(|events| (key.clone(), events.names().collect())));
                }
            }
            (What::ReportsChange, Outcome::Edited(edited)) => {
                if let EditResult::Replies(replies) = &mut edited.result
                    && let Some(Report { existed, is_changed, exists }) =
                        replies.iter_mut().flatten().find_map(Report::take)
                {
                    let traced = self.of(key);
                    traced.members = Some(usize::from(existed));
                    traced.written = Some(Written::Holds { members: usize::from(exists), expires: false, is_changed });
                }
            }
            (What::Puts { is_value, expires }, Outcome::Written(_)) => {
                self.of(key).written = Some(holds(usize::from(*is_value), *expires));
            }
            (What::Adds, Outcome::Counted(_)) => self.of(key).written = Some(holds(1, false)),
            (What::Settles(kind), Outcome::Edited(_)) => {
                let traced = self.of(key);
                (traced.settled, traced.written) = (Some(*kind), Some(holds(1, false)));
            }

            (What::Writes(writes), Outcome::Edited(edited)) if edited.result == EditResult::Changed => {
                let traced = self.of(key);
                if writes.iter().any(|write| !matches!(write, Write::Change(..))) {
                    traced.unread = 0;
                }
                let members = left(&mut traced.names, writes) + traced.unread;
                traced.written = Some(holds(members, false));
            }
            _ => {}
        }
    }
}

/// How many members are left after some writes.
fn left(names: &mut HashSet<Bytes>, writes: &[Write]) -> usize {
    let mut others = 0;
    for write in writes {
        match write {
            Write::Replace(Held::Nothing) => (*names, others) = (HashSet::new(), 0),
            Write::Replace(Held::Collection(collection)) => {
                (*names, others) = (HashSet::new(), collection.members.len());
            }
            Write::Replace(Held::String(_)) | Write::Update(_) => (*names, others) = (HashSet::new(), 1),
            Write::Change(_, changes) => {
                for change in changes {
                    match change {
                        Change::Put(member)
                        | Change::PutExpiring(member, _)
                        | Change::PutSibling(member, _)
                        | Change::CountTo(member) => {
                            names.insert(member.name.clone());
                        }
                        Change::Expire(..) | Change::RemoveExpired(_) => {}
                        Change::Add(name, _) => drop(names.insert(name.clone())),
                        Change::Remove(name) => drop(names.remove(name)),
                        Change::PushHead(_) | Change::PushTail(_) | Change::Insert { .. } => others += 1,
                    }
                }
            }
        }
    }
    names.len() + others
}

/// An operation's key, and how to interpret its outcome.
struct TracedOperation {
    key: StorageKey,
    what: What,
}

enum What {
    /// Changes nothing that clients can see.
    Bookkeeping,
    Reads,
    ReadsExcerpt,
    /// A stream command was asked to report its own events.
    Reports,
    /// The command was asked for a [`Report`].
    ReportsChange,
    /// The command was surrounded by reads of its fields' deadlines.
    FieldExpiry(Action),
    /// The command may have been surrounded by auxiliary commands.
    Counts {
        /// Whether the first and last commands are auxiliary ones that count the members.
        counts: bool,
        notification: Notification,
    },
    Puts {
        is_value: bool,
        expires: bool,
    },
    Adds,
    /// Writes or removes one member of a collection of this type.
    Settles(Kind),
    Updates,
    Writes(Vec<Write>),
}

/// How to extract a command's reply from those of the auxiliary commands around it.
enum Notification {
    /// The client's reply is the second to last, or the only one.
    Itself,
    /// `CH` was added, so the reply counts the changed members. The client gets the number of new members instead,
    /// unless it has sent `CH` itself.
    Changes { are_asked_for: bool },
    /// The reply is a score, which was also read before the command.
    Score,
}

impl Notification {
    /// Returns the client's reply, and whether anything has changed if the reply shows that.
    fn of(&self, all: &[EncodedReply]) -> (EncodedReply, Option<bool>) {
        let own = if all.len() > 1 { all.len() - 2 } else { 0 };
        let Some(answer) = all.get(own).cloned() else { return (Err("ERR no answer".to_owned()), None) };
        match (self, &answer) {
            (Notification::Changes { are_asked_for }, Ok(_)) => {
                let changed = count(Some(&answer)).unwrap_or_default();
                let added =
                    count(all.last()).unwrap_or_default().saturating_sub(count(all.first()).unwrap_or_default());
                let reply = if *are_asked_for { answer } else { Ok(Bytes::from(format!(":{added}\r\n"))) };
                (reply, Some(changed > 0))
            }
            (Notification::Score, Ok(score)) => {
                let is_changed = !is_null(score) && all.get(1).is_none_or(|before| before.as_ref() != Ok(score));
                (answer, Some(is_changed))
            }
            _ => (answer, None),
        }
    }
}

/// The value of a reply that is a count.
fn count(reply: Option<&EncodedReply>) -> Option<usize> {
    match decode(reply?.as_ref().ok()?)? {
        Reply::Integer(count) => usize::try_from(count).ok(),
        _ => None,
    }
}

impl TracedOperation {
    /// Plans the tracing of an operation, and adds auxiliary commands to it if necessary.
    fn of(operation: &mut Operation) -> TracedOperation {
        let what = match &mut operation.kind {
            _ if is_archive(&operation.key) => What::Bookkeeping,
            OperationKind::Query(request) if request.query == Query::Excerpt => What::ReadsExcerpt,
            OperationKind::Get
            | OperationKind::GetString
            | OperationKind::GetMetadata
            | OperationKind::Probe
            | OperationKind::Query(_) => What::Reads,
            OperationKind::Put(put) => What::Puts { is_value: put.value.is_some(), expires: put.expiry.is_some() },
            OperationKind::Sequence(_) => What::Updates,
            OperationKind::Increment(_) => What::Adds,
            OperationKind::Edit(edit) => match &mut edit.work {
                Work::Run(requests) => surround(requests),
                Work::Write { writes, .. } => What::Writes(writes.clone()),
                Work::Resolve { settlement, .. } if settlement.effect == Effect::Replicate => What::Bookkeeping,
                Work::Resolve { kind, .. } => What::Settles(*kind),
                Work::Update(_) | Work::Expire(_) => What::Updates,
            },
        };
        TracedOperation { key: operation.key.clone(), what }
    }
}

/// Adds commands that count the members before and after the only request.
fn surround(requests: &mut Vec<Request>) -> What {
    let unchanged = What::Counts { counts: false, notification: Notification::Itself };
    let [request] = &mut requests[..] else { return unchanged };
    let arguments = request.arguments.clone();
    let Found::Command(entry) = find(&arguments) else { return unchanged };
    if entry.command.writes_stream() {
        Events::ask_for(&mut request.arguments);
        return What::Reports;
    }
    if entry.command.group.module().is_some() {
        Report::ask_for(&mut request.arguments);
        return What::ReportsChange;
    }
    if matches!(entry.command.emits, Emits::FieldExpiry) {
        *requests = field_expiry::surround(request);
        return What::FieldExpiry(Action::of(&arguments));
    }
    let event = entry.command.emits.event(&arguments).map(|event| event.name);
    let counting = match entry.command.group.kind() {
        Some(Kind::Hash) => "hlen",
        Some(Kind::Set) => "scard",
        Some(Kind::SortedSet) => "zcard",
        Some(Kind::List) => "llen",
        _ => return unchanged,
    };
    let key = entry.command.keys_in(&arguments).next().cloned().unwrap_or_default();
    let asks = |arguments: Vec<Bytes>| {
        let needs = collection::needs(&arguments);
        Request { resp3: request.resp3, merges: true, frees_space: true, ..Request::new(arguments, needs) }
    };
    let counts = || asks(vec![Bytes::from_static(counting.as_bytes()), key.clone()]);
    let (before, after) = (counts(), counts());
    let (notification, mut all) = match (event, arguments.last()) {
        (Some("zincr"), Some(member)) => {
            let score = asks(vec![Bytes::from_static(b"zscore"), key.clone(), member.clone()]);
            (Notification::Score, vec![before, score])
        }
        (Some("zadd"), _) => {
            let are_asked_for = has_option(&arguments, 2, "CH");
            request.arguments.insert(2, Bytes::from_static(b"CH"));
            request.needs = collection::needs(&request.arguments);
            (Notification::Changes { are_asked_for }, vec![before])
        }
        _ => (Notification::Itself, vec![before]),
    };
    all.push(request.clone());
    all.push(after);
    *requests = all;
    What::Counts { counts: true, notification }
}

/// Wraps a step so that its operations are traced. With `looks_first`, its keys are probed before a write that does not
/// report their previous state.
pub fn listen(step: Step, trace: &Arc<Mutex<Trace>>, looks_first: bool) -> Step {
    let Step::Ask(mut operations, then) = step else { return step };
    let writes = operations.iter().any(|operation| !operation.kind.is_read());
    if looks_first && writes && !operations.iter().any(is_counted) {
        return probe_first(operations, then, trace);
    }
    let plans: Vec<TracedOperation> = operations.iter_mut().map(TracedOperation::of).collect();
    let (listened, after) = (trace.clone(), trace.clone());
    let note = move |outcomes: &mut Outcomes, now_ms| {
        let mut trace = listened.lock();
        for (plan, outcome) in plans.iter().zip(outcomes) {
            trace.came(plan, outcome, now_ms);
        }
    };
    Step::Ask(operations, then.wrapped(note, move |next| listen(next, &after, false)))
}

/// Whether an operation's own outcome shows how many members the key had.
fn is_counted(operation: &Operation) -> bool {
    let OperationKind::Edit(edit) = &operation.kind else { return false };
    let Work::Run(requests) = &edit.work else { return matches!(edit.work, Work::Update(_)) };
    let counted = |request: &Request| {
        let Found::Command(Entry { command, .. }) = find(&request.arguments) else { return false };
        command.group.kind().is_some() || command.group.module().is_some() || command.writes_stream()
    };
    requests.iter().all(counted)
}

/// Probes the keys of a step before running it.
fn probe_first(operations: Operations, then: Then, trace: &Arc<Mutex<Trace>>) -> Step {
    let look = |Operation { key, r, w, .. }: &Operation| Operation {
        r: *r,
        w: *w,
        ..Operation::new(key.clone(), OperationKind::Probe)
    };
    let looks: Operations = operations.iter().map(look).collect();
    let trace = trace.clone();
    let after = move |outcomes: Outcomes, now_ms| {
        {
            let mut trace = trace.lock();
            for (operation, outcome) in operations.iter().zip(&outcomes) {
                if let Outcome::GotMetadata(head) = outcome {
                    let is_found = head.shown(now_ms).is_some();
                    trace.reads.push((operation.key.clone(), is_found));
                    trace.of(&operation.key).members = Some(usize::from(is_found));
                }
            }
        }
        listen(Step::Ask(operations, then), &trace, false)
    };
    Step::Ask(looks, Then::With(Box::new(after)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{
        NOW_MS, arguments, asks, one, replies, target, target_named,
    };
    use crate::command::text;
    use crate::domain::causality::Context;
    use crate::dynamo::message::operation::Edit;
    use smallvec::smallvec;

    fn request(line: &str) -> Request {
        let arguments = arguments(line);
        Request::new(arguments.clone(), collection::needs(&arguments))
    }

    /// Traces a single-key edit whose requests get the replies `encoded`. Returns those requests, the client's reply and
    /// the trace of the key.
    fn evaluated(line: &str, encoded: &[&'static str]) -> (Vec<String>, Reply, Option<Traced>) {
        let operation = target().operation(Edit::kind(Work::Run(vec![request(line)])));
        let answer = |mut outcomes: Outcomes, _| match outcomes.pop() {
            Some(Outcome::Edited(edited)) => {
                edited.result.into_replies().pop().unwrap().map_or_else(Reply::Error, Reply::Encoded)
            }
            outcome => panic!("{outcome:?}"),
        };
        let trace = Arc::new(Mutex::new(Trace::default()));
        let (operation, then) = asks(listen(Step::Ask(smallvec![operation], Then::Plain(answer)), &trace, true));
        let OperationKind::Edit(edit) = operation.kind else { panic!("expected an edit that runs commands") };
        let Work::Run(requests) = edit.work else { panic!("expected an edit that runs commands") };
        let line = |request: Request| request.arguments.iter().map(|word| text(word)).collect::<Vec<_>>().join(" ");
        let encoded = encoded.iter().map(|encoded| Ok(Bytes::from(format!("{encoded}\r\n")))).collect();
        let edited = Outcome::from_replies(encoded);
        let reply = replies(then.run(smallvec![edited], NOW_MS));
        (requests.into_iter().map(line).collect(), reply, trace.lock().keys.pop())
    }

    fn holds(members: usize, is_changed: bool) -> Option<Written> {
        Some(Written::Holds { members, expires: false, is_changed })
    }

    #[test]
    fn counting_members_around_a_command_does_not_change_its_reply() {
        let (asked, reply, traced) = evaluated("hdel k f", &[":1", ":1", ":0"]);
        assert_eq!(asked, ["hlen k", "hdel k f", "hlen k"]);
        assert_eq!(reply, Reply::Encoded(Bytes::from_static(b":1\r\n")));
        let traced = traced.unwrap();
        assert_eq!((traced.members, traced.written), (Some(1), holds(0, true)));
    }

    #[test]
    fn a_new_score_counts_as_a_change_without_a_new_member() {
        for (line, encoded) in [("zadd k 2 a", ":0\r\n"), ("zadd k ch 2 a", ":1\r\n")] {
            let (asked, reply, traced) = evaluated(line, &[":1", ":1", ":1"]);
            assert!(asked[1].starts_with("zadd k CH "), "{asked:?}");
            assert_eq!((reply, traced.unwrap().written), (Reply::Encoded(encoded.into()), holds(1, true)), "{line}");
        }
        assert_eq!(evaluated("zadd k 2 a", &[":1", ":0", ":1"]).2.unwrap().written, holds(1, false));
        let (asked, _, traced) = evaluated("zincrby k 0 a", &[":1", "$1\r\n2", "$1\r\n2", ":1"]);
        assert_eq!(asked, ["zcard k", "zscore k a", "zincrby k 0 a", "zcard k"]);
        assert_eq!(traced.unwrap().written, holds(1, false));
        assert_eq!(evaluated("zincrby k 1 a", &[":0", "$-1", "$1\r\n1", ":1"]).2.unwrap().written, holds(1, true));
        assert_eq!(
            evaluated("zadd k nx incr 1 a", &[":1", "$1\r\n1", "$-1", ":1"]).2.unwrap().written,
            holds(1, false)
        );
    }

    #[test]
    fn a_blind_write_probes_its_key_first_only_on_request() {
        let put = crate::command::arguments::target::put;
        let write = || {
            let kind = put(Some(Bytes::from_static(b"v")), None, crate::dynamo::message::operation::Basis::Local);
            Step::Ask(smallvec![target_named("a").operation(kind)], Then::Plain(|_, _| Reply::Ok))
        };
        let trace = Arc::new(Mutex::new(Trace::default()));
        let (operation, then) = asks(listen(write(), &trace, true));
        assert!(matches!(operation.kind, OperationKind::Probe));
        let step = then.run(smallvec![Outcome::GotMetadata(Box::new(one("v").into_metadata()))], NOW_MS);
        let (operation, then) = asks(step);
        assert!(matches!(operation.kind, OperationKind::Put(_)));
        assert_eq!(replies(then.run(smallvec![Outcome::Written(Context::new())], NOW_MS)), Reply::Ok);
        let traced = trace.lock().keys.pop().unwrap();
        assert_eq!((traced.members, traced.written), (Some(1), holds(1, true)));
        assert!(matches!(asks(listen(write(), &trace, false)).0.kind, OperationKind::Put(_)));
    }

    #[test]
    fn the_remaining_member_count_is_derived_from_the_writes() {
        let names = |line: &str| -> HashSet<Bytes> { arguments(line).into_iter().collect() };
        let remove =
            |name: &'static str| Write::Change(Kind::Set, vec![Change::Remove(Bytes::from_static(name.as_bytes()))]);
        assert_eq!(left(&mut names("a b"), &[remove("a"), remove("x")]), 1);
        assert_eq!(left(&mut names("a"), &[remove("a")]), 0);
        let push = Write::Change(Kind::List, vec![Change::PushHead(Bytes::new())]);
        assert_eq!(left(&mut names("a"), &[remove("a"), push]), 1);
        assert_eq!(left(&mut names("a b"), &[Write::Replace(Held::Nothing)]), 0);
        assert_eq!(left(&mut names("a b"), &[Write::Replace(Held::String(Bytes::new()))]), 1);
    }
}
