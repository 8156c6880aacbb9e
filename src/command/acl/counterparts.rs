//! Keeps a `DYN.*` command from being a way around the rules for the Redis command that does the same.
//!
//! Both have the same categories, but that is not enough. Rules that were written for Redis deny `-scan` by name, and
//! early releases stored a denied category as a list of its commands.

use crate::command::arguments::is;
use crate::command::table::{Entry, Group, table};
use crate::session::user::Selector;
use bytes::Bytes;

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
pub fn are_denied(selector: &Selector, entry: &Entry, arguments: &[Bytes]) -> bool {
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
    use super::*;
    use crate::command::table::flag;
    use std::collections::BTreeSet;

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
