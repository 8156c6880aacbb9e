//! Records the members that clients add to and remove from sets, and checks the sets after all faults have healed.
//!
//! Each member is added once, by one client, and is removed at most once afterwards. Every acknowledged member must
//! therefore be present unless it was removed, and a removed member must never reappear, however late a copy of it
//! arrives.

use crate::records::Outcome;
use dynamis::domain::collection::Held;
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::Object;
use std::collections::{BTreeMap, BTreeSet};

/// The number of sets from which clients also remove members.
pub const SETS: usize = 3;

/// A collection of each type, given as the command that adds to it. `?` stands for the member, which is never removed.
pub const ADDITIONS: [&[&str]; 4] =
    [&["SADD", "tags", "?"], &["HSET", "cart", "?", "1"], &["ZADD", "ranks", "1", "?"], &["RPUSH", LIST, "?"]];

const LIST: &str = "jobs";

/// A client's record of a member.
#[derive(Clone, Debug)]
pub struct Gathered {
    /// The key of the collection.
    pub key: String,
    /// The member, which is unique in the run.
    pub member: String,
    /// The outcome of adding the member.
    pub added: Outcome,
    /// The outcome of removing the member, if a client tried to.
    pub removed: Option<Outcome>,
}

impl Gathered {
    /// Whether the member must be present or absent. Returns `None` if both are allowed.
    fn belongs(&self) -> Option<bool> {
        match (&self.added, &self.removed) {
            (_, Some(Outcome::Acknowledged(_))) | (Outcome::Refused(_), _) => Some(false),
            (Outcome::Acknowledged(_), None | Some(Outcome::Refused(_))) => Some(true),
            _ => None,
        }
    }
}

/// The sets' names.
pub fn names() -> impl Iterator<Item = String> {
    (0..SETS).map(|number| format!("s{number}"))
}

/// Describes every member that is wrongly absent or wrongly present.
pub fn faults(copies: &BTreeMap<StorageKey, Object>, gathered: &[Gathered]) -> Vec<String> {
    let members = |key: &StorageKey, copy: &Object| match copy.held(0) {
        Held::Collection(collection) => {
            let is_list = key.user_key() == LIST.as_bytes();
            let members =
                collection.members.iter().map(|member| if is_list { &member.value[..] } else { &member.name[..] });
            members.map(|member| String::from_utf8_lossy(member).into_owned()).collect()
        }
        _ => BTreeSet::new(),
    };
    let held: BTreeMap<String, BTreeSet<String>> =
        copies.iter().map(|(key, copy)| (crate::records::shown(key), members(key, copy))).collect();
    let fault = |one: &Gathered| {
        let is_in = held.get(&one.key)?.contains(&one.member);
        let belongs = one.belongs().filter(|belongs| *belongs != is_in)?;
        Some(format!("{}: {} {}: {one:?}", one.key, one.member, if belongs { "is lost" } else { "has come back" }))
    };
    let is_any = gathered.is_empty() || gathered.iter().any(|one| matches!(one.added, Outcome::Acknowledged(_)));
    let none_acknowledged =
        (!is_any).then(|| format!("none of {} additions was acknowledged: {:?}", gathered.len(), gathered[0]));
    gathered.iter().filter_map(fault).chain(none_acknowledged).collect()
}
