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

/// More commands than there ever will be.
const COMMANDS_MAX: usize = 1024;

/// The SHA-256 of a password.
pub type PasswordHash = [u8; 32];

/// A set of commands, by their numbers in the command table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commands {
    bits: [u64; COMMANDS_MAX / 64],
    /// Whether it began with all commands, so that those of later releases are among them.
    pub future: bool,
}

impl Commands {
    /// None.
    pub const NONE: Commands = Commands { bits: [0; COMMANDS_MAX / 64], future: false };

    /// All, those of later releases included.
    pub const ALL: Commands = Commands { bits: [u64::MAX; COMMANDS_MAX / 64], future: true };

    /// Whether one is among them.
    pub fn has(&self, number: u16) -> bool {
        self.bits[usize::from(number) / 64] >> (number % 64) & 1 == 1
    }

    /// Puts one in, or takes it out.
    pub fn set(&mut self, number: u16, is_in: bool) {
        let (word, bit) = (&mut self.bits[usize::from(number) / 64], 1 << (number % 64));
        if is_in { *word |= bit } else { *word &= !bit }
    }
}

/// Keys by a pattern, and what may be done with them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPattern {
    /// As KEYS takes it.
    pub pattern: String,
    /// Whether their values may be read.
    pub reads: bool,
    /// Whether they may be changed.
    pub writes: bool,
}

/// What a command does with a key's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyAccess {
    /// It tells something of it.
    pub reads: bool,
    /// It changes it.
    pub writes: bool,
}

/// One set of permissions; a command must be allowed by one of a user's as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    /// What may be run.
    pub commands: Commands,
    /// Of other commands: with which first arguments they may be run nevertheless (`+select|0`).
    pub first_arguments: BTreeMap<u16, BTreeSet<String>>,
    /// The rules after `+@all` or `-@all` that produced `commands` and `first_arguments`, in order. They are stored
    /// instead of their result, because a category covers more commands in a later release.
    pub command_rules: Vec<String>,
    /// Which keys may be named; `None`: all.
    pub keys: Option<Vec<KeyPattern>>,
    /// By which patterns channels may be named; `None`: all.
    pub channels: Option<Vec<String>>,
}

impl Selector {
    /// Nothing is allowed.
    pub fn nothing() -> Selector {
        let (first_arguments, keys, channels) = (BTreeMap::new(), Some(Vec::new()), Some(Vec::new()));
        Selector { commands: Commands::NONE, first_arguments, command_rules: Vec::new(), keys, channels }
    }

    /// Everything is.
    pub fn everything() -> Selector {
        Selector { commands: Commands::ALL, keys: None, channels: None, ..Selector::nothing() }
    }

    /// Whether a command may be run, whatever it is about.
    pub fn allows(&self, command: u16, first_argument: Option<&[u8]>) -> bool {
        let is_listed = |allowed: &BTreeSet<String>| {
            first_argument.is_some_and(|given| allowed.iter().any(|one| given.eq_ignore_ascii_case(one.as_bytes())))
        };
        self.commands.has(command) || self.first_arguments.get(&command).is_some_and(is_listed)
    }

    /// Whether this may be done with a key.
    pub fn allows_key(&self, key: &[u8], access: KeyAccess) -> bool {
        let Some(patterns) = &self.keys else { return true };
        let allows = |pattern: &KeyPattern| {
            (pattern.reads || !access.reads)
                && (pattern.writes || !access.writes)
                && glob::matches(pattern.pattern.as_bytes(), key, false)
        };
        patterns.iter().any(allows)
    }

    /// Whether this may be done with any key.
    pub fn allows_all_keys(&self, access: KeyAccess) -> bool {
        let allows = |pattern: &KeyPattern| {
            (pattern.reads || !access.reads) && (pattern.writes || !access.writes) && pattern.pattern == "*"
        };
        self.keys.as_ref().is_none_or(|patterns| patterns.iter().any(allows))
    }

    /// Whether a channel may be used. A pattern to subscribe to must be one of those allowed, to the letter.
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

/// All that is set of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Whether anybody may log in.
    pub enabled: bool,
    /// Whether any password will do.
    pub any_password: bool,
    /// `sanitize-payload` or `skip-sanitize-payload`, as somebody has said it; every payload is checked here.
    pub sanitizes: Option<bool>,
    /// The passwords that will do.
    pub passwords: Vec<PasswordHash>,
    /// The permissions; the first is the user's own, the others stand in brackets.
    pub selectors: Vec<Selector>,
}

impl Rules {
    /// A user that was just made.
    pub fn new() -> Rules {
        Rules {
            enabled: false,
            any_password: false,
            sanitizes: None,
            passwords: Vec::new(),
            selectors: vec![Selector::nothing()],
        }
    }

    /// The default user, as long as nobody has said anything else.
    pub fn everything() -> Rules {
        Rules { enabled: true, any_password: true, selectors: vec![Selector::everything()], ..Rules::new() }
    }

    /// Whether a connection is logged in without a word, where these are the default user's.
    pub fn needs_no_password(&self) -> bool {
        self.enabled && self.any_password
    }

    /// Whether somebody who gives this password is let in. A wrong one takes as long as a right one.
    pub fn lets_in(&self, password: &[u8]) -> bool {
        let given = hash(password);
        let knows = self.passwords.iter().fold(false, |knows, hash| knows | bool::from(hash.ct_eq(&given)));
        self.enabled && (self.any_password || knows)
    }
}

impl Default for Rules {
    fn default() -> Rules {
        Rules::new()
    }
}

/// What is kept of a password.
pub fn hash(password: &[u8]) -> PasswordHash {
    Sha256::digest(password).into()
}

/// A user, as connections hold it.
#[derive(Debug)]
pub struct User {
    /// Its name.
    pub name: String,
    rules: ArcSwap<Rules>,
    unlimited: AtomicBool,
}

static ANYBODY: LazyLock<Arc<User>> = LazyLock::new(|| Arc::new(User::new(DEFAULT_USER, Rules::everything())));

static STRANGER: LazyLock<Arc<User>> =
    LazyLock::new(|| Arc::new(User::new(DEFAULT_USER, Rules { any_password: false, ..Rules::everything() })));

impl User {
    /// A user with these rules.
    pub fn new(name: &str, rules: Rules) -> User {
        let user =
            User { name: name.to_owned(), rules: ArcSwap::from_pointee(rules), unlimited: AtomicBool::new(false) };
        user.note_limits();
        user
    }

    /// A default user who may do everything, once logged in; `is_open`: who is asked for no password.
    pub fn anybody(is_open: bool) -> Arc<User> {
        if is_open { ANYBODY.clone() } else { STRANGER.clone() }
    }

    /// The rules as they are now.
    pub fn rules(&self) -> Guard<Arc<Rules>> {
        self.rules.load()
    }

    /// Other rules hold from now on.
    pub fn set_rules(&self, rules: Rules) {
        self.rules.store(Arc::new(rules));
        self.note_limits();
    }

    fn note_limits(&self) {
        let unlimited = self.rules.load().selectors.iter().any(Selector::is_unlimited);
        self.unlimited.store(unlimited, Ordering::Release);
    }

    /// Whether it may run every command with every key and channel.
    #[inline]
    pub fn is_unlimited(&self) -> bool {
        self.unlimited.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_allows_what_it_says_and_no_more() {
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
    fn who_may_do_everything_is_known_at_a_glance() {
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
    fn a_disabled_user_lets_nobody_in() {
        let mut rules = Rules { passwords: vec![hash(b"a"), hash(b"b")], ..Rules::new() };
        assert!(!rules.lets_in(b"a"));
        rules.enabled = true;
        assert!(rules.lets_in(b"a") && rules.lets_in(b"b") && !rules.lets_in(b"c") && !rules.lets_in(b""));
        rules.any_password = true;
        assert!(rules.lets_in(b"c") && rules.needs_no_password());
    }
}
