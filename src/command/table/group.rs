//! The groups into which the documentation divides commands.

use crate::domain::collection::Kind;

/// The group of a command in the documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    String,
    Bitmap,
    /// HyperLogLog cardinality estimates.
    Hyperloglog,
    Hash,
    Set,
    SortedSet,
    /// Geospatial indexes.
    Geo,
    List,
    Stream,
    Json,
    Bloom,
    /// Keys of any type.
    Generic,
    Connection,
    Server,
    Cluster,
    Transactions,
    Pubsub,
    /// Lua scripts and functions.
    Scripting,
    /// The Dynamis-specific commands for siblings, contexts and quorums.
    Dynamis,
}

/// The groups that Redis implements in modules, with the name and version that `MODULE LIST` reports. Some client
/// libraries check that list before they send a group's commands.
pub const MODULES: &[(Group, &str, i64)] = &[(Group::Json, "ReJSON", 20803), (Group::Bloom, "bf", 20802)];

impl Group {
    /// The name of the [module](MODULES) that has its commands in Redis.
    pub fn module(self) -> Option<&'static str> {
        MODULES.iter().find(|(group, ..)| *group == self).map(|(_, name, _)| *name)
    }

    /// The ACL categories of its commands, in addition to those that their flags imply.
    pub const fn categories(self) -> &'static [&'static str] {
        self.name_and_categories().1
    }

    /// The type of collection that its [evaluators](crate::command::types::Evaluate) work on.
    pub fn kind(self) -> Option<Kind> {
        match self {
            Group::Hash => Some(Kind::Hash),
            Group::Set => Some(Kind::Set),
            Group::SortedSet | Group::Geo => Some(Kind::SortedSet),
            Group::List => Some(Kind::List),
            _ => None,
        }
    }

    /// Its name in `COMMAND DOCS`.
    pub fn name(self) -> &'static str {
        self.name_and_categories().0
    }

    const fn name_and_categories(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Group::String => ("string", &["string"]),
            Group::Bitmap => ("bitmap", &["bitmap"]),
            Group::Hyperloglog => ("hyperloglog", &["hyperloglog"]),
            Group::Hash => ("hash", &["hash"]),
            Group::Set => ("set", &["set"]),
            Group::SortedSet => ("sorted-set", &["sortedset"]),
            Group::Geo => ("geo", &["geo"]),
            Group::List => ("list", &["list"]),
            Group::Stream => ("stream", &["stream"]),
            Group::Json => ("json", &["json"]),
            Group::Bloom => ("bf", &["bloom"]),
            Group::Generic => ("generic", &["keyspace"]),
            Group::Connection => ("connection", &["connection"]),
            Group::Server => ("server", &[]),
            Group::Cluster => ("cluster", &[]),
            Group::Transactions => ("transactions", &["transaction"]),
            Group::Pubsub => ("pubsub", &["pubsub"]),
            Group::Scripting => ("scripting", &["scripting"]),
            Group::Dynamis => ("dynamis", &[]),
        }
    }
}
