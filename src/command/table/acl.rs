//! Command table rows for `ACL`.

use super::argument::{integer, one_of, string, token};
use super::build::{command, container};
use super::flag::{ADMIN, LOADING, NOSCRIPT, STALE};
use super::{Command, Group};

const OPEN: u16 = NOSCRIPT | LOADING | STALE;
const OPERATOR: u16 = ADMIN | OPEN;

pub(super) const COMMANDS: &[Command] =
    &[container("acl", Group::Server, ACL).help("6.0.0", "A container for access control commands.")];

const ACL: &[Command] = &[
    command("cat", -2, OPEN, Group::Server)
        .help("6.0.0", "Lists the command categories, or the commands in one category.")
        .takes_arguments(&[string("categoryname").optional()]),
    command("deluser", -3, OPERATOR, Group::Server)
        .costs("O(N) in the number of connections, and a message to each node")
        .help("6.0.0", "Deletes users, on all nodes.")
        .takes_arguments(&[string("username").multiple()]),
    command("dryrun", -4, OPERATOR, Group::Server)
        .help("7.0.0", "Checks whether a user may run a command.")
        .takes_arguments(&[string("username"), string("command"), string("arg").optional().multiple()]),
    command("genpass", -2, OPEN, Group::Server)
        .help("6.0.0", "Generates a secure random password.")
        .takes_arguments(&[integer("bits").optional()]),
    command("getuser", 3, OPERATOR, Group::Server)
        .costs("O(N) in the number of the user's rules")
        .help("6.0.0", "Returns a user's rules.")
        .takes_arguments(&[string("username")]),
    command("help", 2, LOADING | STALE, Group::Server).help("6.0.0", "Lists the subcommands."),
    command("list", 2, OPERATOR, Group::Server)
        .costs("O(N) in the number of users")
        .help("6.0.0", "Shows all users as lines of an ACL file."),
    command("load", 2, OPERATOR, Group::Server)
        .costs("O(N) in the number of users, and a message to each node")
        .help("6.0.0", "Loads the users from this node's ACL file and applies them on all nodes."),
    command("log", -2, OPERATOR, Group::Server)
        .costs("O(N) in the number of entries shown")
        .help("6.0.0", "Lists the requests that this node denied.")
        .takes_arguments(&[one_of("operation", &[integer("count"), token("reset", "RESET")]).optional()]),
    command("save", 2, OPERATOR, Group::Server)
        .costs("O(N) in the number of users")
        .help("6.0.0", "Writes the users into this node's ACL file."),
    command("setuser", -3, OPERATOR, Group::Server)
        .costs("O(N) in the number of rules, and a message to each node")
        .help("6.0.0", "Creates or modifies a user, on all nodes.")
        .takes_arguments(&[string("username"), string("rule").optional().multiple()]),
    command("users", 2, OPERATOR, Group::Server)
        .costs("O(N) in the number of users")
        .help("6.0.0", "Lists the names of all users."),
    command("whoami", 2, OPEN, Group::Server).help("6.0.0", "Returns the name of the connection's user."),
];
