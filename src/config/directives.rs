//! Decides what becomes of each directive of a `redis.conf`, and of each of Redis's flags.
//!
//! A directive that Dynamis has too is applied. One that it lacks is refused if ignoring it would endanger data,
//! security or connectivity, and is otherwise ignored.

use super::range::Range;
use super::redis_conf::Directive;
use super::{Config, ConfigError, TlsCluster, fixed, inert, modules};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The tuning settings of Redis 7.2 to 8.8 and of Valkey, and others that `CONFIG GET` does not show.
const NEWER: &str = "active-defrag-cycle-us aof-load-corrupt-tail-max-size aof-rewrite-cpulist array-slice-size \
    array-sparse-kmax array-sparse-kmin bgsave-cpulist bio-cpulist cluster-announce-human-nodename \
    cluster-blacklist-ttl cluster-compatibility-sample-ratio cluster-config-save-behavior cluster-databases \
    cluster-manual-failover-timeout cluster-message-gossip-perc cluster-ping-interval \
    cluster-slot-migration-handoff-max-lag-bytes cluster-slot-migration-log-max-len \
    cluster-slot-migration-max-archived-tasks cluster-slot-migration-sync-buffer-drain-timeout \
    cluster-slot-migration-write-pause-timeout cluster-slot-stats-enabled commandlog-execution-slower-than \
    commandlog-large-reply-max-len commandlog-large-request-max-len commandlog-reply-larger-than \
    commandlog-request-larger-than commandlog-slow-execution-max-len debug-context dual-channel-replication-enabled \
    enable-debug-assert events-per-io-thread extended-redis-compatibility gopher-enabled hash-seed \
    hide-user-data-from-log import-mode io-threads-always-active key-load-delay key-memory-histograms \
    lazyexpire-nested-arbitrary-keys list-max-ziplist-entries list-max-ziplist-value \
    loading-process-events-interval-bytes locale-collate log-timestamp-format lookahead lua-enable-deprecated-api \
    lua-enable-insecure-api lua-replicate-commands max-new-connections-per-cycle max-new-tls-connections-per-cycle \
    min-io-threads-avoid-copy-reply min-string-size-avoid-copy-reply min-string-size-avoid-copy-reply-threaded mptcp \
    prefetch-batch-max-size primaryauth primaryuser rdb-key-save-delay rdb-version-check rdma-bind \
    rdma-completion-vector rdma-rx-size repl-mptcp repl-rdb-channel replica-full-sync-buffer-limit server-cpulist \
    slot-migration-max-failover-repl-bytes slowlog-entry-max-argc slowlog-entry-max-string-len \
    tls-auto-reload-interval use-exit-on-panic vset-force-single-threaded-execution \
    watchdog-period cf-bucket-size cf-expansion-factor cf-initial-size cf-max-expansions cf-max-iterations";

/// The directives that are refused: their names, the values with which they have no effect, and the remedy.
const REFUSED: &[(&str, &[&str], &str)] = &[
    (
        "replicaof slaveof",
        &["", "no one"],
        "a node cannot be a replica of Redis; remove it, and copy the data with `dynamis-server migrate`",
    ),
    (
        "rename-command",
        &[],
        "commands cannot be renamed; remove it, and restrict the command with an ACL rule such as -flushall",
    ),
    (
        "min-replicas-to-write min-slaves-to-write",
        &["0"],
        "remove it, and set w to the number of replicas that must store a write",
    ),
    (
        "tls-auth-clients-user",
        &["", "off"],
        "a certificate cannot log a client in; remove it, and give the users passwords",
    ),
    (
        "cluster-announce-client-ipv4 cluster-announce-client-ipv6 cluster-announce-client-port cluster-announce-client-tls-port",
        &["", "0"],
        "use cluster-announce-ip, cluster-announce-port or cluster-announce-tls-port instead",
    ),
    ("unixsocketgroup", &[""], "remove it, and put the socket in a directory that has that group and the setgid bit"),
    ("rdma-port", &["0"], "clients must connect by TCP; remove it"),
    (
        "sentinel",
        &[],
        "this is the file of a Sentinel, which Dynamis does not need; set sentinel-port on the nodes instead",
    ),
];

/// The directives that say which of Redis's files hold its data.
const PERSISTENCE: [&str; 5] = ["appendonly", "appendfilename", "appenddirname", "dbfilename", "save"];

/// Whether a setting is a path that starts at `dir` if it is relative.
fn is_path(name: &str) -> bool {
    name.ends_with("-file") || ["aclfile", "unixsocket", "tls-ca-cert-dir"].contains(&name)
}

/// The names of the known directives that are not Dynamis settings and that `CONFIG GET` does not show.
pub fn other_names() -> impl Iterator<Item = &'static str> {
    let refused = REFUSED.iter().flat_map(|(names, ..)| names.split(' '));
    NEWER
        .split(' ')
        .chain(refused)
        .chain(["availability-zone", "loadmodule"])
        .filter(|name| fixed::find(name).is_none())
}

/// Translates a value that only a later Redis or Valkey has, if Dynamis has a harmless substitute.
pub(super) fn equivalent<'a>(name: &str, value: &'a str) -> &'a str {
    match (name, &*value.to_ascii_lowercase()) {
        ("loglevel", "nothing") => "warning",
        ("log-format", "legacy" | "logfmt") => "text",
        _ => value,
    }
}

/// Adds a flag's value, which replaces what an earlier flag said about the same thing.
pub(super) fn add_override(overrides: &mut Vec<(String, String)>, name: &str, value: String) {
    // Each `--loadmodule` names another module.
    let earlier =
        overrides.iter().position(|(known, _)| known == name && name != "loadmodule").map(|at| overrides.remove(at).1);
    let value = match (earlier, super::setting(name).map(|setting| setting.range)) {
        // Dropping `--user default off` because another user follows would leave the node open.
        (Some(earlier), Some(Range::Users)) => {
            let is_replaced =
                |old: &str| value.lines().any(|new| new.split_whitespace().next() == old.split_whitespace().next());
            earlier.lines().filter(|old| !is_replaced(old)).chain(value.lines()).collect::<Vec<_>>().join("\n")
        }
        (Some(earlier), Some(Range::OutputLimits)) => format!("{earlier} {value}"),
        _ => value,
    };
    overrides.push((name.to_owned(), value));
}

/// Where Redis has kept its data, relative to `dir`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisFiles {
    /// Whether Redis would load the append-only file instead of the dump.
    pub is_append_only: bool,
    pub dump: String,
    /// The append-only file, or the prefix of its parts.
    pub log: String,
    /// The directory of those parts.
    pub log_folder: String,
}

impl Default for RedisFiles {
    fn default() -> RedisFiles {
        RedisFiles {
            is_append_only: false,
            dump: "dump.rdb".into(),
            log: "appendonly.aof".into(),
            log_folder: "appendonlydir".into(),
        }
    }
}

impl RedisFiles {
    /// The files that Redis would try to load, in order.
    pub fn candidates(&self, dir: &Path) -> Vec<PathBuf> {
        match self.is_append_only {
            true => vec![dir.join(&self.log_folder).join(format!("{}.manifest", self.log)), dir.join(&self.log)],
            false => vec![dir.join(&self.dump)],
        }
    }
}

/// The results of applying Redis directives, other than the settings themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FromRedis {
    /// Whether the file is a `redis.conf`.
    pub is_file: bool,
    /// The names of the ignored directives.
    pub ignored: BTreeSet<String>,
    /// The settings that the arguments of `loadmodule` give.
    pub(super) module_settings: BTreeSet<String>,
    /// The data to import on the first start; `None` unless a file or a flag of Redis was given.
    pub files: Option<RedisFiles>,
    /// The refused directives, each with its place and its remedy.
    pub problems: Vec<String>,
    /// The line that supplied each setting's value.
    pub(super) places: BTreeMap<String, String>,
    /// Where `cluster-enabled yes` was given.
    clustered: Option<String>,
    /// Where `tls-replication yes` was given.
    tls_replication: Option<String>,
}

impl FromRedis {
    /// Applies the directives of a file, and returns the names of the settings that it gives.
    pub fn apply_file(&mut self, config: &mut Config, directives: &[Directive]) -> BTreeSet<String> {
        (self.is_file, self.files) = (true, Some(RedisFiles::default()));
        // These are Redis's defaults.
        let mut values = vec![("bind".to_owned(), "* -::*".to_owned()), ("dir".to_owned(), ".".to_owned())];
        values.iter().for_each(|(name, value)| drop(config.set(name, value)));
        for directive in directives {
            let mut directive = directive.clone();
            if directive.name == "availability-zone" {
                directive.name = "zone".to_owned();
            }
            if super::setting(&directive.name).is_some() {
                self.places.insert(directive.name.clone(), directive.place.clone());
                add_override(&mut values, &directive.name, directive.value);
                directive.value = values.last().map(|(_, value)| value.clone()).unwrap_or_default();
            }
            self.apply(config, &directive);
        }
        for (name, path) in values.iter().filter(|(name, path)| is_path(name) && !path.is_empty()) {
            let path = config.dir.join(path);
            let (place, value) = (self.places[name].clone(), path.to_string_lossy().into_owned());
            self.apply(config, &Directive { place, name: name.clone(), value });
        }
        values.into_iter().map(|(name, _)| name).collect()
    }

    /// Applies, ignores or refuses one directive.
    pub fn apply(&mut self, config: &mut Config, directive: &Directive) {
        if let Err(problem) = self.try_apply(config, directive) {
            self.problems.push(format!("{}: {problem}", directive.place));
        }
    }

    fn try_apply(&mut self, config: &mut Config, Directive { place, name, value }: &Directive) -> Result<(), String> {
        let (name, is) = (name.as_str(), |word: &&str| value.eq_ignore_ascii_case(word));
        let mut set = |name, value| config.set(name, value).map_err(|error| error.to_string());
        match name {
            "availability-zone" => return set("zone", value),
            _ if super::setting(name).is_some() => return set(name, equivalent(name, value)),
            // Later versions allow values that Redis 7.0 does not, and none of them has an effect here.
            _ if self.is_file && inert::find(name).is_some() => drop(set(name, value)),
            _ if inert::find(name).is_some() => set(name, value)?,
            "loadmodule" => {
                for (name, value) in modules::load(value).map_err(|why| format!("loadmodule: {why}"))? {
                    set(name, value)?;
                    self.module_settings.insert(name.to_owned());
                }
            }
            "cluster-enabled" => self.clustered = is(&"yes").then(|| place.clone()),
            "tls-replication" => {
                self.tls_replication = (!is(&"no")).then(|| place.clone());
                return Ok(());
            }
            "databases" if value.parse::<u64>().is_ok_and(|count| count <= 16) => {}
            "databases" => return Err("databases: there are only 16; write 16, and move the keys of higher ones with `dynamis-server import --db`".to_owned()),
            "appendonly" if !["yes", "no"].iter().any(is) => return Err("appendonly must be yes or no".to_owned()),
            _ if PERSISTENCE.contains(&name) => {
                let files = self.files.get_or_insert_default();
                match name {
                    "appendonly" => files.is_append_only = is(&"yes"),
                    "appendfilename" => files.log.clone_from(value),
                    "appenddirname" => files.log_folder.clone_from(value),
                    "dbfilename" => files.dump.clone_from(value),
                    _ => {}
                }
            }
            _ => match REFUSED.iter().find(|(names, ..)| names.split(' ').any(|refused| refused == name)) {
                Some((_, harmless, remedy)) if !harmless.iter().any(is) => return Err(format!("{name}: {remedy}")),
                _ if fixed::find(name).is_some() || other_names().any(|other| other == name) => {}
                _ => {
                    let unknown = ConfigError::mistyped("directive", name, Config::names().chain(other_names()));
                    return Err(format!("{unknown}; correct or remove it"));
                }
            },
        }
        if !fixed::find(name).is_some_and(|fact| is(&fact.value)) {
            self.ignored.insert(name.to_owned());
        }
        Ok(())
    }

    /// Fails with all refused directives, once the flags have been applied too.
    pub fn finish(&mut self, config: &Config) -> Result<(), ConfigError> {
        if let Some(place) = self.clustered.as_ref().filter(|_| config.seeds.is_empty()) {
            self.problems.push(format!(
                "{place}: cluster-enabled: without seeds, every shard would found a cluster of its own; remove it, or set seeds"
            ));
        }
        if let Some(place) = self.tls_replication.as_ref().filter(|_| config.tls_cluster == TlsCluster::No) {
            self.problems.push(format!(
                "{place}: tls-replication: nodes replicate over the cluster bus, which would not use TLS; add tls-cluster yes, or remove it"
            ));
        }
        if self.problems.is_empty() { Ok(()) } else { Err(ConfigError::Directives(std::mem::take(&mut self.problems))) }
    }

    /// Whether the file is that of a standalone Redis, whose clients must not take this node for a Redis Cluster.
    pub(super) fn was_standalone(&self) -> bool {
        self.is_file && self.clustered.is_none()
    }

    /// Adds the file's line to a contradiction, whose message names each setting as `name (value)`.
    pub fn locate(&self, error: ConfigError) -> ConfigError {
        let message = error.to_string();
        match message.split(" (").find_map(|before| self.places.get(before.rsplit(' ').next()?)) {
            Some(place) => ConfigError::Directives(vec![format!("{place}: {message}")]),
            None => error,
        }
    }

    /// The sentence about the ignored directives, if there are any.
    pub fn notice(&self) -> Option<String> {
        let names = self.ignored.iter().map(|name| match name.as_str() {
            "loadmodule" => "loadmodule (JSON.* and BF.* are built in, but RedisBloom's other types are missing)",
            name => name,
        });
        let names = names.collect::<Vec<_>>().join(", ");
        (!names.is_empty()).then(|| format!("these Redis directives do not apply to Dynamis, and are ignored: {names}"))
    }
}
