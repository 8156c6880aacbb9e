//! Redis, Valkey or a Redis Cluster as the target of a migration. Each key is replaced whole, with `RESTORE`.

use super::ends::{CHECK_INTERVAL, TargetEnd, Write};
use crate::cli::connection::Endpoint;
use crate::cli::loader::steps::Outcome;
use crate::cli::pace::Pace;
use crate::cli::side::Side;
use crate::cli::source::Source;
use crate::cli::source::identity::require_one_data_set;
use crate::cli::source::writing::Requests;
use crate::command::rdb::record::Record;
use crate::command::rdb::{libraries, payload};
use crate::domain::collection::{Collection, Held, Kind};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Earlier versions of Redis refuse the RDB version of the payloads.
const MAJOR_VERSION_MIN: u32 = 7;

/// The default of `proto-max-bulk-len`, for a server that forbids `CONFIG`.
const PAYLOAD_BYTES_DEFAULT: usize = 512 << 20;

const TOO_LARGE: &str = "its value exceeds proto-max-bulk-len or client-query-buffer-limit";

pub struct ToRedis {
    servers: Source,
    pace: Pace,
    payload_bytes_max: usize,
    /// The latest [`Source::disruptions`] that the migration knows of.
    disruptions: u64,
    /// The number of keys that each primary had evicted at the latest check.
    evicted: BTreeMap<String, u64>,
    checked_at: Instant,
}

fn request(name: &'static str, key: &Bytes, arguments: impl IntoIterator<Item = Bytes>) -> Vec<Bytes> {
    [name.into(), key.clone()].into_iter().chain(arguments).collect()
}

impl ToRedis {
    pub fn connect(endpoints: Vec<Endpoint>, timeout: Duration, pace: Pace) -> Result<ToRedis, String> {
        require_one_data_set(&endpoints)?;
        let mut servers = Source::connect(endpoints, timeout, Some(Arc::default()))?;
        for (address, info) in servers.ask_all(&["INFO", "server"])? {
            let version = info.info_fields().remove("redis_version").unwrap_or_default();
            if version.split('.').next().and_then(|major| major.parse().ok()) < Some(MAJOR_VERSION_MIN) {
                return Err(format!(
                    "{address} runs Redis {version}, so nothing was changed; use Redis {MAJOR_VERSION_MIN} or later, or Valkey"
                ));
            }
        }
        let limits = servers.ask_all(&["CONFIG", "GET", "proto-max-bulk-len", "client-query-buffer-limit"]);
        let limits = limits.iter().flatten().flat_map(|(_, reply)| reply.items());
        let payload_bytes_max =
            limits.filter_map(|word| word.to_text().parse().ok()).min().unwrap_or(PAYLOAD_BYTES_DEFAULT);
        let (disruptions, evicted, checked_at) = (servers.disruptions(), BTreeMap::new(), Instant::now());
        Ok(ToRedis { servers, pace, payload_bytes_max, disruptions, evicted, checked_at })
    }

    /// The requests that give a key its record. There are none if it is too large.
    fn requests(&self, Record { key, held, expiry, .. }: &Record) -> Requests {
        let payload = match held {
            Held::Nothing => return vec![request("DEL", key, [])],
            Held::String(value) => payload::pack(value),
            Held::Collection(all) if all.deadlines.is_empty() => payload::pack_collection(all),
            Held::Collection(hash) => payload::pack_collection(&Collection::new(hash.kind, hash.members.clone())),
        };
        if payload.len() > self.payload_bytes_max {
            return Vec::new();
        }
        self.pace.take(key.len() + payload.len());
        let deadline = Bytes::from(expiry.unwrap_or(0).to_string());
        let mut requests = vec![request("RESTORE", key, [deadline, payload.into(), "REPLACE".into(), "ABSTTL".into()])];
        // Redis and Valkey have the same command for the deadlines of fields, but different payloads.
        if let Held::Collection(hash) = held {
            requests.extend(hash.deadlines.iter().map(|(field, at)| {
                request("HPEXPIREAT", key, [at.to_string().into(), "FIELDS".into(), "1".into(), field.clone()])
            }));
        }
        requests
    }
}

impl TargetEnd for ToRedis {
    fn side(&mut self) -> &mut dyn Side {
        &mut self.servers
    }

    fn write(&mut self, database: u64, writes: &[Write<'_>]) -> Result<Vec<Outcome>, String> {
        let (keys, requests): (Vec<Bytes>, Vec<Requests>) =
            writes.iter().map(|(record, _)| (record.key.clone(), self.requests(record))).unzip();
        let (mut outcomes, mut refused) = (Vec::new(), Vec::new());
        for (at, error) in self.servers.write(database, &keys, &requests)?.into_iter().enumerate() {
            let error = error.or_else(|| requests[at].is_empty().then(|| TOO_LARGE.to_owned()));
            refused.extend(error.is_some().then(|| keys[at].clone()));
            outcomes.push(error.map_or(Outcome::Written, Outcome::Refused));
        }
        // A refused key must not keep an older value, or fields that lack their deadlines.
        let deletions: Vec<Requests> = refused.iter().map(|key| vec![request("DEL", key, [])]).collect();
        self.servers.write(database, &refused, &deletions).map(|_| outcomes)
    }

    fn kind_of_refused(&self, record: &Record, error: &str) -> Option<&'static str> {
        match record.kind() {
            _ if error == TOO_LARGE => Some("oversized"),
            Some(Kind::Json | Kind::Bloom) => Some("modules"),
            Some(Kind::Stream) => Some("streams"),
            _ => (record.field_deadlines() > 0).then_some("field-expiry"),
        }
    }

    fn set_functions(&mut self, wanted: &BTreeSet<Bytes>) -> Result<(), String> {
        let payload = libraries::pack(wanted.iter());
        for (address, reply) in self.servers.ask_all(&[&b"FUNCTION"[..], b"RESTORE", &payload, b"FLUSH"])? {
            if matches!(reply, Reply::Error(_)) && !wanted.is_empty() {
                return Err(format!("{address} lacks FUNCTION RESTORE"));
            }
        }
        Ok(())
    }

    fn may_have_lost_writes(&mut self) -> Result<bool, String> {
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.require_stable()?;
        }
        Ok(std::mem::replace(&mut self.disruptions, self.servers.disruptions()) != self.servers.disruptions())
    }

    fn require_stable(&mut self) -> Result<(), String> {
        self.checked_at = Instant::now();
        for (address, info) in self.servers.ask_all(&["INFO", "stats"])? {
            let evicted = info.info_fields().get("evicted_keys").and_then(|count| count.parse().ok()).unwrap_or(0);
            if self.evicted.insert(address.clone(), evicted).is_some_and(|before| before < evicted) {
                return Err(format!("{address} has evicted keys; raise its maxmemory"));
            }
        }
        Ok(())
    }
}
