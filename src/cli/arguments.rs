//! The command line of the subcommands.

use super::cluster::Cluster;
use super::connection::Endpoint;
use super::pace::Pace;
use super::selection::{Selection, mapping};
use crate::config::load;
use crate::config::modules::BLOOM_SETTINGS;
use crate::config::value::memory;
use crate::runtime::tls::{self, client::Verified};
use chrono::DateTime;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use percent_encoding::percent_decode_str;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use url::Url;

/// The values of `--skip`.
pub const KINDS: [&str; 7] = ["streams", "functions", "modules", "arrays", "oversized", "field-expiry", "siblings"];

fn option(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help)
}

fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

fn urls(side: &'static str) -> Arg {
    let help = "A server, as redis://[user@]host[:port] or rediss://…; can be repeated";
    option(side, "URL", help).action(ArgAction::Append).required(true)
}

/// The options for logging in to a server.
fn logging_in() -> Vec<Arg> {
    vec![
        option("password-file", "FILE", "A file with the password [default: $DYNAMIS_PASSWORD or $REDISCLI_AUTH]"),
        option("cacert", "FILE", "The CA that signs the servers' certificates [default: those of the system]"),
        option("cert", "FILE", "The client certificate").requires("key"),
        option("key", "FILE", "The key of the client certificate").requires("cert"),
        option("sni", "HOST", "The name that the servers' certificates must have [default: the host in the URL]"),
        flag("insecure", "Do not verify the servers' certificates"),
    ]
}

/// The options for connecting to the nodes that the option `side` names.
fn connecting(side: &'static str, timeout_s: &'static str) -> Vec<Arg> {
    let rate = |text: &str| memory(text).filter(|rate| *rate > 0).ok_or("write a number of bytes, such as 20mb");
    let limits = vec![
        option("rate", "BYTES", "The most bytes per second").value_parser(rate),
        option("timeout", "SECONDS", "How long to wait for nodes that are down")
            .value_parser(value_parser!(u32).range(1..))
            .default_value(timeout_s),
    ];
    [vec![urls(side)], logging_in(), limits].concat()
}

fn selecting() -> Vec<Arg> {
    vec![
        option("db", "FROM[:TO]", "Only this database, optionally into another; can be repeated")
            .action(ArgAction::Append)
            .value_parser(mapping),
        option("match", "PATTERN", "Only the keys that match").value_parser(value_parser!(OsString)),
    ]
}

fn loading() -> Vec<Arg> {
    vec![
        flag("replace", "Overwrite existing keys and function libraries"),
        flag("keep-existing", "Succeed even if existing keys and function libraries have other values")
            .conflicts_with("replace"),
        option("state-dir", "DIR", "Where the checkpoint, the list of skipped keys and temporary data are kept")
            .value_parser(value_parser!(PathBuf))
            .default_value("."),
    ]
}

/// The options that say which backups are kept.
fn keeping() -> Vec<Arg> {
    vec![
        option(
            "keep",
            "N",
            "How many backups to keep; with --keep-for, how many daily ones before that period [default: 30]",
        )
        .value_parser(value_parser!(u32).range(1..)),
        option("keep-for", "DURATION", "The period of which every backup and increment is kept, such as 12h or 3d")
            .value_parser(humantime::parse_duration),
    ]
}

/// Parses the value of `--at` into Unix milliseconds. A local time would depend on the machine, and can occur twice.
fn moment(text: &str) -> Result<u64, &'static str> {
    let time = DateTime::parse_from_rfc3339(text).ok().and_then(|time| u64::try_from(time.timestamp_millis()).ok());
    time.ok_or("write the date, the time with seconds, and the time zone, such as 2027-01-08T14:30:00Z or 2027-01-08T15:30:00+01:00")
}

/// All subcommands.
pub fn command() -> Command {
    let in_repository = |name, about| {
        let repository =
            Arg::new("repository").value_name("REPOSITORY").required(true).help("A directory, or s3://bucket/prefix");
        Command::new(name).about(about).arg(repository)
    };
    let backup = Command::new("backup").about("Take and manage backups").subcommand_required(true).subcommands([
        in_repository("create", "Back up a running cluster")
            .args(connecting("from", "30"))
            .arg(flag("full", "Do not build on the previous backup"))
            .arg(flag("new-cluster", "Let this cluster take over the repository of another one"))
            .arg(
                option(
                    "keep-if-full",
                    "N",
                    "If the storage is full, DELETE old backups if that makes enough room, but keep at least N",
                )
                .value_parser(value_parser!(u32).range(1..)),
            )
            .arg(
                option("follow", "SECONDS", "Keep running, and save the changes at this interval")
                    .value_parser(value_parser!(u32).range(1..=86_400))
                    .conflicts_with("keep-if-full"),
            )
            .args(keeping().into_iter().map(|option| option.requires("follow")))
            .mut_arg("keep-for", |period| period.default_value("7d")),
        in_repository("list", "List the backups"),
        in_repository("changes", "Print each changed key as a line of JSON")
            .arg(option("after", "ID", "The id of the last line that was consumed [default: start with all keys]"))
            .arg(flag("follow", "Keep running, and print further changes as they are saved"))
            .args(selecting()),
        in_repository("verify", "Read and check every file")
            .arg(option("id", "ID", "Only this backup"))
            .arg(flag("newest", "Only the newest backup").conflicts_with("id")),
        in_repository("prune", "Delete old backups")
            .args(keeping())
            .mut_arg("keep", |count| count.required_unless_present("keep-for")),
    ]);
    let restore = in_repository("restore", "Load a backup into a running cluster")
        .args(connecting("to", "600"))
        .args(selecting())
        .args(loading())
        .arg(option("id", "ID", "This backup or increment instead of the newest"))
        .arg(
            option("at", "TIME", "The last state that was saved until this time, such as 2027-01-08T14:30:00Z")
                .value_parser(moment)
                .conflicts_with("id"),
        )
        .arg(
            flag("mirror", "Overwrite the selected keys that differ, and DELETE those that the backup lacks")
                .conflicts_with("keep-existing"),
        )
        .arg(flag("dry-run", "Only list the keys that differ from the backup"))
        .arg(flag("settings", "Overwrite the database policies and the users"))
        .arg(option("skip", "KIND", "What to leave out").value_parser(["siblings"]));
    let skip = option("skip", "KINDS", "What to leave out, separated by commas")
        .value_delimiter(',')
        .action(ArgAction::Append)
        .value_parser(KINDS);
    let import = Command::new("import")
        .about("Load RDB files or append-only files of Redis or Valkey into a running cluster")
        .arg(
            Arg::new("path")
                .value_name("PATH")
                .value_parser(value_parser!(PathBuf))
                .num_args(1..)
                .required(true)
                .help("The files, or the directories of append-only files"),
        )
        .args(connecting("to", "600"))
        .mut_arg("to", |to| to.required(false).required_unless_present("check"))
        .args(selecting())
        .args(loading())
        .arg(
            option("source-version", "MAJOR", "The version of the Redis that wrote an append-only file")
                .value_parser(value_parser!(u32)),
        )
        .args(
            BLOOM_SETTINGS
                .map(|(name, _)| option(name, "VALUE", "The setting with which that Redis created Bloom filters")),
        )
        .arg(flag("check", "Only check the files"))
        .arg(skip.clone());
    let with_source = |name, about, timeout_s| {
        let password = option(
            "source-password-file",
            "FILE",
            "A file with the password for --from [default: $DYNAMIS_SOURCE_PASSWORD]",
        );
        Command::new(name)
            .about(about)
            .args([urls("from"), password])
            .args([
                option("source-cacert", "FILE", "Replaces --cacert for --from"),
                option("source-cert", "FILE", "Replaces --cert for --from").requires("source-key"),
                option("source-key", "FILE", "Replaces --key for --from").requires("source-cert"),
                option("source-sni", "HOST", "Replaces --sni for --from"),
            ])
            .args(connecting("to", timeout_s))
            .mut_arg("password-file", |password| {
                password.help("A file with the password for --to, even if that is Redis [default: $DYNAMIS_PASSWORD or $REDISCLI_AUTH]")
            })
            .args(selecting())
    };
    let migrate =
        with_source("migrate", "Copy a running Redis, Valkey or other cluster into a cluster, or back", "600")
            .arg(flag("follow", "Follow the source's changes until Enter or SIGUSR1 asks for the cut-over"))
            .arg(flag("mirror", "Allow a target that is not empty, and DELETE the keys that the source lacks"))
            .arg(skip);
    let compare = with_source("compare", "List the keys and function libraries that differ between two servers", "30")
        .arg(option("skip", "KIND", "What to leave out").value_parser(["functions"]));
    let convert = Command::new("convert-config")
        .about("Print the TOML file that is equivalent to a redis.conf")
        .arg(Arg::new("file").value_name("FILE").value_parser(value_parser!(PathBuf)).required(true));
    let call = Command::new("call")
        .about("Send one command to one node, and print the reply")
        .arg(
            option("to", "URL", "The node, as redis://[user@]host[:port] or rediss://…")
                .default_value("redis://127.0.0.1"),
        )
        .args(logging_in())
        .arg(Arg::new("command").value_name("COMMAND").num_args(1..).trailing_var_arg(true).required(true));
    Command::new("dynamis-server")
        .after_help("Without a subcommand, the program runs a node; -h lists its settings.")
        .arg(flag("json", "Print the summary as JSON").global(true))
        .subcommands([backup, restore, import, migrate, compare, convert, call])
}

/// The options of `--watch URL`.
pub fn watch() -> Command {
    let node = option("watch", "URL", "The node, as redis://[user@]host[:port] or rediss://…").required(true);
    Command::new("dynamis-server").about("Follow a ring change until the ring is stable").arg(node).args(logging_in())
}

/// The value of a string option.
pub fn text<'a>(options: &'a ArgMatches, name: &str) -> Option<&'a str> {
    options.get_one::<String>(name).map(String::as_str)
}

/// The keys that `--db` and `--match` select.
pub fn selection(options: &ArgMatches) -> Result<Selection, String> {
    let pattern = options.get_one::<OsString>("match").cloned().map(OsString::into_vec);
    Selection::new(options.get_many("db").into_iter().flatten().copied().collect(), pattern)
}

pub fn state_dir(options: &ArgMatches) -> &Path {
    options.get_one::<PathBuf>("state-dir").expect("it has a default")
}

pub fn timeout(options: &ArgMatches) -> Duration {
    Duration::from_secs(options.get_one::<u32>("timeout").copied().unwrap_or_default().into())
}

pub fn pace(options: &ArgMatches) -> Pace {
    Pace::new(options.get_one("rate").copied().unwrap_or(u64::MAX))
}

/// The servers that the option `side` names.
pub fn endpoints(options: &ArgMatches, side: &str) -> Result<Vec<Endpoint>, String> {
    with_password(options, side, password(text(options, "password-file"), &["DYNAMIS_PASSWORD", "REDISCLI_AUTH"])?)
}

/// The servers that `--from` names, for a subcommand that has `--to` too.
pub fn source_endpoints(options: &ArgMatches) -> Result<Vec<Endpoint>, String> {
    with_password(options, "from", password(text(options, "source-password-file"), &["DYNAMIS_SOURCE_PASSWORD"])?)
}

fn with_password(options: &ArgMatches, side: &str, password: Option<String>) -> Result<Vec<Endpoint>, String> {
    let urls = options.get_many::<String>(side).into_iter().flatten();
    urls.map(|url| endpoint(options, side, url, password.clone()).map_err(|why| format!("--{side}: {why}"))).collect()
}

/// Connects to the nodes that the option `side` names.
pub fn cluster(options: &ArgMatches, side: &str) -> Result<Cluster, String> {
    let connected = Cluster::connect(endpoints(options, side)?, timeout(options), pace(options));
    connected.map_err(|error| {
        if error.contains("NOAUTH") { format!("{error} Set DYNAMIS_PASSWORD, or use --password-file") } else { error }
    })
}

fn password(file: Option<&str>, variables: &[&str]) -> Result<Option<String>, String> {
    let Some(path) = file else {
        return Ok(variables.iter().find_map(|name| std::env::var(name).ok().filter(|password| !password.is_empty())));
    };
    let password =
        load::password(path.as_ref()).map_err(|why| format!("cannot read the password file {path}: {why}"))?;
    Ok(Some(password).filter(|password| !password.is_empty()))
}

/// Parses a server URL. Errors never quote it, because it may contain a password.
fn parse_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "redis" | "rediss") && url.has_host());
    let url = url.ok_or("a URL must have the form redis://[user@]host[:port], or the same with rediss://")?;
    if url.password().is_some() {
        return Err(
            "a URL must not contain a password, because the process list shows it; use a password file".to_owned()
        );
    }
    if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
        return Err("a URL must end with its host and port; select databases with --db".to_owned());
    }
    Ok(url)
}

/// The user that a URL names.
fn user_of(url: &Url) -> Option<String> {
    Some(percent_decode_str(url.username()).decode_utf8_lossy().into_owned()).filter(|user| !user.is_empty())
}

fn endpoint(options: &ArgMatches, side: &str, url: &str, password: Option<String>) -> Result<Endpoint, String> {
    let url = parse_url(url)?;
    let (host, port) = (url.host_str().unwrap_or_default(), url.port().unwrap_or(6379));
    let setting = |name: &str| {
        let own = options.try_get_one::<String>(&format!("source-{name}")).ok().flatten().filter(|_| side == "from");
        own.map(String::as_str).or_else(|| text(options, name))
    };
    let tls = (url.scheme() == "rediss").then(|| {
        let verified = if options.get_flag("insecure") { Verified::Nothing } else { Verified::Name };
        let config = tls::client::config(setting("cacert"), setting("cert").zip(setting("key")), verified);
        let name = setting("sni").unwrap_or(host.trim_matches(['[', ']']));
        config.map(|config| (config, name.to_owned())).map_err(|error| error.to_string())
    });
    let (address, user, tls) = (format!("{host}:{port}"), user_of(&url), tls.transpose()?);
    Ok(Endpoint { address, user, password, tls, accepts_own_name: setting("sni").is_none() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(url: &str) -> Result<Endpoint, String> {
        endpoint(&watch().get_matches_from(["dynamis-server", "--watch", url]), "watch", url, None)
    }

    #[test]
    fn a_url_names_an_address_and_a_user() {
        for (url, address, user) in [
            ("redis://host", "host:6379", None),
            ("redis://app@10.0.0.1:7001/", "10.0.0.1:7001", Some("app")),
            ("redis://ann@example.com@[::1]", "[::1]:6379", Some("ann@example.com")),
            ("redis://a%2Fb+c@[::1]:7001", "[::1]:7001", Some("a/b+c")),
        ] {
            let endpoint = parsed(url).unwrap();
            assert_eq!((&*endpoint.address, endpoint.user.as_deref()), (address, user));
        }
    }

    #[test]
    fn an_invalid_url_is_refused_without_being_quoted() {
        for url in [
            "sesame:6379",
            "http://sesame",
            "redis://",
            "redis://host:sesame",
            "redis://:sesame@host",
            "redis://app:sesame/@host",
            "redis://sesame/1",
            "redis://host?password=sesame",
            "redis://app:1#sesame@host",
        ] {
            assert!(parsed(url).is_err_and(|error| !error.contains("sesame")), "{url}");
        }
    }
}
