//! ACL command categories, such as `@read`, and the commands that belong to each.

use crate::command::table::table;
use std::sync::LazyLock;

/// Redis's categories, in its order.
pub const CATEGORIES: [&str; 23] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "json",
    "bloom",
];

static COMMANDS: LazyLock<[Vec<u16>; CATEGORIES.len()]> = LazyLock::new(|| {
    CATEGORIES.map(|category| {
        let is_in = |name: &&str| *name == category;
        let entries = table().entries.iter().filter(|entry| entry.command.category_names().iter().any(is_in));
        entries.map(|entry| entry.number).collect()
    })
});

/// Returns the table numbers of the commands in a category, or `None` if the category is unknown.
pub fn commands(category: &str) -> Option<&'static [u16]> {
    let place = CATEGORIES.iter().position(|name| name.eq_ignore_ascii_case(category))?;
    Some(&COMMANDS[place])
}
