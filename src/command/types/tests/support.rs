//! Test helpers for evaluators: run a command line, and render its reply and changes as text.

use super::redis_oracle::wire::Value;
use crate::command::arguments::wrong_number_of_arguments;
use crate::command::table::{Found, find, flag};
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Change, Collection, Held, Kind, Member, Write, score, score_bytes};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// Evaluates a request, with `held` supplying each key's contents. Also returns the argument indexes of the keys.
pub fn evaluate(
    arguments: &[Bytes],
    protocol: Protocol,
    seed: u64,
    held: impl Fn(&Bytes) -> Held,
) -> Result<(Vec<usize>, Effect), Reply> {
    let Found::Command(entry) = find(arguments) else { panic!("{:?} is not in the command table", arguments[0]) };
    let command = entry.command;
    if !command.takes(arguments.len()) {
        return Err(wrong_number_of_arguments(command.name));
    }
    let places: Vec<usize> = command.key_places(arguments).collect();
    let mut keys: Vec<Held> = places.iter().map(|place| held(&arguments[*place])).collect();
    let call = Call { arguments, now_ms: 0, resp3: protocol == Protocol::Resp3, seed, allowance: &Default::default() };
    while let Some(further_keys) = command.further_keys {
        let further = further_keys(&call, &keys)?;
        if further.is_empty() {
            break;
        }
        keys.extend(further.iter().map(&held));
    }
    let effect = command.evaluate.expect("the command has an evaluator")(&call, &keys)?;
    assert!(effect.writes.is_empty() || command.is(flag::WRITE), "{} lacks the WRITE flag", command.name);
    Ok((places, effect))
}

/// Builds a collection from names and values. A sorted set's values are scores, and a list's names are positions.
fn collection(kind: Kind, members: &[(&str, &str)]) -> Held {
    let value = |text: &str| match kind {
        Kind::SortedSet => score_bytes(text.parse().expect("a score")),
        _ => Bytes::from(text.to_owned()),
    };
    let member = |(name, text): &(&str, &str)| Member { name: Bytes::from(name.to_string()), value: value(text) };
    Held::Collection(Collection::new(kind, members.iter().map(member).collect()))
}

/// The test fixture: the hash `h`, the sets `s` and `t`, the sorted sets `z` and `y`, the list `l` and the string `q`.
/// No other key exists.
fn key(name: &Bytes) -> Held {
    match &name[..] {
        b"h" => collection(Kind::Hash, &[("a", "1"), ("b", "text"), ("c", "9223372036854775807")]),
        b"s" => collection(Kind::Set, &[("a", ""), ("b", ""), ("c", "")]),
        b"t" => collection(Kind::Set, &[("c", ""), ("d", "")]),
        b"z" => collection(Kind::SortedSet, &[("c", "3"), ("a", "1"), ("b", "2.5")]),
        b"y" => collection(Kind::SortedSet, &[("a", "10"), ("d", "0")]),
        b"l" => collection(Kind::List, &[("0", "a"), ("1", "b"), ("2", "a"), ("3", "c")]),
        b"q" => Held::String(Bytes::from("text")),
        _ => Held::Nothing,
    }
}

fn text(bytes: &Bytes) -> String {
    bytes.escape_ascii().to_string()
}

fn member(kind: Kind, member: &Member) -> String {
    let value = match kind {
        Kind::SortedSet => score(&member.value).expect("a score").to_string(),
        _ => text(&member.value),
    };
    format!("{}={value}", text(&member.name))
}

fn change(kind: Kind, change: &Change) -> String {
    let place = |name: &Option<Bytes>| name.as_ref().map_or_else(|| "nothing".to_owned(), text);
    match change {
        Change::Put(put) => format!("put {}", member(kind, put)),
        Change::PutExpiring(put, deadline) => format!("put {} until {deadline}", member(kind, put)),
        Change::PutSibling(..) | Change::CountTo(_) | Change::RemoveExpired(_) => {
            unreachable!("no evaluator handles siblings")
        }
        Change::Expire(name, deadline) => format!("expire {} at {deadline:?}", String::from_utf8_lossy(name)),
        Change::Remove(name) => format!("remove {}", text(name)),
        Change::Add(name, amount) => format!("add {amount} to {}", text(name)),
        Change::PushHead(value) => format!("push {} to the head", text(value)),
        Change::PushTail(value) => format!("push {} to the tail", text(value)),
        Change::Insert { after, before, value } => {
            format!("insert {} between {} and {}", text(value), place(after), place(before))
        }
    }
}

fn write(write: &Write) -> String {
    match write {
        Write::Change(kind, changes) => changes.iter().map(|each| change(*kind, each)).collect::<Vec<_>>().join(", "),
        Write::Replace(Held::Nothing) => "delete".to_owned(),
        Write::Replace(Held::String(value)) | Write::Update(value) => format!("string {}", text(value)),
        Write::Replace(Held::Collection(held)) => {
            let members: Vec<String> = held.members.iter().map(|each| member(held.kind, each)).collect();
            format!("{:?} {}", held.kind, members.join(" "))
        }
    }
}

/// Runs a command line, and renders its RESP2 reply followed by the changes to each key.
fn effect(line: &str) -> String {
    let arguments: Vec<Bytes> = line.split(' ').map(|argument| Bytes::copy_from_slice(argument.as_bytes())).collect();
    let render = |reply: &Reply| format!("{:?}", Value::read(&mut &reply.encoded(Protocol::Resp2)[..]));
    match evaluate(&arguments, Protocol::Resp2, 1, key) {
        Err(error) => render(&error),
        Ok((places, effect)) => {
            let writes =
                effect.writes.iter().map(|(at, each)| format!("{}: {}", text(&arguments[places[*at]]), write(each)));
            [render(&effect.reply)].into_iter().chain(writes).collect::<Vec<_>>().join("; ")
        }
    }
}

/// Asserts that each command line has the expected reply and changes.
pub fn check(rows: &[(&str, &str)]) {
    let wrong: Vec<String> = rows
        .iter()
        .map(|(line, expected)| (line, expected, effect(line)))
        .filter(|(_, expected, effect)| *expected != effect)
        .map(|(line, expected, effect)| format!("{line}\n    expected {expected}\n    got      {effect}"))
        .collect();
    assert!(wrong.is_empty(), "{} of {} are wrong:\n{}", wrong.len(), rows.len(), wrong.join("\n"));
}
