//! The commands and categories of Redis 8 and Valkey 9 that Dynamis does not have.
//!
//! ACL rules may name them, so that a user definition written for Redis loads unchanged. Such a rule has no effect
//! until a release adds the command. Any other unknown name is refused, because a misspelled `-flushall` must not pass
//! unnoticed.

/// Commands and subcommands, separated by spaces.
const COMMANDS: &str = "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget \
    armset arnext arop arring arscan arseek arset client|import-source clusterscan cluster|cancelslotmigrations \
    cluster|flushslot cluster|getslotmigrations cluster|migrateslots cluster|migration cluster|slot-stats \
    cluster|syncslots commandlog commandlog|get commandlog|help commandlog|len commandlog|reset failover hotkeys \
    hotkeys|get hotkeys|help hotkeys|reset hotkeys|start hotkeys|stop migrate module|load module|loadex module|unload \
    pfdebug pfselftest replicaof restore-asking script|debug slaveof trimslots vadd vcard vdim vemb vgetattr vinfo \
    vismember vlinks vrandmember vrange vrem vsetattr vsim";

/// The command prefixes of the modules that ship with Redis 8.
const MODULE_PREFIXES: [&str; 6] = ["cf.", "cms.", "ft.", "tdigest.", "topk.", "ts."];

const CATEGORIES: [&str; 7] = ["array", "cms", "cuckoo", "search", "tdigest", "timeseries", "topk"];

/// Whether Redis has the `command`, `command|subcommand` or `@category` with this lower-case name, and Dynamis does
/// not.
pub fn contains(name: &str) -> bool {
    match name.strip_prefix('@') {
        Some(category) => CATEGORIES.contains(&category),
        None => {
            COMMANDS.split(' ').any(|command| command == name)
                || MODULE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::table;

    #[test]
    fn a_supported_command_is_not_listed() {
        let listed: Vec<&str> =
            table().entries.iter().map(|entry| &*entry.name).filter(|name| contains(name)).collect();
        assert_eq!(listed, [""; 0], "remove these from COMMANDS");
    }
}
