//! Command table rows for the connection commands.

use super::argument::{Argument, block, integer, one_of, string, token};
use super::build::{command, container};
use super::flag::{ADMIN, ALLOW_BUSY, AT_ONCE, FAST, LOADING, NO_AUTH, NOSCRIPT, STALE};
use super::{Command, Group};

const OPEN: u16 = NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY;
const OWN: u16 = NOSCRIPT | LOADING | STALE;
const ON_OFF: Argument = one_of("enabled", &[token("on", "ON"), token("off", "OFF")]);
const TYPE: Argument = one_of(
    "client-type",
    &[token("normal", "NORMAL"), token("master", "MASTER"), token("replica", "REPLICA"), token("pubsub", "PUBSUB")],
)
.after("TYPE");

pub(super) const COMMANDS: &[Command] = &[
    command("ping", -1, FAST, Group::Connection)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .help("1.0.0", "Returns PONG, or the given message.")
        .takes_arguments(&[string("message").optional()]),
    command("echo", 2, LOADING | STALE | FAST, Group::Connection)
        .help("1.0.0", "Returns the given message.")
        .takes_arguments(&[string("message")]),
    command("hello", -1, OPEN, Group::Connection)
        .help("6.0.0", "Selects the protocol version, and optionally authenticates and names the connection.")
        .takes_arguments(&[block(
            "arguments",
            &[
                integer("protover"),
                block("username_password", &[string("username"), string("password")]).after("AUTH").optional(),
                string("clientname").after("SETNAME").optional(),
            ],
        )
        .optional()]),
    command("auth", -2, OPEN, Group::Connection)
        .help("1.0.0", "Logs in.")
        .takes_arguments(&[string("username").optional(), string("password")]),
    command("select", 2, LOADING | STALE | FAST, Group::Connection)
        .help("1.0.0", "Selects the database.")
        .takes_arguments(&[integer("index")]),
    command("quit", -1, OPEN | AT_ONCE, Group::Connection).help("1.0.0", "Closes the connection."),
    command("reset", 1, OPEN | AT_ONCE, Group::Connection).help("6.2.0", "Resets the connection to its initial state."),
    container("client", Group::Connection, CLIENT)
        .categories(&[])
        .help("2.4.0", "A container for client connection commands."),
];

const CLIENT: &[Command] = &[
    command("caching", 3, OWN, Group::Connection)
        .help("6.0.0", "Controls tracking for the next command.")
        .takes_arguments(&[one_of("mode", &[token("yes", "YES"), token("no", "NO")])]),
    command("capa", -3, OWN | ALLOW_BUSY, Group::Connection)
        .help("8.0.0", "Accepts the capabilities that a Valkey client declares.")
        .takes_arguments(&[string("capability").multiple()]),
    command("getname", 2, OWN, Group::Connection).help("2.6.9", "Returns the connection's name."),
    command("getredir", 2, OWN, Group::Connection)
        .help("6.0.0", "Returns the ID of the connection that receives invalidation messages."),
    command("help", 2, LOADING | STALE, Group::Connection).help("5.0.0", "Lists the subcommands."),
    command("id", 2, OWN, Group::Connection).help("5.0.0", "Returns the connection's ID."),
    command("info", 2, OWN, Group::Connection)
        .tips(&["nondeterministic_output"])
        .help("6.2.0", "Describes the connection."),
    command("kill", -3, ADMIN | OWN, Group::Connection)
        .costs("O(N) in the number of connections")
        .help("2.4.0", "Closes connections.")
        .takes_arguments(&[one_of(
            "filter",
            &[
                string("ip:port"),
                one_of(
                    "new-format",
                    &[
                        integer("client-id").after("ID").optional(),
                        TYPE.optional(),
                        string("username").after("USER").optional(),
                        string("addr").after("ADDR").optional(),
                        string("laddr").after("LADDR").optional(),
                        one_of("skipme", &[token("yes", "YES"), token("no", "NO")]).after("SKIPME").optional(),
                        integer("maxage").after("MAXAGE").optional(),
                    ],
                )
                .multiple(),
            ],
        )]),
    command("list", -2, ADMIN | OWN, Group::Connection)
        .tips(&["nondeterministic_output"])
        .costs("O(N) in the number of connections")
        .help("2.4.0", "Describes all connections, or those that match a filter.")
        .takes_arguments(&[TYPE.optional(), integer("client-id").after("ID").optional().multiple()]),
    command("no-evict", 3, ADMIN | OWN, Group::Connection)
        .help("7.0.0", "Protects the connection from eviction when clients use too much memory.")
        .takes_arguments(&[ON_OFF]),
    command("no-touch", 3, OWN, Group::Connection)
        .help("7.2.0", "Sets whether the connection's reads count as key accesses.")
        .takes_arguments(&[ON_OFF]),
    command("pause", -3, ADMIN | OWN, Group::Connection)
        .help("2.9.50", "Suspends all commands, or only the writes, on all nodes for a given time.")
        .takes_arguments(&[
            integer("timeout"),
            one_of("mode", &[token("write", "WRITE"), token("all", "ALL")]).optional(),
        ]),
    command("reply", 3, OWN, Group::Connection)
        .help("3.2.0", "Controls which replies are sent to the connection.")
        .takes_arguments(&[one_of("on_off_skip", &[token("on", "ON"), token("off", "OFF"), token("skip", "SKIP")])]),
    command("setinfo", 4, OWN, Group::Connection)
        .help("7.2.0", "Sets the name or version of the connection's client library.")
        .takes_arguments(&[one_of("attr", &[string("libname").after("LIB-NAME"), string("libver").after("LIB-VER")])]),
    command("setname", 3, OWN, Group::Connection)
        .help("2.6.9", "Names the connection.")
        .takes_arguments(&[string("connection-name")]),
    command("tracking", -3, OWN, Group::Connection)
        .help("6.0.0", "Controls key tracking for client-side caching.")
        .takes_arguments(&[
            one_of("status", &[token("on", "ON"), token("off", "OFF")]),
            integer("client-id").after("REDIRECT").optional(),
            string("prefix").after("PREFIX").optional().multiple_with_token(),
            token("bcast", "BCAST").optional(),
            token("optin", "OPTIN").optional(),
            token("optout", "OPTOUT").optional(),
            token("noloop", "NOLOOP").optional(),
        ]),
    command("trackinginfo", 2, OWN, Group::Connection).help("6.2.0", "Returns the connection's tracking status."),
    command("unblock", -3, ADMIN | OWN, Group::Connection)
        .costs("O(log N) where N is the number of client connections")
        .help("5.0.0", "Unblocks a connection that is waiting in a blocking command.")
        .takes_arguments(&[
            integer("client-id"),
            one_of("timeout_error", &[token("timeout", "TIMEOUT"), token("error", "ERROR")]).optional(),
        ]),
    command("unpause", 2, ADMIN | OWN, Group::Connection)
        .costs("O(N) Where N is the number of paused clients")
        .help("6.2.0", "Ends the pause."),
];
