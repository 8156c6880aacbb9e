//! One side of a comparison or a migration: a server whose keys can be listed and read.

use super::cluster::{Cluster, RetryBudget};
use super::dump::Dumped;
use super::progress::shown;
use crate::command::rdb::file_reader::{Unsupported, read_record};
use crate::command::rdb::libraries;
use crate::command::rdb::record::Record;
use crate::command::script::catalog;
use crate::domain::collection::Held;
use crate::domain::key::DATABASES;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::io::BufReader;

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

/// A server whose keys can be listed and read. Each method retries for as long as the operator allows.
pub trait Side {
    /// The databases that may have keys.
    fn databases(&mut self) -> Result<BTreeSet<u64>, String>;

    /// The next keys of a database; `None` at its end.
    fn page(&mut self, database: u64, cursor: &mut Cursor) -> Result<Option<Vec<Bytes>>, String>;

    /// The values of keys, in the same order.
    fn read(&mut self, database: u64, keys: &[Bytes]) -> Result<Vec<Value>, String>;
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
}

pub fn index(database: u64) -> Result<u8, String> {
    u8::try_from(database).ok().filter(|index| *index < DATABASES).ok_or_else(|| {
        format!("Dynamis has no database {database}; name each database to copy, for example --db 0 --db {database}:1")
    })
}

impl Side for Cluster {
    fn databases(&mut self) -> Result<BTreeSet<u64>, String> {
        Ok((0..DATABASES.into()).collect())
    }

    fn page(&mut self, database: u64, cursor: &mut Cursor) -> Result<Option<Vec<Bytes>>, String> {
        if cursor.position.as_deref() == Some("0") {
            return Ok(None);
        }
        let page = self.call(index(database)?, &["DYN.SCAN", cursor.position.as_deref().unwrap_or("0")])?;
        let [next, _, listed] = page.items() else { return Err("the reply to DYN.SCAN is malformed".to_owned()) };
        cursor.position = Some(next.to_text());
        Ok(Some(listed.items().iter().step_by(2).map(Reply::bulk).collect()))
    }

    fn read(&mut self, database: u64, keys: &[Bytes]) -> Result<Vec<Value>, String> {
        let mut values = Vec::with_capacity(keys.len());
        self.read_each(index(database)?, keys, false, &mut |value| (values.push(value), Ok(())).1)?;
        Ok(values)
    }
}
