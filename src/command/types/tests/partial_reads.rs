//! Differential tests of partial reads. Random commands are evaluated both on the members that the paged or the packed
//! form of a collection selects, and on the whole collection. They must produce the same replies and changes.

use super::redis_oracle::model::Model;
use super::redis_oracle::requests::{Order, Request as Drawn};
use super::redis_oracle::wire::Value;
use crate::command::run::collection::{self, evaluate_request, reply_in_place};
use crate::command::table::{Found, find};
use crate::domain::causality::{Actor, Hlc, NodeTag};
use crate::domain::collection::{EncodedReply, Evaluation, Evaluator, Held, Request, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::edit::Editor;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::{self, Record};
use crate::domain::object::value::Held as StoredValue;
use crate::domain::policy::Conflict;
use crate::resp::encode::Protocol;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeSet, HashMap};

fn indexed(held: Held) -> Option<Indexed> {
    let (actor, mut object) = (Actor { node: NodeTag(7), actor_epoch: Hlc(1) }, Object::default());
    let mut timestamp = |above: Hlc| Some(Hlc(above.0 + 1));
    let mut editor = Editor {
        actor,
        writer: actor.node,
        now_ms: 0,
        timestamp: &mut timestamp,
        doubtful: &|_| false,
        tracks: false,
        revises: false,
    };
    object.edit(&Write::Replace(held), None, &mut editor).unwrap();
    Indexed::of(Record { actor_epoch: None, object })
}

/// Evaluates a request on the B+ tree, as a replica does. Returns `None` if it needs the whole collection.
fn by_index(indexed: &Indexed, request: &Request) -> Option<Evaluation> {
    let reply = reply_in_place(request, indexed).map(|reply| Evaluation { reply: Ok(reply), writes: Vec::new() });
    reply.or_else(|| Some(evaluate_request(request, &indexed.select(request, &mut request.allowance.meter(), 0)?, 0)))
}

#[test]
fn partial_and_full_reads_give_the_same_results() {
    let mut evaluated = BTreeSet::new();
    for seed in 0..150 {
        let (mut random, mut model) = (StdRng::seed_from_u64(seed), Model::default());
        let protocol = if seed % 2 == 0 { Protocol::Resp2 } else { Protocol::Resp3 };
        for _ in 0..600 {
            let drawn = Drawn::any(&mut random);
            let Found::Command(entry) = find(&drawn.arguments) else { panic!("{drawn}") };
            let places: Vec<usize> = entry.command.key_places(&drawn.arguments).collect();
            if let (true, [place]) = (entry.command.takes(drawn.arguments.len()), &places[..])
                && let Some(indexed) = indexed(model.held(&drawn.arguments[*place]))
                && let request =
                    collection::request(entry, &drawn.arguments, collection::needs(&drawn.arguments), protocol)
                && let Some(by_index) = by_index(&indexed, &request)
            {
                let normal = |Evaluation { reply, writes }: Evaluation| {
                    let reply = reply.map(|reply| drawn.order.normal(Value::read(&mut &reply[..])));
                    (reply, if drawn.order == Order::Random { Vec::new() } else { writes })
                };
                let whole = evaluate_request(&request, &indexed.held(0).unwrap().into(), 0);
                assert_eq!(normal(by_index), normal(whole), "seed {seed}: {drawn} of {:?}", indexed.held(0));
                evaluated.insert(entry.command.name);
            }
            model.run(&drawn.arguments, protocol, seed);
        }
    }
    let wanted =
        "zrangebylex zlexcount zremrangebylex zrangebyscore lpos linsert lindex geoadd geosearch georadiusbymember";
    assert!(wanted.split(' ').all(|name| evaluated.contains(name)), "commands that used the index: {evaluated:?}");
}

fn edit(object: &mut Object<StoredValue>, writes: &[Write], (node, tracks): (u64, bool), mut last: Hlc) {
    let actor = Actor { node: NodeTag(node), actor_epoch: Hlc(1) };
    let mut timestamp = |_| {
        last.0 += 1;
        Some(last)
    };
    let mut editor = Editor {
        actor,
        writer: actor.node,
        now_ms: 0,
        timestamp: &mut timestamp,
        doubtful: &|_| false,
        tracks,
        revises: false,
    };
    object.edit_all(writes, None, &mut editor).unwrap();
}

/// Three nodes edit each key. The third does not see the others' last edits, which leaves rivals.
#[test]
fn a_packed_collection_gives_the_same_replies_and_records_as_a_decoded_one() {
    let evaluator = Evaluator {
        evaluate: evaluate_request,
        evaluate_stream: collection::evaluate_stream,
        reply_in_place,
        needs: collection::needs,
        sets_deadline: |_| false,
        update: |_, _, _| unreachable!(),
    };
    let (key, mut answered, mut spliced) = (StorageKey::any(0, b"k"), BTreeSet::new(), BTreeSet::new());
    for seed in 0..60 {
        let (mut random, mut stored) = (StdRng::seed_from_u64(seed), HashMap::<Bytes, Object<StoredValue>>::new());
        let (protocol, mut now) = (if seed % 2 == 0 { Protocol::Resp2 } else { Protocol::Resp3 }, Hlc(0));
        for _ in 0..60 {
            let mut batches = Vec::from_iter((0..20).filter_map(|_| {
                let drawn = Drawn::any(&mut random);
                let Found::Command(entry) = find(&drawn.arguments) else { panic!("{drawn}") };
                let [place] = Vec::from_iter(entry.command.key_places(&drawn.arguments))[..] else { return None };
                let request =
                    collection::request(entry, &drawn.arguments, collection::needs(&drawn.arguments), protocol);
                let is_valid = entry.command.takes(drawn.arguments.len()) && entry.command.further_keys.is_none();
                is_valid
                    .then(|| (drawn.arguments[place].clone(), entry.command.name, Request { seed, ..request }, drawn))
            }));
            batches.sort_by(|one, other| one.0.cmp(&other.0));
            for batch in batches.chunk_by(|one, next| one.0 == next.0) {
                let (whole, writer) =
                    (stored.entry(batch[0].0.clone()).or_default(), (random.random_range(1..3), seed % 10 == 9));
                let (old, mut rival) = (Record { actor_epoch: None, object: whole.clone() }.encode(), whole.clone());
                let view = || record::packed(&old).map(|(_, view)| view).filter(|view| view.kind().is_some());
                let mut split = view().map(|view| view.split(&old, 0));
                for (at, (_, name, request, drawn)) in batch.iter().enumerate() {
                    now = Hlc(now.0 + 1000);
                    let normal =
                        |reply: EncodedReply| reply.map(|reply| drawn.order.normal(Value::read(&mut &reply[..])));
                    let Evaluation { reply, writes } = evaluate_request(request, &whole.held(0).into(), 0);
                    let (reply, about) = (normal(reply), format!("seed {seed}: {drawn} of {whole:?}"));
                    if let Some(read) =
                        view().filter(|_| at == 0).and_then(|view| view.answer(&old, request, &evaluator, 0))
                    {
                        assert_eq!(normal(read), reply, "{about}");
                        answered.insert(*name);
                    }
                    if let Some((part, rest)) = &mut split {
                        let own = evaluate_request(request, &rest.select(part, request, 0), 0);
                        assert_eq!((normal(own.reply), &own.writes), (reply, &writes), "{about}");
                        if !writes.is_empty() {
                            rest.prepare(part, &writes, 0);
                            edit(part, &writes, writer, now);
                            spliced.insert(*name);
                        }
                    }
                    edit(whole, &writes, writer, now);
                    if at == 0 && random.random_ratio(1, 20) {
                        edit(&mut rival, &writes, (3, writer.1), Hlc(now.0 + 500));
                    }
                }
                if let Some((object, rest)) = split {
                    let part = Record { actor_epoch: None, object };
                    let (new, expected) =
                        (rest.splice(&key, &part), Record { actor_epoch: None, object: whole.clone() });
                    let [plain, summed] = [&expected.encode_behind(key.as_bytes()), &new.keyed]
                        .map(|keyed| keyed.slice(key.as_bytes().len()..));
                    assert_eq!(Record::decode(&summed), Record::decode(&plain), "seed {seed}");
                    let digest =
                        |record| crate::domain::object::record::packed(record).map(|(_, held)| held.digest(&key));
                    assert_eq!(digest(&summed), digest(&plain), "seed {seed}");
                    assert!(new.totals.is_none_or(|totals| totals.digest == whole.digest(&key)), "seed {seed}");
                }
                *whole = whole.merged(rival, Conflict::Siblings);
            }
        }
    }
    let has_all = |names: &BTreeSet<&str>, wanted: &str| wanted.split(' ').all(|name| names.contains(name));
    assert!(has_all(&answered, "llen lrange lpos hgetall hget zrank zrangebyscore zrangebylex scard"), "{answered:?}");
    assert!(has_all(&spliced, "lpush rpop ltrim linsert hincrby hdel zincrby zpopmin spop srem"), "{spliced:?}");
}
