//! Compares the packed and the decoded form of each write and merge, on objects produced by random histories of three home nodes.

use super::*;
use crate::domain::causality::{Actor, NodeTag};
use crate::domain::collection::{self, AccessPattern, Evaluation, Evaluator, Held, Kind, Member, Selection, Write};
use crate::domain::object::changes::{encode_changes, read_patched_changes};
use crate::domain::object::counter::Increment;
use crate::domain::object::delta::Delta;
use crate::domain::object::flush::{FlushVector, FlushVectors};
use crate::domain::object::request::transaction_epoch;
use crate::domain::object::test_support::{self, Home};
use crate::domain::policy::Conflict::Siblings;
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::operation::{NewExpiry, OperationKind};
use crate::replica::clock::wall_ms;
use crate::replica::tests::{replica_behind, value};
use crate::replica::write::keyed;
use crate::replica::write::merge::tests::merge_put;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;

/// All generated histories end before this time, in Unix milliseconds.
const PAST_MS: u64 = 100;
const FUTURE_MS: u64 = 1 << 44;

#[derive(Clone, Debug)]
enum Step {
    Write(Write),
    Expire(Option<u64>),
    Increment(i64),
    Take(usize),
}

/// Generates a history, and returns every state that a home node had in it.
fn states() -> impl Strategy<Value = Vec<Object>> {
    let puts = |kind| Step::Write(Write::Change(kind, ["a", "b", "ab"].map(put_one).into()));
    let lapse = |name: &'static str| {
        Step::Write(Write::Change(Kind::Hash, vec![collection::Change::Expire(name.into(), Some(PAST_MS))]))
    };
    prop_oneof![
        4 => states_after(Kind::Hash, vec![]),
        2 => states_after(Kind::Hash, vec![Step::Increment(3)]),
        1 => states_after(Kind::Hash, vec![Step::Write(Write::Replace(Held::String("10".into()))), Step::Increment(3)]),
        1 => states_after(Kind::Hash, vec![puts(Kind::Hash), lapse("ab")]),
        1 => states_after(Kind::Hash, vec![puts(Kind::Hash), lapse("a"), lapse("b")]),
        1 => states_after(Kind::Json, vec![puts(Kind::Json)]),
        1 => states_after(Kind::Bloom, vec![puts(Kind::Bloom)]),
    ]
}

fn put_one(name: &'static str) -> collection::Change {
    collection::Change::Put(Member { name: name.into(), value: "1".into() })
}

/// Like [`states`], for named members of one kind. The history begins with these steps of the first home node.
fn states_after(kind: Kind, first: Vec<Step>) -> impl Strategy<Value = Vec<Object>> {
    let name = || select(&["a", "b", "ab"][..]);
    let step = prop_oneof![
        8 => name().prop_map(|name| Step::Write(test_support::put(name, "1"))),
        2 => name().prop_map(|name| Step::Write(test_support::remove(name))),
        3 => (name(), select(&[None, Some(PAST_MS), Some(FUTURE_MS)][..]))
            .prop_map(|(name, at)| Step::Write(Write::Change(Kind::Hash, vec![collection::Change::Expire(name.into(), at)]))),
        1 => name().prop_map(|name| Step::Write(Write::Change(Kind::Hash, vec![collection::Change::Add(name.into(), 1)]))),
        1 => Just(Step::Write(Write::Change(Kind::List, vec![collection::Change::PushTail("e".into())]))),
        3 => name().prop_map(|value| Step::Write(Write::Replace(Held::String(value.into())))),
        3 => select(&[None, Some(PAST_MS), Some(FUTURE_MS)][..]).prop_map(Step::Expire),
        3 => select(&[1, -7, i64::MAX][..]).prop_map(Step::Increment),
        8 => (0..3usize).prop_map(Step::Take),
    ];
    (vec((0..3usize, step), 1..14), proptest::bool::weighted(0.3)).prop_map(move |(steps, has_executor)| {
        let mut homes = [Home::new(6), Home::new(7), if has_executor { Home::executor(8) } else { Home::new(8) }];
        let after = |(now_ms, (at, step)): (u64, (usize, Step))| {
            match step {
                Step::Write(Write::Change(Kind::Hash, changes)) if kind != Kind::Hash => {
                    homes[at].edit(&[], &Write::Change(kind, changes), now_ms);
                }
                Step::Increment(amount) => {
                    let (object, writer) = (&mut homes[at].object, NodeTag(6 + at as u64));
                    let timestamp = Hlc(object.highest().0 + 1).max(Hlc::from_ms(now_ms));
                    let actor = Actor { node: writer, actor_epoch: Hlc(writer.0) };
                    let increment = Increment { amounts: &[amount], actor, writer, timestamp, now_ms, tracks: false };
                    // A key that holds no number stays unchanged.
                    let _ = object.increment(&increment, Siblings, |_| false);
                }
                Step::Write(write) => drop(homes[at].edit(&[], &write, now_ms)),
                Step::Expire(expiry) => homes[at].expire(expiry, now_ms),
                Step::Take(from) => homes[at].take(&homes[from].object.clone(), now_ms),
            }
            homes[at].object.clone()
        };
        (1..).zip(first.iter().map(|step| (0, step.clone())).chain(steps)).map(after).collect()
    })
}

/// Evaluates the test commands. `set key name value …` writes fields, `add` keeps existing fields, `setex` also sets
/// deadlines, `expire` only sets deadlines, `del` removes fields, and `incr` adds 1. All return the previous values and deadlines.
/// `all` returns the whole collection, and `twice` removes fields and then adds one in a second write.
fn evaluate(request: &Request, selection: &Selection, _: u64) -> Evaluation {
    let hash = match &selection.held {
        Held::Collection(hash) if hash.kind != Kind::List => hash,
        _ => return Evaluation { reply: Err("WRONGTYPE".into()), writes: Vec::new() },
    };
    if request.arguments[0] == "all" {
        return Evaluation { reply: Ok(format!("{hash:?}").into()), writes: Vec::new() };
    }
    let pairs = request.arguments[2..].chunks(2).map(|pair| Member { name: pair[0].clone(), value: pair[1].clone() });
    let before: Vec<_> =
        pairs.clone().map(|member| (hash.value(&member.name), hash.deadlines.get(&member.name))).collect();
    let changes = pairs.filter_map(|member| match (&request.arguments[0][..], hash.value(&member.name).is_some()) {
        (b"add", true) | (b"expire" | b"lapse" | b"del" | b"hdel" | b"twice", false) => None,
        (b"lapse", true) => Some(collection::Change::Expire(member.name, Some(PAST_MS))),
        (b"del" | b"hdel" | b"twice", true) => Some(collection::Change::Remove(member.name)),
        (b"incr", _) => Some(collection::Change::Add(member.name, 1)),
        (b"expire", true) => Some(collection::Change::Expire(member.name, Some(FUTURE_MS + 1))),
        (name, _) => Some(collection::Change::put(member, (name == b"setex").then_some(FUTURE_MS + 2))),
    });
    let mut writes = vec![Write::Change(hash.kind, changes.collect())];
    if request.arguments[0] == "twice" {
        writes.push(Write::Change(hash.kind, vec![collection::Change::Add("z".into(), 1)]));
    }
    Evaluation { reply: Ok(format!("{before:?}").into()), writes }
}

/// Evaluates the test updates: `expire`, `persist`, `setnx`, and `set`, which keeps the expiry.
fn update(request: &update::Request, state: &update::KeyState, _: u64) -> Result<(Bytes, Update), String> {
    let update = match (&request.arguments[0][..], state.exists()) {
        (b"expire", true) => Update::Expire(Some(FUTURE_MS + 4)),
        (b"persist", true) => Update::Expire(None),
        (b"setnx", false) | (b"set", _) => Update::Put("5".into(), state.expiry),
        _ => Update::Keep,
    };
    Ok((format!("{:?}", state.expiry).into(), update))
}

const EVALUATOR: Evaluator = Evaluator {
    sets_deadline: |arguments| arguments[0] == "expire",
    update,
    evaluate_stream: |_, _, _| unreachable!(),
    evaluate,
    reply_in_place: |_, _| None,
    needs: |_| AccessPattern::All,
};

fn request(line: &'static str) -> Request {
    let needs = if line.starts_with("all") { AccessPattern::All } else { AccessPattern::Paired { is_second: false } };
    Request { frees_space: line.starts_with("hdel"), ..Request::new(line.split(' ').map(Bytes::from).collect(), needs) }
}

/// The writes that apply to a string.
fn string_writes() -> Vec<OperationKind> {
    let update = |name: &'static str| {
        let request =
            update::Request { arguments: vec![name.into()], frees_space: name == "expire", ..Default::default() };
        Edit::kind(Work::Update(vec![request]))
    };
    let amounts = [&[1][..], &[-3, i64::MAX, 2], &[i64::MAX]].map(|amounts| OperationKind::Increment(amounts.into()));
    let put = OperationKind::Put(value("7", Basis::Local));
    amounts.into_iter().chain(["expire", "persist", "setnx", "set"].map(update)).chain([put]).collect()
}

/// Whether the object is a single string with increments.
fn is_counter(object: &Object) -> bool {
    matches!(&object.siblings[..], [only] if only.name.is_none() && !only.increments.is_empty())
}

/// Whether the object has a live member and a hash field that has expired.
fn has_expired_field(object: &Object) -> bool {
    object.first_field_deadline() == Some(PAST_MS) && object.shown(PAST_MS).is_some()
}

/// Adds the cases that are easily left to the decoded form to `seen`, if the object is one of them.
fn note_case(seen: &RefCell<BTreeSet<&'static str>>, object: &Object) {
    let kind = object.shown(PAST_MS).and_then(Sibling::kind).map(Kind::name);
    let cases = [is_counter(object).then_some("counter"), has_expired_field(object).then_some("expired"), kind];
    seen.borrow_mut().extend(cases.into_iter().flatten());
}

fn assert_cases(seen: RefCell<BTreeSet<&str>>, wanted: &[&str]) {
    let seen = seen.into_inner();
    assert!(wanted.iter().all(|case| seen.contains(case)), "only these stayed packed: {seen:?}");
}

/// Two replicas with the same data: one keeps its records packed, and the other decodes them.
struct Twins {
    fast: Arc<Replica>,
    general: Arc<Replica>,
    keys: u32,
}

impl Twins {
    /// Stores an object under a new key in both replicas, and returns the key.
    fn holding(&mut self, object: &Object) -> StorageKey {
        self.keys += 1;
        let key = StorageKey::any(0, &self.keys.to_be_bytes());
        let record =
            Record { actor_epoch: self.keys.is_multiple_of(2).then_some(Hlc(7)), object: object.clone().into_held() };
        for replica in [&self.fast, &self.general].into_iter().filter(|_| !object.is_empty()) {
            replica.note_change(&key, &Object::default(), &record.object);
            replica.store.update(&mut Batch::new(), key.as_bytes(), |_| ((), Some(keyed(&key, &record)))).unwrap();
        }
        key
    }

    /// Evaluates a write on the encoded and on the decoded record, compares the results, and stores them. Returns the
    /// new record, or `None` if the write needs decoding.
    fn write_both(
        &self,
        key: &StorageKey,
        old: Option<Bytes>,
        kind: &OperationKind,
        epoch: Option<Hlc>,
    ) -> Option<Option<Bytes>> {
        let (reading, terms) = (Reading::own(Hlc(1)), WriteTerms { epoch, ..terms(wall_ms()) });
        // Either form may use a timestamp even if it changes nothing.
        self.fast.clock.raise(self.general.clock.last());
        self.general.clock.raise(self.fast.clock.last());
        let note = |change, _| self.fast.note_packed(key, change);
        let fast = self.fast.write_packed((key, old.as_ref()), kind, (&reading, terms), note)?;
        let under_epoch = |old: Bytes| {
            let record = Record::decode(&old).unwrap();
            Record { actor_epoch: epoch.or(record.actor_epoch), ..record }.encode()
        };
        let old = old.or_else(|| epoch.map(|_| Record::default().encode()));
        let general = self.general.rewrite_decoded((key, old.map(under_epoch)), kind, reading, terms);
        assert_eq!(format!("{:?}", fast.0), format!("{:?}", general.0));
        let plain = |new: &KeyValue| new.shared_value().map(|record| without_sum(key, record));
        assert_eq!(fast.1.as_ref().map(plain), general.1.as_ref().map(plain));
        for replica in [&self.fast, &self.general] {
            replica.store.update(&mut Batch::new(), key.as_bytes(), |_| ((), fast.1.clone())).unwrap();
        }
        Some(fast.1.and_then(|new| new.shared_value()))
    }

    /// Merges the put that was stored without decoding, if any, into the other replica, and compares the records.
    fn assert_same_after_merge(&self, key: &StorageKey, stored: Option<Object>) {
        if let Some(copy) = stored {
            merge_put(&self.general, key, copy);
        }
        self.assert_same(key);
    }

    fn assert_same(&self, key: &StorageKey) {
        let plain =
            |replica: &Replica| replica.store.get(key.as_bytes()).unwrap().map(|record| without_sum(key, record));
        assert_eq!(plain(&self.fast), plain(&self.general));
    }

    fn record(&self, key: &StorageKey) -> Option<Bytes> {
        self.fast.store.get(key.as_bytes()).unwrap()
    }
}

/// Checks the sum of digests that only the packed form stores, and returns the record as the decoded form writes it.
fn without_sum(key: &StorageKey, stored: Bytes) -> Bytes {
    let plain = Record::decode(&stored).unwrap().encode();
    let digest = |bytes: &Bytes| record::packed(bytes).map(|(_, held)| held.digest(key));
    assert_eq!(digest(&stored), digest(&plain));
    plain
}

fn terms(now_ms: u64) -> WriteTerms {
    WriteTerms { conflict: Siblings, at_home: true, is_draft: false, epoch: None, now_ms }
}

/// The counters and Merkle sums that a replica derives from its records.
fn sums(replica: &Replica) -> impl PartialEq + std::fmt::Debug {
    let garbage = (replica.gc_candidates.tombstones(), replica.index_entries());
    (replica.keyspace(0), replica.trees.sums(0, &[Run { bits: 0, index: 0 }]), garbage, replica.seen_saver()(0))
}

/// Runs `compare` on random histories. `compare` must return how often the record stayed packed.
fn on_histories(compare: impl Fn(&mut Twins, &[Object]) -> usize) {
    let (taken, moment) = (Cell::new(0), || prop_oneof![2 => Just(0), 1 => 1..10u64].prop_map(Hlc::from_ms));
    proptest!(ProptestConfig::with_cases(200), |(states in states(), settled in moment(), flushed in moment())| {
        let [fast, general] = [replica_behind(), replica_behind()];
        for replica in [&fast, &general] {
            replica.set_evaluator(EVALUATOR);
            replica.set_has_peers(Box::new(|| true));
            replica.raise_gc_watermark(settled);
            replica.apply_flush(&FlushVectors::from([(0, FlushVector::from_iter([(NodeTag(6), flushed)]))]));
        }
        let mut twins = Twins { fast, general, keys: 0 };
        taken.set(taken.get() + compare(&mut twins, &states));
        prop_assert_eq!(sums(&twins.fast), sums(&twins.general));
    });
    assert!(taken.get() > 200, "the record stayed packed only {} times", taken.get());
}

#[test]
fn the_packed_digest_equals_the_decoded_digest() {
    on_histories(|twins, states| {
        let compare = |state| {
            let key = twins.holding(state);
            assert_eq!(
                twins.fast.read_packed(&key, |_, held| held.digest(&key))?.1,
                twins.general.read(&key).unwrap().digest(&key)
            );
            Some(())
        };
        states.iter().filter_map(compare).count()
    });
}

#[test]
fn a_packed_put_writes_the_same_bytes_as_a_decoded_one() {
    on_histories(|twins, states| {
        let compare = |(state, expiry)| {
            let (key, put) = (twins.holding(state), OperationKind::Put(Put { expiry, ..value("v", Basis::Local) }));
            twins.write_both(&key, twins.record(&key), &put, None)
        };
        states.iter().flat_map(|state| [(state, None), (state, Some(FUTURE_MS))]).filter_map(compare).count()
    });
}

#[test]
fn a_packed_string_is_changed_like_a_decoded_one() {
    let (kinds, counted) = (string_writes(), RefCell::new(BTreeSet::new()));
    on_histories(|twins, states| {
        let compare = |(state, first): (&Object, usize)| {
            let key = twins.holding(state);
            let epochs = [None, None, Some(transaction_epoch(&key, None))];
            // Each write is followed by others, and the last one is that of a transaction.
            for (step, epoch) in epochs.into_iter().cycle().skip(first % 2 * 2).take(3 - first % 2 * 2).enumerate() {
                let at = (first / 2 + step * 3) % kinds.len();
                twins.write_both(&key, twins.record(&key), &kinds[at], epoch)?;
                counted.borrow_mut().extend((step == 0 && is_counter(state)).then_some((at, epoch.is_some())));
            }
            Some(())
        };
        let absent = Object::default();
        let strings = states.iter().filter(|state| !state.has_members()).chain([&absent]);
        strings.flat_map(|state| (0..2 * kinds.len()).map(move |first| (state, first))).filter_map(compare).count()
    });
    assert_eq!(counted.borrow().len(), 2 * kinds.len(), "only these writes kept a counter packed: {counted:?}");
}

#[test]
fn a_packed_read_gives_the_same_result_as_a_decoded_one() {
    let seen = RefCell::default();
    on_histories(|twins, states| {
        let compare = |(state, line): (&Object, &'static str)| {
            let (key, request) = (twins.holding(state), request(line));
            let read = |record: &Bytes, held: &Packed<&[u8]>| match held.string(record) {
                Some(string) => {
                    assert_eq!(held.sample(), Some(state.clone().into_metadata()));
                    assert_eq!(Some(string.value), state.shown_value(0));
                    Some(())
                }
                None => {
                    let reply = twins.fast.answer_packed(record, held, &request, PAST_MS)?;
                    assert_eq!(reply, evaluate(&request, &state.held(PAST_MS).into(), PAST_MS).reply);
                    Some(())
                }
            };
            twins.fast.read_packed(&key, read)?.1.map(|()| note_case(&seen, state))
        };
        states
            .iter()
            .flat_map(|state| ["all k", "add k a - ab -"].map(|line| (state, line)))
            .filter_map(compare)
            .count()
    });
    assert_cases(seen, &["counter", "expired", Kind::Json.name(), Kind::Bloom.name()]);
}

#[test]
fn a_packed_edit_writes_the_same_bytes_as_a_decoded_one() {
    let seen = RefCell::default();
    let batches = [
        &["set k a 2"][..],
        &["add k b 3"],
        &["set k ab 4 c 5 a 6", "add k c 7 b 8"],
        &["setex k a 9 d 9"],
        &["expire k a - b -", "add k a 1"],
        &["del k a -"],
        &["del k b -", "del k ab -", "set k c 1"],
        &["incr k a -", "incr k e -", "del k a -"],
        &["hdel k a - b -", "all k"],
        &["all k", "del k ab -", "all k", "del k b -", "add k a 1"],
        &["lapse k b -", "del k a -", "all k"],
        &["twice k a - b -"],
    ];
    let runs = batches.map(|lines| Work::Run(lines.iter().copied().map(request).collect()));
    let others = [Work::Expire(NewExpiry::At(FUTURE_MS + 3)), Work::Expire(NewExpiry::Never), Work::deletion()];
    let works = Vec::from_iter(runs.into_iter().chain(others));
    on_histories(|twins, states| {
        let compare = |(state, work): (_, &Work)| {
            let (key, edit) = (twins.holding(state), Edit::kind(work.clone()));
            let mut record = twins.record(&key).filter(|record| !record::is_string(record))?;
            // The later edits add no actor or that of a transaction, and copy most members without encoding them again.
            for epoch in [None, None, Some(transaction_epoch(&key, None))] {
                let Some(new) = twins.write_both(&key, Some(record), &edit, epoch)? else { break };
                record = new;
            }
            note_case(&seen, state);
            Some(())
        };
        states.iter().flat_map(|state| works.iter().map(move |work| (state, work))).filter_map(compare).count()
    });
    assert_cases(seen, &["expired", Kind::Json.name(), Kind::Bloom.name()]);
}

#[test]
fn an_edit_merges_a_read_record_that_differs_from_the_stored_one() {
    let (mut twins, mut home) = (Twins { fast: replica_behind(), general: replica_behind(), keys: 0 }, Home::new(6));
    twins.fast.set_evaluator(EVALUATOR);
    home.edit(&[], &test_support::put("a", "1"), 1);
    let key = twins.holding(&home.object);
    home.edit(&[], &test_support::put("b", "2"), 2);
    let record = Some(Record { actor_epoch: None, object: home.object.into_held() }.encode());
    let edit = &Edit { work: Work::Run(vec![request("set k c 3")]), seen: None, is_atomic: false };
    let change = (edit, Reading { record, ..Reading::own(Hlc(1)) });
    twins.fast.edit(&mut Batch::new(), &key, change, Siblings, None, wall_ms()).unwrap();
    assert_eq!(twins.fast.read(&key).unwrap().siblings.len(), 3);
}

#[test]
fn a_copy_is_stored_as_received_only_if_a_merge_has_the_same_result() {
    on_histories(|twins, states| {
        let compare = |(held, copy): (_, &Object)| {
            let key = twins.holding(held);
            let is_taken = twins.fast.merge_packed(&mut Batch::new(), &key, (&copy.to_bytes()[..], Hlc(1)), wall_ms());
            twins.assert_same_after_merge(&key, is_taken.then(|| copy.clone()));
            usize::from(is_taken)
        };
        states.iter().flat_map(|held| states.iter().map(move |copy| (held, copy))).map(compare).sum()
    });
}

#[test]
fn a_draft_is_accepted_only_on_its_base_and_has_the_result_of_a_merge() {
    let (writer, patched) = (replica_behind(), Cell::new(0));
    on_histories(|twins, states| {
        writer.evaluator.get_or_init(|| *twins.fast.evaluator.get().unwrap());
        let compare = |(state, line): (&Object, &'static str)| {
            // A long field makes a patch worthwhile.
            let (mut home, field) = (Home::new(9), Member { name: "long".into(), value: vec![7; 600].into() });
            home.take(state, 20);
            home.edit(&[], &Write::Change(Kind::Hash, vec![collection::Change::Put(field)]), 20);
            let (key, mut copies, now_ms) = (twins.holding(&home.object), Copies::default(), wall_ms());
            let edit = &Edit { work: Work::Run(vec![request(line)]), seen: None, is_atomic: false };
            let (old, context) = (twins.record(&key)?, (&Reading::own(Hlc(1)), terms(now_ms)));
            let new = writer.edit_part((&key, &old), edit, context, |_, kept| copies = kept)?.0.ok()?.object?;
            let (patch, base) = (patch::of_edit(&record::object_bytes(&old), &new, &copies), home.object.digest(&key));
            let draft = (&patch.as_ref().unwrap_or(&new)[..], Hlc(1));
            let accept = |base, admit: &dyn Fn() -> bool| {
                twins.fast.accept_packed(&mut Batch::new(), &key, draft, base, now_ms, admit)
            };
            assert!(!accept(Digest(1), &|| panic!("the base differs")) && !accept(base, &|| false));
            assert_eq!(twins.record(&key), Some(old));
            accept(base, &|| true).then_some(())?;
            twins.general.merge_encoded(&mut Batch::new(), &key, &new, (Hlc(1), true), Siblings, None).unwrap();
            twins.assert_same(&key);
            patched.set(patched.get() + usize::from(patch.is_some()));
            Some(())
        };
        let lines = ["set k a 2", "setex k b 3 c 4", "set k long 5", "del k a -", "incr k b -"];
        states.iter().flat_map(|state| lines.map(|line| (state, line))).filter_map(compare).count()
    });
    assert!(patched.get() > 100, "only {} patches were accepted", patched.get());
}

#[test]
fn the_draft_of_a_counter_is_accepted_with_the_result_of_a_merge() {
    let (writer, kinds, counted) = (replica_behind(), string_writes(), RefCell::new(BTreeSet::new()));
    writer.set_evaluator(EVALUATOR);
    on_histories(|twins, states| {
        let compare = |(state, at): (&Object, usize)| {
            let (key, now_ms) = (twins.holding(state), wall_ms());
            let (old, context) = (twins.record(&key), (&Reading::own(Hlc(1)), terms(now_ms)));
            let new = writer.write_packed((&key, old.as_ref()), &kinds[at], context, |_, _| ())?.0.ok()?.object?;
            let (batch, base) = (&mut Batch::new(), state.digest(&key));
            twins.fast.accept_packed(batch, &key, (&new, Hlc(1)), base, now_ms, &|| true).then_some(())?;
            twins.assert_same_after_merge(&key, Some(Object::decode(&new).unwrap()));
            counted.borrow_mut().extend(is_counter(state).then_some(at));
            Some(())
        };
        let strings = states.iter().filter(|state| !state.has_members());
        strings.flat_map(|state| (0..kinds.len()).map(move |at| (state, at))).filter_map(compare).count()
    });
    // `SETNX` leaves a counter unchanged.
    assert_eq!(counted.borrow().len(), kinds.len() - 1, "only these drafts were accepted: {counted:?}");
}

#[test]
fn the_delta_of_a_transaction_is_made_and_merged_without_decoding() {
    let writer = replica_behind();
    on_histories(|twins, states| {
        writer.evaluator.get_or_init(|| *twins.fast.evaluator.get().unwrap());
        let compare = |(state, line): (&Object, &'static str)| {
            // A delta is worthwhile only if most members stay.
            let (mut home, field) = (Home::new(9), |at: u8| Member { name: vec![at].into(), value: "v".into() });
            home.take(state, 20);
            home.edit(&[], &Write::Change(Kind::Hash, (0..24).map(field).map(collection::Change::Put).collect()), 20);
            home.edit(&[], &test_support::remove("ab"), 21);
            let (key, now_ms) = (twins.holding(&home.object), wall_ms());
            let edit = &Edit { work: Work::Run(vec![request(line)]), seen: None, is_atomic: false };
            let terms = WriteTerms { epoch: Some(transaction_epoch(&key, None)), ..terms(now_ms) };
            let old = twins.record(&key)?;
            let new =
                writer.edit_part((&key, &old), edit, (&Reading::own(Hlc(1)), terms), |_, _| ())?.1?.shared_value()?;
            let [before, after] = [&old, &new].map(|record| Record::decode(record).unwrap().object);
            let delta = record::packed(&old)?.1.delta_to(&old, (&record::packed(&new)?.1, &new));
            assert_eq!(delta, Delta::between(&before, &after));
            let (base, deltas) = read_patched_changes(&encode_changes(&Summary::of(&before, &key), &[delta?])).unwrap();
            let merge = |base| twins.fast.merge_delta(&mut Batch::new(), &key, (base, &deltas[0]), now_ms);
            assert!(!merge(Digest(1)), "the base differs");
            merge(base.digest).then_some(())?;
            twins.assert_same_after_merge(&key, Some(Record::decode_whole(&new).unwrap()));
            Some(())
        };
        let lines = ["set k a 2", "setex k b 3 c 4", "expire k a -", "del k a -", "incr k b -", "incr k a - c -"];
        states.iter().flat_map(|state| lines.map(|line| (state, line))).filter_map(compare).count()
    });
}

#[test]
fn a_tombstone_is_stored_as_received_only_if_a_merge_has_the_same_result() {
    on_histories(|twins, states| {
        let deleted = |state: &Object| {
            let mut home = Home::executor(9);
            home.take(state, 20);
            home.edit(&[], &Write::Replace(Held::Nothing), 20);
            home.object
        };
        let compare = |(held, copy): (_, Object)| {
            let (key, decoded) = (twins.holding(held), copy.clone().into_held());
            let is_taken = twins.fast.merge_deletion(&mut Batch::new(), &key, (&decoded, &copy.to_bytes()[..]), Hlc(1));
            twins.assert_same_after_merge(&key, is_taken.then_some(copy));
            usize::from(is_taken)
        };
        states.iter().flat_map(|held| states.iter().map(move |state| (held, deleted(state)))).map(compare).sum()
    });
}

proptest! {
    #[test]
    fn a_derived_sum_equals_the_sum_of_all_digests(states in states()) {
        for (old, new) in states.iter().flat_map(|old| states.iter().map(move |new| (old.to_bytes(), new))) {
            let bytes = new.to_bytes();
            let (Some(old), Some(packed)) = (Packed::of(&old), Packed::of(&bytes)) else { continue };
            packed.derive_sum(&old);
            prop_assert_eq!(packed.sum(), new.has_members().then(|| new.digests()));
        }
    }

    /// A packed copy is stored without being decoded, so bytes that cannot be decoded must be rejected.
    #[test]
    fn bytes_accepted_as_packed_can_be_decoded(states in states(), flips in vec((0..200usize, 0..8u8), 8)) {
        let key = crate::replica::tests::key();
        for (state, (at, bit)) in states.iter().flat_map(|state| flips.iter().map(move |flip| (state, flip))) {
            let mut bytes = state.to_bytes().to_vec();
            bytes.get_mut(*at).into_iter().for_each(|byte| *byte ^= 1 << bit);
            let Some(packed) = Packed::of(&bytes) else { continue };
            let (object, totals) = (Object::<Bytes>::decode(&bytes.clone().into()).unwrap(), packed.totals(&key));
            prop_assert_eq!((totals.digest, packed.highest()), (object.digest(&key), object.highest()));
            let owner = Bytes::from(bytes.clone());
            if packed.kind().is_some() && packed.first_deadline().is_none_or(|at| at > 0) {
                let (mut part, mut rest) = Packed::of(&owner).unwrap().split(&owner, 0);
                prop_assert_eq!(rest.select(&mut part, &Request::new(Vec::new(), AccessPattern::All), 0).held, object.held(0));
            }
            prop_assert_eq!(packed.summary(&key), Summary::with_string_expiry(&object, &key));
            prop_assert_eq!(totals.may_have_garbage(), object.may_have_garbage());
            prop_assert_eq!(totals.collectable_from(500), object.collectable_from(500));
        }
    }
}
