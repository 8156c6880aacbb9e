//! The commands and categories of Redis 8 and Valkey 9 that Dynamis does not have.
//!
//! ACL rules may name them, so that a user definition written for Redis loads unchanged. Such a rule has no effect
//! until a release adds the command. Any other unknown name is refused, because a misspelled `-flushall` must not pass
//! unnoticed.

/// The commands and subcommands that belong to no [feature], separated by spaces.
const COMMANDS: &str = "client|import-source clusterscan cluster|cancelslotmigrations \
    cluster|flushslot cluster|getslotmigrations cluster|migrateslots cluster|migration cluster|slot-stats \
    cluster|syncslots commandlog commandlog|get commandlog|help commandlog|len commandlog|reset failover hotkeys \
    hotkeys|get hotkeys|help hotkeys|reset hotkeys|start hotkeys|stop migrate module|load module|loadex module|unload \
    pfdebug pfselftest replicaof restore-asking script|debug slaveof trimslots";

/// The only missing feature that is not a module in Redis.
pub const ARRAYS: &str = "arrays";

/// The only missing feature whose commands name indexes instead of keys.
pub const SEARCH: &str = "search";

/// The missing features with their commands. A name that ends with a dot is a prefix.
const FEATURES: [(&str, &str); 8] = [
    (SEARCH, "ft. _ft."),
    ("time series", "ts."),
    ("cuckoo filters", "cf."),
    ("count-min sketches", "cms."),
    ("t-digests", "tdigest."),
    ("top-k sketches", "topk."),
    ("vector sets", "vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim"),
    (
        ARRAYS,
        "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop \
         arring arscan arseek arset",
    ),
];

const CATEGORIES: [&str; 7] = ["array", "cms", "cuckoo", "search", "tdigest", "timeseries", "topk"];

/// Whether Redis has the `command`, `command|subcommand` or `@category` with this lower-case name, and Dynamis does
/// not.
pub fn contains(name: &str) -> bool {
    match name.strip_prefix('@') {
        Some(category) => CATEGORIES.contains(&category),
        None => COMMANDS.split(' ').any(|command| command == name) || feature(name.as_bytes()).is_some(),
    }
}

/// The missing feature to which a command belongs.
pub fn feature(command: &[u8]) -> Option<&'static str> {
    let start = command.split_inclusive(|byte| *byte == b'.').next()?;
    let has_command = |names: &str| names.split(' ').any(|name| start.eq_ignore_ascii_case(name.as_bytes()));
    FEATURES.into_iter().find(|(_, names)| has_command(names)).map(|(feature, _)| feature)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::table;

    #[test]
    fn a_supported_command_is_not_listed() {
        let listed: Vec<&str> =
            table().entries.iter().map(|entry| &*entry.name).filter(|name| contains(name)).collect();
        assert_eq!(listed, [""; 0], "remove these from COMMANDS or FEATURES");
    }
}
