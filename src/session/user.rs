//! Users of the access control list (ACL): their passwords and permissions, in the form that connections check.
//!
//! # Contract
//! - A connection holds its [`User`] for as long as it is logged in. Changed rules apply from its next command.
//! - [`User::is_unlimited`] reads one byte, and a user with full permissions needs no further checks.
//! - Commands are identified by number here. [`crate::command`] knows their names and which arguments are keys.
//!
//! [`crate::command::acl`] parses rules such as `+@all ~*`.

use crate::util::glob;
use arc_swap::{ArcSwap, Guard};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use subtle::ConstantTimeEq;

/// The name of the user that connections begin with.
pub const DEFAULT_USER: &str = "default";

/// An upper bound on the size of the command table.
const COMMANDS_MAX: usize = 1024;

/// The SHA-256 of a password.
pub type PasswordHash = [u8; 32];

/// A set of commands, by their numbers in the command table.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Commands {
    bits: [u64; COMMANDS_MAX / 64],
    /// Whether the set started from `+@all`, and so includes the commands of later releases.
    pub future: bool,
}

impl Commands {
    /// The empty set.
    pub const NONE: Commands = Commands { bits: [0; COMMANDS_MAX / 64], future: false };

    /// All commands, including those of later releases.
    pub const ALL: Commands = Commands { bits: [u64::MAX; COMMANDS_MAX / 64], future: true };

    /// Whether the set contains a command.
    pub fn has(&self, number: u16) -> bool {
        self.bits[usize::from(number) / 64] >> (number % 64) & 1 == 1
    }

    /// Adds or removes a command.
    pub fn set(&mut self, number: u16, is_in: bool) {
        let (word, bit) = (&mut self.bits[usize::from(number) / 64], 1 << (number % 64));
        if is_in { *word |= bit } else { *word &= !bit }
    }
}

/// The permissions for the keys that match a pattern.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyPattern {
    /// A glob pattern, as in `KEYS`.
    pub pattern: String,
    /// Whether their values may be read.
    pub reads: bool,
    /// Whether they may be changed.
    pub writes: bool,
}

/// What a command does with a key's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyAccess {
    /// The command reveals information about the value.
    pub reads: bool,
    /// The command changes the value.
    pub writes: bool,
}

impl KeyPattern {
    fn grants(&self, access: KeyAccess) -> bool {
        (self.reads || !access.reads) && (self.writes || !access.writes)
    }
}

/// One set of permissions. A single selector must allow a command together with all its keys and channels.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Selector {
    pub commands: Commands,
    /// The commands that are allowed only with certain first arguments, as in `+select|0`.
    pub first_arguments: BTreeMap<u16, BTreeSet<String>>,
    /// The rules after `+@all` or `-@all` that produced `commands` and `first_arguments`, in order. They are stored
    /// instead of their result, because a category covers more commands in a later release.
    pub command_rules: Vec<String>,
    /// The allowed keys. `None` allows all.
    pub keys: Option<Vec<KeyPattern>>,
    /// The patterns of the allowed channels. `None` allows all.
    pub channels: Option<Vec<String>>,
}

impl Selector {
    pub fn nothing() -> Selector {
        let (first_arguments, keys, channels) = (BTreeMap::new(), Some(Vec::new()), Some(Vec::new()));
        Selector { commands: Commands::NONE, first_arguments, command_rules: Vec::new(), keys, channels }
    }

    pub fn everything() -> Selector {
        Selector { commands: Commands::ALL, keys: None, channels: None, ..Selector::nothing() }
    }

    /// Whether a command is allowed, regardless of its keys and channels.
    pub fn allows(&self, command: u16, first_argument: Option<&[u8]>) -> bool {
        let is_listed = |allowed: &BTreeSet<String>| {
            first_argument.is_some_and(|given| allowed.iter().any(|one| given.eq_ignore_ascii_case(one.as_bytes())))
        };
        self.commands.has(command) || self.first_arguments.get(&command).is_some_and(is_listed)
    }

    pub fn allows_key(&self, key: &[u8], access: KeyAccess) -> bool {
        let Some(patterns) = &self.keys else { return true };
        patterns.iter().any(|pattern| pattern.grants(access) && glob::matches(pattern.pattern.as_bytes(), key, false))
    }

    pub fn allows_all_keys(&self, access: KeyAccess) -> bool {
        let allows = |pattern: &KeyPattern| pattern.grants(access) && pattern.pattern == "*";
        self.keys.as_ref().is_none_or(|patterns| patterns.iter().any(allows))
    }

    /// Whether a channel may be used. A subscription pattern must equal one of the allowed patterns exactly.
    pub fn allows_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let Some(allowed) = &self.channels else { return true };
        allowed.iter().map(String::as_bytes).any(|pattern| match is_pattern {
            true => pattern == channel,
            false => glob::matches(pattern, channel, false),
        })
    }

    fn is_unlimited(&self) -> bool {
        self.commands == Commands::ALL && self.keys.is_none() && self.channels.is_none()
    }
}

/// A user's passwords, flags and permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Whether clients may log in as this user.
    pub enabled: bool,
    /// Whether any password is accepted (`nopass`).
    pub any_password: bool,
    /// The `sanitize-payload` or `skip-sanitize-payload` flag, if set. Dynamis checks every payload regardless.
    pub sanitizes: Option<bool>,
    pub passwords: Vec<PasswordHash>,
    /// The permissions. The first is the root selector, and the others are written in parentheses.
    pub selectors: Vec<Selector>,
}

impl Rules {
    /// The rules of a new user, which is disabled and has no permissions.
    pub fn new() -> Rules {
        Rules {
            enabled: false,
            any_password: false,
            sanitizes: None,
            passwords: Vec::new(),
            selectors: vec![Selector::nothing()],
        }
    }

    /// The initial rules of the default user.
    pub fn everything() -> Rules {
        Rules { enabled: true, any_password: true, selectors: vec![Selector::everything()], ..Rules::new() }
    }

    /// Whether the user is enabled and has `nopass`. For the default user, this means that clients need no `AUTH`.
    pub fn needs_no_password(&self) -> bool {
        self.enabled && self.any_password
    }

    /// Whether a client may log in with this password. The comparison takes constant time.
    pub fn accepts_password(&self, password: &[u8]) -> bool {
        let given = hash(password);
        let is_match = self.passwords.iter().fold(false, |is_match, hash| is_match | bool::from(hash.ct_eq(&given)));
        self.enabled && (self.any_password || is_match)
    }
}

impl Default for Rules {
    fn default() -> Rules {
        Rules::new()
    }
}

/// Hashes a password for storage.
pub fn hash(password: &[u8]) -> PasswordHash {
    Sha256::digest(password).into()
}

/// An ACL user, shared by the connections that are logged in as it.
#[derive(Debug)]
pub struct User {
    pub name: String,
    rules: ArcSwap<Rules>,
    unlimited: AtomicBool,
}

static OPEN_DEFAULT_USER: LazyLock<Arc<User>> =
    LazyLock::new(|| Arc::new(User::new(DEFAULT_USER, Rules::everything())));

static LOCKED_DEFAULT_USER: LazyLock<Arc<User>> =
    LazyLock::new(|| Arc::new(User::new(DEFAULT_USER, Rules { any_password: false, ..Rules::everything() })));

impl User {
    pub fn new(name: &str, rules: Rules) -> User {
        let user =
            User { name: name.to_owned(), rules: ArcSwap::from_pointee(rules), unlimited: AtomicBool::new(false) };
        user.update_unlimited();
        user
    }

    /// A default user with all permissions. If `is_open` is true, it needs no password.
    pub fn anybody(is_open: bool) -> Arc<User> {
        if is_open { OPEN_DEFAULT_USER.clone() } else { LOCKED_DEFAULT_USER.clone() }
    }

    pub fn rules(&self) -> Guard<Arc<Rules>> {
        self.rules.load()
    }

    pub fn set_rules(&self, rules: Rules) {
        self.rules.store(Arc::new(rules));
        self.update_unlimited();
    }

    fn update_unlimited(&self) {
        let unlimited = self.rules.load().selectors.iter().any(Selector::is_unlimited);
        self.unlimited.store(unlimited, Ordering::Release);
    }

    /// Whether the user may run every command with every key and channel.
    #[inline]
    pub fn is_unlimited(&self) -> bool {
        self.unlimited.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_pattern_grants_only_its_own_access() {
        let pattern = |pattern: &str, reads, writes| KeyPattern { pattern: pattern.into(), reads, writes };
        let keys = Some(vec![pattern("r*", true, false), pattern("w*", false, true), pattern("*", false, true)]);
        let selector = Selector { keys, ..Selector::nothing() };
        let access = |reads, writes| KeyAccess { reads, writes };
        assert!(selector.allows_key(b"rx", access(true, false)) && selector.allows_key(b"rx", access(false, true)));
        assert!(!selector.allows_key(b"rx", access(true, true)), "two patterns do not add up");
        assert!(selector.allows_key(b"wx", access(false, false)) && !selector.allows_key(b"wx", access(true, false)));
        assert!(selector.allows_all_keys(access(false, true)) && !selector.allows_all_keys(access(true, false)));
    }

    #[test]
    fn is_unlimited_follows_rule_changes() {
        let user = User::new("a", Rules::everything());
        assert!(user.is_unlimited());
        let mut rules = Rules::everything();
        rules.selectors[0].commands.set(7, false);
        assert!(!rules.selectors[0].commands.has(7) && rules.selectors[0].commands.has(8));
        user.set_rules(rules.clone());
        assert!(!user.is_unlimited());
        rules.selectors.push(Selector::everything());
        user.set_rules(rules);
        assert!(user.is_unlimited());
    }

    #[test]
    fn disabled_user_cannot_log_in() {
        let mut rules = Rules { passwords: vec![hash(b"a"), hash(b"b")], ..Rules::new() };
        assert!(!rules.accepts_password(b"a"));
        rules.enabled = true;
        assert!(
            rules.accepts_password(b"a")
                && rules.accepts_password(b"b")
                && !rules.accepts_password(b"c")
                && !rules.accepts_password(b"")
        );
        rules.any_password = true;
        assert!(rules.accepts_password(b"c") && rules.needs_no_password());
    }
}
