//! This node's view of the cluster-wide ACL users, against which its connections are checked.
//!
//! # Contract
//! - The [shared registers](crate::dynamo::gossip::registers) are authoritative on every node. The register `user:NAME`
//!   holds the rules of user NAME. Until a register defines the user `default`, its password is `requirepass`.
//! - A user keeps the same [`User`] for as long as it exists, so rule changes apply immediately to authenticated
//!   clients. As in Redis, a client is disconnected if its user is deleted, or if it subscribes to a channel that its
//!   user may no longer access.
//! - Until a node knows its cluster's users, it has [`Provisional`] ones. A client must not keep a login that the
//!   cluster would have refused, so a user that loses a password or `nopass` in that time also loses its clients.

use super::log::AclLog;
use super::rules::{self, ParseOptions, Unknown};
use crate::config::{AclPubsubDefault, Config};
use crate::dynamo::gossip::registers::Registers;
use crate::session::client::Client;
use crate::session::clients::Clients;
use crate::session::subscriptions::{KINDS, Kind};
use crate::session::user::{DEFAULT_USER, Rules, Selector, User, hash};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// The name prefix of the registers that hold users.
pub const PREFIX: &str = "user:";

/// The register that is set while some node has a `requirepass`. See [`super::password`].
pub const PASSWORD_REGISTER: &str = "password-required";

/// What the configuration will change about the cluster's users, once this node has found its cluster.
#[derive(Debug, Default)]
pub struct Provisional {
    /// The users that apply unless the cluster has known them.
    pub added: Vec<(String, Rules)>,
    /// The users that the operator has edited or removed.
    pub edited: Vec<(String, Option<Rules>)>,
}

/// A callback that learns whether clients need a password, on this node or on another one.
pub type Watcher = Box<dyn Fn(bool) + Send + Sync>;

/// All users, and the log of recent denials.
pub struct Users {
    default: Arc<User>,
    /// All users, including the default user.
    all: RwLock<BTreeMap<String, Arc<User>>>,
    /// `None` once the cluster's users are in force.
    provisional: Mutex<Option<Provisional>>,
    watcher: OnceLock<Watcher>,
    /// The recent denials.
    pub log: Mutex<AclLog>,
}

/// The options for parsing rules that a client sends.
pub fn manner(config: &Config) -> ParseOptions {
    let all_channels = config.acl_pubsub_default == AclPubsubDefault::Allchannels;
    ParseOptions { all_channels, unknown: Unknown::Refused }
}

/// The default user's rules, derived from `requirepass` alone.
pub fn default_rules(config: &Config) -> Rules {
    match config.requirepass.as_bytes() {
        [] => Rules::everything(),
        password => Rules { any_password: false, passwords: vec![hash(password)], ..Rules::everything() },
    }
}

/// Returns a user's current rules, or `None` if the user does not exist.
pub fn rules_of(registers: &Registers, config: &Config, name: &str) -> Option<Rules> {
    let text = registers.get(&format!("{PREFIX}{name}"));
    let known = text.map(|text| read(name, text));
    known.or_else(|| (name == DEFAULT_USER).then(|| default_rules(config)))
}

/// Whether the default user is the same on all nodes, so that `requirepass` does not decide its password.
pub fn is_default_shared(registers: &Registers) -> bool {
    registers.get(&format!("{PREFIX}{DEFAULT_USER}")).is_some()
}

/// Whether the `requirepass` of some node is in force.
pub fn is_password_announced(registers: &Registers) -> bool {
    registers.get(PASSWORD_REGISTER).is_some() && !is_default_shared(registers)
}

/// Parses the rules in a register. If they are invalid, the user gets no permissions.
fn read(name: &str, text: &str) -> Rules {
    let manner = ParseOptions { all_channels: false, unknown: Unknown::Kept };
    rules::read(text, manner).unwrap_or_else(|error| {
        tracing::error!(
            "could not parse the rules of user {name}, so the user has no permissions on this node: {error}"
        );
        Rules::new()
    })
}

impl Users {
    /// Creates the initial state, which contains only the default user.
    pub fn new(config: &Config) -> Users {
        let default = Arc::new(User::new(DEFAULT_USER, default_rules(config)));
        let all = RwLock::new(BTreeMap::from([(DEFAULT_USER.to_owned(), default.clone())]));
        Users { default, all, provisional: Mutex::default(), watcher: OnceLock::new(), log: Mutex::default() }
    }

    /// Has every later [`Users::follow`] call `watcher`. There is only one.
    pub fn watch(&self, watcher: Watcher) {
        assert!(self.watcher.set(watcher).is_ok(), "the users already have a watcher");
    }

    /// Makes the users provisional, or final with `None`. The next [`Users::follow`] applies that.
    pub fn set_provisional(&self, provisional: Option<Provisional>) {
        *self.provisional.lock() = provisional;
    }

    /// Whether this node does not know its cluster's users yet.
    pub fn are_provisional(&self) -> bool {
        self.provisional.lock().is_some()
    }

    /// The user that new connections start as.
    pub fn default(&self) -> Arc<User> {
        self.default.clone()
    }

    /// Looks up a user by name.
    pub fn get(&self, name: &str) -> Option<Arc<User>> {
        self.all.read().get(name).cloned()
    }

    /// All users, by name.
    pub fn all(&self) -> Vec<Arc<User>> {
        self.all.read().values().cloned().collect()
    }

    /// Authenticates a user. The check takes as long for an unknown name as for a known one.
    pub fn log_in(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        let user = std::str::from_utf8(name).ok().and_then(|name| self.get(name));
        let accepts_password = user
            .as_ref()
            .map_or_else(|| Rules::new().accepts_password(password), |user| user.rules().accepts_password(password));
        user.filter(|_| accepts_password)
    }

    /// Whether this user still exists.
    pub fn has(&self, user: &Arc<User>) -> bool {
        self.get(&user.name).is_some_and(|known| Arc::ptr_eq(&known, user))
    }

    /// Updates the users to match the registers.
    pub fn follow(&self, registers: &Registers, config: &Config, clients: &Clients) {
        let provisional = self.provisional.lock();
        let wanted = wanted(registers, config, provisional.as_ref());
        if let Some(watcher) = self.watcher.get() {
            watcher(!wanted[DEFAULT_USER].needs_no_password() || is_password_announced(registers));
        }
        let mut all = self.all.write();
        let names: Vec<String> = all.keys().filter(|name| !wanted.contains_key(*name)).cloned().collect();
        let gone: Vec<Arc<User>> = names.iter().filter_map(|name| all.remove(name)).collect();
        for user in &gone {
            disconnect(clients, user);
        }
        for (name, rules) in wanted {
            match all.get(&name) {
                Some(user) if provisional.is_some() && revokes_login(&user.rules(), &rules) => {
                    user.set_rules(rules);
                    // The names are compared, because a client that is just being admitted has a placeholder user.
                    let connected = clients.all();
                    connected.iter().filter(|client| client.user.load().name == name).for_each(|client| client.kill());
                }
                Some(user) => change(user, rules, clients),
                None => drop(all.insert(name.clone(), Arc::new(User::new(&name, rules)))),
            }
        }
    }
}

/// The rules of all users, including the default user.
fn wanted(registers: &Registers, config: &Config, provisional: Option<&Provisional>) -> BTreeMap<String, Rules> {
    let mut wanted: BTreeMap<String, Rules> =
        registers.with_prefix(PREFIX).map(|(name, text)| (name.to_owned(), read(name, text))).collect();
    let mut default = default_rules(config);
    if let Some(Provisional { added, edited }) = provisional {
        wanted.extend(added.iter().filter(|(name, _)| !registers.is_known(&format!("{PREFIX}{name}"))).cloned());
        for (name, rules) in edited {
            match rules {
                Some(rules) => wanted.insert(name.clone(), rules.clone()),
                None => wanted.remove(name),
            };
        }
        // A node that lacks the password of the other nodes is about to refuse to serve.
        default.any_password &= !is_password_announced(registers);
    }
    wanted.entry(DEFAULT_USER.to_owned()).or_insert(default);
    wanted
}

/// Whether `after` refuses a login that `before` accepts.
fn revokes_login(before: &Rules, after: &Rules) -> bool {
    let keeps_passwords = !before.any_password && before.passwords.iter().all(|kept| after.passwords.contains(kept));
    before.enabled && !(after.enabled && (after.any_password || keeps_passwords))
}

/// Disconnects all clients that are authenticated as `user`.
pub fn disconnect(clients: &Clients, user: &Arc<User>) {
    clients.all().iter().filter(|client| is_authenticated_as(client, user)).for_each(|client| client.kill());
}

fn is_authenticated_as(client: &Client, user: &Arc<User>) -> bool {
    Arc::ptr_eq(&client.user.load(), user)
}

/// Replaces a user's rules, and disconnects its clients that subscribe to channels that are now forbidden.
fn change(user: &Arc<User>, rules: Rules, clients: &Clients) {
    if **user.rules() == rules {
        return;
    }
    // Set the rules first, so that no client can subscribe under the old rules after the check below.
    user.set_rules(rules.clone());
    let allows = |channel: &[u8], is_pattern| {
        rules.selectors.iter().any(|selector: &Selector| selector.allows_channel(channel, is_pattern))
    };
    if rules.selectors.iter().all(|selector| selector.channels.is_some()) {
        let listeners: Vec<Arc<Client>> = clients
            .all()
            .into_iter()
            .filter(|client| client.is_subscribed() && is_authenticated_as(client, user))
            .collect();
        for client in listeners {
            let register = clients.subscriptions.read();
            let has_forbidden =
                |kind: Kind| register.names(client.id, kind).iter().any(|name| !allows(name, kind == Kind::Pattern));
            if KINDS.into_iter().any(has_forbidden) {
                client.kill();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeTag;

    fn registers(users: &[(&str, Option<&str>)]) -> Registers {
        let mut registers = Registers::default();
        for (name, rules) in users {
            registers.set(&format!("{PREFIX}{name}"), rules.map(str::to_owned), 1, NodeTag(1));
        }
        registers
    }

    #[test]
    fn requirepass_applies_until_a_register_defines_the_default_user() {
        let (mut config, clients) = (Config::default(), Clients::new());
        let users = Users::new(&config);
        assert!(users.default().rules().needs_no_password() && users.default().is_unlimited());
        config.set("requirepass", "a").unwrap();
        users.follow(&Registers::default(), &config, &clients);
        assert!(users.log_in(b"default", b"a").is_some() && users.log_in(b"default", b"b").is_none());
        users.follow(&registers(&[("default", Some("on nopass resetchannels -@all +get"))]), &config, &clients);
        assert!(users.default().rules().needs_no_password() && !users.default().is_unlimited());
        assert!(users.log_in(b"nobody", b"").is_none());
    }

    #[test]
    fn only_a_provisional_user_loses_its_clients_with_a_password() {
        for (is_provisional, before, after, is_killed) in [
            (true, "on nopass", "on >a", true),
            (true, "on >a", "on >b", true),
            (true, "on >a", "off >a", true),
            (true, "on >a", "on >a >b +get", false),
            (false, "on nopass", "on >a", false),
        ] {
            let (config, clients) = (Config::default(), Clients::new());
            let users = Users::new(&config);
            users.set_provisional(is_provisional.then(Provisional::default));
            users.follow(&registers(&[("default", Some(before))]), &config, &clients);
            let client = clients.enter(9, "a:1".into(), "b:2".into(), 3).unwrap();
            client.user.store(users.default());
            users.follow(&registers(&[("default", Some(after))]), &config, &clients);
            assert_eq!(client.is_killed(), is_killed, "{before}, then {after}");
        }
    }

    #[test]
    fn deleting_a_user_disconnects_its_clients() {
        let (config, clients) = (Config::default(), Clients::new());
        let users = Users::new(&config);
        users.follow(&registers(&[("a", Some("on nopass")), ("b", Some("on nopass"))]), &config, &clients);
        let enter = |name: &str| {
            let entry = clients.enter(9, "a:1".into(), "b:2".into(), 3).unwrap();
            entry.user.store(users.get(name).unwrap());
            entry
        };
        let (a, b) = (enter("a"), enter("b"));
        users.follow(&registers(&[("a", None), ("b", Some("on nopass +get"))]), &config, &clients);
        assert!(a.is_killed() && !b.is_killed());
        assert!(users.get("a").is_none());
    }

    #[test]
    fn subscriber_is_disconnected_only_when_it_loses_access() {
        let (config, clients) = (Config::default(), Clients::new());
        let users = Users::new(&config);
        let follow = |rules: &str| users.follow(&registers(&[("a", Some(rules))]), &config, &clients);
        follow("on resetchannels &foo:1 &bar:*");
        let listener = clients.enter(9, "a:1".into(), "b:2".into(), 3).unwrap();
        listener.user.store(users.get("a").unwrap());
        listener.resubscribe(|register, client| {
            register.subscribe(client.id, client, Kind::Channel, b"foo:1");
            register.subscribe(client.id, client, Kind::Pattern, b"bar:*")
        });
        follow("on resetchannels &foo:1 &bar:* &more");
        follow("on &*");
        assert!(!listener.is_killed());
        follow("on resetchannels &foo:1 &bar:x");
        assert!(listener.is_killed());
    }
}
