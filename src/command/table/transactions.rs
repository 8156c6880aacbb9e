//! Command table rows for the transaction commands.

use super::argument::key;
use super::build::command;
use super::flag::{ALLOW_BUSY, AT_ONCE, FAST, LOADING, NOSCRIPT, SKIP_SLOWLOG, STALE};
use super::{Command, Group};

const PLAIN: u16 = NOSCRIPT | LOADING | STALE | FAST | ALLOW_BUSY;

pub(super) const COMMANDS: &[Command] = &[
    command("multi", 1, PLAIN | AT_ONCE, Group::Transactions)
        .help("1.2.0", "Starts a transaction. Later commands are queued until EXEC."),
    command("exec", 1, NOSCRIPT | LOADING | STALE | SKIP_SLOWLOG | AT_ONCE, Group::Transactions)
        .costs("Depends on commands in the transaction")
        .help("1.2.0", "Runs the commands queued since MULTI, unless a watched key was modified."),
    command("discard", 1, PLAIN | AT_ONCE, Group::Transactions)
        .costs("O(N), when N is the number of queued commands")
        .help("2.0.0", "Discards the commands queued since MULTI."),
    command("watch", -2, PLAIN | AT_ONCE, Group::Transactions)
        .keys(-1, 1, &["RO"])
        .costs("O(1) for every key")
        .help("2.2.0", "Makes the next EXEC run only if these keys have not been modified.")
        .takes_arguments(&[key("key").multiple()]),
    command("unwatch", 1, PLAIN, Group::Transactions).help("2.2.0", "Stops watching all keys."),
];
