use super::*;
use crate::command::arguments::target::test_support::arguments;
use crate::coordinator::transaction::mode::TransactionKind;
use std::collections::HashSet;

fn found(text: &str) -> Option<&'static str> {
    find(&arguments(text)).entry().map(|entry| entry.name.as_str())
}

#[test]
fn command_names_are_unique_and_case_insensitive() {
    let mut names = HashSet::new();
    for entry in &table().entries {
        assert!(names.insert(&entry.name), "{} appears twice", entry.name);
        assert!(std::ptr::eq(table().whole_name(entry.name.to_uppercase().as_bytes()).unwrap(), entry));
        assert_eq!(table().entries[usize::from(entry.number)].name, entry.name);
    }
    assert_eq!(found("GeT a"), Some("get"));
    assert_eq!(found("DYN.get a"), Some("dyn.get"));
    assert_eq!(found("client iD"), Some("client|id"));
    assert_eq!(found("client"), Some("client"));
    assert_eq!(found("command"), Some("command"));
    assert_eq!(found("ge"), None);
    assert_eq!(found(&"x".repeat(1000)), None);
    assert!(matches!(find(&arguments("client x")), Found::NoSubcommand(_)));
    assert!(matches!(find(&arguments("client|id")), Found::Unknown));
}

#[test]
fn names_are_lowercase_and_rows_are_complete() {
    for entry in &table().entries {
        let command = entry.command;
        assert_eq!(entry.name, entry.name.to_lowercase());
        assert!(!command.summary.is_empty() && !command.since.is_empty(), "{}", entry.name);
        assert!(command.summary.ends_with('.'), "{}", entry.name);
        assert!(command.arity != 0, "{}", entry.name);
        if entry.name.contains('|') {
            assert!(command.arity.unsigned_abs() >= 2, "{}", entry.name);
        }
    }
}

#[test]
fn keys_and_flags_agree() {
    for entry in &table().entries {
        let command = entry.command;
        let (writes, reads) = (command.is(flag::WRITE), command.is(flag::READONLY));
        assert!(!(writes && reads), "{} both writes and only reads", entry.name);
        let access: Vec<&str> = command.key_specifications().flat_map(|keys| keys.access).copied().collect();
        if access.is_empty() {
            // A write without keys affects all keys. Redis has no such hint for SWAPDB.
            let all = command.tips.contains(&"request_policy:all_shards") || entry.name == "swapdb";
            assert!(!writes || all, "{} writes but has no key", entry.name);
            continue;
        }
        if access == ["not_key"] {
            // This argument only lets a cluster library choose a node. It names no data.
            assert!(!writes && !reads, "{} reads or writes an argument that is not a key", entry.name);
            continue;
        }
        if command.group == super::Group::Scripting {
            // Only the script knows whether it writes, and it need not have keys.
            assert!(!writes && reads == entry.name.ends_with("_ro"), "{}", entry.name);
            continue;
        }
        // WATCH reads keys, but Redis gives it neither flag.
        let reads = reads || entry.name == "watch";
        assert!(writes || reads, "{} has a key but neither reads nor writes", entry.name);
        assert_eq!(access.iter().all(|argument| !matches!(*argument, "RW" | "OW" | "RM")), reads, "{}", entry.name);
        let filler = Bytes::from(if command.group == super::Group::Stream { "STREAMS" } else { "1" });
        assert!(command.key_places(&vec![filler; command.arity.unsigned_abs().into()]).count() > 0, "{}", entry.name);
    }
}

#[test]
fn every_collection_command_has_an_evaluator_and_every_write_an_event() {
    use execution::MultiKey::{MovesElement, MovesMember};
    for Entry { command, name, .. } in table().entries.iter().filter(|entry| entry.command.group.kind().is_some()) {
        assert!(command.evaluate.is_some() || command.blocks.is_some(), "{name}");
        let emits =
            !matches!(command.emits, event::Emits::Nothing) || matches!(command.multi_key, MovesElement | MovesMember);
        assert_eq!(emits, command.is(flag::WRITE), "{name}");
    }
}

#[test]
fn arity_is_checked_as_in_redis() {
    let takes = |name: &str, count| table().whole_name(name.as_bytes()).unwrap().command.takes(count);
    assert!(takes("get", 2) && !takes("get", 1) && !takes("get", 3));
    assert!(takes("set", 3) && takes("set", 9) && !takes("set", 2));
    assert!(takes("client|setname", 3) && !takes("client|setname", 2));
    assert!(takes("ping", 1) && takes("command", 1));
}

#[test]
fn keys_are_at_the_expected_positions() {
    let places = |name: &str, arguments| {
        let command = table().whole_name(name.as_bytes()).unwrap().command;
        command.key_places(&vec![Bytes::new(); arguments]).collect::<Vec<_>>()
    };
    assert_eq!(places("get", 2), [1]);
    assert_eq!(places("mset", 5), [1, 3]);
    assert_eq!(places("del", 4), [1, 2, 3]);
    assert_eq!(places("ping", 2), [0; 0]);
}

#[test]
fn categories_follow_from_the_flags() {
    let of = |name: &str| table().whole_name(name.as_bytes()).unwrap().command.category_names();
    assert_eq!(of("get"), ["string", "read", "fast"]);
    assert_eq!(of("config|set"), ["admin", "dangerous", "slow"]);
}

fn row(text: &str) -> &'static Command {
    let Found::Command(entry) = find(&arguments(text)) else { panic!("unknown command: {text}") };
    entry.command
}

#[test]
fn transaction_kind_depends_on_the_request_and_the_number_of_nodes() {
    let [multi_key, commands, strict] =
        [TransactionKind::MultiKey, TransactionKind::Commands, TransactionKind::StrictCommands].map(Some);
    for (requests, on_single_node, in_cluster) in [
        ("get a|set a nx|set a 1 xx|del a|mset a 1|mget a b|exists a b|sort a alpha|rename a b c", None, None),
        ("mset a 1 b 2|del a b|unlink a b|msetex 2 a nx b xx ex 5", None, multi_key),
        ("sunion a b|sort a by w*|json.mset a $ 1 b . 2", multi_key, multi_key),
        ("sunionstore a a b|copy a b|bitop not a b|sort a store b|pfmerge a b|lmpop 2 a b left", multi_key, multi_key),
        ("json.mset a $ 1 b $.x 2", multi_key, multi_key),
        ("set a 1 nx|setnx a 1|hsetnx a f 1|set a 1 ifeq 0|delex a ifne 1|delifeq a 1|increx a", None, commands),
        ("rename a b|move a 1|msetnx a 1|lmove a b left left|smove a b m", commands, commands),
        ("msetex 1 a 1 nx|msetex 1 a 1 xx|msetex 1 a 1 keepttl", commands, commands),
        ("set a ifeq|delex a|msetex 1 a nx", None, None),
        ("xadd a * f 1", None, strict),
        ("blpop a 0", commands, strict),
    ] {
        for text in requests.split('|') {
            let kinds = [true, false].map(|is_single| row(text).transaction_kind(&arguments(text), || is_single));
            assert_eq!(kinds, [on_single_node, in_cluster], "{text}");
        }
    }
}

#[test]
fn only_unconditional_writes_merge() {
    for (requests, merges) in [
        ("set a nx|set a 1 ex 5|mset a 1|hset a f 1|sadd a m|rpush a m|zadd a ch 1 nx|dyn.set a 1", true),
        ("msetex 1 a nx ex 5", true),
        ("set a 1 ifne 0|msetex 1 a 1 xx|increx a", false),
        ("set a 1 nx|set a 1 ex 5 get|set a 1 keepttl|zadd a ch gt 1 m|geoadd a xx 0 0 m|incr a|del a|lpop a", false),
    ] {
        for text in requests.split('|') {
            assert_eq!(row(text).merges(&arguments(text)), merges, "{text}");
        }
    }
}

#[test]
fn a_full_disk_allows_deleting_a_whole_document_but_not_a_part() {
    for (requests, runs) in [
        ("hdel a f|json.get a|json.del a|json.forget a $", true),
        ("hset a f 1|json.del a $.b|json.arrpop a|json.clear a $", false),
    ] {
        for text in requests.split('|') {
            assert_eq!(row(text).runs_on_full_disk(&arguments(text)), runs, "{text}");
        }
    }
}
