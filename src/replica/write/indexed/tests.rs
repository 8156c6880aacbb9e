//! Compares commands that run through the index with the same commands on the whole collection.

use super::*;
use crate::domain::collection::AccessPattern;
use crate::domain::object::flush::{FlushVector, FlushVectors};
use crate::domain::policy::Conflict;
use crate::dynamo::merkle::sum::Sum;
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::data::Response;
use crate::dynamo::message::operation::{Operation, OperationKind};
use crate::replica::tests::{committed, key, replica};
use crate::replica::write::increment::Reading;
use crate::replica::write::offer::{Budget, Offer, Offered};
use std::collections::VecDeque;
use std::sync::Arc;

/// Evaluates the test commands: `push value` appends, `pop` removes the head, `rush value` appends but reads the whole
/// list, and `length` counts.
fn evaluate(request: &Request, selection: &crate::domain::collection::Selection, _: u64) -> Evaluation {
    let members = match &selection.held {
        crate::domain::collection::Held::Collection(collection) => &collection.members[..],
        _ => &[],
    };
    let length = members.len() + selection.omitted();
    let (reply, changes) = match (&request.arguments[0][..], members.first()) {
        (b"push" | b"rush", _) => {
            ((length + 1).to_string().into(), vec![Change::PushTail(request.arguments[1].clone())])
        }
        (b"pop", Some(first)) => (first.value.clone(), vec![Change::Remove(first.name.clone())]),
        _ => (length.to_string().into(), Vec::new()),
    };
    let writes = if changes.is_empty() { Vec::new() } else { vec![Write::Change(Kind::List, changes)] };
    Evaluation { reply: Ok(reply), writes }
}

pub(in crate::replica::write) const EVALUATOR: Evaluator = Evaluator {
    sets_deadline: |_| false,
    update: |_, _, _| unreachable!(),
    evaluate_stream: |_, _, _| unreachable!(),
    evaluate,
    reply_in_place: |_, _| None,
    needs: |arguments| request_of(arguments).needs,
};

fn request(line: &str) -> Request {
    request_of(&line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect::<Vec<Bytes>>())
}

fn request_of(arguments: &[Bytes]) -> Request {
    let needs = match &arguments[0][..] {
        b"length" => AccessPattern::Number,
        b"rush" => AccessPattern::All,
        _ => AccessPattern::First(1),
    };
    Request::new(arguments.to_vec(), needs)
}

/// Runs a command as a home node does after its quorum read. Returns the reply, and whether the index was used.
fn run(replica: &Arc<Replica>, line: &str) -> (String, bool) {
    let (edited, _, is_indexed) = change(replica, line);
    (String::from_utf8(edited.result.replies()[0].clone().unwrap().to_vec()).unwrap(), is_indexed)
}

/// Runs a command, and also returns the changes for the other home nodes.
fn change(replica: &Arc<Replica>, line: &str) -> (Edited, Option<Bytes>, bool) {
    let OperationKind::Edit(edit) = Edit::kind(Work::Run(vec![request(line)])) else { panic!("an edit") };
    let mut batch = Batch::new();
    let by_index = replica.edit_indexed(&mut batch, &key(), &edit, true, wall_ms());
    let is_indexed = by_index.is_some();
    let outcome = by_index.unwrap_or_else(|| {
        let reading = Reading { gc_watermark: Hlc(1), of_home: true, ..Reading::default() };
        replica.edit(&mut batch, &key(), (&edit, reading), Conflict::Siblings, None, wall_ms())
    });
    let (edited, changes) = match outcome {
        Ok(stored) => (stored.edited.unwrap(), stored.changes),
        Err(NotStored::Unchanged(edited)) => (edited, None),
        Err(why) => panic!("{why:?}"),
    };
    replica.submit(batch, false, |result| assert!(result.is_ok()));
    (*edited, changes, is_indexed)
}

fn sum(replica: &Replica) -> Sum {
    replica.trees.sums(0, &[Run { bits: 0, index: 0 }])[0]
}

#[test]
fn indexed_edits_of_a_large_list_keep_its_contents_and_merkle_sum_correct() {
    let replica = replica();
    replica.set_evaluator(EVALUATOR);
    let (mut model, mut indexed) = (VecDeque::new(), 0);
    for number in 0..3000 {
        let (reply, expected, is_indexed) = match number % 7 {
            5 if number > 1000 => {
                let (reply, is_indexed) = run(&replica, "pop");
                (reply, model.pop_front().unwrap_or_default(), is_indexed)
            }
            _ => {
                model.push_back(number.to_string());
                // Occasionally a command reads the whole list.
                let verb = if number % 500 == 0 { "rush" } else { "push" };
                let (reply, is_indexed) = run(&replica, &format!("{verb} {number}"));
                (reply, model.len().to_string(), is_indexed)
            }
        };
        assert_eq!(reply, expected, "{number}");
        indexed += usize::from(is_indexed);
    }
    assert!(indexed > 2500, "{indexed}");
    assert_eq!(run(&replica, "length"), (model.len().to_string(), true));
    assert_eq!(replica.answer_indexed(&key(), &request("length"), wall_ms()), Some(Ok(model.len().to_string().into())));
    let crate::domain::collection::Held::Collection(list) = replica.read(&key()).unwrap().held(wall_ms()) else {
        panic!("a list")
    };
    assert!(list.members.iter().map(|member| &member.value[..]).eq(model.iter().map(String::as_bytes)));
    let kept = sum(&replica);
    replica.count_all().unwrap();
    assert_eq!(sum(&replica), kept);
}

#[test]
fn the_index_never_returns_flushed_members() {
    let replica = replica();
    replica.set_evaluator(EVALUATOR);
    (0..600).for_each(|number| drop(run(&replica, &format!("push {number}"))));
    assert!(run(&replica, "length").1);
    let line = FlushVector::from_iter([(replica.tag, replica.clock.last())]);
    replica.apply_flush(&FlushVectors::from([(0, line)]));
    assert_eq!(replica.answer_indexed(&key(), &request("length"), wall_ms()), None);
    assert_eq!(run(&replica, "push new"), ("1".to_owned(), false));
}

#[test]
fn another_home_node_applies_deltas_in_order_and_reaches_the_same_state() {
    let [writer, reader] = [replica(), replica()];
    writer.set_evaluator(EVALUATOR);
    (0..600).for_each(|number| drop(run(&writer, &format!("push {number}"))));
    let take = |changes: &Bytes| committed(&reader, |batch| reader.merge_changes(batch, &key(), changes, Hlc(1), None));
    let known = |replica: &Replica| replica.summary_indexed(&key(), wall_ms()).unwrap();
    let (_, changes, is_indexed) = change(&writer, "push first");
    assert!(is_indexed && changes.as_ref().unwrap().len() < 500, "the delta is much smaller than the whole list");
    assert_eq!(take(&changes.unwrap()), Err(Refusal::Lacks), "the reader has no copy yet");
    let whole = writer.read(&key()).unwrap();
    committed(&reader, |batch| reader.merge(batch, &key(), whole, Hlc(1), Conflict::Siblings, None)).unwrap();
    // One command uses the index, one reads the whole list, and one removes an element.
    let changes = ["push second", "rush third", "pop"].map(|line| change(&writer, line).1.unwrap());
    assert_eq!(reader.compare(&key(), &known(&writer), false), Response::Same, "the reader is not ahead");
    assert_eq!(reader.compare(&key(), &known(&writer), true), Response::Refused(Refusal::Lacks));
    assert_eq!(writer.compare(&key(), &known(&reader), true), Response::Refused(Refusal::Ahead));
    assert_eq!(take(&changes[1]), Err(Refusal::Lacks), "the delta is out of order");
    for changes in changes.iter().chain(&changes) {
        assert_eq!(take(changes), Ok(()), "applying a delta is idempotent");
    }
    assert_eq!(reader.read(&key()).unwrap(), writer.read(&key()).unwrap());
    assert_eq!(sum(&reader), sum(&writer));
    assert_eq!(writer.compare(&key(), &known(&reader), true), Response::Same);
}

#[test]
fn an_offer_stores_and_sends_its_planned_delta_after_all_earlier_ones() {
    let [writer, voter] = [replica(), replica()];
    writer.set_evaluator(EVALUATOR);
    (0..600).for_each(|number| drop(run(&writer, &format!("push {number}"))));
    let batch = &mut Batch::new();
    voter.merge(batch, &key(), writer.read(&key()).unwrap(), Hlc(1), Conflict::Siblings, None).unwrap();
    for (lines, length) in [(&["push a"][..], "601"), (&["pop", "pop", "pop"], "598"), (&["push b", "length"], "599")] {
        let step = |line: &&str| (Operation::new(key(), Edit::kind(Work::Run(vec![request(line)]))), None);
        let mut steps: Vec<_> = lines.iter().map(step).collect();
        let steps = steps.iter_mut().map(|(operation, outcome)| (&*operation, outcome));
        let budget = &mut Budget { bytes: 1 << 20, allows_large: false };
        let mut offer = Offer::build(&writer, (&key(), Conflict::Siblings), steps, budget, wall_ms()).unwrap();
        let Some(Offered::Changes(changes)) = &offer.state else { panic!("a paged list is sent as deltas") };
        voter.merge_changes(batch, &key(), changes, Hlc(1), None).unwrap();
        assert!(offer.store(&writer, &mut Batch::new(), &key(), wall_ms()));
        assert_eq!(run(&writer, "length").0, length);
        assert_eq!(voter.read(&key()).unwrap(), writer.read(&key()).unwrap());
    }
}
