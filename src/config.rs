//! Server configuration: every setting is defined in one table.
//!
//! # Contract
//! - A setting has Redis's name wherever Redis has one. Flags override the file, and the file overrides the defaults.
//! - Every value is parsed and checked against its range before it is stored. A rejected value changes nothing.
//! - An unknown name is rejected with the nearest known one as a suggestion, so a mistyped key is never ignored.
//! - Values that are valid alone can contradict each other. [`Config::check`] names the two settings in one sentence.
//! - Some Redis settings have a fixed value here ([`fixed`]: `appendonly` is always yes). [`Config::get`] returns it,
//!   and setting any other value is an error. Redis settings for features that do not exist here ([`inert::INERT`]:
//!   `list-max-listpack-size`) accept anything that Redis accepts, and have no effect.
//! - A database's policy is replicated cluster state. The settings give a new cluster its policies, and `node` applies
//!   or refuses later edits.
//!
//! # Invariants
//! - `Config::default()` equals both the table's parsed defaults and the result of loading `config/dynamis.toml`.
//! - [`Config::get`] returns text that [`Config::set`] parses back to the same value.
//!
//! # Out of scope
//! This module starts nothing and opens no socket. Only [`mod@load`] and [`text`] touch files. It contains no Dynamo
//! logic: `policy` decides whether a policy is sensible, and the module that uses a setting decides what it does.

pub mod check;
pub mod database;
pub mod dev_cluster;
pub mod directives;
pub mod error;
pub mod file;
pub mod fixed;
pub mod flags;
pub mod inert;
pub mod keyspace_events;
pub mod load;
pub mod modules;
pub mod range;
pub mod redact;
pub mod redis_conf;
pub mod rewrite;
mod secret_files;
pub mod table;
pub mod text;
pub mod value;

#[cfg(test)]
mod manual;

pub use database::DatabaseSettings;
pub use dev_cluster::DevCluster;
pub use error::ConfigError;
pub use keyspace_events::KeyspaceEvents;
pub use load::{Asked, Loaded, load};
pub use table::Config;
pub use value::{
    AclPubsubDefault, AppendFsync, BestEffort, ClientListScope, Conflict, DebugCommand, EndpointType, FirstHomes,
    LogFormat, LogLevel, OutputLimit, OutputLimits, PortChoice, Reads, StorageEngine, TlsAuthClients, TlsCluster,
    UserLines,
};

use table::{ChangedBy, SETTINGS, Setting};

/// How many databases (Redis's SELECT) there are: 0 to 15.
pub const DATABASES: u8 = 16;

/// The offset from the client port to the bus port when `cluster-port` is 0.
pub const CLUSTER_PORT_OFFSET: u16 = 10_000;

/// The text that replaces a secret when settings and commands are shown.
pub const REDACTED: &str = "(redacted)";

/// The offset from the client port to the cluster view's port when `cluster-view-port` is auto.
pub const VIEW_PORT_OFFSET: u16 = 1_000;

impl Config {
    /// Every name that `CONFIG GET` knows, including fixed settings and those without effect.
    pub fn names() -> impl Iterator<Item = &'static str> {
        let own = SETTINGS.iter().map(|setting| setting.name);
        own.chain(fixed::facts().map(|fact| fact.name)).chain(inert::names())
    }

    /// Returns a setting's value as `CONFIG GET` prints it (sizes in bytes, booleans as yes or no), or `None` if the
    /// name is unknown. Names are case-insensitive, as in Redis.
    pub fn get(&self, name: &str) -> Option<String> {
        if let Some(setting) = setting(name) {
            return Some((setting.get)(self, &setting.range));
        }
        if let Some(inert) = inert::find(name) {
            return Some(self.inert.get(inert.name).map_or(inert.default, String::as_str).to_string());
        }
        fixed::find(name).map(|fact| fact.value.to_string())
    }

    /// Parses `text`, checks its range and stores it, whether or not the setting may change while the node runs.
    /// A fixed setting may be set to its fixed value. On an error nothing has changed.
    pub fn set(&mut self, name: &str, text: &str) -> Result<(), ConfigError> {
        if let Some(setting) = setting(name) {
            let quoted = if Config::is_secret(name) { redact::HIDDEN } else { text };
            let refused = |why| ConfigError::refused(setting.name, quoted, why);
            return (setting.set)(self, text, &setting.range).map_err(refused);
        }
        if let Some(inert) = inert::find(name) {
            let value = inert.read(text).map_err(|why| ConfigError::refused(inert.name, text, why))?;
            match value == inert.default {
                true => self.inert.remove(inert.name),
                false => self.inert.insert(inert.name, value),
            };
            return Ok(());
        }
        match fixed::find(name) {
            Some(fact) if fact.value.eq_ignore_ascii_case(text) => Ok(()),
            Some(fact) => Err(ConfigError::Fixed { name: fact.name, value: fact.value, why: fact.why }),
            None => Err(ConfigError::unknown(name)),
        }
    }

    /// Implements `CONFIG SET`. It works like [`Config::set`], but rejects settings that cannot change at run time, and
    /// ignores an attempt to set a secret to [`REDACTED`]. To change several settings atomically, change a clone and
    /// swap it in.
    pub fn change(&mut self, name: &str, text: &str) -> Result<(), ConfigError> {
        if text == REDACTED && Config::is_secret(name) {
            return Ok(());
        }
        let at_start = match (setting(name), inert::find(name)) {
            (Some(setting), _) => Some(setting.name).filter(|_| setting.changed_by != ChangedBy::ConfigSet),
            (None, inert) => inert.filter(|inert| inert.at_start).map(|inert| inert.name),
        };
        match at_start {
            Some(name) => Err(ConfigError::Immutable { name }),
            None => self.set(name, text),
        }
    }

    /// Whether the value of a setting, or of a Redis directive that Dynamis lacks, must be hidden.
    pub fn is_secret(name: &str) -> bool {
        redact::SECRETS.iter().any(|secret| secret.eq_ignore_ascii_case(name))
    }

    /// Whether `CONFIG SET` may change a setting. Returns `None` if the name is unknown.
    pub fn mutable(name: &str) -> Option<bool> {
        let fixed = || fixed::find(name).map(|_| false);
        let inert = || inert::find(name).map(|inert| !inert.at_start);
        setting(name).map(|setting| setting.changed_by == ChangedBy::ConfigSet).or_else(inert).or_else(fixed)
    }

    /// Whether a setting has a fixed value.
    pub fn is_fixed(name: &str) -> bool {
        setting(name).is_none() && fixed::find(name).is_some()
    }

    /// The disk usage for which the store's files are sized, or 0 if there is none. Only `maxdisk` causes evictions.
    pub fn disk_limit(&self) -> u64 {
        if self.maxdisk > 0 { self.maxdisk } else { self.maxmemory.saturating_mul(4) }
    }

    /// The `maxdisk` of a node that starts with these settings, if they have none but describe a cache in Redis's way:
    /// with both `maxmemory` and a policy that evicts.
    pub fn implied_maxdisk(&self) -> Option<u64> {
        let is_cache = self.maxmemory > 0 && self.maxmemory_policy != value::EvictionPolicy::NoEviction;
        (is_cache && self.maxdisk == 0).then(|| self.disk_limit())
    }

    /// `unixsocketperm` as a file mode, unless it has a digit that is not octal.
    pub fn unixsocket_mode(&self) -> Option<u32> {
        u32::from_str_radix(&self.unixsocketperm.to_string(), 8).ok()
    }

    /// Whether clients can connect without TLS. Port 0 disables the plain port if `tls-port` is set, and otherwise lets
    /// the system choose a port.
    pub fn has_plain_port(&self) -> bool {
        self.port != 0 || self.tls_port == 0
    }

    /// The port that identifies this node. It is `port`, or `tls-port` if the plain port is disabled.
    pub fn main_port(&self) -> u16 {
        if self.has_plain_port() { self.port } else { self.tls_port }
    }

    /// The bus port: `cluster-port`, or `port` + 10000 when that is 0.
    pub fn cluster_port(&self) -> u16 {
        match self.cluster_port {
            0 => self.main_port().saturating_add(CLUSTER_PORT_OFFSET),
            port => port,
        }
    }

    /// The host announced to other nodes and clients: `cluster-announce-ip`, or else the first address of `bind`. If
    /// that is a [wildcard](Config::is_everywhere), the node starts with the loopback address.
    pub fn announced_host(&self) -> &str {
        match self.bind.first() {
            _ if !self.cluster_announce_ip.is_empty() => &self.cluster_announce_ip,
            Some(host) if !self.is_everywhere() => host.trim_start_matches('-'),
            _ => "127.0.0.1",
        }
    }

    /// Whether the node binds a wildcard address without `cluster-announce-ip`, so that no setting gives its address.
    pub fn is_everywhere(&self) -> bool {
        let is_every = |host: &String| matches!(host.trim_start_matches('-'), "0.0.0.0" | "::");
        self.cluster_announce_ip.is_empty() && self.bind.first().is_some_and(is_every)
    }

    /// The port announced to other nodes: `cluster-announce-bus-port`, or else the bus port.
    pub fn announced_cluster_port(&self) -> u16 {
        match self.cluster_announce_bus_port {
            0 => self.cluster_port(),
            port => port,
        }
    }

    /// The port announced to cluster clients: `cluster-announce-port`, or else the cluster view's port. The value 0
    /// stands for the ordinary client port.
    pub fn announced_view_port(&self) -> u16 {
        match self.cluster_announce_port {
            0 => self.view_port().unwrap_or_default(),
            port => port,
        }
    }

    /// The cluster view's port: `cluster-view-port`, or `port` + 1000 when that is auto. `None` if there is no cluster
    /// view.
    pub fn view_port(&self) -> Option<u16> {
        match (self.cluster_view_port, self.port) {
            // A port that the system chooses cannot be announced in advance.
            (PortChoice::Given(0), _) | (PortChoice::Auto, 0) => None,
            (PortChoice::Given(port), _) => Some(port),
            (PortChoice::Auto, port) => port.checked_add(VIEW_PORT_OFFSET),
        }
    }

    /// The cluster view's port for TLS: `cluster-view-tls-port`, or `tls-port` + 1000 when that is auto. `None` if
    /// there is none.
    pub fn view_tls_port(&self) -> Option<u16> {
        match (self.cluster_view_tls_port, self.tls_port) {
            (PortChoice::Given(0), _) | (PortChoice::Auto, 0) => None,
            (PortChoice::Given(port), _) => Some(port),
            (PortChoice::Auto, port) => port.checked_add(VIEW_PORT_OFFSET),
        }
    }

    /// The port announced to cluster clients that use TLS, or `None` if TLS is disabled.
    pub fn announced_tls_port(&self) -> Option<u16> {
        match (self.cluster_announce_tls_port, self.tls_port) {
            (0, 0) => None,
            (0, port) => Some(self.view_tls_port().unwrap_or(port)),
            (port, _) => Some(port),
        }
    }

    /// Returns a copy of these settings with the `[[database]]` table for `index` applied, if there is one.
    pub fn for_database(&self, index: u8) -> Config {
        let mut config = self.clone();
        if let Some(database) = self.databases.iter().find(|database| database.index == index) {
            for (name, text) in &database.settings {
                config.set(name, text).expect("the value was checked when the file was read");
            }
        }
        config
    }
}

impl std::fmt::Debug for Config {
    /// Prints everything but secrets, which must not reach a log.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("Config");
        for setting in SETTINGS {
            let shown = (setting.get)(self, &setting.range);
            let hidden = Config::is_secret(setting.name) && !shown.is_empty();
            fields.field(setting.name, if hidden { &redact::HIDDEN } else { &shown as &dyn std::fmt::Debug });
        }
        fields.field("database", &self.databases).finish()
    }
}

/// The table's row for a name, without regard to case.
fn setting(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::{Config, ConfigError, PortChoice, SETTINGS, fixed, inert};

    #[test]
    fn every_setting_round_trips_through_get_and_set() {
        let mut config = Config::default();
        for name in Config::names() {
            let shown = config.get(name).unwrap();
            config.set(name, &shown).unwrap();
            assert_eq!(config.get(&name.to_uppercase()).unwrap(), shown);
        }
        assert_eq!(config, Config::default());
        assert_eq!(
            (config.get("proto-max-bulk-len").unwrap(), config.get("save").unwrap()),
            ("536870912".into(), "".into())
        );
        assert_eq!(config.get("io-thread"), None);
    }

    #[test]
    fn names_are_unique_lower_case_and_explained() {
        let mut names: Vec<_> = Config::names().collect();
        let count = SETTINGS.len() + fixed::facts().count() + inert::names().count();
        assert_eq!(names.len(), count);
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
        assert!(names.iter().all(|name| name.chars().all(|c| c.is_ascii_lowercase() || "-_".contains(c))));
        assert!(SETTINGS.iter().all(|setting| setting.meaning.ends_with('.') && setting.meaning.len() > 60));
    }

    #[test]
    fn rejected_config_set_changes_nothing() {
        let mut config = Config::default();
        assert_eq!(config.change("port", "1").unwrap_err().reason(), "can't set immutable config");
        assert_eq!(
            config.change("save", "60 1").unwrap_err().reason(),
            "can't set immutable config: it is always '' here, because there are no periodic snapshots; the log holds everything"
        );
        assert_eq!(config.change("appendonly", "YES"), Ok(()));
        let refused = config.change("timeout", "x").unwrap_err();
        assert_eq!(refused.reason(), "argument couldn't be parsed into an integer");
        assert!(matches!(config.change("nonsense", "1"), Err(ConfigError::Unknown { .. })));
        assert_eq!(config, Config::default());
        config.change("TimeOut", "7").unwrap();
        assert_eq!(config.timeout, 7);
        assert_eq!(
            (Config::mutable("timeout"), Config::mutable("n"), Config::mutable("save")),
            (Some(true), Some(false), Some(false))
        );
        assert_eq!(Config::mutable("nonsense"), None);
    }

    #[test]
    fn the_bus_port_follows_the_client_port_unless_set() {
        let mut config = Config::default();
        assert_eq!(config.cluster_port(), 16379);
        config.cluster_port = 5;
        assert_eq!(config.cluster_port(), 5);
    }

    #[test]
    fn the_cluster_view_follows_the_client_port_unless_set_or_off() {
        let mut config = Config::default();
        assert_eq!(config.view_port(), Some(7379));
        config.cluster_view_port = PortChoice::Given(0);
        assert_eq!(config.view_port(), None);
        config.cluster_view_port = PortChoice::Given(5);
        assert_eq!(config.view_port(), Some(5));
        (config.port, config.cluster_view_port) = (0, PortChoice::Auto);
        assert_eq!(config.view_port(), None);
    }

    #[test]
    fn the_tls_port_may_be_the_only_port() {
        let mut config = Config::default();
        config.set("tls-port", "6380").unwrap();
        assert_eq!(
            (config.main_port(), config.view_tls_port(), config.announced_tls_port()),
            (6379, Some(7380), Some(7380))
        );
        config.set("port", "0").unwrap();
        assert_eq!((config.main_port(), config.cluster_port(), config.view_port()), (6380, 16380, None));
        assert_eq!(config.check(), Ok(()));
        config.set("tls-port", "0").unwrap();
        assert_eq!((config.has_plain_port(), config.announced_tls_port()), (true, None));
    }

    #[test]
    fn setting_a_secret_to_the_redacted_placeholder_changes_nothing() {
        let mut config = Config::default();
        config.change("requirepass", "sesame").unwrap();
        config.change("requirepass", super::REDACTED).unwrap();
        assert_eq!(config.requirepass, "sesame");
    }

    #[test]
    fn secrets_are_not_printed() {
        let mut config = Config::default();
        config.set("requirepass", "open-sesame").unwrap();
        config.set("cluster-secret", "open-sesame").unwrap();
        let printed = format!("{config:?}");
        assert!(!printed.contains("sesame") && printed.contains("(hidden)") && printed.contains("6379"));
    }
}
