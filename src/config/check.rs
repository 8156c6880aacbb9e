//! Checks settings against each other.
//!
//! Every error names both keys and both values and says what to do, so that an operator does not need the manual.

use super::redact::{HIDDEN, SECRETS};
use super::value::StorageEngine;
use super::{CLUSTER_PORT_OFFSET, Config, ConfigError, PortChoice, VIEW_PORT_OFFSET};

impl Config {
    /// Returns the first contradiction between settings, if there is one.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_quorums(self).map_err(ConfigError::Other)?;
        check_addresses(self).map_err(ConfigError::Other)?;
        check_secrets(self).map_err(ConfigError::Other)?;
        if self.cluster_secret.is_empty() && !self.previous_cluster_secret.is_empty() {
            let message = "previous-cluster-secret is set without cluster-secret; set that to the new secret";
            return Err(ConfigError::Other(message.to_owned()));
        }
        for (at, database) in self.databases.iter().enumerate() {
            let index = database.index;
            if self.databases[..at].iter().any(|other| other.index == index) {
                return Err(ConfigError::Database(format!("{index} appears twice; keep one")));
            }
            check_quorums(&self.for_database(index)).map_err(|why| ConfigError::Database(format!("{index}: {why}")))?;
        }
        Ok(())
    }
}

/// Says why a secret is ambiguous: an editor or a shell has probably added to it, and nobody sees that.
pub(super) fn flaw_of_secret(secret: &str) -> Option<&'static str> {
    if secret.contains(['\r', '\n']) {
        return Some("has a line break");
    }
    secret.ends_with(char::is_whitespace).then_some("ends in a space")
}

fn check_secrets(config: &Config) -> Result<(), String> {
    // Users are lines of rules. The previous secret may have a flaw, so that a running cluster can replace it.
    for name in SECRETS.into_iter().filter(|name| !["user", "previous-cluster-secret"].contains(name)) {
        if let Some(flaw) = config.get(name).as_deref().and_then(flaw_of_secret) {
            return Err(format!("{name} {HIDDEN} {flaw}; remove that, or choose another secret"));
        }
    }
    Ok(())
}

/// Checks that R ≤ N, W ≤ N and DW ≤ W, and that DW is 0 with the memory engine, which never fsyncs.
fn check_quorums(config: &Config) -> Result<(), String> {
    let Config { n, r, w, dw, .. } = *config;
    let exceeds = |small: &str, small_value: u8, large: &str, large_value: u8, because: &str| {
        let message = format!("{small} ({small_value}) must not exceed {large} ({large_value}): {because}");
        if small_value > large_value { Err(message) } else { Ok(()) }
    };
    exceeds("r", r, "n", n, "a read cannot wait for more replicas than there are copies")?;
    exceeds("w", w, "n", n, "a write cannot wait for more replicas than there are copies")?;
    exceeds("dw", dw, "w", w, "the durable acknowledgements are counted among those a write waits for")?;
    if dw > 0 && config.storage_engine == StorageEngine::Memory {
        return Err(format!("dw ({dw}) must be 0 with storage-engine (memory): memory never acknowledges durably"));
    }
    Ok(())
}

/// Checks that the ports are valid and distinct, that the socket mode is octal, and that users have only one source.
fn check_addresses(config: &Config) -> Result<(), String> {
    let (port, cluster_port) = (config.main_port(), config.cluster_port);
    if !config.aclfile.is_empty() && !config.users.0.is_empty() {
        return Err(format!("user and aclfile ({}) must not both name users: keep one", config.aclfile));
    }
    if config.unixsocket_mode().is_none() {
        return Err(format!("unixsocketperm ({}) must consist of octal digits, such as 770", config.unixsocketperm));
    }
    if cluster_port == 0 && port == 0 {
        return Err("port (0) lets the system choose, so cluster-port (0) cannot be derived from it; set cluster-port"
            .to_string());
    }
    if cluster_port == 0 && port.checked_add(CLUSTER_PORT_OFFSET).is_none() {
        return Err(format!(
            "port ({port}) plus {CLUSTER_PORT_OFFSET} exceeds 65535, so cluster-port (0) cannot be derived from it; \
             set cluster-port"
        ));
    }
    if cluster_port == port {
        return Err(format!("cluster-port ({cluster_port}) must differ from port ({port})"));
    }
    if config.cluster_view_port == PortChoice::Auto && config.port.checked_add(VIEW_PORT_OFFSET).is_none() {
        return Err(format!(
            "port ({port}) plus {VIEW_PORT_OFFSET} exceeds 65535, so cluster-view-port (auto) cannot be derived from \
             it; set cluster-view-port to a port, or to 0 to disable the cluster view"
        ));
    }
    let view = config.view_port().unwrap_or_default();
    let others = [("port", port), ("cluster-port", config.cluster_port()), ("cluster-view-port", view)];
    check_differs("admin-port", config.admin_port, &others)?;
    if let Some((name, _)) = others[..2].iter().find(|(_, other)| view != 0 && *other == view) {
        let shown = config.get("cluster-view-port").unwrap_or_default();
        return Err(format!("cluster-view-port ({shown}: {view}) must differ from {name} ({view})"));
    }
    if config.sentinel_port != 0 && port == 0 {
        return Err(format!("sentinel-port ({}) needs a fixed port to announce, not port (0)", config.sentinel_port));
    }
    check_optional_ports(config)
}

/// Checks that the TLS and Sentinel ports differ from each other and from all other ports.
fn check_optional_ports(config: &Config) -> Result<(), String> {
    let others = [
        ("port", if config.has_plain_port() { config.port } else { 0 }),
        ("cluster-port", config.cluster_port()),
        ("cluster-view-port", config.view_port().unwrap_or_default()),
        ("admin-port", config.admin_port),
        ("tls-port", config.tls_port),
        ("cluster-view-tls-port", config.view_tls_port().unwrap_or_default()),
    ];
    if config.tls_port != 0 && config.view_tls_port().is_none() && config.cluster_view_tls_port == PortChoice::Auto {
        return Err(format!(
            "tls-port ({}) plus {VIEW_PORT_OFFSET} exceeds 65535, so cluster-view-tls-port (auto) cannot be derived \
             from it; set cluster-view-tls-port to a port, or to 0 to disable it",
            config.tls_port
        ));
    }
    check_differs("tls-port", config.tls_port, &others[..4])?;
    check_differs("cluster-view-tls-port", config.view_tls_port().unwrap_or_default(), &others[..5])?;
    check_differs("sentinel-port", config.sentinel_port, &others)
}

/// Checks that a port, unless it is 0, differs from the `others`.
fn check_differs(name: &str, port: u16, others: &[(&str, u16)]) -> Result<(), String> {
    match others.iter().find(|(_, other)| port != 0 && *other == port) {
        Some((other, _)) => Err(format!("{name} ({port}) must differ from {other} ({port})")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, file};

    fn error_for(pairs: &[(&str, &str)]) -> String {
        let mut config = Config::default();
        pairs.iter().for_each(|(name, text)| config.set(name, text).unwrap());
        config.check().unwrap_err().to_string()
    }

    #[test]
    fn contradictions_name_both_keys_and_values() {
        let cases: &[(&[(&str, &str)], &str)] = &[
            (&[("r", "4")], "r (4) must not exceed n (3)"),
            (&[("n", "1"), ("r", "1")], "w (2) must not exceed n (1)"),
            (&[("dw", "3")], "dw (3) must not exceed w (2)"),
            (&[("dw", "1"), ("storage-engine", "memory")], "dw (1) must be 0 with storage-engine (memory)"),
            (&[("port", "0")], "port (0) lets the system choose, so cluster-port (0)"),
            (&[("port", "60000")], "port (60000) plus 10000 exceeds 65535, so cluster-port (0)"),
            (&[("port", "7001"), ("cluster-port", "7001")], "cluster-port (7001) must differ from port (7001)"),
            (
                &[("port", "65000"), ("cluster-port", "1")],
                "port (65000) plus 1000 exceeds 65535, so cluster-view-port (auto)",
            ),
            (&[("cluster-view-port", "6379")], "cluster-view-port (6379: 6379) must differ from port (6379)"),
            (&[("admin-port", "16379")], "admin-port (16379) must differ from cluster-port (16379)"),
            (&[("admin-port", "7379")], "admin-port (7379) must differ from cluster-view-port (7379)"),
            (&[("cluster-port", "7379")], "cluster-view-port (auto: 7379) must differ from cluster-port (7379)"),
            (&[("tls-port", "6379")], "tls-port (6379) must differ from port (6379)"),
            (
                &[("tls-port", "6380"), ("port", "7380"), ("cluster-port", "1")],
                "cluster-view-tls-port (7380) must differ",
            ),
            (&[("tls-port", "65000")], "tls-port (65000) plus 1000 exceeds 65535"),
            (&[("sentinel-port", "7379")], "sentinel-port (7379) must differ from cluster-view-port (7379)"),
            (&[("requirepass", "a b ")], "requirepass (hidden) ends in a space"),
            (&[("cluster-secret", "a\nb")], "cluster-secret (hidden) has a line break"),
            (&[("aclfile", "a"), ("user", "b on")], "user and aclfile (a) must not both"),
        ];
        for (pairs, sentence) in cases {
            let error_text = error_for(pairs);
            assert!(error_text.starts_with(sentence), "{error_text}");
        }
        assert_eq!(Config::default().check(), Ok(()));
    }

    #[test]
    fn database_overrides_are_checked_with_inherited_settings() {
        let config = file::parse("[[database]]\nindex = 3\nn = 1").unwrap();
        assert!(config.check().unwrap_err().to_string().starts_with("[[database]] 3: r (2) must not exceed n (1)"));
        let mut config = file::parse("[[database]]\nindex = 3\nn = 1\nr = 1\nw = 1").unwrap();
        assert_eq!(config.check(), Ok(()));
        assert_eq!((config.for_database(3).n, config.for_database(2).n), (1, 3));
        config.databases.push(config.databases[0].clone());
        assert_eq!(config.check().unwrap_err().to_string(), "[[database]] 3 appears twice; keep one");
    }
}
