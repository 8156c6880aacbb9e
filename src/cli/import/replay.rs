//! Replays an append-only file on a temporary node, whose keys can then be read like those of a dump.
//!
//! The node's clock is set back, so that no key expires during the replay. Otherwise `SET k v PXAT past` followed by
//! `PERSIST k` would lose the key, and followed by `INCR k` would create a key that never expires.
//!
//! `JSON.DEL` deletes an emptied document in Redis 8, and keeps it in earlier versions. A log may not name its version,
//! and may have outlived an upgrade. If that matters, the log is also replayed in the other way. A result counts only if
//! every command fits it, and two different results are refused.

use super::player::{DELETING_VERSION, Facts, Player};
use super::{aof, placeholder};
use crate::cli::arguments;
use crate::cli::cluster::Cluster;
use crate::cli::connection::Connection;
use crate::cli::local_node::{LocalNode, ORPHAN_WAIT};
use crate::cli::progress::{Progress, notice, shown};
use crate::cli::side::{Cursor, Side, Value};
use crate::cli::skipped::Skipped;
use crate::command::rdb::file_reader::{Item, Unsupported};
use crate::command::rdb::record::Record;
use crate::config::Config;
use crate::config::modules::BLOOM_SETTINGS;
use crate::domain::collection::{Held, Kind};
use crate::domain::key::DATABASES;
use crate::runtime::env::{CLOCK_BEHIND_VARIABLE, wall_ms};
use crate::storage::data_dir::DataDir;
use bytes::Bytes;
use clap::ArgMatches;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::Hash;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// The node's clock starts here, in 2001, which is before any expiry time that Redis has logged.
const CLOCK_START_MS: u64 = 1_000_000_000_000;

/// A directory that is deleted when this is dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next import of the same file deletes any leftovers.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// What is known about the server that wrote a log.
#[derive(Debug)]
pub struct LogSource {
    version: Option<u32>,
    /// The settings on which the logged commands depend.
    settings: BTreeMap<&'static str, String>,
}

impl LogSource {
    /// The server that the options of `import` describe.
    pub fn of_options(options: &ArgMatches) -> LogSource {
        let given =
            BLOOM_SETTINGS.iter().filter_map(|(name, _)| Some((*name, arguments::text(options, name)?.to_owned())));
        LogSource { version: options.get_one("source-version").copied(), settings: given.collect() }
    }

    /// The server whose configuration this node has taken over.
    pub fn of_config(config: &Config) -> LogSource {
        let settings = BLOOM_SETTINGS.iter().filter_map(|(name, _)| Some((*name, config.get(name)?)));
        LogSource { version: None, settings: settings.collect() }
    }
}

/// The result of a replay.
pub struct Replayed {
    node: LocalNode,
    facts: Box<Facts>,
    /// Declared after `node`, so that the node stops before its directory is deleted.
    _scratch: Scratch,
}

impl Replayed {
    /// Replays the parts of an append-only file in a directory below `state_dir`. Relative expiry times count from
    /// `now_ms`.
    pub fn new(
        paths: &[PathBuf],
        state_dir: &Path,
        skipped: &Skipped<'_>,
        source: &LogSource,
        now_ms: u64,
    ) -> Result<Replayed, String> {
        let dir = state_dir.join(format!("dynamis-{:016x}.replay", xxh3_64(paths[0].as_os_str().as_encoded_bytes())));
        let knows_capacity = source.settings.contains_key("bf-initial-size");
        let facts = |version| Facts { now_ms, version, knows_capacity, ..Facts::default() };
        let mut first = Replayed::start(dir.clone(), source, facts(source.version))?;
        let played = first.play(paths, skipped);
        // A later Redis may have appended to the log since its preamble was written.
        let is_in_doubt =
            if played.is_ok() { first.facts.version < Some(DELETING_VERSION) } else { first.facts.is_contradicted };
        let Some(key) = first.facts.emptied.as_deref().filter(|_| is_in_doubt && source.version.is_none()).map(shown)
        else {
            return played.map(|()| first);
        };

        let other = if first.facts.deletes_emptied_documents() { DELETING_VERSION - 1 } else { DELETING_VERSION };
        notice(&format!("JSON.DEL has emptied the document {key}; replaying the log again as Redis {other} would"));
        let mut second = Replayed::start(dir.with_extension("second.replay"), source, facts(Some(other)))?;
        match (played, second.play(paths, skipped)) {
            (Ok(()), Ok(())) if first.digest()? != second.digest()? => Err(format!(
                "{} does not say which Redis wrote its commands, and the data depends on that: since Redis 8, JSON.DEL \
                 deletes a document that it has emptied, such as {key}. Import it with --source-version 7 or \
                 --source-version 8",
                paths[0].display()
            )),
            (_, Err(error)) if !second.facts.is_contradicted => Err(error),
            (Ok(()), _) => Ok(first),
            (Err(_), Ok(())) => Ok(second),
            (Err(one), Err(another)) => Err(format!("{one}\nAs Redis {other}: {another}")),
        }
    }

    fn start(dir: PathBuf, source: &LogSource, facts: Facts) -> Result<Replayed, String> {
        if !DataDir::wait_until_unlocked(&dir, ORPHAN_WAIT) {
            return Err(format!("another import of the same file is using {}; wait until it has ended", dir.display()));
        } else if dir.exists() {
            fs::remove_dir_all(&dir).map_err(|error| format!("cannot delete {}: {error}", dir.display()))?;
        }
        let scratch = Scratch(dir);
        let node = LocalNode::start(&scratch.0, |command| {
            command.args(["--appendfsync", "no", "--maxmemory", "1gb", "--partitions", "16"]);
            command.args(source.settings.iter().map(|(name, value)| format!("--{name}={value}")));
            command.env(CLOCK_BEHIND_VARIABLE, wall_ms().saturating_sub(CLOCK_START_MS).to_string());
        })?;
        Ok(Replayed { node, facts: Box::new(facts), _scratch: scratch })
    }

    fn play(&mut self, paths: &[PathBuf], skipped: &Skipped<'_>) -> Result<(), String> {
        let lengths: Vec<u64> = paths.iter().map(|path| path.metadata().map_or(0, |facts| facts.len())).collect();
        let progress = Progress::new("replaying", lengths.iter().sum());
        for (at, path) in paths.iter().enumerate() {
            let failed = |error: &dyn std::fmt::Display| format!("cannot replay {} {error}", path.display());
            let file = File::open(path).map_err(|error| failed(&format!("({error})")))?;
            let connection = Connection::open(&self.node.endpoint).map_err(|error| failed(&format!("({error})")))?;
            let (mut player, mut done) = (Player::new(connection, skipped, &mut self.facts), 0);
            let read = aof::read(&mut BufReader::with_capacity(256 << 10, file), &mut |entry, offset| {
                let bytes = offset - std::mem::replace(&mut done, offset);
                progress.add(1, bytes, bytes);
                player.add(entry, offset)
            });
            match player.flush().and(read).map_err(|error| failed(&error))? {
                Some(offset) if at + 1 < paths.len() => {
                    return Err(failed(&format!("at offset {offset}: the file is truncated, and is not the last one")));
                }
                Some(offset) => notice(&format!(
                    "{} is truncated; its last {} bytes are an incomplete command or transaction, and are dropped",
                    path.display(),
                    lengths[at].saturating_sub(offset)
                )),
                None => {}
            }
        }
        Ok(())
    }

    /// Identifies the names of all keys and the contents of the documents. Streams differ between any two replays.
    fn digest(&self) -> Result<u128, String> {
        let mut hasher = Xxh3::new();
        self.read(&mut |item| {
            let Item::Key { database, record, .. } = item else { return Ok(()) };
            (database, &record.key).hash(&mut hasher);
            if let (Held::Collection(document), Some(Kind::Json)) = (&record.held, record.kind()) {
                document.members.iter().for_each(|member| (&member.value, record.expiry).hash(&mut hasher));
            }
            Ok(())
        })?;
        Ok(hasher.digest128())
    }

    /// Passes each item to `visit`, always in the same order.
    pub fn read(&self, visit: &mut dyn FnMut(Item) -> Result<(), String>) -> Result<(), String> {
        let (mut node, mut lookups) = (self.node.client()?, self.node.client()?);
        let lacking = |database, key: &Bytes, reason| Item::Key {
            database,
            record: Value::absent(key).record,
            unsupported: Some(reason),
        };
        node.functions()?.into_iter().try_for_each(|source| visit(Item::Library(source)))?;
        if self.facts.has_module_data {
            visit(Item::ModuleData)?;
        }
        for index in 0..DATABASES {
            let (database, mut cursor) = (u64::from(index), Cursor::default());
            while let Some(keys) = node.page(database, &mut cursor)? {
                let mut visit_value =
                    |Value { record, unsupported, .. }| match placeholder_reason(&mut lookups, index, &record)? {
                        Some(reason) => visit(lacking(database, &record.key, reason)),
                        None => visit(Item::Key { database, record, unsupported }),
                    };
                node.read_each(index, &keys, true, &mut visit_value)?;
            }
        }
        self.facts
            .lacking
            .iter()
            .try_for_each(|((database, key), reason)| visit(lacking(*database, key, reason.clone())))
    }
}

/// Why a key could not be stored, if its record is a placeholder.
fn placeholder_reason(node: &mut Cluster, database: u8, record: &Record) -> Result<Option<Unsupported>, String> {
    let (Held::Collection(hash), Some(Kind::Hash)) = (&record.held, record.kind()) else { return Ok(None) };
    if record.rest.members == 0 {
        let field = hash.members.iter().find(|field| field.name == *placeholder::FIELD);
        return Ok(field.and_then(|field| placeholder::reason(&field.value)));
    }
    let request: [&[u8]; 3] = [b"HGET", &record.key, &placeholder::FIELD];
    Ok(placeholder::reason(&node.call(database, &request)?.bulk()))
}
