//! The address that a node announces to other nodes and to cluster clients.

use crate::config::Config;
use crate::dynamo::message::control::{Announced, JoinRequest};

/// Where a node is to be found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnouncedAddress {
    /// The host name or address under which the others reach it.
    pub host: String,
    /// The port for nodes.
    pub cluster_port: u16,
    /// What cluster clients are told of it.
    pub announced: Announced,
    /// Whether the host is only to be taken until its connections show a better one.
    pub is_found_out: bool,
}

impl AnnouncedAddress {
    /// What a node with these settings says of itself.
    pub fn of(config: &Config) -> AnnouncedAddress {
        AnnouncedAddress {
            host: config.announced_host().to_owned(),
            cluster_port: config.announced_cluster_port(),
            announced: Announced {
                port: config.announced_view_port(),
                hostname: config.cluster_announce_hostname.clone(),
            },
            is_found_out: config.is_everywhere(),
        }
    }

    /// A node's request to join, from there.
    pub fn put_into(self, request: JoinRequest) -> JoinRequest {
        let AnnouncedAddress { host, cluster_port, announced, .. } = self;
        JoinRequest { host, cluster_port, announced, ..request }
    }
}
