//! Sends the entries of an append-only file to the temporary node, and checks every reply.
//!
//! # Contract
//! Each command has its effect, turns the keys that it writes into [placeholders](super::placeholder), or stops the
//! replay.

use super::aof::Entry;
use super::placeholder;
use super::translate::translate;
use crate::cli::connection::{Connection, encode};
use crate::cli::loader::steps;
use crate::cli::skipped::Skipped;
use crate::command::acl::unsupported::{ARRAYS, SEARCH, feature};
use crate::command::arguments::is;
use crate::command::rdb::file_reader::{Item, Unreadable, Unsupported, read_payload};
use crate::command::rdb::module;
use crate::command::table::{Found, Group, find};
use crate::domain::collection::Held;
use crate::domain::key::{DATABASES, KEY_BYTES_MAX};
use crate::resp::reply::Reply;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use std::collections::{BTreeMap, HashSet};

/// The most bytes in a pipeline before its last request. They must fit into the socket's buffer.
const PIPELINE_BYTES_MAX: usize = 32 << 10;

/// Since this version of Redis, `JSON.DEL` deletes a key whose document it has emptied.
pub const DELETING_VERSION: u32 = 8;

/// What a replay assumes and has learned, across all parts of a log.
#[derive(Default)]
pub struct Facts {
    /// The time from which relative expiry times count.
    pub now_ms: u64,
    /// The major version of the Redis that wrote the log.
    pub version: Option<u32>,
    /// Whether the node has that server's `bf-initial-size`.
    pub knows_capacity: bool,
    /// Whether a filter may be smaller than it was in Redis.
    pub has_guessed_capacity: bool,
    /// The first key whose document `JSON.DEL` has emptied.
    pub emptied: Option<Bytes>,
    /// Whether the replay has stopped at a command that does not fit the data.
    pub is_contradicted: bool,
    pub has_module_data: bool,
    /// The unsupported keys that cannot have a placeholder, because of their name or their database.
    pub lacking: BTreeMap<(u64, Bytes), Unsupported>,
    /// The placeholders whose last command may have deleted the key in Redis.
    pub possibly_deleted: HashSet<(u64, Bytes)>,
}

impl Facts {
    pub fn deletes_emptied_documents(&self) -> bool {
        self.version.is_none_or(|version| version >= DELETING_VERSION)
    }
}

/// The requests that have not been sent yet.
#[derive(Default)]
struct Pipeline {
    requests: Vec<u8>,
    commands: Vec<Logged>,
    /// The keys that may still turn out to be oversized.
    keys: HashSet<Bytes>,
}

/// Plays one file.
pub struct Player<'a> {
    connection: Connection,
    skipped: &'a Skipped<'a>,
    facts: &'a mut Facts,
    database: u64,
    pipeline: Pipeline,
}

fn node_failed(offset: u64) -> impl Fn(std::io::Error) -> Unreadable {
    move |error| Unreadable { offset, problem: format!("the temporary node failed: {error}") }
}

impl<'a> Player<'a> {
    pub fn new(connection: Connection, skipped: &'a Skipped<'a>, facts: &'a mut Facts) -> Player<'a> {
        Player { connection, skipped, facts, database: 0, pipeline: Pipeline::default() }
    }

    pub fn add(&mut self, entry: Entry, offset: u64) -> Result<(), Unreadable> {
        match entry {
            Entry::Version(version) => self.facts.version = self.facts.version.or(Some(version)),
            Entry::Item(Item::ModuleData) => self.facts.has_module_data = true,
            Entry::Item(Item::Library(source)) => self.run(&["FUNCTION".into(), "LOAD".into(), source], offset)?,
            Entry::Item(Item::Key { database, record, unsupported: Some(reason) }) if database >= DATABASES.into() => {
                self.facts.lacking.insert((database, record.key), reason);
            }
            Entry::Item(Item::Key { database, record, unsupported }) => {
                if database != self.database {
                    self.run(&["SELECT".into(), database.to_string().into()], offset)?;
                }
                let is_oversized = self.skipped.obstacle(&record, None) == Some("oversized");
                if let Some(reason) = is_oversized.then_some(Unsupported::Oversized).or(unsupported) {
                    self.give_up(&record.key, reason, offset)?;
                } else if record.held != Held::Nothing {
                    let mut result = Ok(());
                    steps::requests(&record, true, &mut |request| {
                        result = self.push_own(request, offset);
                        result.is_ok()
                    })
                    .map_err(|problem| Unreadable { offset, problem })?;
                    result?;
                }
            }
            Entry::Command(command) => {
                translate(command, self.facts.now_ms).iter().try_for_each(|command| self.run(command, offset))?;
            }
        }
        Ok(())
    }

    fn run(&mut self, command: &[Bytes], offset: u64) -> Result<(), Unreadable> {
        let logged = Logged::of(command, offset);
        let may_give_up = self.skipped.contains("oversized");
        // An oversized key must become a placeholder before a later command moves or replaces it.
        if may_give_up && (logged.keys.is_empty() || logged.keys.iter().any(|key| self.pipeline.keys.contains(key))) {
            self.flush()?;
        }
        if self.leave_out(command, &logged)? {
            return Ok(());
        }
        self.drop_deleted_placeholders(&logged)?;
        self.facts.has_guessed_capacity |= !self.facts.knows_capacity && relies_on_default_capacity(command);
        let keys = if may_give_up { logged.keys.clone() } else { Vec::new() };
        self.push(&command.iter().map(|word| &word[..]).collect::<Vec<_>>(), logged)?;
        self.pipeline.keys.extend(keys);
        match command {
            [name, index] if is(name, "SELECT") => self.database = parse_integer(index).unwrap_or(0).unsigned_abs(),
            [name, key, _] if is(name, "JSON.DEL") || is(name, "JSON.FORGET") => self.delete_if_emptied(key, offset)?,
            _ => {}
        }
        Ok(())
    }

    /// Handles a command that is skipped or that writes what Dynamis cannot store. Returns false for any other.
    fn leave_out(&mut self, command: &[Bytes], logged: &Logged) -> Result<bool, Unreadable> {
        // An unknown module may write to any key, so only the operator can decide to go on without it.
        let of_module = || (logged.is_of_module() && self.skipped.contains("modules")).then_some(Unsupported::Module);
        if logged.is_of_index() {
            self.facts.has_module_data = true;
        } else if let Some(reason) = logged.unsupported(command).or_else(of_module) {
            let Some(key) = command.get(1) else { return Ok(true) };
            self.give_up(key, reason, logged.offset)?;
            if logged.may_empty_unsupported() {
                self.facts.possibly_deleted.insert((self.database, key.clone()));
            }
        } else if logged.keys.iter().any(|key| key.len() > KEY_BYTES_MAX) && !logged.is_any(&["DEL", "UNLINK"]) {
            logged.written_keys.iter().try_for_each(|key| self.give_up(key, Unsupported::Oversized, logged.offset))?;
        } else {
            return Ok(logged.is_any(&["FUNCTION"]) && self.skipped.contains("functions"));
        }
        Ok(true)
    }

    /// Replaces a key with a placeholder.
    fn give_up(&mut self, key: &Bytes, reason: Unsupported, offset: u64) -> Result<(), Unreadable> {
        if key.len() > KEY_BYTES_MAX {
            self.facts.lacking.insert((self.database, key.clone()), reason);
            return Ok(());
        }
        self.push_own(&[b"DEL", key], offset)?;
        self.push_own(&[b"HSET", key, &placeholder::FIELD, placeholder::value(&reason)], offset)
    }

    /// A command for another type proves that Redis had deleted an unsupported key with its last part.
    fn drop_deleted_placeholders(&mut self, logged: &Logged) -> Result<(), Unreadable> {
        if logged.is_any(&["SWAPDB", "FLUSHDB", "FLUSHALL"]) {
            self.facts.possibly_deleted.clear();
        }
        for key in &logged.keys {
            if self.facts.possibly_deleted.remove(&(self.database, key.clone())) && logged.group != Some(Group::Generic)
            {
                self.push_own(&[b"DEL", key], logged.offset)?;
            }
        }
        Ok(())
    }

    /// Completes the `JSON.DEL` at the end of the pipeline as the log's version of Redis did.
    fn delete_if_emptied(&mut self, key: &Bytes, offset: u64) -> Result<(), Unreadable> {
        if self.flush()?.integer() == 0 {
            return Ok(());
        }
        self.push_own(&[b"JSON.DEBUG", b"MEMORY", key], offset)?;
        if self.flush()?.integer() == "{}".len() as i64 {
            self.facts.emptied.get_or_insert_with(|| key.clone());
            if self.facts.deletes_emptied_documents() {
                self.push_own(&[b"DEL", key], offset)?;
            }
        }
        Ok(())
    }

    /// Queues a request that is not in the log, and has to succeed.
    fn push_own(&mut self, request: &[&[u8]], offset: u64) -> Result<(), Unreadable> {
        self.push(request, Logged::named(request[0], offset))
    }

    fn push(&mut self, request: &[&[u8]], logged: Logged) -> Result<(), Unreadable> {
        if self.pipeline.requests.len() + request.iter().map(|word| word.len()).sum::<usize>() > PIPELINE_BYTES_MAX {
            self.flush()?;
        }
        encode(&mut self.pipeline.requests, request);
        self.pipeline.commands.push(logged);
        Ok(())
    }

    /// Runs the queued requests, and returns the last reply.
    pub fn flush(&mut self) -> Result<Reply, Unreadable> {
        let Pipeline { requests, commands, .. } = std::mem::take(&mut self.pipeline);
        // A send error can be ignored, because the first read below then fails too.
        let _ = self.connection.send(&requests);
        let replies = commands.iter().map(|logged| self.connection.receive().map_err(node_failed(logged.offset)));
        let mut replies = replies.collect::<Result<Vec<Reply>, _>>()?;
        commands.iter().zip(&replies).try_for_each(|(logged, reply)| self.check(logged, reply))?;
        Ok(replies.pop().unwrap_or(Reply::Null))
    }

    fn check(&mut self, logged: &Logged, reply: &Reply) -> Result<(), Unreadable> {
        let verdict = match logged.verdict(reply) {
            Verdict::Rejected(_) if self.uses_oversized(logged)? => Verdict::Oversized("it uses an oversized key"),
            verdict => verdict,
        };
        let why = match verdict {
            Verdict::FilterFull if self.facts.has_guessed_capacity => {
                "the filter is full, but it may have been larger in Redis; give Redis's setting with --bf-initial-size"
                    .to_owned()
            }
            Verdict::Applied | Verdict::FilterFull => return Ok(()),
            _ if logged.group == Some(Group::Stream) && self.skipped.contains("streams") => return Ok(()),
            Verdict::Oversized(_) if self.skipped.contains("oversized") => {
                let mut keys = logged.written_keys.iter();
                keys.try_for_each(|key| self.give_up(key, Unsupported::Oversized, logged.offset))?;
                return self.flush().map(drop);
            }
            Verdict::Oversized(line) => format!("{line} (leave such keys out with --skip oversized)"),
            Verdict::Rejected(line) if logged.is_of_module() => {
                format!("{line} (leave the keys of modules out with --skip modules)")
            }
            Verdict::Rejected(line) => {
                self.facts.is_contradicted = true;
                line.to_owned()
            }
            Verdict::Failed(line) => line.to_owned(),
        };
        Err(Unreadable { offset: logged.offset, problem: format!("{} failed: {why}", logged.name.escape_ascii()) })
    }

    fn uses_oversized(&mut self, logged: &Logged) -> Result<bool, Unreadable> {
        for key in logged.keys.iter().filter(|_| logged.group != Some(Group::Scripting)) {
            let request: [&[u8]; 3] = [b"HGET", key, &placeholder::FIELD];
            let stored = self.connection.call(&request).map_err(node_failed(logged.offset))?;
            if placeholder::reason(&stored.bulk()) == Some(Unsupported::Oversized) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The RDB type of Redis's arrays.
const ARRAY_TYPE: u8 = 28;

/// Every error about a limit on size or depth contains one of these phrases.
const LIMIT_PHRASES: [&str; 4] = ["cannot exceed", "would exceed", "cannot grow", "cannot be nested"];

/// What a replay remembers of a command until its reply arrives.
#[derive(Default)]
struct Logged {
    offset: u64,
    name: Bytes,
    /// `None` if Dynamis lacks the command.
    group: Option<Group>,
    keys: Vec<Bytes>,
    written_keys: Vec<Bytes>,
}

/// What a reply means for a replay.
enum Verdict<'a> {
    Applied,
    /// A Bloom filter that cannot grow has refused an item. This is the only failure that Redis logs too.
    FilterFull,
    /// The result exceeds a limit that Redis does not have.
    Oversized(&'a str),
    /// The command does not fit the data, although it did in Redis.
    Rejected(&'a str),
    /// The node lacks a resource, such as disk space.
    Failed(&'a str),
}

fn first_error(reply: &Reply) -> Option<&str> {
    if let Reply::Error(line) = reply { Some(line) } else { reply.items().iter().find_map(first_error) }
}

impl Logged {
    /// Describes a command without its keys.
    fn named(name: &[u8], offset: u64) -> Logged {
        Logged { offset, name: Bytes::copy_from_slice(&name[..name.len().min(32)]), ..Logged::default() }
    }

    fn of(command: &[Bytes], offset: u64) -> Logged {
        let mut logged = Logged::named(&command[0], offset);
        let Found::Command(entry) = find(command) else { return logged };
        logged.group = Some(entry.command.group);
        for keys in entry.command.key_specifications().filter(|_| entry.command.takes(command.len())) {
            let names = || keys.places(command).map(|place| command[place].clone());
            logged.keys.extend(names());
            logged.written_keys.extend(names().filter(|_| !keys.access.contains(&"RO")));
        }
        logged
    }

    fn is_any(&self, names: &[&str]) -> bool {
        names.iter().any(|name| is(&self.name, name))
    }

    fn verdict<'a>(&self, reply: &'a Reply) -> Verdict<'a> {
        match first_error(reply) {
            // Redis logs these two only if they have written something.
            None if *reply == Reply::Null && self.is_any(&["JSON.SET", "JSON.MERGE"]) => {
                Verdict::Rejected("it has no effect, although it had one in Redis")
            }
            None => Verdict::Applied,
            Some("ERR non scaling filter is full") if self.group == Some(Group::Bloom) => Verdict::FilterFull,
            Some(line) if !matches!(line.split(' ').next(), Some("ERR" | "WRONGTYPE" | "BUSYKEY")) => {
                Verdict::Failed(line)
            }
            // A script may also have written keys that it does not name.
            Some(line) if self.written_keys.is_empty() || self.group == Some(Group::Scripting) => {
                Verdict::Rejected(line)
            }
            Some(line) if LIMIT_PHRASES.iter().any(|phrase| line.contains(phrase)) => Verdict::Oversized(line),
            Some(line) => Verdict::Rejected(line),
        }
    }

    /// Whether the command seems to belong to a module that Dynamis lacks.
    fn is_of_module(&self) -> bool {
        self.group.is_none() && self.name.contains(&b'.')
    }

    /// Whether the command only changes a search index, which is not a key.
    fn is_of_index(&self) -> bool {
        self.group.is_none() && feature(&self.name) == Some(SEARCH) && !self.is_any(&["FT.SUGADD", "FT.SUGDEL"])
    }

    /// Whether the command removes a part of an unsupported value. Redis deletes the key with the last part.
    fn may_empty_unsupported(&self) -> bool {
        self.is_any(&["VREM", "ARDEL", "ARDELRANGE", "FT.SUGDEL"])
    }

    /// Why Dynamis cannot store the key in the command's first argument, if the command alone shows that.
    fn unsupported(&self, command: &[Bytes]) -> Option<Unsupported> {
        match command {
            _ if self.group.is_none() => {
                feature(&self.name).map(|name| if name == ARRAYS { Unsupported::Array } else { Unsupported::Module })
            }
            [name, key, _, payload, ..]
                if is(name, "RESTORE") && matches!(payload[..], [module::TYPE | ARRAY_TYPE, ..]) =>
            {
                read_payload(key.clone(), payload, None).ok()?.1
            }
            _ => None,
        }
    }
}

/// Whether a command may create a filter that cannot grow, with the capacity that its server was configured with.
fn relies_on_default_capacity(command: &[Bytes]) -> bool {
    let options = || command.windows(2).skip(2).take_while(|pair| !is(&pair[0], "ITEMS"));
    is(&command[0], "BF.INSERT")
        && options().any(|pair| is(&pair[0], "NONSCALING") || (is(&pair[0], "EXPANSION") && pair[1] == "0"))
        && !options().any(|pair| is(&pair[0], "CAPACITY"))
}
