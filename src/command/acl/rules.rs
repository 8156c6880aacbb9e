//! Parses and formats ACL rules, such as `on >secret ~app:* +@read (+set ~x)`.
//!
//! # Contract
//! - The syntax and errors match Redis 7.0. A rejected rule changes nothing, and an error never reveals a password.
//! - [`read`] parses the output of [`describe`] back into the same rules. Command rules are stored as they were given,
//!   as in Redis 7.2, so they keep their meaning in a release that has more commands.
//! - Rules are UTF-8 text, but a password may contain any bytes.

use super::{categories, unsupported};
use crate::command::table::{Entry, table};
use crate::config::REDACTED;
use crate::session::user::{Commands, KeyPattern, PasswordHash, Rules, Selector, hash};
use std::fmt::Write;

/// Why a rule is invalid. The messages match Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The text is not a rule, or contains forbidden characters.
    #[error("Syntax error")]
    Syntax,
    /// There is no such command or category.
    #[error("Unknown command or category name in ACL")]
    Unknown,
    /// A key pattern was added although all keys are already allowed.
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try 'resetkeys' \
         to start with an empty list of patterns"
    )]
    AllKeys,
    /// A channel pattern was added although all channels are already allowed.
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. Try \
         'resetchannels' to start with an empty list of channels"
    )]
    AllChannels,
    /// The user does not have the password that the rule removes.
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    /// The password hash is not a SHA-256 hash in lower-case hexadecimal.
    #[error("The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters")]
    BadHash,
    /// The rule restricts the first argument of a subcommand, as in `+config|get|x`.
    #[error("Allowing first-arg of a subcommand is not supported")]
    FirstArgument,
    /// The rule is one of Valkey's that limit a user to some databases.
    #[error(
        "A user cannot be limited to some databases; remove this rule, and limit the user with key patterns instead"
    )]
    Databases,
}

/// How to treat a rule that names a command or category that neither Dynamis nor Redis has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unknown {
    Refused,
    /// The rule is kept and has no effect, because a later release may have written it.
    Kept,
}

#[derive(Clone, Copy, Debug)]
pub struct ParseOptions {
    /// Whether new users and selectors may use all channels (`acl-pubsub-default`).
    pub all_channels: bool,
    /// How to treat unknown commands.
    pub unknown: Unknown,
}

impl ParseOptions {
    fn selector(self) -> Selector {
        let channels = if self.all_channels { None } else { Some(Vec::new()) };
        Selector { channels, ..Selector::nothing() }
    }

    pub fn user(self) -> Rules {
        Rules { selectors: vec![self.selector()], ..Rules::new() }
    }
}

/// Applies all of the given rules to a user, or none. Errors use Redis's wording.
pub fn change<W: AsRef<[u8]>>(before: &Rules, words: &[W], manner: ParseOptions) -> Result<Rules, String> {
    apply_all(before, words, manner, |_, word| format!("'{}'", redacted(word)))
}

/// Reads a user's rules from a configuration, whose errors are logged. An invalid rule may be part of a password that
/// contains a space or lacks its `>`, so the error gives its position, and quotes it only if it names a command.
pub fn read_configured(words: &[&str], manner: ParseOptions) -> Result<Rules, String> {
    apply_all(&manner.user(), words, manner, |position, word| match word.first() {
        Some(b'+' | b'-') => format!("'{}'", redacted(word)),
        _ => format!("number {position}"),
    })
}

/// Applies all rules or none. `name` describes a rule for the error, given its position and its text.
fn apply_all<W: AsRef<[u8]>>(
    before: &Rules,
    words: &[W],
    manner: ParseOptions,
    name: fn(usize, &[u8]) -> String,
) -> Result<Rules, String> {
    let mut rules = before.clone();
    for (position, word) in (1..).zip(joined(words)?) {
        let refused = |error| format!("Error in ACL SETUSER modifier {}: {error}", name(position, &word));
        apply(&mut rules, &word, manner).map_err(refused)?;
    }
    Ok(rules)
}

/// Parses the output of [`describe`].
pub fn read(text: &str, manner: ParseOptions) -> Result<Rules, String> {
    // Start without any permissions, so that the defaults for new users grant nothing that the text omits.
    let words: Vec<&str> = text.split_ascii_whitespace().collect();
    change(&Rules::new(), &words, manner)
}

/// Formats a rule or selector for an error message, with passwords redacted.
fn redacted(word: &[u8]) -> String {
    let word = String::from_utf8_lossy(word);
    let starts_rule = |at: usize| word[..at].chars().next_back().is_none_or(|before| matches!(before, '(' | ' '));
    match word.match_indices(['>', '<', '#', '!']).find(|(at, _)| starts_rule(*at)) {
        Some((at, _)) => format!("{}{REDACTED}", &word[..=at]),
        None => word.into_owned(),
    }
}

/// Joins the words of each parenthesized selector into one, and leaves the other words unchanged.
fn joined<W: AsRef<[u8]>>(words: &[W]) -> Result<Vec<Vec<u8>>, String> {
    let mut joined: Vec<Vec<u8>> = Vec::with_capacity(words.len());
    let mut open: Option<Vec<u8>> = None;
    for word in words.iter().map(AsRef::as_ref) {
        match &mut open {
            Some(selector) => {
                selector.push(b' ');
                selector.extend_from_slice(word);
                if word.ends_with(b")") {
                    joined.extend(open.take());
                }
            }
            None if word.starts_with(b"(") && !word.ends_with(b")") => open = Some(word.to_vec()),
            None => joined.push(word.to_vec()),
        }
    }
    match open {
        Some(selector) => {
            let begin = selector.split(|byte| *byte == b' ').next().unwrap_or_default();
            Err(format!("Unmatched parenthesis in acl selector starting at '{}'.", redacted(begin)))
        }
        None => Ok(joined),
    }
}

fn apply(rules: &mut Rules, word: &[u8], manner: ParseOptions) -> Result<(), RuleError> {
    match word {
        [] => return Ok(()),
        [b'>', password @ ..] => {
            add_password(rules, hash(password));
            return Ok(());
        }
        [b'#', text @ ..] => {
            add_password(rules, parse_hash(text)?);
            return Ok(());
        }
        [b'<', password @ ..] => return remove_password(rules, &hash(password)),
        [b'!', text @ ..] => return remove_password(rules, &parse_hash(text)?),
        _ => {}
    }
    let text = std::str::from_utf8(word).map_err(|_| RuleError::Syntax)?;
    if let Some(inside) = text.strip_prefix('(').and_then(|text| text.strip_suffix(')')) {
        let mut selector = manner.selector();
        for word in inside.split_ascii_whitespace() {
            // Such a rule would end the selector early when the stored text is read again.
            if word.ends_with(')') {
                return Err(RuleError::Syntax);
            }
            apply_to_selector(&mut selector, word, manner)?;
        }
        rules.selectors.push(selector);
        return Ok(());
    }
    match &*text.to_ascii_lowercase() {
        "on" => rules.enabled = true,
        "off" => rules.enabled = false,
        "sanitize-payload" => rules.sanitizes = Some(true),
        "skip-sanitize-payload" => rules.sanitizes = Some(false),
        "nopass" => (rules.any_password, rules.passwords) = (true, Vec::new()),
        "resetpass" => (rules.any_password, rules.passwords) = (false, Vec::new()),
        "clearselectors" => rules.selectors.truncate(1),
        "reset" => *rules = Rules { sanitizes: Some(true), ..manner.user() },
        _ => return apply_to_selector(&mut rules.selectors[0], text, manner),
    }
    Ok(())
}

fn add_password(rules: &mut Rules, hash: PasswordHash) {
    rules.any_password = false;
    if !rules.passwords.contains(&hash) {
        rules.passwords.push(hash);
    }
}

fn remove_password(rules: &mut Rules, hash: &PasswordHash) -> Result<(), RuleError> {
    let place = rules.passwords.iter().position(|known| known == hash).ok_or(RuleError::NoSuchPassword)?;
    rules.passwords.remove(place);
    Ok(())
}

fn parse_hash(text: &[u8]) -> Result<PasswordHash, RuleError> {
    let mut hash = PasswordHash::default();
    let is_valid = hex::decode_to_slice(text, &mut hash).is_ok() && !text.iter().any(u8::is_ascii_uppercase);
    if is_valid { Ok(hash) } else { Err(RuleError::BadHash) }
}

fn apply_to_selector(selector: &mut Selector, word: &str, manner: ParseOptions) -> Result<(), RuleError> {
    match &*word.to_ascii_lowercase() {
        "allkeys" | "~*" => selector.keys = None,
        "resetkeys" => selector.keys = Some(Vec::new()),
        "allchannels" | "&*" => selector.channels = None,
        "resetchannels" => selector.channels = Some(Vec::new()),
        "allcommands" | "+@all" => reset_commands(selector, Commands::ALL),
        "nocommands" | "-@all" => reset_commands(selector, Commands::NONE),
        // Valkey writes this for every user that may use all databases.
        "alldbs" => {}
        lower if lower == "resetdbs" || lower.starts_with("db=") => return Err(RuleError::Databases),
        // A rule that contains a space would become two rules when the stored text is read again.
        _ if has_spaces(word) => return Err(RuleError::Syntax),
        lower => {
            let (first, rest) = word.split_at_checked(1).ok_or(RuleError::Syntax)?;
            return match first {
                "~" => add_keys(selector, KeyPattern { pattern: rest.to_owned(), reads: true, writes: true }),
                "%" => add_keys(selector, parse_key_pattern(rest)?),
                "&" => add_channels(selector, rest),
                "+" | "-" => {
                    match change_commands(selector, first == "+", &lower[1..]) {
                        Err(RuleError::Unknown) if manner.unknown == Unknown::Kept => {}
                        Err(RuleError::Unknown) if unsupported::contains(&lower[1..]) => {}
                        changed => changed?,
                    }
                    record_command_rule(selector, lower);
                    Ok(())
                }
                _ => Err(RuleError::Syntax),
            };
        }
    }
    Ok(())
}

/// Parses the text after `%`: `R~pattern`, `W~pattern` or `RW~pattern`.
fn parse_key_pattern(text: &str) -> Result<KeyPattern, RuleError> {
    let (permissions, pattern) = text.split_once('~').ok_or(RuleError::Syntax)?;
    let mut key = KeyPattern { pattern: pattern.to_owned(), reads: false, writes: false };
    for letter in permissions.chars() {
        let permission = match letter.to_ascii_uppercase() {
            'R' => &mut key.reads,
            'W' => &mut key.writes,
            _ => return Err(RuleError::Syntax),
        };
        if std::mem::replace(permission, true) {
            return Err(RuleError::Syntax);
        }
    }
    if key.reads || key.writes { Ok(key) } else { Err(RuleError::Syntax) }
}

/// Whether a name or pattern contains whitespace or NUL, which a space-separated list of rules cannot represent.
pub fn has_spaces(text: &str) -> bool {
    text.chars().any(|letter| letter.is_ascii_whitespace() || letter == '\x0b' || letter == '\0')
}

fn add_keys(selector: &mut Selector, key: KeyPattern) -> Result<(), RuleError> {
    let patterns = selector.keys.as_mut().ok_or(RuleError::AllKeys)?;
    match patterns.iter_mut().find(|known| known.pattern == key.pattern) {
        Some(known) => (known.reads, known.writes) = (known.reads | key.reads, known.writes | key.writes),
        None => patterns.push(key),
    }
    Ok(())
}

fn add_channels(selector: &mut Selector, pattern: &str) -> Result<(), RuleError> {
    let patterns = selector.channels.as_mut().ok_or(RuleError::AllChannels)?;
    if !patterns.iter().any(|known| known == pattern) {
        patterns.push(pattern.to_owned());
    }
    Ok(())
}

fn reset_commands(selector: &mut Selector, commands: Commands) {
    selector.commands = commands;
    selector.first_arguments.clear();
    selector.command_rules.clear();
}

/// Appends a lower-case rule, and drops the rules that have no effect in any release.
fn record_command_rule(selector: &mut Selector, rule: &str) {
    let is_overridden = |earlier: &str| {
        earlier[1..].strip_prefix(&rule[1..]).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
    };
    let rules = &mut selector.command_rules;
    rules.retain(|earlier| !is_overridden(earlier));
    rules.push(rule.to_owned());
    let initial_sign = if selector.commands.future { '+' } else { '-' };
    let redundant = rules.iter().take_while(|rule| rule.starts_with(initial_sign)).count();
    rules.drain(..redundant);
}

/// `+name`, `-name`, `+@category`, `+name|subcommand`, `+name|argument`. `name` is in lower case.
fn change_commands(selector: &mut Selector, allows: bool, name: &str) -> Result<(), RuleError> {
    if let Some(category) = name.strip_prefix('@') {
        let commands = categories::commands(category).ok_or(RuleError::Unknown)?;
        commands.iter().for_each(|number| set(selector, &table().entries[usize::from(*number)], allows));
        return Ok(());
    }
    if let Some(entry) = table().whole_name(name.as_bytes()) {
        set(selector, entry, allows);
        return Ok(());
    }
    let Some((command, argument)) = name.rsplit_once('|').filter(|_| allows) else { return Err(RuleError::Unknown) };
    let entry = table().whole_name(command.as_bytes()).ok_or(RuleError::Unknown)?;
    match () {
        () if entry.name.contains('|') => Err(RuleError::FirstArgument),
        () if argument.is_empty() => Err(RuleError::Syntax),
        () if entry.has_subcommands() => Err(RuleError::Unknown),
        () if selector.commands.has(entry.number) => Ok(()),
        () => {
            selector.first_arguments.entry(entry.number).or_default().insert(argument.to_owned());
            Ok(())
        }
    }
}

/// Allows or denies a command and all of its subcommands.
fn set(selector: &mut Selector, entry: &'static Entry, allows: bool) {
    selector.first_arguments.remove(&entry.number);
    selector.commands.set(entry.number, allows);
    table().subcommands(entry).iter().for_each(|subcommand| selector.commands.set(subcommand.number, allows));
}

/// Formats a user as a list of rules that recreates it.
pub fn describe(rules: &Rules) -> String {
    let mut text = flags(rules).join(" ");
    for password in &rules.passwords {
        let _ = write!(text, " #{}", hex::encode(password));
    }
    for (at, selector) in rules.selectors.iter().enumerate() {
        let (keys, channels) = (describe_keys(selector), describe_channels(selector));
        let channels = if selector.channels.is_none() { channels } else { format!("resetchannels {channels}") };
        let parts = [keys, channels.trim_end().to_owned(), describe_commands(selector)];
        let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        // Writing to a String cannot fail.
        let _ = match at {
            0 => write!(text, " {}", parts.join(" ")),
            _ => write!(text, " ({})", parts.join(" ")),
        };
    }
    text
}

/// A user's flags, such as `on` and `nopass`.
pub fn flags(rules: &Rules) -> Vec<&'static str> {
    let mut flags = vec![if rules.enabled { "on" } else { "off" }];
    flags.extend(rules.any_password.then_some("nopass"));
    flags.extend(rules.sanitizes.map(|sanitizes| if sanitizes { "sanitize-payload" } else { "skip-sanitize-payload" }));
    flags
}

/// Formats a selector's key patterns.
pub fn describe_keys(selector: &Selector) -> String {
    let Some(patterns) = &selector.keys else { return "~*".to_owned() };
    let one = |key: &KeyPattern| match (key.reads, key.writes) {
        (true, false) => format!("%R~{}", key.pattern),
        (false, true) => format!("%W~{}", key.pattern),
        // `~*` would mean `allkeys`, after which no other pattern is accepted.
        _ if key.pattern == "*" => "%RW~*".to_owned(),
        _ => format!("~{}", key.pattern),
    };
    patterns.iter().map(one).collect::<Vec<_>>().join(" ")
}

/// Formats a selector's channel patterns.
pub fn describe_channels(selector: &Selector) -> String {
    let Some(patterns) = &selector.channels else { return "&*".to_owned() };
    patterns.iter().map(|pattern| format!("&{pattern}")).collect::<Vec<_>>().join(" ")
}

/// The command rules: `+@all` or `-@all`, then the others in the order in which they were given.
pub fn describe_commands(selector: &Selector) -> String {
    let initial = if selector.commands.future { "+@all" } else { "-@all" };
    let rules = std::iter::once(initial).chain(selector.command_rules.iter().map(String::as_str));
    rules.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MANNER: ParseOptions = ParseOptions { all_channels: false, unknown: Unknown::Refused };

    fn changed(text: &str) -> Result<Rules, String> {
        change(&MANNER.user(), &text.split(' ').collect::<Vec<_>>(), MANNER)
    }

    fn commands(text: &str) -> String {
        describe_commands(&changed(text).unwrap().selectors[0])
    }

    #[test]
    fn rules_are_formatted_as_in_redis() {
        assert_eq!(describe(&Rules::everything()), "on nopass ~* &* +@all");
        assert_eq!(describe(&changed("on nopass &foo +@all").unwrap()), "on nopass resetchannels &foo +@all");
        assert_eq!(describe(&MANNER.user()), "off resetchannels -@all");
        assert_eq!(
            describe(&changed("on >a %R~r %W~w %W~r (+get ~x) ( +set  ~y )").unwrap()),
            "on #ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb ~r %W~w resetchannels -@all (~x resetchannels \
             -@all +get) (~y resetchannels -@all +set)"
        );
        assert_eq!(commands("+@all -client|kill"), "+@all -client|kill");
        assert_eq!(commands("+@all -config +config|get"), "+@all -config +config|get");
        assert_eq!(commands("+select|0"), "-@all +select|0");
        assert_eq!(commands("+config -config|set"), "-@all +config -config|set");
        assert_eq!(commands("+config|get +config"), "-@all +config");
        assert_eq!(commands("-config +@all"), "+@all");
    }

    #[test]
    fn categories_are_formatted_by_name() {
        for category in categories::CATEGORIES {
            assert_eq!(commands(&format!("+@all -@{category}")), format!("+@all -@{category}"));
            assert_eq!(commands(&format!("+@{category}")), format!("-@all +@{category}"));
        }
    }

    #[test]
    fn errors_match_redis_and_hide_passwords() {
        let refused = |text: &str| changed(text).unwrap_err();
        let hash = "a".repeat(63);
        assert!(
            refused(&format!("#{hash}")).starts_with("Error in ACL SETUSER modifier '#(redacted)': The password hash")
        );
        assert!(refused("<sesame").contains("does not exist") && !refused("<sesame").contains("sesame"));
        assert!(refused("+nosuch").ends_with("Unknown command or category name in ACL"));
        assert!(refused("+config|nosuch").ends_with("Unknown command or category name in ACL"));
        assert!(refused("-select|0").ends_with("Unknown command or category name in ACL"));
        assert!(refused("+config|get|x").ends_with("Allowing first-arg of a subcommand is not supported"));
        assert!(refused("+get|").ends_with("Syntax error"));
        assert!(refused("~* ~x").contains("Try 'resetkeys'") && refused("&* &x").contains("Try 'resetchannels'"));
        assert!(refused("%X~a").ends_with("Syntax error") && refused("%~a").ends_with("Syntax error"));
        assert_eq!(refused("on (+get"), "Unmatched parenthesis in acl selector starting at '(+get'.");
        assert!(refused(")").ends_with("Syntax error") && refused("(nonsense)").ends_with("Syntax error"));
    }

    #[test]
    fn rules_that_a_later_release_wrote_are_kept() {
        let manner = ParseOptions { unknown: Unknown::Kept, ..MANNER };
        let text = "on nopass ~* resetchannels -@all +get +nosuch -@nosuch";
        assert_eq!(describe(&read(text, manner).unwrap()), text);
    }

    #[test]
    fn listing_every_command_of_a_category_does_not_grant_the_category() {
        let listed = "+multi +exec +discard +watch +unwatch";
        assert_eq!(commands(listed), format!("-@all {listed}"));
    }

    #[test]
    fn repeating_a_first_argument_does_not_change_the_rules_after_a_round_trip() {
        let rules = changed("+select|1 +select|2 +select|1").unwrap();
        assert_eq!(read(&describe(&rules), MANNER), Ok(rules));
    }

    #[test]
    fn a_password_inside_a_selector_is_not_shown() {
        for text in ["(+get >sesame)", "(>sesame +get"] {
            assert!(!changed(text).unwrap_err().contains("sesame"));
        }
    }

    proptest! {
        #[test]
        fn formatted_rules_round_trip(words in proptest::collection::vec(prop_oneof![
            Just("on"), Just("off"), Just("nopass"), Just(">a"), Just(">b"), Just("reset"), Just("+@all"), Just("-@all"),
            Just("+@read"), Just("-@read"), Just("+@string"), Just("-@dangerous"), Just("+get"), Just("-get"), Just("+config"),
            Just("-config|set"), Just("+config|get"), Just("+select|1"), Just("~a"), Just("%R~b"), Just("%W~b"), Just("&c"),
            Just("resetkeys"), Just("resetchannels"), Just("(+@write ~x)"), Just("(%R~*"), Just("+@all)"), Just("clearselectors"),
            Just("-@stream"), Just("+eval"), Just("-script|load"), Just("+select|0 +@all"), Just("(~a) +get)"), Just("%RW~*"),
            Just("+SELECT|A"), Just("-select"), Just("+@connection"), Just("-@connection"),
        ], 0..12)) {
            if let Ok(rules) = change(&MANNER.user(), &words, MANNER) {
                prop_assert_eq!(read(&describe(&rules), MANNER), Ok(rules));
            }
        }
    }
}
