//! Permission checks: decides whether a user may run a command with the given keys and channels.
//!
//! Contract: a single selector must allow the whole request. If none does, the error matches Redis's: it names the
//! command if no selector allows the command, and otherwise the last argument that a selector rejected.
//!
//! A `DYN.*` command must not be a way around the rules for its *counterpart*, the Redis command that does the same. Both
//! have the same categories, but that is not enough. Rules that were written for Redis deny `-scan` by name, and early
//! releases stored a denied category as a list of its commands.

use crate::command::admin::command_info::access;
use crate::command::arguments::is;
use crate::command::table::{Entry, Group, flag, sort, table};
use crate::resp::reply::Reply;
use crate::session::user::{KeyAccess, Rules, Selector};
use bytes::Bytes;

/// The part of a request that was denied. Keys and channels are identified by their argument index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denied {
    /// The command itself.
    Command,
    Key(usize),
    Channel(usize),
}

/// Checks a request against a user's rules. The caller must have validated the number of arguments.
pub fn check(rules: &Rules, entry: &Entry, arguments: &[Bytes]) -> Result<(), Denied> {
    let mut worst = Denied::Command;
    for selector in &rules.selectors {
        match check_selector(selector, entry, arguments) {
            Ok(()) => return Ok(()),
            Err(denied) => worst = worst.max(denied),
        }
    }
    Err(worst)
}

fn check_selector(selector: &Selector, entry: &Entry, arguments: &[Bytes]) -> Result<(), Denied> {
    // A subcommand's name is an argument, too.
    let first = if entry.name.contains('|') { 2 } else { 1 };
    let is_open = entry.command.is(flag::NO_AUTH);
    if !is_open && !selector.allows(entry.number, arguments.get(first).map(|word| &word[..])) {
        return Err(Denied::Command);
    }
    if denies_counterpart(selector, entry, arguments) {
        return Err(Denied::Command);
    }
    if selector.keys.is_some() {
        for keys in entry.command.key_specifications().filter(|keys| !keys.access.contains(&"not_key")) {
            let access = key_access(access(keys, arguments));
            if let Some(place) = keys.places(arguments).find(|place| !selector.allows_key(&arguments[*place], access)) {
                return Err(Denied::Key(place));
            }
        }
    }
    if selector.channels.is_some() {
        let (mut places, is_pattern) = channels(&entry.name, arguments);
        if let Some(place) = places.find(|place| !selector.allows_channel(&arguments[*place], is_pattern)) {
            return Err(Denied::Channel(place));
        }
    }
    Ok(())
}

/// Converts the flags of a Redis key specification to the permissions that they require.
fn key_access(access: &[&str]) -> KeyAccess {
    let does = |what: &[&str]| access.iter().any(|word| what.contains(word));
    KeyAccess { reads: does(&["access"]), writes: does(&["insert", "delete", "update"]) }
}

/// The argument indexes of the channels that a command publishes or subscribes to, and whether they are patterns.
fn channels(name: &str, arguments: &[Bytes]) -> (std::ops::Range<usize>, bool) {
    match name {
        "publish" | "spublish" => (1..2, false),
        "subscribe" | "ssubscribe" => (1..arguments.len(), false),
        "psubscribe" => (1..arguments.len(), true),
        _ => (0..0, false),
    }
}

/// The commands with which backups and migrations list every key. A list with only some keys would pass for all of them.
const COMPLETE_LISTS: [&str; 2] = ["dyn.scan", "dyn.changes"];

/// Returns an error if a request reads keys that its arguments do not name, without permission to read all keys. That
/// applies to the [`COMPLETE_LISTS`], and to `SORT` with `BY` or `GET`.
pub fn refused_patterns(rules: &Rules, entry: &Entry, arguments: &[Bytes]) -> Option<Reply> {
    let reading = KeyAccess { reads: true, writes: false };
    let allows =
        |selector: &Selector| selector.allows_all_keys(reading) && check_selector(selector, entry, arguments).is_ok();
    if entry.command.group == Group::Dynamis && COMPLETE_LISTS.contains(&&entry.name[..]) {
        let refusal = || format!("NOPERM '{}' lists every key, so its user needs the rule %R~* or ~*", entry.name);
        return (!rules.selectors.iter().any(allows)).then(|| Reply::error(refusal()));
    }
    entry.command.further_keys?;
    let option = |name: &'static str, wants: fn(&[u8]) -> bool| {
        sort::arguments_of(name, arguments).any(|argument| wants(argument)).then_some(name)
    };
    let used = option("BY", |pattern| pattern.contains(&b'*')).or_else(|| option("GET", |_| true))?;
    if rules.selectors.iter().any(allows) {
        return None;
    }
    Some(Reply::error(format!("ERR {used} option of SORT denied due to insufficient ACL permissions.")))
}

/// Each command, its counterpart, and the additional counterpart of its `FIELD` option.
const COUNTERPARTS: &[(&str, &str, Option<&str>)] = &[
    ("dyn.get", "get", Some("hget")),
    ("dyn.set", "set", Some("hset")),
    ("dyn.del", "del", Some("hdel")),
    ("dyn.siblings", "scan", None),
    ("dyn.scan", "scan", None),
    ("dyn.changes", "scan", None),
    ("dyn.dump", "dump", None),
    ("dyn.explain", "dump", None),
    ("dyn.restore", "restore", None),
    ("dyn.stable", "waitaof", None),
    ("dyn.slowlog", "slowlog|get", None),
];

/// Whether a selector denies a counterpart of the request, and has no rule that allows its command by name.
fn denies_counterpart(selector: &Selector, entry: &Entry, arguments: &[Bytes]) -> bool {
    if entry.command.group != Group::Dynamis {
        return false;
    }
    let Some(&(name, counterpart, of_field)) = COUNTERPARTS.iter().find(|(name, ..)| *name == entry.name) else {
        return false;
    };
    let is_denied = |name: &str| table().whole_name(name.as_bytes()).is_none_or(|it| !selector.commands.has(it.number));
    let has_field = arguments.windows(2).skip(2).any(|pair| is(&pair[0], "FIELD"));
    let allows_by_name = |rule: &String| rule.strip_prefix('+').and_then(|rule| rule.split('|').next()) == Some(name);
    (is_denied(counterpart) || (has_field && of_field.is_some_and(is_denied)))
        && !selector.command_rules.iter().any(allows_by_name)
}

#[cfg(test)]
mod tests {
    use super::super::rules::{ParseOptions, Unknown, change};
    use super::*;
    use crate::command::table::{Found, find};
    use std::collections::BTreeSet;

    fn evaluated(rules: &str, command: &str) -> Result<(), Denied> {
        let (rules, entry, arguments) = read(rules, command);
        check(&rules, entry, &arguments)
    }

    fn read(rules: &str, command: &str) -> (Rules, &'static Entry, Vec<Bytes>) {
        let manner = ParseOptions { all_channels: false, unknown: Unknown::Refused };
        let rules = change(&manner.user(), &rules.split(' ').collect::<Vec<_>>(), manner).unwrap();
        let arguments: Vec<Bytes> = command.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let Found::Command(entry) = find(&arguments) else { panic!("unknown command: {command}") };
        (rules, entry, arguments)
    }

    #[test]
    fn permissions_match_the_redis_test_suite() {
        let odd = "+@all %R~read* %W~write* %RW~rw*";
        for (command, evaluation) in [
            ("GET read", Ok(())),
            ("GET write", Err(Denied::Key(1))),
            ("set write x", Ok(())),
            ("set write x get", Err(Denied::Key(1))),
            ("set rw x get", Ok(())),
            ("lpush write x", Ok(())),
            ("copy read write", Ok(())),
            ("copy write read", Err(Denied::Key(1))),
            ("exists write", Ok(())),
            ("exists nothing", Err(Denied::Key(1))),
            ("strlen write", Ok(())),
            ("bitfield read get u4 0", Ok(())),
            ("bitfield read set u4 0 1", Err(Denied::Key(1))),
            ("zinterstore write 2 read read", Ok(())),
            ("zinterstore write 2 read nothing", Err(Denied::Key(4))),
            ("mget read nothing", Err(Denied::Key(2))),
            ("sort read store write", Ok(())),
            ("sort read store read", Err(Denied::Key(3))),
        ] {
            assert_eq!(evaluated(odd, command), evaluation, "{command}");
        }
        assert_eq!(evaluated("-@all +get ~*", "set a b"), Err(Denied::Command));
        assert_eq!(evaluated("-@all", "auth a"), Ok(()), "AUTH needs no permission");
        assert_eq!(evaluated("-@all +select|0", "select 0"), Ok(()));
        assert_eq!(evaluated("-@all +select|0", "select 1"), Err(Denied::Command));
        assert_eq!(evaluated("+@all -config|set", "config get x"), Ok(()));
        assert_eq!(evaluated("+@all -config|set", "config set x y"), Err(Denied::Command));
    }

    #[test]
    fn selectors_are_not_combined_and_the_last_denied_key_is_reported() {
        let two = "+mget ~key (+mget ~key ~otherkey)";
        assert_eq!(evaluated(two, "get key"), Err(Denied::Command));
        assert_eq!(evaluated(two, "mget key otherkey someotherkey"), Err(Denied::Key(3)));
        assert_eq!(evaluated("(%R~read* +@all) (%W~write* +@all)", "copy read write"), Err(Denied::Key(2)));
    }

    #[test]
    fn subscription_patterns_must_match_a_rule_literally() {
        let some = "+@all &foo:1 &bar:*";
        assert_eq!(evaluated(some, "subscribe foo:1 bar:2"), Ok(()));
        assert_eq!(evaluated(some, "subscribe foo:1 zap"), Err(Denied::Channel(2)));
        assert_eq!(evaluated(some, "psubscribe bar:*"), Ok(()));
        assert_eq!(evaluated(some, "psubscribe bar:x"), Err(Denied::Channel(1)));
        assert_eq!(evaluated(some, "unsubscribe zap"), Ok(()));
        assert_eq!(evaluated(some, "spublish zap x"), Err(Denied::Channel(1)));
    }

    #[test]
    fn sort_patterns_require_read_access_to_all_keys() {
        let refused = |rules: &str, command: &str| {
            let (rules, entry, arguments) = read(rules, command);
            refused_patterns(&rules, entry, &arguments).is_some()
        };
        assert!(refused("+sort ~l ~v*", "sort l by v*") && refused("+sort ~l %W~*", "sort l get v*"));
        assert!(!refused("+sort ~l %R~*", "sort l by v*") && !refused("+sort ~l", "sort l by nosort"));
        assert!(!refused("+sort ~l", "sort l alpha") && !refused("+get ~l", "get l"));
    }

    fn categories(name: &str) -> BTreeSet<&'static str> {
        table().whole_name(name.as_bytes()).unwrap().command.category_names().into_iter().collect()
    }

    #[test]
    fn every_dyn_command_has_the_categories_of_a_redis_command() {
        for entry in table().entries.iter().filter(|entry| entry.command.group == Group::Dynamis) {
            let name = &entry.name[..];
            if let Some((_, counterpart, _)) = COUNTERPARTS.iter().find(|(own, ..)| *own == name) {
                assert_eq!(categories(name), categories(counterpart), "{name}");
                continue;
            }
            // The other commands reveal no keys. Those that the console shows are also in `@read`.
            let similar = match name {
                "dyn.quorum" => "select",
                "dyn.status" | "dyn.traffic" => "info",
                "dyn.ring" | "dyn.members" | "dyn.plan" | "dyn.background" | "dyn.background|help" => "cluster|nodes",
                _ if entry.command.is(flag::ADMIN) => "config|set",
                _ => panic!("add {name} to COUNTERPARTS"),
            };
            assert!(categories(name).is_superset(&categories(similar)), "{name}");
        }
    }
}
