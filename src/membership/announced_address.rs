//! The address that a node announces to other nodes and to cluster clients.

use crate::config::Config;
use crate::dynamo::message::control::{Announced, JoinRequest};

/// The address at which a node can be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnouncedAddress {
    /// The host name or IP address that other nodes connect to.
    pub host: String,
    /// The port for traffic between nodes.
    pub cluster_port: u16,
    /// The port and host name that cluster clients are given.
    pub announced: Announced,
    /// Whether `host` is provisional, and is replaced once the node's connections reveal a better address.
    pub is_provisional: bool,
}

impl AnnouncedAddress {
    /// Returns the address that a node with this configuration announces.
    pub fn of(config: &Config) -> AnnouncedAddress {
        AnnouncedAddress {
            host: config.announced_host().to_owned(),
            cluster_port: config.announced_cluster_port(),
            announced: Announced {
                port: config.announced_view_port(),
                hostname: config.cluster_announce_hostname.clone(),
            },
            is_provisional: config.is_everywhere(),
        }
    }

    /// Returns `request` with its address replaced by this one.
    pub fn put_into(self, request: JoinRequest) -> JoinRequest {
        let AnnouncedAddress { host, cluster_port, announced, .. } = self;
        JoinRequest { host, cluster_port, announced, ..request }
    }
}
