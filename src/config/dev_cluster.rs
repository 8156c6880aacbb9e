//! How `--dev-cluster N` interprets the other flags.
//!
//! # Contract
//! - `--port` is the first node's port, and the other nodes use the following ports. `--dir` contains the nodes'
//!   directories.
//! - `--admin-port` and `--sentinel-port` are also the first node's.
//! - A setting that each node derives from its own port is rejected as a flag, because it would be ignored. In a file
//!   it is overridden, as any flag overrides the file.

use super::{CLUSTER_PORT_OFFSET, ConfigError};

/// The first node's client port, unless `--port` is given.
pub const FIRST_PORT: u16 = 7001;

/// The names of the regions, if there are several.
pub const REGIONS: [&str; 3] = ["eu", "us", "asia"];

/// The settings that a development cluster derives for each node.
const DERIVED_SETTINGS: [&str; 9] = [
    "cluster-port",
    "cluster-view-port",
    "cluster-announce-port",
    "cluster-announce-tls-port",
    "cluster-announce-bus-port",
    "tls-port",
    "cluster-view-tls-port",
    "seeds",
    "bind",
];

/// A development cluster to start on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DevCluster {
    /// The number of nodes.
    pub nodes: u16,
    /// The number of nodes in each of the [`REGIONS`]; all zero for a cluster without regions.
    pub region_sizes: [u16; REGIONS.len()],
    /// The first node's client port.
    pub first_port: u16,
}

impl DevCluster {
    /// Validates the flags for a cluster with these numbers of nodes per region, and determines its first port.
    pub fn new(counts: &[u16], flags: &[(String, String)]) -> Result<DevCluster, ConfigError> {
        let given = |name: &str| flags.iter().find(|(given, _)| given == name);
        let (nodes, has_regions) = (counts.iter().sum::<u16>(), counts.len() > 1);
        let region_sizes = std::array::from_fn(|at| counts.get(at).copied().filter(|_| has_regions).unwrap_or(0));
        if let Some(name) =
            DERIVED_SETTINGS.iter().chain(has_regions.then_some(&"zone")).find(|name| given(name).is_some())
        {
            let why = format!("--{name} cannot be given with --dev-cluster: each node derives it from its own port");
            return Err(ConfigError::Usage(why));
        }
        let Some((_, port)) = given("port") else {
            return Ok(DevCluster { nodes, region_sizes, first_port: FIRST_PORT });
        };
        let last = u16::MAX - CLUSTER_PORT_OFFSET - (nodes - 1);
        match port.parse() {
            Ok(first_port) if (1..=last).contains(&first_port) => Ok(DevCluster { nodes, region_sizes, first_port }),
            _ => Err(ConfigError::Usage(format!(
                "--port {port} cannot be the first of {nodes} nodes with --dev-cluster: it must be between 1 and {last}"
            ))),
        }
    }

    /// The region of each node, in order. It is empty for a cluster without regions.
    pub fn regions(&self) -> Vec<&'static str> {
        REGIONS.into_iter().zip(self.region_sizes).flat_map(|(name, size)| vec![name; size.into()]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_port_for(nodes: u16, flags: &[(&str, &str)]) -> Result<u16, String> {
        let flags: Vec<_> = flags.iter().map(|(name, text)| (name.to_string(), text.to_string())).collect();
        DevCluster::new(&[nodes], &flags).map(|cluster| cluster.first_port).map_err(|error| error.to_string())
    }

    #[test]
    fn port_flag_sets_the_first_port() {
        assert_eq!(first_port_for(3, &[("r", "1"), ("dir", "here")]), Ok(7001));
        assert_eq!(first_port_for(3, &[("port", "7640")]), Ok(7640));
        assert_eq!(
            (first_port_for(1, &[("port", "55535")]), first_port_for(64, &[("port", "55472")])),
            (Ok(55535), Ok(55472))
        );
        for (nodes, port) in [(1, "55536"), (64, "55473"), (3, "0")] {
            let refused = first_port_for(nodes, &[("port", port)]).unwrap_err();
            assert!(refused.starts_with(&format!("--port {port} cannot be the first of {nodes} nodes")), "{refused}");
        }
    }

    #[test]
    fn flags_for_derived_settings_are_rejected() {
        for name in DERIVED_SETTINGS {
            let refused = first_port_for(3, &[("port", "7640"), (name, "1")]).unwrap_err();
            assert!(refused.starts_with(&format!("--{name} cannot be given with --dev-cluster")), "{refused}");
        }
    }
}
