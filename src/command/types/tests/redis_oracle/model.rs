//! An in-memory keyspace that applies the changes returned by evaluators.

use super::wire::Value;
use crate::command::types::held::wrong_type;
use crate::command::types::tests::support::evaluate;
use crate::domain::collection::{Change, Collection, Held, Kind, Member, Write, score, score_bytes};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use std::collections::HashMap;

/// The offset at which `GETRANGE` starts in these tests. It skips the cached estimate, which Redis's `PFCOUNT` changes.
const AFTER_ESTIMATE: usize = 16;

/// All keys, and the position of the next list element.
#[derive(Default)]
pub struct Model {
    keys: HashMap<Bytes, Held>,
    positions: u64,
}

impl Model {
    /// Runs one request as a server would.
    pub fn run(&mut self, arguments: &[Bytes], protocol: Protocol, seed: u64) -> Value {
        let reply = self.reply(arguments, protocol, seed).unwrap_or_else(|error| error);
        Value::read(&mut &reply.encoded(protocol)[..])
    }

    fn reply(&mut self, arguments: &[Bytes], protocol: Protocol, seed: u64) -> Result<Reply, Reply> {
        if arguments[0] == "SET" {
            self.keys.insert(arguments[1].clone(), Held::String(arguments[2].clone()));
            return Ok(Reply::Ok);
        }
        if arguments[0] == "GETRANGE" {
            let held = self.keys.get(&arguments[1]).cloned().unwrap_or_default();
            return match held {
                Held::Nothing => Ok(Reply::text("")),
                Held::String(value) => Ok(Reply::Bulk(value.slice(value.len().min(AFTER_ESTIMATE)..))),
                Held::Collection(_) => Err(wrong_type()),
            };
        }
        let (places, effect) = evaluate(arguments, protocol, seed, |key| self.held(key))?;
        for (place, write) in effect.writes {
            self.write(&arguments[places[place]], write);
        }
        Ok(effect.reply)
    }

    /// The contents of a key.
    pub fn held(&self, key: &Bytes) -> Held {
        self.keys.get(key).cloned().unwrap_or_default()
    }

    /// Whether a key holds a set, whose members `SORT` may return in any order if it does not sort them.
    pub fn is_set(&self, key: &Bytes) -> bool {
        matches!(self.keys.get(key), Some(Held::Collection(held)) if held.kind == Kind::Set)
    }

    /// Deletes a key.
    pub fn forget(&mut self, key: &Bytes) {
        self.keys.remove(key);
    }

    fn write(&mut self, key: &Bytes, write: Write) {
        let held = match write {
            Write::Replace(Held::Collection(mut collection)) => {
                assert!(!collection.members.is_empty(), "an empty collection must not be stored");
                if collection.kind == Kind::List {
                    collection.members.iter_mut().for_each(|member| member.name = self.position());
                }
                Held::Collection(collection)
            }
            Write::Replace(held) => held,
            Write::Update(string) => {
                assert!(!matches!(self.keys.get(key), Some(Held::Collection(_))), "only strings can be updated");
                Held::String(string)
            }
            Write::Change(kind, changes) => {
                let mut members = match self.keys.remove(key) {
                    None => Vec::new(),
                    Some(Held::Collection(held)) if held.kind == kind => held.members,
                    Some(other) => panic!("{kind:?} in the place of {other:?}"),
                };
                assert!(!changes.is_empty(), "a write must contain a change");
                changes.into_iter().for_each(|change| self.change(kind, &mut members, change));
                Held::Collection(Collection::new(kind, members))
            }
        };
        match held {
            Held::Nothing => self.forget(key),
            Held::Collection(collection) if collection.members.is_empty() => self.forget(key),
            held => {
                self.keys.insert(key.clone(), held);
            }
        }
    }

    fn position(&mut self) -> Bytes {
        self.positions += 1;
        Bytes::copy_from_slice(&self.positions.to_be_bytes())
    }

    fn change(&mut self, kind: Kind, members: &mut Vec<Member>, change: Change) {
        let place = |members: &[Member], name: &Bytes| members.iter().position(|member| member.name == *name);
        match change {
            Change::PutExpiring(..) | Change::PutSibling(..) | Change::Expire(..) | Change::RemoveExpired(_) => {
                unreachable!("Redis 7 has no field expiry")
            }
            Change::Put(member) => match place(members, &member.name) {
                Some(place) => members[place] = member,
                None => {
                    assert!(kind != Kind::List, "LSET must use an existing position");
                    members.push(member);
                }
            },
            Change::Remove(name) => {
                members.remove(place(members, &name).expect("the removed member exists"));
            }
            Change::Add(name, amount) => {
                let before = place(members, &name).map(|place| members.remove(place).value);
                let value = match kind {
                    Kind::Hash => {
                        let before = before.map_or(0, |text| parse_integer(&text).expect("a whole number"));
                        Bytes::from((before + amount).to_string())
                    }
                    Kind::SortedSet => score_bytes(before.map_or(0.0, |bits| score(&bits).unwrap()) + amount as f64),
                    _ => panic!("{kind:?} has no numbers"),
                };
                members.push(Member { name, value });
            }
            Change::CountTo(_) => unreachable!("only replicas make this change"),
            Change::PushHead(value) => members.insert(0, Member { name: self.position(), value }),
            Change::PushTail(value) => members.push(Member { name: self.position(), value }),
            Change::Insert { after, before, value } => {
                let after = after.map_or(0, |name| place(members, &name).expect("a neighbour") + 1);
                let before = before.map_or(members.len(), |name| place(members, &name).expect("a neighbour"));
                assert_eq!(after, before, "the neighbours must be adjacent");
                members.insert(after, Member { name: self.position(), value });
            }
        }
    }
}
