//! Random commands on one collection, judged by what an index shows them and by the whole: replies and changes must be alike.

use super::beside_redis::model::Model;
use super::beside_redis::requests::{Order, Request as Drawn};
use super::beside_redis::wire::Value;
use crate::command::run::collection::{self, judge, tell};
use crate::command::table::{Found, find};
use crate::domain::causality::{Actor, Hlc, NodeTag};
use crate::domain::collection::{Held, Judgement, Request, Write};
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
    let mut stamp = |above: Hlc| Some(Hlc(above.0 + 1));
    let mut editor = Editor { actor, writer: actor.node, now_ms: 0, stamp: &mut stamp, doubtful: &|_| false };
    object.edit(&Write::Replace(held), None, &mut editor).unwrap();
    Indexed::of(Record { actor_epoch: None, object })
}

/// As a replica does it; `None` if the whole is needed.
fn by_index(indexed: &Indexed, request: &Request) -> Option<Judgement> {
    let told = indexed.elements(request.needs).and_then(|elements| tell(request, &elements));
    let told = told.map(|told| Judgement { told: Ok(told), writes: Vec::new() });
    told.or_else(|| Some(judge(request, &indexed.select(request)?, 0)))
}

#[test]
fn commands_come_to_the_same_by_an_index_as_by_the_whole() {
    let mut judged = BTreeSet::new();
    for seed in 0..150 {
        let (mut chance, mut model) = (StdRng::seed_from_u64(seed), Model::default());
        let protocol = if seed % 2 == 0 { Protocol::Resp2 } else { Protocol::Resp3 };
        for _ in 0..600 {
            let drawn = Drawn::any(&mut chance);
            let Found::Command(entry) = find(&drawn.words) else { panic!("{drawn}") };
            let places: Vec<usize> = entry.command.key_places(&drawn.words).collect();
            if let (true, [place]) = (entry.command.takes(drawn.words.len()), &places[..])
                && let Some(indexed) = indexed(model.held(&drawn.words[*place]))
                && let request = collection::request(entry, &drawn.words, collection::needs(&drawn.words), protocol)
                && let Some(by_index) = by_index(&indexed, &request)
            {
                let normal = |Judgement { told, writes }: Judgement| {
                    let told = told.map(|told| drawn.order.normal(Value::read(&mut &told[..])));
                    (told, if drawn.order == Order::Chance { Vec::new() } else { writes })
                };
                let whole = judge(&request, &indexed.held().unwrap().into(), 0);
                assert_eq!(normal(by_index), normal(whole), "seed {seed}: {drawn} of {:?}", indexed.held());
                judged.insert(entry.command.name);
            }
            model.run(&drawn.words, protocol, seed);
        }
    }
    let wanted =
        "zrangebylex zlexcount zremrangebylex zrangebyscore lpos linsert lindex geoadd geosearch georadiusbymember";
    assert!(wanted.split(' ').all(|name| judged.contains(name)), "by index were judged {judged:?}");
}
