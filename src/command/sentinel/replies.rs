//! What a Sentinel says about the cluster: the replies to `SENTINEL`, `INFO` and `ROLE`, and the events of a switch.

use super::roster::{Roster, Sentinel, Status};
use crate::command::arguments::wrong_number_of_arguments;
use crate::command::{DYNAMIS_VERSION, REDIS_VERSION, text};
use crate::config::Config;
use crate::membership::view::View;
use crate::resp::reply::Reply;
use crate::runtime::env::net::is_loopback;
use bytes::Bytes;
use std::net::IpAddr;

/// How a client has reached the Sentinel port.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The client's address.
    pub from: IpAddr,
    /// This node's address.
    pub local: IpAddr,
    /// Whether the client uses TLS.
    pub is_tls: bool,
}

/// The cluster as it is presented to one client.
pub struct Topology<'a> {
    /// This node's settings.
    pub config: &'a Config,
    /// The membership.
    pub view: &'a View,
    /// All Sentinels.
    pub roster: &'a Roster,
    /// The node that is assigned to the client.
    pub master: &'a Sentinel,
    /// The client's connection.
    pub route: Route,
}

impl Topology<'_> {
    /// `SENTINEL subcommand [name]`
    pub fn sentinel(&self, arguments: &[Bytes]) -> Reply {
        let [_, subcommand, rest @ ..] = arguments else { return wrong_number_of_arguments("sentinel") };
        let subcommand = text(subcommand).to_lowercase();
        let (names, reply) = match subcommand.as_str() {
            "myid" => (0, Reply::text(self.view.own().id.to_string())),
            "masters" => (0, Reply::Array(vec![self.master_record()])),
            "master" => (1, self.master_record()),
            "get-master-addr-by-name" => (1, Reply::Array(self.address(self.master).map(Reply::text).into())),
            "sentinels" => (1, Reply::Array(self.others().map(|node| self.sentinel_record(node)).collect())),
            "replicas" | "slaves" => (1, Reply::Array(Vec::new())),
            // The port is closed while there is no quorum.
            "ckquorum" => {
                let count = self.roster.serving().count();
                let line = format!("OK {count} usable Sentinels. Quorum and failover authorization can be reached");
                (1, Reply::Status(line))
            }
            _ => {
                return Reply::error(format!(
                    "ERR unknown subcommand '{}'; nothing was changed; Dynamis has no failover, and supports only \
                     GET-MASTER-ADDR-BY-NAME, MASTER, MASTERS, SENTINELS, REPLICAS, SLAVES, MYID and CKQUORUM",
                    subcommand.escape_debug()
                ));
            }
        };
        match rest {
            _ if rest.len() != names => wrong_number_of_arguments(&format!("sentinel|{subcommand}")),
            [name] if name != self.name() && subcommand == "get-master-addr-by-name" => Reply::NullArray,
            [name] if name != self.name() => Reply::error("ERR No such master with that name"),
            _ => reply,
        }
    }

    /// `ROLE`
    pub fn role(&self) -> Reply {
        Reply::Array(vec![Reply::text("sentinel"), Reply::Array(vec![Reply::text(self.name())])])
    }

    /// `INFO [section …]`
    pub fn info(&self, wanted: &[Bytes]) -> Reply {
        let (id, port) = (self.view.own().id, self.config.sentinel_port);
        let server = format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\ndynamis_version:{DYNAMIS_VERSION}\r\nredis_mode:sentinel\r\n\
             run_id:{id}\r\ntcp_port:{port}\r\n"
        );
        let (name, address, count) = (self.name(), self.address(self.master).join(":"), self.others().count() + 1);
        let sentinel = format!(
            "# Sentinel\r\nsentinel_masters:1\r\nsentinel_tilt:0\r\n\
             master0:name={name},status=ok,address={address},slaves=0,sentinels={count}\r\n"
        );
        let is_named = |name: &str| wanted.iter().any(|section| section.eq_ignore_ascii_case(name.as_bytes()));
        let wants_all = wanted.is_empty() || ["default", "all", "everything"].into_iter().any(is_named);
        let sections = [("server", server), ("sentinel", sentinel)].into_iter();
        let sections: Vec<_> = sections.filter(|(name, _)| wants_all || is_named(name)).map(|(_, text)| text).collect();
        Reply::Verbatim(sections.join("\r\n"))
    }

    /// The channels and messages that announce a switch from `previous` to the client's current master. There are none
    /// if both have the same address.
    pub fn switch_events(&self, previous: &Sentinel) -> Vec<(&'static str, String)> {
        let (name, old, new) = (self.name(), self.address(previous).join(" "), self.address(self.master).join(" "));
        if old == new {
            return Vec::new();
        }
        // node-redis ignores `+switch-master`, and asks for the master again only after `+sdown` or `-sdown`.
        let (channel, subject) = if self.roster.serves(previous.id) { ("-sdown", &new) } else { ("+sdown", &old) };
        vec![(channel, format!("master {name} {subject}")), ("+switch-master", format!("{name} {old} {new}"))]
    }

    fn name(&self) -> &str {
        &self.config.sentinel_master_name
    }

    fn others(&self) -> impl Iterator<Item = &Sentinel> {
        self.roster.0.iter().filter(|node| node.id != self.view.own().id)
    }

    /// A node that listens on all interfaces announces the loopback address until it meets a node on another machine.
    /// A remote client is given the address at which it reached this machine instead.
    fn host(&self, node: &Sentinel) -> String {
        let is_unusable = node.host.parse().is_ok_and(is_loopback) && !is_loopback(self.route.local);
        if is_unusable { self.route.local.to_canonical().to_string() } else { node.host.clone() }
    }

    fn address(&self, node: &Sentinel) -> [String; 2] {
        [self.host(node), node.ports.data(self.route.is_tls).to_string()]
    }

    fn master_record(&self) -> Reply {
        let ([ip, port], policy) = (self.address(self.master), self.view.main_policy());
        record([
            ("name", self.name().to_owned()),
            ("ip", ip),
            ("port", port),
            ("runid", self.master.id.to_string()),
            ("flags", "master".to_owned()),
            ("role-reported", "master".to_owned()),
            ("config-epoch", self.view.epoch.to_string()),
            ("num-slaves", "0".to_owned()),
            ("num-other-sentinels", self.others().count().to_string()),
            ("quorum", policy.r.min(policy.w).to_string()),
        ])
    }

    fn sentinel_record(&self, node: &Sentinel) -> Reply {
        let flags = if node.status == Status::Down { "s_down,sentinel,disconnected" } else { "sentinel" };
        record([
            ("name", node.id.to_string()),
            ("ip", self.host(node)),
            ("port", node.ports.sentinel.to_string()),
            ("runid", node.id.to_string()),
            ("flags", flags.to_owned()),
        ])
    }
}

fn record(fields: impl IntoIterator<Item = (&'static str, String)>) -> Reply {
    Reply::fields(fields.into_iter().map(|(name, value)| (name, Reply::text(value))))
}
