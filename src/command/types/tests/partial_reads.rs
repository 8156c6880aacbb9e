//! Differential test of partial reads. Random commands are evaluated both on the members read from a collection's B+
//! tree and on the whole collection, and must produce the same replies and changes.

use super::redis_oracle::model::Model;
use super::redis_oracle::requests::{Order, Request as Drawn};
use super::redis_oracle::wire::Value;
use crate::command::run::collection::{self, evaluate_request, reply_in_place};
use crate::command::table::{Found, find};
use crate::domain::causality::{Actor, Hlc, NodeTag};
use crate::domain::collection::{Evaluation, Held, Request, Write};
use crate::domain::object::Object;
use crate::domain::object::edit::Editor;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::resp::encode::Protocol;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::collections::BTreeSet;

fn indexed(held: Held) -> Option<Indexed> {
    let (actor, mut object) = (Actor { node: NodeTag(7), actor_epoch: Hlc(1) }, Object::default());
    let mut timestamp = |above: Hlc| Some(Hlc(above.0 + 1));
    let mut editor =
        Editor { actor, writer: actor.node, now_ms: 0, timestamp: &mut timestamp, doubtful: &|_| false, tracks: false };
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
