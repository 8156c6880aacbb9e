//! Parses the TOML configuration file into settings.
//!
//! Every value is converted to the text that a flag would have, and then parsed like a flag. TOML's `true` and `false`
//! mean yes and no, and a number is accepted wherever a string like "512mb" is. A value is refused if that conversion
//! would change its meaning, as it does for `requirepass = true` and `unixsocketperm = 0o660`.

use super::database::DatabaseSettings;
use super::range::Range;
use super::value::Value as _;
use super::{Config, ConfigError, DATABASES, inert, text};
use std::collections::{BTreeMap, BTreeSet};
use toml::{Table, Value};
use toml_edit::DocumentMut;

/// The key of the tables that seed a new cluster's policies.
const DATABASE: &str = "database";

/// The only setting whose value may be a list, with one string per user.
const USER: &str = "user";

const IN_QUOTES: &str = "write its value in quotes";

/// Applies a file's settings to the defaults. Contradictions are checked later, because flags may resolve them.
pub fn parse(text: &str) -> Result<Config, ConfigError> {
    let table: Table = text.parse().map_err(|error| syntax(text, &error))?;
    check_numbers(text)?;
    let mut config = Config::default();
    for (key, value) in &table {
        if key == DATABASE {
            config.databases = databases(value)?;
        } else if let (USER, Some(lines)) = (&**key, value.as_array()) {
            let lines: Result<Vec<String>, _> = lines.iter().map(|line| flag_text(key, line)).collect();
            config.set(key, &lines?.join("\n"))?;
        } else if Config::names().any(|name| name == key) {
            config.set(key, &flag_text(key, value)?)?;
        } else {
            return Err(ConfigError::mistyped("key", key, Config::names().chain([DATABASE])));
        }
    }
    Ok(config)
}

/// Returns the file's top-level keys, or an empty set if it is not valid TOML.
pub fn keys(text: &str) -> BTreeSet<String> {
    text.parse::<Table>().map(|table| table.keys().cloned().collect()).unwrap_or_default()
}

/// Whether a setting's value is the characters that the operator wrote, rather than a quantity or a keyword.
fn is_text(key: &str) -> bool {
    match super::setting(key).map(|setting| setting.range) {
        Some(Range::Text(_) | Range::Word(..) | Range::Path | Range::Users | Range::KeyspaceEvents) => true,
        Some(Range::Host | Range::HostName | Range::Hosts | Range::Endpoints) => true,
        // Its digits are octal.
        Some(_) => key == "unixsocketperm",
        None => inert::find(key).is_some_and(|inert| inert.kind == inert::Kind::Text),
    }
}

/// Refuses a number such as `0o660` or `1_000` in place of a text, because TOML keeps only its value. Plain digits stay
/// as they are, and `CONFIG REWRITE` writes them without quotes.
fn check_numbers(text: &str) -> Result<(), ConfigError> {
    let document: DocumentMut =
        text.parse().map_err(|error: toml_edit::TomlError| ConfigError::Syntax(error.message().replace('\n', "; ")))?;
    for (key, item) in document.iter().filter(|(key, _)| is_text(key)) {
        if let Some(toml_edit::Value::Integer(number)) = item.as_value()
            && number.display_repr() != number.value().to_string()
        {
            let remedy = if key == "unixsocketperm" { "write only the octal digits, such as 660" } else { IN_QUOTES };
            return Err(ConfigError::Other(format!("{key} is a number that TOML turns into other digits; {remedy}")));
        }
    }
    Ok(())
}

/// Explains why the text is not TOML. It never quotes the line, which may hold a secret.
fn syntax(text: &str, error: &toml::de::Error) -> ConfigError {
    let words = error.message().replace('\n', "; ");
    let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return ConfigError::Syntax(words) };
    let index = before.matches('\n').count();
    let line = text.lines().nth(index).unwrap_or_default();
    let words = match (redis_directive(line), split_key(line)) {
        (Some(name), _) => format!(
            "this line has the syntax of a Redis configuration file; write {name} = \"value\", or rename a redis.conf \
             to end in .conf"
        ),
        _ if text::check_decoded(line).is_err() => "this line is not UTF-8; save the file as UTF-8".to_owned(),
        _ if line.contains(|c: char| c.is_whitespace() && !c.is_ascii()) => {
            "this line contains a non-breaking or other Unicode space; use ordinary spaces".to_owned()
        }
        // The parser's own message may repeat the value.
        (_, Some((key, _))) if Config::is_secret(key) => {
            format!("{key} must appear once, with its value in quotes; single quotes keep backslashes as they are")
        }
        _ => words,
    };
    ConfigError::Syntax(format!("line {}: {words}", index + 1))
}

/// Splits a line into its leading key and the rest; `None` for comments, tables and blank lines.
fn split_key(line: &str) -> Option<(&str, &str)> {
    let line = line.trim_start();
    let (key, rest) = line.split_at(line.find(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c))?);
    (!key.is_empty()).then_some((key, rest.trim_start()))
}

/// The directive's name, if the line has the form `name value` of a `redis.conf`.
fn redis_directive(line: &str) -> Option<&'static str> {
    let (key, _) = split_key(line).filter(|(_, rest)| !rest.is_empty() && !rest.starts_with(['=', ':']))?;
    Config::names().chain(["include", "loadmodule", "rename-command"]).find(|name| name.eq_ignore_ascii_case(key))
}

/// Reads all `[[database]]` tables.
fn databases(value: &Value) -> Result<Vec<DatabaseSettings>, ConfigError> {
    let wrong = || ConfigError::Database("must be a list of tables: write [[database]], with two brackets".to_string());
    let tables = value.as_array().ok_or_else(wrong)?;
    tables.iter().map(|each| database(each.as_table().ok_or_else(wrong)?)).collect()
}

fn database(table: &Table) -> Result<DatabaseSettings, ConfigError> {
    let mut pairs = Vec::with_capacity(table.len());
    for (key, value) in table {
        // Skip the value of an unknown key, so that the more helpful error about the key is reported.
        let is_known = DatabaseSettings::KEYS.contains(&key.as_str());
        pairs.push((key.as_str(), is_known.then(|| flag_text(key, value)).transpose()?));
    }
    let (mut settings, mut index) = (BTreeMap::new(), None);
    for (key, text) in pairs {
        match text {
            Some(text) if key == "index" => index = Some(database_index(&text)?),
            Some(text) => {
                // The rules for a value are the same as at the top level.
                Config::default().set(key, &text)?;
                settings.insert(key.to_owned(), text);
            }
            None => {
                return Err(ConfigError::mistyped("key of [[database]]", key, DatabaseSettings::KEYS.iter().copied()));
            }
        }
    }
    let missing = || ConfigError::Database("has no index; add index = 0 to 15".to_string());
    Ok(DatabaseSettings { index: index.ok_or_else(missing)?, settings })
}

fn database_index(text: &str) -> Result<u8, ConfigError> {
    let range = Range::Between(0, u64::from(DATABASES) - 1);
    u8::parse(text, &range).map_err(|why| ConfigError::refused("index", text, why))
}

/// Converts a TOML value to the text that the equivalent flag would have.
fn flag_text(key: &str, value: &Value) -> Result<String, ConfigError> {
    let kind = match value {
        Value::String(text) => {
            text::check_decoded(text).map_err(|why| ConfigError::Other(format!("{key}: {why}")))?;
            return Ok(text.clone());
        }
        Value::Boolean(_) if is_text(key) => {
            return Err(ConfigError::Other(format!("{key} takes a text, and not true or false; {IN_QUOTES}")));
        }
        Value::Integer(number) => return Ok(number.to_string()),
        Value::Boolean(yes) => return Ok(if *yes { "yes" } else { "no" }.to_string()),
        Value::Float(number) if super::setting(key).is_some_and(|setting| setting.range == Range::Fraction) => {
            return Ok(number.to_string());
        }
        Value::Float(_) => "a number with a fraction",
        Value::Datetime(_) => "a date",
        Value::Array(_) => "a list",
        Value::Table(_) => "a table",
    };
    Err(ConfigError::Other(format!("{key} is {kind}; write a number, yes or no, or a quoted string")))
}

#[cfg(test)]
mod tests {
    use super::parse;
    use crate::config::{Config, Conflict};

    fn refused(text: &str) -> String {
        parse(text).unwrap_err().to_string()
    }

    #[test]
    fn values_may_be_numbers_strings_or_booleans() {
        let text = "port = 7001\nsloppy = false\ncache-bytes = '1mb'\nproto-max-bulk-len = 2000000\nw = '3'\n\
            appendonly = true";
        let config = parse(text).unwrap();
        let expected = Config {
            port: 7001,
            sloppy: false,
            cache_bytes: 1 << 20,
            proto_max_bulk_len: 2_000_000,
            w: 3,
            ..Config::default()
        };
        assert_eq!(config, expected);
        assert_eq!(parse(""), Ok(Config::default()));
    }

    #[test]
    fn users_may_be_a_list() {
        let config = parse("user = ['alice on >a +@all', 'bob off']").unwrap();
        assert_eq!(config.users.0, ["alice on >a +@all", "bob off"]);
        assert_eq!(parse("user = 'alice on'").unwrap().users.0, ["alice on"]);
        assert!(refused("user = ['alice on', 'alice off']").contains("Duplicate user"));
        assert!(!refused("user = ['alice on >sesame', 'alice off']").contains("sesame"));
    }

    #[test]
    fn databases_are_read() {
        let text = "[[database]]\nindex = 1\nn = 1\nr = 1\nw = 1\n\
            [[database]]\nindex = 15\nconflict = 'newest'\nsloppy = 'no'";
        let config = parse(text).unwrap();
        let tables = config.databases.iter().map(|table| (table.index, table.settings.len()));
        assert_eq!(tables.collect::<Vec<_>>(), [(1, 3), (15, 2)]);
        assert_eq!(config.for_database(1), Config { n: 1, r: 1, w: 1, ..config.clone() });
        assert_eq!(config.for_database(15), Config { conflict: Conflict::Newest, sloppy: false, ..config.clone() });
    }

    #[test]
    fn errors_explain_the_problem() {
        let cases = [
            ("prot = 1", "there is no key prot; the nearest known one is port"),
            ("Port = 1", "there is no key Port; the nearest known one is port"),
            ("port = 99999", "port cannot be \"99999\": argument must be between 0 and 65535 inclusive"),
            ("port = 1.5", "port is a number with a fraction; write a number, yes or no, or a quoted string"),
            ("seeds = ['a:1']", "seeds is a list; write a number, yes or no, or a quoted string"),
            (
                "save = '900 1'",
                "save is always \"\" here and cannot be set to anything else: there are no periodic snapshots; the log \
                 holds everything",
            ),
            ("[database]\nindex = 1", "[[database]] must be a list of tables: write [[database]], with two brackets"),
            ("[[database]]\nn = 1", "[[database]] has no index; add index = 0 to 15"),
            ("[[database]]\nindex = 16", "index cannot be \"16\": argument must be between 0 and 15 inclusive"),
            ("[[database]]\nindx = []", "there is no key of [[database]] indx; the nearest known one is index"),
            ("[[database]]\nport = 1", "there is no key of [[database]] port; the nearest known one is r"),
        ];
        for (text, sentence) in cases {
            assert_eq!(refused(text), sentence);
        }
        assert!(refused("port = ").starts_with("not a TOML file: line 1: "));
        assert!(refused("port = 1\nport = 2").contains("duplicate key"));
    }

    #[test]
    fn a_value_keeps_the_meaning_that_it_was_written_with() {
        for text in ["requirepass = true", "zone = false", "user = [true]", "syslog-ident = true"] {
            assert!(refused(text).ends_with("not true or false; write its value in quotes"), "{text}");
        }
        for text in ["unixsocketperm = 0o660", "requirepass = 0x1f", "cluster-secret = 1_000", "dir = +1"] {
            assert!(refused(text).contains("TOML turns into other digits"), "{text}");
        }
        let config =
            parse("unixsocketperm = 660\nrequirepass = 1234\nmaxclients = 1_000\ntls-cluster = false").unwrap();
        assert_eq!((config.unixsocket_mode(), &*config.requirepass, config.maxclients), (Some(0o660), "1234", 1000));
    }

    #[test]
    fn redis_syntax_is_explained() {
        assert!(refused("port = 1\nrequirepass sesame").contains("file; write requirepass = \"value\", or rename"));
        assert!(!refused("port: 1").contains("Redis"));
    }
}
