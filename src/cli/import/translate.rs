//! Rewrites a logged command into commands that the temporary node has, and that do not depend on its clock. It does no
//! I/O.
//!
//! Redis logs a conditional command only if it has taken effect, so the conditions of newer commands can be dropped.

use crate::command::collection::stream::entries::LOGGED_OPTION;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;

/// What to run in place of a command.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Translated {
    pub commands: Vec<Vec<Bytes>>,
    /// The hash whose fields the command has given an expiry time.
    pub field_expiry: Option<Bytes>,
}

fn word(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// Converts a duration to an absolute time. An invalid number is left unchanged, so that the node rejects it.
fn deadline(duration: &Bytes, unit: &[u8], now_ms: u64) -> Bytes {
    let unit_ms = if unit[0].eq_ignore_ascii_case(&b'P') { 1 } else { 1000 };
    let at = parse_integer(duration).and_then(|duration| duration.checked_mul(unit_ms)?.checked_add_unsigned(now_ms));
    at.map_or_else(|| duration.clone(), |at| at.to_string().into())
}

fn set(key: &Bytes, value: &Bytes, mut options: &[Bytes], now_ms: u64) -> Vec<Bytes> {
    let mut command = vec![word("SET"), key.clone(), value.clone()];
    while let Some(option) = options.split_off_first() {
        match &option.to_ascii_uppercase()[..] {
            b"IFEQ" | b"IFNE" | b"IFDEQ" | b"IFDNE" => drop(options.split_off_first()),
            unit @ (b"EX" | b"PX") => {
                command.push(word("PXAT"));
                command.extend(options.split_off_first().map(|duration| deadline(duration, unit, now_ms)));
            }
            _ => command.push(option.clone()),
        }
    }
    command
}

/// Translates a command. One that is malformed stays as it is.
pub fn translate(command: Vec<Bytes>, now_ms: u64) -> Translated {
    let is_any = |word: &Bytes, names: &[&str]| names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()));
    let (name, mut field_expiry) = (command[0].to_ascii_uppercase(), None);
    let commands = match (&name[..], &command[1..]) {
        (b"SET", [key, value, options @ ..]) => vec![set(key, value, options, now_ms)],
        (b"XADD" | b"XTRIM", [_, options @ ..]) => vec![[&command[..2], &[word(LOGGED_OPTION)], options].concat()],
        (b"SETEX" | b"PSETEX", [key, duration, value]) => {
            vec![set(key, value, &[word("PXAT"), deadline(duration, &name, now_ms)], now_ms)]
        }
        (b"EXPIRE" | b"PEXPIRE", [key, duration, options @ ..]) => {
            vec![[&[word("PEXPIREAT"), key.clone(), deadline(duration, &name, now_ms)], options].concat()]
        }
        (b"RESTORE" | b"RESTORE-ASKING", [key, duration, payload, options @ ..]) => {
            let is_relative = duration != "0" && !options.iter().any(|option| is_any(option, &["ABSTTL"]));
            let at = if is_relative { deadline(duration, b"PX", now_ms) } else { duration.clone() };
            vec![[&[word("RESTORE"), key.clone(), at, payload.clone(), word("ABSTTL")], options].concat()]
        }
        (b"DELEX" | b"DELIFEQ", [key, ..]) => vec![vec![word("DEL"), key.clone()]],
        (b"MSETEX", [count, rest @ ..]) => {
            let length = parse_integer(count).and_then(|count| usize::try_from(count).ok()?.checked_mul(2));
            match length.and_then(|length| rest.split_at_checked(length)) {
                Some((pairs, options)) => {
                    let options: Vec<Bytes> =
                        options.iter().filter(|option| !is_any(option, &["NX", "XX"])).cloned().collect();
                    pairs.chunks_exact(2).map(|pair| set(&pair[0], &pair[1], &options, now_ms)).collect()
                }
                None => vec![command],
            }
        }
        (b"HSETEX", [key, rest @ ..]) => match rest.iter().position(|option| is_any(option, &["FIELDS"])) {
            Some(at) => {
                field_expiry =
                    rest[..at].iter().any(|option| is_any(option, &["EX", "PX", "EXAT", "PXAT"])).then(|| key.clone());
                vec![[&[word("HSET"), key.clone()], rest.get(at + 2..).unwrap_or_default()].concat()]
            }
            None => vec![command],
        },
        (b"HEXPIRE" | b"HPEXPIRE" | b"HEXPIREAT" | b"HPEXPIREAT", [key, ..]) => {
            field_expiry = Some(key.clone());
            Vec::new()
        }
        (b"HPERSIST", _) => Vec::new(),
        _ => vec![command],
    };
    Translated { commands, field_expiry }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_commands_and_relative_times_are_rewritten() {
        let words = |line: &'static str| line.split(' ').map(word).collect::<Vec<_>>();
        for (logged, run, has_field_expiry) in [
            ("set k v IFEQ EX ex 2", &["SET k v PXAT 3000"][..], false),
            ("PSETEX k 2 v", &["SET k v PXAT 1002"], false),
            ("EXPIRE k 2 NX", &["PEXPIREAT k 3000 NX"], false),
            ("RESTORE k 5 p REPLACE", &["RESTORE k 1005 p ABSTTL REPLACE"], false),
            ("MSETEX 2 a 1 b 2 NX PXAT 7", &["SET a 1 PXAT 7", "SET b 2 PXAT 7"], false),
            ("MSETEX 9 a 1", &["MSETEX 9 a 1"], false),
            ("HSETEX h KEEPTTL FIELDS 1 EX 1.5", &["HSET h EX 1.5"], false),
            ("HSETEX h PXAT 7 FIELDS 1 f v", &["HSET h f v"], true),
            ("HPEXPIREAT h 7 FIELDS 1 f", &[], true),
        ] {
            let (commands, field_expiry) =
                (run.iter().copied().map(words).collect(), has_field_expiry.then(|| word("h")));
            assert_eq!(translate(words(logged), 1000), Translated { commands, field_expiry }, "{logged}");
        }
    }
}
