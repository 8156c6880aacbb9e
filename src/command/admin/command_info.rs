//! `COMMAND`: describes the command table to clients.
//!
//! Contract: all information comes from [`crate::command::table`], the same table that the dispatcher uses. Replies
//! have Redis 7's format: ten elements for each command, and maps for its documentation.

use crate::command::arguments::target::reply_or_error;
use crate::command::arguments::{is, syntax_error};
use crate::command::step::Step;
use crate::command::table::argument::Argument;
use crate::command::table::place::Find;
use crate::command::table::{Entry, Keys, find, table};
use crate::command::types::string::comparison::Comparison;
use crate::command::{CommandContext, done};
use crate::resp::reply::Reply;
use crate::util::glob;
use bytes::Bytes;

/// `COMMAND`
pub fn all(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Array(table().commands().map(entry).collect()))
}

/// `COMMAND COUNT`
pub fn count(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Integer(table().commands().count() as i64))
}

/// `COMMAND INFO [name …]`
pub fn info(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    if arguments.len() == 2 {
        return all(context, arguments);
    }
    let mut meter = context.allowance().meter();
    let named = arguments[2..].iter().map(|name| {
        let reply = table().whole_name(name).map_or(Reply::Null, entry);
        meter.add(reply.bytes())?;
        Ok(reply)
    });
    done(reply_or_error(named.collect::<Result<_, Reply>>().map(Reply::Array)))
}

/// `COMMAND DOCS [name …]`
pub fn docs(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let mut meter = context.allowance().meter();
    let pair = |entry: &'static Entry| {
        let documentation = documentation(entry);
        meter.add(documentation.bytes())?;
        Ok((Reply::text(&*entry.name), documentation))
    };
    let pairs: Result<_, Reply> = match &arguments[2..] {
        [] => table().commands().map(pair).collect(),
        names => names.iter().filter_map(|name| table().whole_name(name)).map(pair).collect(),
    };
    done(reply_or_error(pairs.map(Reply::Map)))
}

/// `COMMAND LIST [FILTERBY MODULE name|ACLCAT category|PATTERN pattern]`
pub fn list(_context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let takes: Box<dyn Fn(&Entry) -> bool> = match &arguments[2..] {
        [] => Box::new(|_| true),
        [by, kind, module] if is(by, "FILTERBY") && is(kind, "MODULE") => {
            Box::new(|entry| entry.command.group.module().is_some_and(|name| is(module, name)))
        }
        [by, kind, category] if is(by, "FILTERBY") && is(kind, "ACLCAT") => {
            Box::new(|entry| entry.command.category_names().iter().any(|name| is(category, name)))
        }
        [by, kind, pattern] if is(by, "FILTERBY") && is(kind, "PATTERN") => {
            Box::new(|entry| glob::matches(pattern, entry.name.as_bytes(), true))
        }
        _ => return done(syntax_error()),
    };
    let names = table().entries.iter().filter(|entry| takes(entry)).map(|entry| Reply::text(&*entry.name));
    done(Reply::Array(names.collect()))
}

/// `COMMAND GETKEYS command …`
pub fn getkeys(_context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    Ok(done(Reply::Array(keys(&arguments[2..])?.into_iter().map(|(key, _)| Reply::Bulk(key)).collect())))
}

/// `COMMAND GETKEYSANDFLAGS command …`
pub fn getkeysandflags(_context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let pair = |(key, access): KeyAccess| Reply::Array(vec![Reply::Bulk(key), simple_set(access.iter().copied())]);
    Ok(done(Reply::Array(keys(&arguments[2..])?.into_iter().map(pair).collect())))
}

/// A key argument and its access flags.
type KeyAccess = (Bytes, &'static [&'static str]);

/// Finds the keys among a command's arguments, with their access flags.
fn keys(arguments: &[Bytes]) -> Result<Vec<KeyAccess>, Reply> {
    let found = find(arguments).entry().ok_or_else(|| Reply::error("ERR Invalid command specified"))?.command;
    if found.key_specifications().all(|keys| keys.access.contains(&"not_key")) {
        return Err(Reply::error("ERR The command has no key arguments"));
    }
    if !found.takes(arguments.len()) {
        return Err(Reply::error("ERR Invalid number of arguments specified for command"));
    }
    let of = |keys: &'static Keys| {
        let access = access(keys, arguments);
        keys.places(arguments).map(move |place| (arguments[place].clone(), access))
    };
    Ok(found.keys.iter().flatten().flat_map(of).collect())
}

/// The access flags of a key specification. For `SET`, `DELEX` and `BITFIELD`, they depend on the options.
pub fn access(keys: &Keys, arguments: &[Bytes]) -> &'static [&'static str] {
    if !keys.access.contains(&"variable_flags") {
        return keys.access;
    }
    let option = |name| arguments.iter().skip(2).any(|word| is(word, name));
    match is(&arguments[0], "SET") {
        true if arguments.iter().skip(3).any(|word| is(word, "GET")) => &["RW", "access", "update"],
        true if arguments.get(3..).is_some_and(Comparison::is_among) => &["RW", "update"],
        true => &["OW", "update"],
        false if is(&arguments[0], "DELEX") => match arguments.get(2..).is_some_and(Comparison::is_among) {
            true => &["RW", "delete"],
            false => &["RM", "delete"],
        },
        false if option("SET") || option("INCRBY") => &["RW", "access", "update"],
        false => &["RO", "access"],
    }
}

/// The reply to `COMMAND HELP`.
pub const HELP: &str = "\
COMMAND <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
(no subcommand)
    Describe all commands.
COUNT
    Count the commands.
DOCS [<name> ...]
    Return the documentation of the given commands (default: all).
GETKEYS <command> [<arg> ...]
    Return the keys among a command's arguments.
GETKEYSANDFLAGS <command> [<arg> ...]
    Return the keys among a command's arguments, with their access flags.
INFO [<name> ...]
    Describe the given commands (default: all).
LIST [FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]
    List the names of the commands.";

fn simple_set(names: impl Iterator<Item = &'static str>) -> Reply {
    Reply::Set(names.map(Reply::Simple).collect())
}

/// The ten-element description of a command in `COMMAND INFO`.
fn entry(entry: &'static Entry) -> Reply {
    let command = entry.command;
    let (first, last, step) = Keys::range(&command.keys);
    let mut categories: Vec<Reply> =
        command.category_names().into_iter().map(|name| Reply::Status(format!("@{name}"))).collect();
    categories.dedup();
    Reply::Array(vec![
        Reply::text(&*entry.name),
        Reply::Integer(command.arity.into()),
        simple_set(command.flag_names()),
        Reply::Integer(first.into()),
        Reply::Integer(last.into()),
        Reply::Integer(step.into()),
        Reply::Set(categories),
        Reply::Set(command.tips.iter().map(|tip| Reply::text(*tip)).collect()),
        Reply::Set(command.key_specifications().map(key_specification).collect()),
        match table().subcommands(entry) {
            // Redis returns an empty set here instead of an array.
            [] => Reply::Set(Vec::new()),
            subcommands => Reply::Array(subcommands.iter().map(self::entry).collect()),
        },
    ])
}

/// Describes the positions of the keys, in the format that proxies and cluster clients read.
fn key_specification(keys: &Keys) -> Reply {
    let number = |name: &'static str, value: i32| (name, Reply::Integer(value.into()));
    let of_type =
        |kind: &str, spec: Vec<_>| Reply::fields([("type", Reply::text(kind)), ("spec", Reply::fields(spec))]);
    let begin = match keys.find {
        Find::Range { .. } | Find::Counted { .. } => of_type("index", vec![number("index", keys.first)]),
        Find::Behind(word, _) => {
            of_type("keyword", vec![("keyword", Reply::text(word)), number("startfrom", keys.first)])
        }
        Find::Streams => of_type("keyword", vec![("keyword", Reply::text("STREAMS")), number("startfrom", keys.first)]),
        Find::Hidden(_) => of_type("unknown", Vec::new()),
    };
    // In a key specification, `lastkey` is relative to the first key.
    let range =
        |last, step| of_type("range", vec![number("lastkey", last), number("keystep", step), number("limit", 0)]);
    let find = match keys.find {
        Find::Range { last, step } => range(if last < 0 { last } else { last - keys.first }, step),
        Find::Behind(..) => range(0, 1),
        Find::Streams => of_type("range", vec![number("lastkey", -1), number("keystep", 1), number("limit", 2)]),
        Find::Counted { step } => {
            of_type("keynum", vec![number("keynumidx", 0), number("firstkey", 1), number("keystep", step)])
        }
        Find::Hidden(_) => of_type("unknown", Vec::new()),
    };
    let note = keys.note.map(|note| ("notes", Reply::text(note)));
    Reply::fields(note.into_iter().chain([
        ("flags", simple_set(keys.access.iter().copied())),
        ("begin_search", begin),
        ("find_keys", find),
    ]))
}

/// A command's entry of `COMMAND DOCS`.
fn documentation(entry: &'static Entry) -> Reply {
    let command = entry.command;
    let mut map = vec![
        ("summary", Reply::text(command.summary)),
        ("since", Reply::text(command.since)),
        ("group", Reply::text(command.group.name())),
        ("complexity", Reply::text(command.complexity)),
    ];
    if let Some((since, instead)) = command.deprecated {
        map.push(("doc_flags", simple_set(["deprecated"].into_iter())));
        map.push(("deprecated_since", Reply::text(since)));
        map.push(("replaced_by", Reply::text(instead)));
    }
    if !command.arguments.is_empty() {
        map.push(("arguments", Reply::Array(command.arguments.iter().map(argument).collect())));
    }
    let subcommands = table().subcommands(entry);
    if !subcommands.is_empty() {
        let documented = subcommands.iter().map(|each| (Reply::text(&*each.name), documentation(each)));
        map.push(("subcommands", Reply::Map(documented.collect())));
    }
    Reply::fields(map)
}

fn argument(argument: &Argument) -> Reply {
    let mut map = vec![
        ("name", Reply::text(argument.name)),
        ("type", Reply::text(argument.kind.name())),
        ("display_text", Reply::text(argument.name)),
    ];
    // The patterns of SORT refer to keys.
    if argument.kind == crate::command::table::argument::Kind::Key || argument.specification > 0 {
        map.push(("key_spec_index", Reply::Integer(argument.specification.into())));
    }
    if let Some(token) = argument.token {
        map.push(("token", Reply::text(token)));
    }
    let flags =
        [(argument.optional, "optional"), (argument.multiple, "multiple"), (argument.multiple_token, "multiple_token")];
    if flags.iter().any(|(holds, _)| *holds) {
        let held = flags.iter().filter(|(holds, _)| *holds).map(|(_, name)| *name);
        map.push(("flags", simple_set(held)));
    }
    if !argument.inside.is_empty() {
        map.push(("arguments", Reply::Array(argument.inside.iter().map(self::argument).collect())));
    }
    Reply::fields(map)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;

    fn keys_of(text: &str) -> Result<Vec<Bytes>, Reply> {
        keys(&arguments(text)).map(|keys| keys.into_iter().map(|(key, _)| key).collect())
    }

    #[test]
    fn keys_are_found_by_position() {
        assert_eq!(keys_of("GET a").unwrap(), ["a"]);
        assert_eq!(keys_of("mset a 1 b 2").unwrap(), ["a", "b"]);
        assert_eq!(keys_of("del a b c").unwrap(), ["a", "b", "c"]);
        assert_eq!(
            keys_of("set a").unwrap_err(),
            Reply::error("ERR Invalid number of arguments specified for command")
        );
        assert_eq!(keys_of("ping a").unwrap_err(), Reply::error("ERR The command has no key arguments"));
        let access = |text: &str| keys(&arguments(text)).unwrap()[0].1;
        assert_eq!(access("set k v"), ["OW", "update"]);
        assert_eq!(access("set k v get"), ["RW", "access", "update"]);
        assert_eq!(keys_of("nothing a").unwrap_err(), Reply::error("ERR Invalid command specified"));
    }

    #[test]
    fn every_command_has_ten_elements_and_documentation() {
        for command in table().commands() {
            let Reply::Array(elements) = entry(command) else { panic!("{} is not an array", command.name) };
            assert_eq!(elements.len(), 10, "{}", command.name);
            let Reply::Map(map) = documentation(command) else { panic!("{} is not a map", command.name) };
            assert!(map.len() >= 4 && map.iter().all(|(_, value)| *value != Reply::text("")), "{}", command.name);
        }
    }
}
