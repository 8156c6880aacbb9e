//! One side of a comparison or a migration: a server whose keys can be listed and read.

use super::cluster::{Cluster, RetryBudget};
use super::connection::encode;
use super::dump::Dumped;
use super::progress::shown;
use crate::command::rdb::file_reader::{Unsupported, read_record};
use crate::command::rdb::libraries;
use crate::command::rdb::record::Record;
use crate::command::script::catalog;
use crate::domain::collection::Held;
use crate::domain::key::DATABASES;
use crate::resp::reply::Reply;
use crate::util::inline;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader};

/// The maximum size of one pipeline. Its requests must fit into the socket's buffer, because replies are read only
/// after all requests have been sent.
const PIPELINE_BYTES_MAX: usize = 16 << 10;

/// The size of a request, excluding its key.
const REQUEST_BYTES: usize = 32;

/// What a server holds under a key.
#[derive(Clone, Debug)]
pub struct Value {
    /// The key's record, which is empty if the key does not exist.
    pub record: Record,
    pub unsupported: Option<Unsupported>,
    /// Whether the expiry time was computed from a remaining time.
    pub is_approximate: bool,
}

impl Value {
    pub fn absent(key: &Bytes) -> Value {
        let record =
            Record { key: key.clone(), held: Held::Nothing, expiry: None, older: Vec::new(), rest: Default::default() };
        Value { record, unsupported: None, is_approximate: false }
    }

    pub fn exists(&self) -> bool {
        self.record.held != Held::Nothing || self.unsupported.is_some()
    }
}

/// A position in the keys of a database. The default is the start.
#[derive(Default)]
pub struct Cursor {
    /// The [epoch](super::source::Source) in which the other fields are valid.
    pub epoch: u64,
    pub shard: usize,
    /// The server's own cursor.
    pub position: Option<String>,
}

/// The code of function libraries by name. A name has several versions if the shards of a cluster disagree.
pub type Libraries = BTreeMap<Bytes, BTreeSet<Bytes>>;

/// Returns the name in a library's first line, which looks like `#!lua name=mylib`.
pub fn library_name(code: &Bytes) -> Bytes {
    let line = code.slice_ref(code.split(|byte| *byte == b'\n').next().unwrap_or_default());
    let name = |word: Bytes| word.get(..5)?.eq_ignore_ascii_case(b"name=").then(|| word.slice(5..));
    inline::split(&line).into_iter().flatten().find_map(name).unwrap_or(line)
}

/// A server whose keys can be listed and read. Each method retries for as long as the operator allows.
pub trait Side {
    /// The databases that may have keys.
    fn databases(&mut self) -> Result<BTreeSet<u64>, String>;

    /// The next keys of a database; `None` at its end.
    fn page(&mut self, database: u64, cursor: &mut Cursor) -> Result<Option<Vec<Bytes>>, String>;

    /// The values of keys, in the same order.
    fn read(&mut self, database: u64, keys: &[Bytes]) -> Result<Vec<Value>, String>;

    /// Returns the keys that do not exist.
    fn absent(&mut self, database: u64, keys: &[Bytes]) -> Result<Vec<Bytes>, String>;

    /// Returns the keys with their approximate sizes, which are 0 if the server does not report them.
    fn sized(&mut self, database: u64, keys: Vec<Bytes>) -> Result<Vec<(Bytes, usize)>, String>;

    fn libraries(&mut self) -> Result<Libraries, String>;

    /// The server's time, in Unix milliseconds.
    fn now_ms(&self) -> u64;
}

/// Splits items into runs whose sizes add up to at most `bytes_max`. A larger item is a run of its own.
pub fn runs<T>(mut items: &[T], bytes_max: usize, size: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut bytes = 0_usize;
        let fitting = items.iter().take_while(|item| {
            bytes = bytes.saturating_add(size(item));
            bytes <= bytes_max
        });
        items.split_off(..fitting.count().max(1))
    })
}

/// Splits keys into runs whose requests fit into one pipeline.
pub fn pipelines(keys: &[Bytes]) -> impl Iterator<Item = &[Bytes]> {
    runs(keys, PIPELINE_BYTES_MAX, |key| key.len() + REQUEST_BYTES)
}

impl Cluster {
    /// The sources of the function libraries.
    pub fn functions(&mut self) -> Result<Vec<Bytes>, String> {
        libraries::open(&self.call(0, &["FUNCTION", "DUMP"])?.bulk(), catalog::BYTES_MAX)
    }

    /// Passes the value of each key to `visit` as it arrives, so that only one is in memory. If `spools` is set, a large
    /// collection has most of its members in its [spool](Record::rest).
    pub fn read_each(
        &mut self,
        database: u8,
        keys: &[Bytes],
        spools: bool,
        visit: &mut dyn FnMut(Value) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut patience = RetryBudget::new(self.timeout);
        for mut keys in pipelines(keys) {
            while let Err(error) = self.read_pipeline(database, &mut keys, spools, visit)? {
                patience.wait(&format!("cannot read the key {} from {}", shown(&keys[0]), self.fail_over(&error)))?;
            }
            patience.renew();
        }
        Ok(())
    }

    /// Leaves the unread keys in `keys`. The inner error is one after which a retry may succeed.
    fn read_pipeline(
        &mut self,
        database: u8,
        keys: &mut &[Bytes],
        spools: bool,
        visit: &mut dyn FnMut(Value) -> Result<(), String>,
    ) -> Result<Result<(), String>, String> {
        if let Err(error) = self.request_dumps(database, keys.iter())? {
            return Ok(Err(error.to_string()));
        }
        while let [key, rest @ ..] = *keys {
            let failed = |why: &dyn std::fmt::Display| format!("cannot read the key {}: {why}", shown(key));
            let (record, unsupported) = match self.receive_dump(database, key).map_err(|error| failed(&error))? {
                Dumped::Failed(error) => return Ok(Err(error)),
                Dumped::Absent => (Value::absent(key).record, None),
                Dumped::Small(_, record) => read_record(&record[..], false).map_err(|error| failed(&error))?,
                Dumped::Large(_, record) => match read_record(BufReader::new(record), spools) {
                    Ok(read) => read,
                    Err(error) => return Ok(Err(error.to_string())),
                },
            };
            visit(Value { record, unsupported, is_approximate: false })?;
            *keys = rest;
        }
        Ok(Ok(()))
    }

    /// Sends a command for each key, and returns the replies as numbers.
    fn ask_each(&mut self, database: u64, command: &[&[u8]], keys: &[Bytes]) -> Result<Vec<i64>, String> {
        let Ok(database) = index(database) else { return Ok(vec![0; keys.len()]) };
        let mut numbers = Vec::with_capacity(keys.len());
        for keys in pipelines(keys) {
            let requests: Vec<Vec<&[u8]>> = keys.iter().map(|key| [command, &[&key[..]]].concat()).collect();
            let (connection, mut encoded) = (self.connection(database)?, Vec::new());
            requests.iter().for_each(|request| encode(&mut encoded, request));
            let replies: io::Result<Vec<Reply>> =
                connection.send(&encoded).and_then(|()| keys.iter().map(|_| connection.receive()).collect());
            let replies = replies.map_err(|error| self.fail_over(&error)).unwrap_or_default();
            for (at, request) in requests.iter().enumerate() {
                numbers.push(match replies.get(at) {
                    // A single call retries for as long as the operator allows.
                    None | Some(Reply::Error(_)) => self.call(database, request)?.integer(),
                    Some(reply) => reply.integer(),
                });
            }
        }
        Ok(numbers)
    }
}

pub fn index(database: u64) -> Result<u8, String> {
    u8::try_from(database).ok().filter(|index| *index < DATABASES).ok_or_else(|| {
        format!("Dynamis has no database {database}; name each database to copy, for example --db 0 --db {database}:1")
    })
}

/// The other side may have more databases than Dynamis. They count as empty here.
impl Side for Cluster {
    fn databases(&mut self) -> Result<BTreeSet<u64>, String> {
        Ok((0..DATABASES.into()).collect())
    }

    fn page(&mut self, database: u64, cursor: &mut Cursor) -> Result<Option<Vec<Bytes>>, String> {
        let Ok(database) = index(database) else { return Ok(None) };
        if cursor.position.as_deref() == Some("0") {
            return Ok(None);
        }
        let page = self.call(database, &["DYN.SCAN", cursor.position.as_deref().unwrap_or("0")])?;
        let [next, _, listed] = page.items() else { return Err("the reply to DYN.SCAN is malformed".to_owned()) };
        cursor.position = Some(next.to_text());
        Ok(Some(listed.items().iter().step_by(2).map(Reply::bulk).collect()))
    }

    fn read(&mut self, database: u64, keys: &[Bytes]) -> Result<Vec<Value>, String> {
        let Ok(database) = index(database) else { return Ok(keys.iter().map(Value::absent).collect()) };
        let mut values = Vec::with_capacity(keys.len());
        self.read_each(database, keys, false, &mut |value| (values.push(value), Ok(())).1)?;
        Ok(values)
    }

    fn absent(&mut self, database: u64, keys: &[Bytes]) -> Result<Vec<Bytes>, String> {
        let found = keys.iter().zip(self.ask_each(database, &[b"EXISTS"], keys)?);
        Ok(found.filter(|(_, count)| *count == 0).map(|(key, _)| key.clone()).collect())
    }

    fn sized(&mut self, database: u64, keys: Vec<Bytes>) -> Result<Vec<(Bytes, usize)>, String> {
        let sizes = self.ask_each(database, &[b"MEMORY", b"USAGE"], &keys)?;
        Ok(keys.into_iter().zip(sizes).map(|(key, bytes)| (key, bytes.max(0) as usize)).collect())
    }

    fn libraries(&mut self) -> Result<Libraries, String> {
        Ok(self.functions()?.into_iter().map(|code| (library_name(&code), BTreeSet::from([code]))).collect())
    }

    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }
}
