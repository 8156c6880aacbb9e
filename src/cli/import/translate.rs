//! Rewrites a logged command into commands that the temporary node has, and that do not depend on its clock. It does no
//! I/O.
//!
//! Redis logs a conditional command only if it has taken effect, so the conditions of newer commands can be dropped.

use crate::command::arguments::{Form, is};
use crate::command::types::field_options::DEADLINE_MS_MAX;
use crate::command::types::stream::entries::LOGGED_OPTION;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;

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

/// Converts the time of a hash field to an absolute one. Valkey allows later deadlines than the node does.
fn field_deadline(amount: &Bytes, form: Form, now_ms: u64) -> Bytes {
    let at = parse_integer(amount).and_then(|amount| form.absolute_ms(amount, now_ms));
    at.map_or_else(|| amount.clone(), |at| at.min(DEADLINE_MS_MAX.cast_signed()).to_string().into())
}

/// Translates the options that precede the fields of `HSETEX` or `HGETEX`.
fn field_options(command: &[Bytes], now_ms: u64) -> Vec<Bytes> {
    let (mut translated, mut rest) = (command[..2].to_vec(), &command[2..]);
    while let [option, next, ..] = rest
        && !is(option, "FIELDS")
    {
        rest = &rest[1..];
        if let Some(form) = Form::of(option) {
            translated.extend([word("PXAT"), field_deadline(next, form, now_ms)]);
            rest = &rest[1..];
        } else if !["NX", "XX", "FNX", "FXX"].iter().any(|condition| is(option, condition)) {
            translated.push(option.clone());
        }
    }
    translated.extend_from_slice(rest);
    translated
}

/// Returns the commands to run in place of a logged one. One that is malformed stays as it is.
pub fn translate(command: Vec<Bytes>, now_ms: u64) -> Vec<Vec<Bytes>> {
    let is_any = |word: &Bytes, names: &[&str]| names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()));
    let name = command[0].to_ascii_uppercase();
    match (&name[..], &command[1..]) {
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
        // Separate commands let the replay leave out one oversized key, and keep the others.
        (b"MSET" | b"MSETNX", pairs @ [_, ..]) if pairs.len().is_multiple_of(2) => {
            pairs.chunks_exact(2).map(|pair| set(&pair[0], &pair[1], &[], now_ms)).collect()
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
        (b"HSETEX" | b"HGETEX", [_, ..]) => vec![field_options(&command, now_ms)],
        (b"HEXPIRE" | b"HPEXPIRE" | b"HEXPIREAT" | b"HPEXPIREAT", [key, amount, rest @ ..]) => {
            let form = match &name[..] {
                b"HEXPIRE" => Form::Ex,
                b"HPEXPIRE" => Form::Px,
                b"HEXPIREAT" => Form::ExAt,
                _ => Form::PxAt,
            };
            vec![[&[word("HPEXPIREAT"), key.clone(), field_deadline(amount, form, now_ms)], rest].concat()]
        }
        _ => vec![command],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_commands_and_relative_times_are_rewritten() {
        let words = |line: &'static str| line.split(' ').map(word).collect::<Vec<_>>();
        for (logged, run) in [
            ("set k v IFEQ EX ex 2", &["SET k v PXAT 3000"][..]),
            ("PSETEX k 2 v", &["SET k v PXAT 1002"]),
            ("EXPIRE k 2 NX", &["PEXPIREAT k 3000 NX"]),
            ("RESTORE k 5 p REPLACE", &["RESTORE k 1005 p ABSTTL REPLACE"]),
            ("MSETEX 2 a 1 b 2 NX PXAT 7", &["SET a 1 PXAT 7", "SET b 2 PXAT 7"]),
            ("MSETEX 9 a 1", &["MSETEX 9 a 1"]),
            ("HSETEX h KEEPTTL FIELDS 1 EX 1", &["HSETEX h KEEPTTL FIELDS 1 EX 1"]),
            ("HSETEX h FNX EX 7 FIELDS 1 f v", &["HSETEX h PXAT 8000 FIELDS 1 f v"]),
            ("HPEXPIRE h 7 FIELDS 1 f", &["HPEXPIREAT h 1007 FIELDS 1 f"]),
            ("HPEXPIREAT h 9000000000000000 FIELDS 1 f", &["HPEXPIREAT h 70368744177663 FIELDS 1 f"]),
        ] {
            let commands: Vec<_> = run.iter().copied().map(words).collect();
            assert_eq!(translate(words(logged), 1000), commands, "{logged}");
        }
    }
}
