//! The command line: `dynamis-server [CONFIG.toml] [--key value ...]`.
//!
//! Every setting in the table is also a flag. Redis's other flags are treated like the [directives] of a `redis.conf`,
//! and the help does not list them.
//!
//! Flags follow Redis's rules, which clap cannot express, so clap only renders the help:
//! - The argument after a flag is its value even if it begins with `-`, unless it is another known flag.
//! - A flag whose value is a list takes all arguments up to the next flag: `--bind a b`.
//! - If a flag is repeated, the last one wins. `--user` and `--client-output-buffer-limit` do so per user and per
//!   class.
//!
//! No error quotes an argument that may be part of a secret.

use super::dev_cluster::{FIRST_PORT, REGIONS};
use super::range::Range;
use super::redis_conf::MAY_BE_BARE;
use super::table::{SETTINGS, Setting};
use super::{Config, ConfigError, directives};
use clap::{Arg, Command};
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

/// The placeholder for the configuration file in the help text.
const FILE: &str = "CONFIG.toml";
/// The flag that starts a development cluster. It is not a setting.
const DEV_CLUSTER: &str = "dev-cluster";
/// The flag that shows a cluster's ring changes instead of starting a node. It is not a setting.
const WATCH: &str = "watch";
/// The most nodes that `--dev-cluster` starts.
const DEV_NODES_MAX: u16 = 64;
/// The settings that take several words although their [`Range`] is not a list.
const OTHER_LISTS: [&str; 10] = [
    "loadmodule",
    "rename-command",
    "sentinel",
    "tls-protocols",
    "save",
    "replicaof",
    "slaveof",
    "oom-score-adj-values",
    "shutdown-on-sigint",
    "shutdown-on-sigterm",
];

/// A parsed command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Flags {
    /// Print this text and exit, for `--help` and `--version`.
    Print(String),
    /// Run with these options.
    Run {
        /// The configuration file, if one is named.
        file: Option<PathBuf>,
        /// The numbers of nodes given to `--dev-cluster`, one for each region.
        dev_cluster: Option<Vec<u16>>,
        /// The address given to `--watch`.
        watch: Option<String>,
        /// The settings given as flags: name and text, each name once.
        overrides: Vec<(String, String)>,
    },
}

/// One item of a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The configuration file.
    File(PathBuf),
    /// A request for help or for the version, with the text to print.
    Print(String),
    /// A flag with its value.
    Flag {
        /// The flag's name, without dashes.
        name: &'static str,
        /// The flag's words, joined as in the configuration file.
        value: String,
        /// The indexes of the arguments that the flag consists of.
        span: std::ops::Range<usize>,
    },
}

/// Reads a command line; the first argument is the program's own name. Values are not parsed yet.
pub fn parse(args: impl Iterator<Item = OsString>) -> Result<Flags, ConfigError> {
    let (mut file, mut dev_cluster, mut watch, mut overrides) = (None, None, None, Vec::new());
    for item in items(&args.collect::<Vec<_>>())? {
        match item {
            Item::Print(text) => return Ok(Flags::Print(text)),
            Item::File(path) => file = Some(path),
            Item::Flag { name: DEV_CLUSTER, value, .. } => dev_cluster = Some(node_counts(&value)?),
            Item::Flag { name: WATCH, value, .. } => watch = Some(value),
            Item::Flag { name, value, .. } => directives::add_override(&mut overrides, name, value),
        }
    }
    if dev_cluster.is_some() && watch.is_some() {
        return Err(ConfigError::Usage(format!("--{WATCH} cannot be used with --{DEV_CLUSTER}")));
    }
    Ok(Flags::Run { file, dev_cluster, watch, overrides })
}

/// Groups the arguments into items; the first argument is the program's own name.
pub fn items(args: &[OsString]) -> Result<Vec<Item>, ConfigError> {
    let mut items = Vec::new();
    let mut at = 1;
    while let Some(argument) = args.get(at) {
        let text = argument.to_string_lossy();
        let has_file = items.iter().any(|item| matches!(item, Item::File(_)));
        at += 1;
        match &*text {
            "-h" => return Ok(vec![Item::Print(command().render_help().to_string())]),
            "--help" => return Ok(vec![Item::Print(command().render_long_help().to_string())]),
            "-V" | "--version" => return Ok(vec![Item::Print(command().render_version())]),
            "--" => {}
            text if text.starts_with("--") => {
                let (name, value, end) = read_flag(args, at - 1, has_file)?;
                items.push(Item::Flag { name, value, span: at - 1..end });
                at = end;
            }
            text if has_file || text.starts_with('-') => {
                let why = format!("argument {} is neither a flag nor the one configuration file", at - 1);
                return Err(ConfigError::Usage(why));
            }
            _ => items.push(Item::File(argument.into())),
        }
    }
    Ok(items)
}

/// Reads the flag at index `at`. Returns its name, its value, and the index of the first argument after it.
fn read_flag(args: &[OsString], at: usize, has_file: bool) -> Result<(&'static str, String, usize), ConfigError> {
    let first = args[at].to_string_lossy();
    let (given, attached) = split_flag(&first[2..]);
    let name = known(given).ok_or_else(|| ConfigError::mistyped("flag", given, names().chain(["help", "version"])))?;
    let usage = |problem: &str| ConfigError::Usage(format!("--{name} {problem}"));
    let text = |at: usize| args[at].to_str().ok_or_else(|| usage("has a value that is not UTF-8"));
    text(at)?;
    let mut end = at + 1;
    let mut words: Vec<&str> = match attached.strip_prefix('=') {
        Some(value) => vec![value],
        // Like Redis, accept "--port 7001" as one argument.
        None => attached.split_whitespace().collect(),
    };
    if words.is_empty() {
        if args.get(end).is_none_or(|next| is_known_flag(next)) {
            if MAY_BE_BARE.contains(&name) {
                return Ok((name, String::new(), end));
            }
            return Err(usage(&format!("needs a value; if the value looks like a flag, write --{name}=VALUE")));
        }
        words.push(text(end)?);
        end += 1;
    }
    let separator = list_separator(name);
    // The rest of an unquoted secret must not be taken for the configuration file, whose name errors print.
    if separator.is_some() || Config::is_secret(name) {
        let is_word = |next: &OsString| !starts_item(next) && (has_file || !looks_like_file(next));
        while args.get(end).is_some_and(is_word) {
            words.push(text(end)?);
            end += 1;
        }
    }
    if separator.is_none() && words.len() > 1 {
        return Err(usage(&format!("takes one value, but got {}; put a value with spaces in quotes", words.len())));
    }
    Ok((name, words.join(separator.unwrap_or_default()), end))
}

/// Splits `name=value` or `name value` before the separator.
fn split_flag(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(text.len()))
}

/// The names of all flags that take a value.
fn names() -> impl Iterator<Item = &'static str> {
    Config::names().chain(directives::other_names()).chain([DEV_CLUSTER, WATCH])
}

fn known(name: &str) -> Option<&'static str> {
    names().find(|known| known.eq_ignore_ascii_case(name))
}

fn is_known_flag(argument: &OsStr) -> bool {
    let text = argument.to_string_lossy();
    text.strip_prefix("--").is_some_and(|flag| flag == "help" || known(split_flag(flag).0).is_some())
}

/// Whether the argument ends a list. A single dash does not: `-::1` and `-@admin` are values.
fn starts_item(argument: &OsStr) -> bool {
    argument.as_encoded_bytes().starts_with(b"--") || argument == "-h" || argument == "-V"
}

/// Whether an argument after a list is the configuration file. ACL rules may contain a path, but begin with a sign.
fn looks_like_file(argument: &OsStr) -> bool {
    let text = argument.to_string_lossy();
    text.starts_with(|c: char| c.is_alphanumeric() || "/._".contains(c))
        && (text.contains('/') || text.ends_with(".toml") || text.ends_with(".conf"))
}

/// The separator between the words of a setting that takes several; `None` if it takes one.
fn list_separator(name: &str) -> Option<&'static str> {
    match super::setting(name).map(|setting| setting.range) {
        Some(Range::Endpoints) => Some(","),
        Some(Range::Hosts | Range::Users | Range::OutputLimits | Range::Percentiles) => Some(" "),
        _ => OTHER_LISTS.contains(&name).then_some(" "),
    }
}

/// Reads a number of nodes, or one for each region, as in `2+2`.
fn node_counts(text: &str) -> Result<Vec<u16>, ConfigError> {
    let count = |text: &str| text.parse().ok().filter(|count| (1..=DEV_NODES_MAX).contains(count));
    let counts: Option<Vec<u16>> = text.split('+').map(count).collect();
    counts.filter(|counts| counts.len() <= REGIONS.len() && counts.iter().sum::<u16>() <= DEV_NODES_MAX).ok_or_else(|| {
        ConfigError::Usage(format!(
            "--{DEV_CLUSTER} takes a number from 1 to {DEV_NODES_MAX}, or a sum such as 2+2 for two or three regions"
        ))
    })
}

/// The command for the help text, built from the table.
fn command() -> Command {
    let file = Arg::new(FILE)
        .help("The configuration file, in TOML or as a redis.conf; config/dynamis.toml explains every key");
    let dev_cluster = Arg::new(DEV_CLUSTER).long(DEV_CLUSTER).value_name("N").help(format!(
        "Start a development cluster of N nodes on this machine, on consecutive ports from --port [{FIRST_PORT}]; \
         a sum such as 2+2 divides them into regions; Ctrl-C stops them all"
    ));
    let watch = Arg::new(WATCH).long(WATCH).value_name("host:port").help(
        "Instead of starting a node, connect to the node at this client address and show the progress of its \
         cluster's ring change until the ring is stable; --requirepass gives that node's password. For TLS or \
         another user, give a URL such as rediss://user@host:port, with the options of `call`, such as --cacert",
    );
    Command::new("dynamis-server")
        .version(version())
        .about(env!("CARGO_PKG_DESCRIPTION"))
        .before_help(
            "Subcommands: backup, restore, import, migrate, compare, convert-config, call. Each has its own --help.\n\
             Without one, the program runs a node.",
        )
        .after_help(
            "Flags override the file, and the file overrides the defaults. -h prints a summary; --help explains each \
             setting.",
        )
        .next_line_help(true)
        .args([file, dev_cluster, watch])
        .args(SETTINGS.iter().map(flag))
}

/// One setting as a flag.
fn flag(setting: &'static Setting) -> Arg {
    let (first, _) = setting.meaning.split_once(". ").unwrap_or((setting.meaning.trim_end_matches('.'), ""));
    let default = if setting.default.is_empty() { "empty" } else { setting.default };
    let unit = if setting.unit.is_empty() { String::new() } else { format!(" {}", setting.unit) };
    Arg::new(setting.name)
        .long(setting.name)
        .value_name(if setting.unit.is_empty() { "value" } else { setting.unit })
        .help_heading(setting.group.split(':').next())
        .help(format!("{first} [{default}]"))
        .long_help(format!("{}\n[default: {default}{unit}] [range: {}]", setting.meaning, setting.range))
}

/// The text of `--version`. The format version rises with each release that stores data that the previous release
/// cannot read.
fn version() -> &'static str {
    concat!(
        env!("CARGO_PKG_VERSION"),
        " (commit ",
        env!("DYNAMIS_COMMIT"),
        ", format version 8)\n",
        env!("DYNAMIS_BUILD")
    )
}

#[cfg(test)]
mod tests {
    use super::version;
    use super::{Flags, command, parse};
    use crate::config::table::SETTINGS;
    use std::path::PathBuf;

    fn read(line: &str) -> Result<Flags, String> {
        let words = std::iter::once("dynamis-server").chain(line.split(' ').filter(|word| !word.is_empty()));
        parse(words.map(Into::into)).map_err(|error| error.to_string())
    }

    #[test]
    fn clap_definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn file_flags_and_dev_cluster_are_read() {
        let flags = read("a.toml --port 7001 --seeds=a:1 --dev-cluster 3").unwrap();
        let overrides =
            [("port", "7001"), ("seeds", "a:1")].map(|(name, text)| (name.to_string(), text.to_string())).to_vec();
        assert_eq!(
            flags,
            Flags::Run { file: Some(PathBuf::from("a.toml")), dev_cluster: Some(vec![3]), watch: None, overrides }
        );
        let empty = parse(["dynamis-server", "--requirepass", ""].into_iter().map(Into::into)).unwrap();
        assert!(
            matches!(empty, Flags::Run { overrides, .. } if overrides == [("requirepass".to_string(), String::new())])
        );
        assert_eq!(read(""), Ok(Flags::Run { file: None, dev_cluster: None, watch: None, overrides: vec![] }));
    }

    #[test]
    fn invalid_command_lines_are_rejected() {
        assert_eq!(read("--prot 1").unwrap_err(), "there is no flag prot; the nearest known one is port");
        assert_eq!(
            read("--cluster_port=1").unwrap_err(),
            "there is no flag cluster_port; the nearest known one is cluster-port"
        );
        assert!(read("a.toml b.toml").unwrap_err().starts_with("argument 2 is neither a flag nor"));
        assert!(read("--port").unwrap_err().starts_with("--port needs a value"));
        assert!(read("--requirepass --port 1").unwrap_err().starts_with("--requirepass needs a value"));
        assert!(read("--requirepass a b").unwrap_err().starts_with("--requirepass takes one value, but got 2"));
        assert!(read("--watch a:1 --dev-cluster 3").is_err());
        assert!(read("--dev-cluster 0").is_err() && read("--dev-cluster 65").is_err());
    }

    #[test]
    fn flags_follow_the_rules_of_redis() {
        for (line, file, name, value) in [
            ("--requirepass --x", None, "requirepass", "--x"),
            ("--requirepass -h", None, "requirepass", "-h"),
            ("--requirepass=--port", None, "requirepass", "--port"),
            ("--PORT 1 --port 2", None, "port", "2"),
            ("--port\t1", None, "port", "1"),
            ("--port 1 node", Some("node"), "port", "1"),
            ("--bind a -::1", None, "bind", "a -::1"),
            ("--bind a b node.toml", Some("node.toml"), "bind", "a b"),
            ("--bind a -- node", Some("node"), "bind", "a"),
            ("--seeds a:1 b:2", None, "seeds", "a:1,b:2"),
            ("--user a on ~a/b.toml -get", None, "user", "a on ~a/b.toml -get"),
            ("--user a on --user b on --user a off", None, "user", "b on\na off"),
        ] {
            let overrides = vec![(name.to_owned(), value.to_owned())];
            let expected = Flags::Run { file: file.map(PathBuf::from), dev_cluster: None, watch: None, overrides };
            assert_eq!(read(line), Ok(expected), "{line}");
        }
        assert!(super::OTHER_LISTS.iter().all(|name| super::known(name).is_some()));
    }

    #[test]
    fn help_names_every_setting_and_its_default() {
        let (Flags::Print(short), Flags::Print(long)) = (read("-h").unwrap(), read("--help").unwrap()) else {
            panic!()
        };
        for setting in SETTINGS {
            assert!(short.contains(&format!("--{} <", setting.name)), "{short}");
            assert!(long.contains(setting.meaning), "{}", setting.name);
        }
        assert!(!long.contains("--appendonly"));
        assert_eq!(read("--version"), Ok(Flags::Print(format!("dynamis-server {}\n", version()))));
        let (release, build) = version().split_once('\n').expect("two lines");
        assert!(release.ends_with(", format version 8)") && release.contains(env!("DYNAMIS_COMMIT")));
        assert!(build.contains(std::env::consts::ARCH) && build.contains(" by rustc 1."), "{build}");
        assert_eq!(build.contains("s3"), cfg!(feature = "s3"), "{build}");
    }
}
