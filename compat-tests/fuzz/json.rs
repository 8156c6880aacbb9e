//! Properties of the JSON commands. The first line of an input is a document, and each further line is a command's name or
//! one of the arguments after its key.

use bytes::Bytes;
use dynamis::command::table::{Found, find};
use dynamis::command::types::json::normalize;
use dynamis::command::types::{Call, Effect};
use dynamis::domain::collection::{Change, Collection, Held, Kind, Member, Write};
use dynamis::resp::reply::Reply;
use serde_json::Value;
use serde_json_path::JsonPath;

/// Normalizing keeps a document's meaning, every edit leaves normalized text, and paths follow RFC 9535.
pub fn commands(bytes: &[u8]) {
    let lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').collect();
    let [text, name, arguments @ ..] = &lines[..] else { return };
    let (normalized, parsed) = (normalize(text).ok(), serde_json::from_slice::<Value>(text).ok());
    assert_eq!(normalized.as_ref().map(|text| serde_json::from_slice::<Value>(text).unwrap()), parsed);
    let Some((document, parsed)) = normalized.zip(parsed) else {
        // Even a corrupted document must not cause a panic.
        run(&Bytes::copy_from_slice(text), name, arguments);
        return;
    };
    for (_, write) in run(&document, name, arguments).into_iter().flat_map(|effect| effect.writes) {
        if let Write::Change(_, changes) = write {
            let [Change::Put(Member { value, .. })] = &changes[..] else { panic!("{changes:?}") };
            assert_eq!(normalize(value).as_ref(), Ok(value));
        }
    }
    if let Some(Ok(path)) = arguments.first().map(|path| str::from_utf8(path)) {
        compare_with_rfc(&parsed, path);
    }
}

fn run(document: &Bytes, name: &[u8], rest: &[&[u8]]) -> Option<Effect> {
    let mut arguments = vec![Bytes::from([&b"JSON."[..], name].concat()), Bytes::from("key")];
    arguments.extend(rest.iter().copied().map(Bytes::copy_from_slice));
    let Found::Command(entry) = find(&arguments) else { return None };
    let evaluate = entry.command.evaluate.filter(|_| entry.command.takes(arguments.len()))?;
    let member = Member { name: Bytes::new(), value: document.clone() };
    let call = Call { arguments: &arguments, now_ms: 0, resp3: false, seed: 0, allowance: &Default::default() };
    evaluate(&call, &[Held::Collection(Collection::new(Kind::Json, vec![member]))]).ok()
}

fn compare_with_rfc(document: &Value, path: &str) {
    // RedisJSON's filters differ from the RFC's, and RedisJSON treats a path that does not start with `$.` or `$[` as a
    // legacy path.
    if path.contains('?') || !(path.starts_with("$.") || path.starts_with("$[")) {
        return;
    }
    // The reference panics on a Unicode escape that is cut short.
    if path.rfind(r"\u").is_some_and(|at| path[at..].chars().count() < 6) {
        return;
    }
    let Ok(reference) = JsonPath::parse(path) else { return };
    // The reference sorts members by name, so both sides start from its text.
    let text = normalize(document.to_string().as_bytes()).unwrap();
    match run(&text, b"GET", &[path.as_bytes()]).map(|effect| effect.reply) {
        Some(Reply::Bulk(found)) => {
            let found: Vec<Value> = serde_json::from_slice(&found).unwrap();
            assert_eq!(found.iter().collect::<Vec<_>>(), reference.query(document).all(), "{path} in {document}");
        }
        _ => assert!(path.matches("..").count() + path.matches(',').count() > 3, "the simple path {path} is refused"),
    }
}
