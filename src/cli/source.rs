//! Reads any server that speaks the Redis protocol: Redis or Valkey with its replicas, a Redis Cluster, or Dynamis.
//!
//! # Contract
//! - Only [`writing`] changes anything there.
//! - A failed read is retried or is an error. It never counts as an absent key.
//! - A Redis Cluster is read only while all its hash slots have an owner.
//! - With a [`History`], it reads only from primaries that continue that history, and checks this on every connection.

pub mod history;
pub mod identity;
pub mod writing;

use super::clock::Clock;
use super::cluster::RetryBudget;
use super::connection::{Connection, Endpoint, encode, is_permanent};
use super::progress::shown;
use super::side::{Cursor, Libraries, Side, Value, library_name, pipelines, runs};
use crate::command::rdb::file_reader::{Unsupported, read_payload};
use crate::command::rdb::libraries;
use crate::command::rdb::module::format::Problem;
use crate::command::rdb::module::json::members;
use crate::domain::collection::{Collection, Held, Kind};
use crate::domain::key::{DATABASES, SLOTS, slot};
use crate::resp::reply::Reply;
use bytes::Bytes;
use history::History;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How old the list of primaries may be.
const TOPOLOGY_AGE_MAX: Duration = Duration::from_secs(1);

/// The most bytes of values that are read at once, unless one value is larger.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The maximum number of redirections for one key. More mean that the shards disagree, so the key is retried later.
const REDIRECTIONS_MAX: usize = 5;

/// The maximum number of times that a key is reread because its type changed between `DUMP` and `JSON.GET`.
const REREADS_MAX: usize = 32;

/// The most bytes of function libraries that are read from one server.
const LIBRARY_BYTES_MAX: usize = 256 << 20;

/// Converts an error reply to an I/O error, which is [permanent](is_permanent) unless the server's state is transient.
pub fn refusal(line: String) -> io::Error {
    let transient = [
        "LOADING",
        "BUSY ",
        "TRYAGAIN",
        "CLUSTERDOWN",
        "MASTERDOWN",
        "NOMASTERLINK",
        "NOREPLICAS",
        "UNAVAILABLE",
        "NOQUORUM",
        "OOM",
    ];
    let is_transient = transient.iter().any(|prefix| line.starts_with(prefix));
    io::Error::new(if is_transient { ErrorKind::Other } else { ErrorKind::PermissionDenied }, line)
}

/// Turns an error reply into an error.
pub fn accepted(reply: Reply) -> io::Result<Reply> {
    if let Reply::Error(line) = reply { Err(refusal(line)) } else { Ok(reply) }
}

/// Connects to a server, and returns the connection and the server's `INFO` fields. If `history` is given, the server
/// must be a primary that continues that history.
pub fn open(
    endpoint: &Endpoint,
    history: Option<&Mutex<History>>,
) -> io::Result<(Connection, BTreeMap<String, String>)> {
    let mut connection = Connection::open(endpoint)?;
    let info = accepted(connection.call(&["INFO"])?)?.info_fields();
    match history {
        Some(_) if info.get("loading").is_some_and(|flag| flag == "1") => {
            Err(io::Error::other("it is loading its data"))
        }
        Some(_) if is_replica(&info) => Err(io::Error::other("it is a replica; name its primary too")),
        Some(history) if !history.lock().admit(&endpoint.address, &info) => Err(io::Error::new(
            ErrorKind::InvalidData,
            "it has restarted without its replication history, so it may have lost data. Check it, and if its data is right, \
             run the command again with --mirror",
        )),
        _ => Ok((connection, info)),
    }
}

fn is_replica(info: &BTreeMap<String, String>) -> bool {
    info.get("role").is_some_and(|role| role != "master")
}

struct Server {
    connection: Connection,
    database: u64,
    is_cluster: bool,
    has_expiry_time: bool,
    clock: Clock,
    /// Whether the connection has been prepared for writes.
    is_writer: bool,
}

/// The connections to a source.
pub struct Source {
    seeds: Vec<Endpoint>,
    timeout: Duration,
    history: Option<Arc<Mutex<History>>>,
    servers: BTreeMap<String, Server>,
    topology: Topology,
    /// The server that last reported the topology, and when. A time of `None` marks the topology as outdated.
    reported: (String, Option<Instant>),
    run_ids: BTreeMap<String, String>,
    /// The client ID of the connection that has last written to each server, if that server reveals it.
    writers: BTreeMap<String, Option<i64>>,
    /// Grows whenever the primaries change or one restarts, which invalidates scan cursors.
    epoch: u64,
    /// How often the topology has changed.
    reshardings: u64,
    /// The clock of the server that was connected last.
    clock: Clock,
}

impl Source {
    /// Connects. If no server answers, the addresses are probably wrong, so it does not wait.
    pub fn connect(
        seeds: Vec<Endpoint>,
        timeout: Duration,
        history: Option<Arc<Mutex<History>>>,
    ) -> Result<Source, String> {
        let (servers, topology, run_ids, writers) = Default::default();
        let reported = (seeds[0].address.clone(), None);
        let mut source = Source {
            seeds,
            timeout,
            history,
            servers,
            topology,
            reported,
            run_ids,
            writers,
            epoch: 0,
            reshardings: 0,
            clock: Clock::local(),
        };
        source.discover().map_err(|error| match error.to_string() {
            error if error.contains("NOAUTH") => format!("cannot use {error} See --help for the password options."),
            error => format!("cannot use {error}"),
        })?;
        Ok(source)
    }

    /// How to connect to one of the servers.
    pub fn endpoint(&self, address: &str) -> Endpoint {
        let seed = self.seeds.iter().find(|seed| seed.address == address).unwrap_or(&self.seeds[0]);
        Endpoint { address: address.to_owned(), ..seed.clone() }
    }

    /// Uses the connection to a server, and closes it if that fails.
    fn with<T>(&mut self, address: &str, work: impl FnOnce(&mut Server) -> io::Result<T>) -> io::Result<T> {
        let opened = self.servers.remove(address).map_or_else(|| self.open_server(address), Ok);
        let result = opened.and_then(|mut server| Ok((work(&mut server)?, server)));
        let (value, server) = result.map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))?;
        self.servers.insert(address.to_owned(), server);
        Ok(value)
    }

    fn open_server(&mut self, address: &str) -> io::Result<Server> {
        let (connection, info) = open(&self.endpoint(address), self.history.as_deref())?;
        let field = |name: &str| info.get(name).cloned().unwrap_or_default();
        if self.run_ids.insert(address.to_owned(), field("run_id")).is_some_and(|old| old != field("run_id")) {
            self.epoch += 1;
            self.writers.remove(address);
        }
        let major: u32 = field("redis_version").split('.').next().and_then(|major| major.parse().ok()).unwrap_or(0);
        self.clock = Clock::of(&info);
        Ok(Server {
            connection,
            database: 0,
            is_cluster: field("cluster_enabled") == "1",
            has_expiry_time: major >= 7,
            clock: self.clock,
            is_writer: false,
        })
    }

    /// Asks each server in turn for the topology, starting with the one that last reported it.
    fn discover(&mut self) -> io::Result<()> {
        let seeds = self.seeds.iter().map(|seed| &seed.address);
        let mut candidates: Vec<String> = seeds.chain(&self.topology.primaries).cloned().collect();
        candidates.retain(|address| *address != self.reported.0);
        let mut failure: Option<io::Error> = None;
        for address in [self.reported.0.clone()].into_iter().chain(candidates) {
            match self.ask_for_topology(&address) {
                Ok(topology) => {
                    self.epoch += u64::from(topology.primaries != self.topology.primaries);
                    self.reshardings += u64::from(topology != self.topology);
                    self.servers.retain(|other, _| *other == address || topology.primaries.contains(other));
                    (self.topology, self.reported) = (topology, (address, Some(Instant::now())));
                    return Ok(());
                }
                Err(error) if failure.is_none() || is_permanent(&error) => failure = Some(error),
                Err(_) => {}
            }
        }
        Err(failure.expect("there is a candidate"))
    }

    fn ask_for_topology(&mut self, address: &str) -> io::Result<Topology> {
        let of_cluster = |connection: &mut Connection| {
            let topology = Topology::of_cluster(&accepted(connection.call(&["CLUSTER", "NODES"])?)?.to_text(), address);
            match topology.unowned_slots() {
                0 => Ok(topology),
                count => Err(io::Error::other(format!(
                    "it knows no owner for {count} of the {SLOTS} hash slots, so it shows only a part of the cluster's \
                     data; repair the cluster, for example with CLUSTER MEET or redis-cli --cluster fix"
                ))),
            }
        };
        let needs_primary = self.history.is_some();
        let asked = self.with(address, |server| match server.is_cluster {
            true => of_cluster(&mut server.connection),
            false
                if needs_primary
                    && is_replica(&accepted(server.connection.call(&["INFO", "replication"])?)?.info_fields()) =>
            {
                Err(io::Error::other("it has become a replica; name its primary too"))
            }
            false => Ok(Topology::single(address)),
        });
        // A replica in a cluster knows the primaries too.
        asked.or_else(|error| match error.kind() {
            ErrorKind::Other => {
                Connection::open(&self.endpoint(address)).and_then(|mut c| of_cluster(&mut c)).or(Err(error))
            }
            _ => Err(error),
        })
    }

    /// Repeats `attempt` with a current topology until it succeeds or fails permanently.
    fn retry<T>(&mut self, mut attempt: impl FnMut(&mut Source) -> io::Result<T>) -> Result<T, String> {
        let mut patience = RetryBudget::new(self.timeout);
        loop {
            let is_current = self.reported.1.is_some_and(|at| at.elapsed() < TOPOLOGY_AGE_MAX);
            match if is_current { Ok(()) } else { self.discover() }.and_then(|()| attempt(self)) {
                Ok(value) => return Ok(value),
                Err(error) if is_permanent(&error) => return Err(format!("cannot use {error}")),
                Err(error) => patience.wait(&format!("cannot use {error}"))?,
            }
            self.reported.1 = None;
        }
    }

    /// The addresses of the primaries, as of at most a second ago.
    pub fn primaries(&mut self) -> Result<Vec<String>, String> {
        self.retry(|source| Ok(source.topology.primaries.clone()))
    }

    /// The reply of each primary to a request. It is an error reply if the primary lacks the command.
    pub fn ask_all(&mut self, request: &[impl AsRef<[u8]>]) -> Result<Vec<(String, Reply)>, String> {
        self.retry(|source| {
            let ask = |server: &mut Server| match server.connection.call(request)? {
                Reply::Error(line) if !line.starts_with("ERR unknown") => Err(refusal(line)),
                reply => Ok(reply),
            };
            let primaries = source.topology.primaries.clone().into_iter();
            primaries.map(|address| source.with(&address, ask).map(|reply| (address, reply))).collect()
        })
    }

    /// Sends `commands` for each key to the key's primary, and returns the replies for each key. A key has no replies
    /// if the database does not exist.
    fn exchange(&mut self, database: u64, keys: &[Bytes], commands: Commands) -> Result<Vec<Vec<Reply>>, String> {
        let mut all = Vec::with_capacity(keys.len());
        for keys in pipelines(keys) {
            let send = |source: &mut Source, address: &str, positions: &[usize], asks| {
                source.with(address, |server| {
                    server.pipeline(database, positions.iter().map(|at| &keys[*at]), commands, asks)
                })
            };
            all.extend(self.retry(|source| source.route(keys, send))?);
        }
        Ok(all)
    }

    /// Calls `send` with each server's address, the positions of its keys and whether they need `ASKING`, and follows
    /// the redirections in the replies.
    fn route(
        &mut self,
        keys: &[Bytes],
        send: impl Fn(&mut Source, &str, &[usize], bool) -> io::Result<Vec<Vec<Reply>>>,
    ) -> io::Result<Vec<Vec<Reply>>> {
        // Group the keys' positions by server and by whether they need `ASKING`.
        let (mut all, mut routes) = (vec![Vec::new(); keys.len()], BTreeMap::<(String, bool), Vec<usize>>::new());
        for (at, key) in keys.iter().enumerate() {
            routes.entry((self.topology.owner(slot(key)).to_owned(), false)).or_default().push(at);
        }
        for _ in 0..=REDIRECTIONS_MAX {
            for ((address, asks), positions) in std::mem::take(&mut routes) {
                let answered = send(self, &address, &positions, asks)?;
                for (at, replies) in positions.into_iter().zip(answered) {
                    match replies.iter().find_map(redirection) {
                        Some((to, asks)) => routes.entry((complete_address(to, &address), asks)).or_default().push(at),
                        None => all[at] = replies,
                    }
                }
            }
        }
        match routes.into_keys().next() {
            None => Ok(all),
            Some((address, _)) => {
                Err(io::Error::other(format!("{address}: the shards keep redirecting to each other")))
            }
        }
    }

    /// Splits [sized](Side::sized) keys into batches that can be read at once, each with its size.
    pub fn batches(sized: &[(Bytes, usize)]) -> impl Iterator<Item = (Vec<Bytes>, usize)> {
        runs(sized, BATCH_BYTES_MAX, |(key, bytes)| key.len() + bytes)
            .map(|run| (run.iter().map(|(key, _)| key.clone()).collect(), run.iter().map(|(_, bytes)| bytes).sum()))
    }
}

/// The commands to send to a server for each key, without the key.
type Commands = fn(&Server) -> &'static [&'static [&'static str]];

/// Where a `MOVED` or `ASK` reply points, and whether it is `ASK`.
fn redirection(reply: &Reply) -> Option<(&str, bool)> {
    let Reply::Error(line) = reply else { return None };
    let (kind, rest) = line.split_once(' ').filter(|(kind, _)| ["MOVED", "ASK"].contains(kind))?;
    Some((rest.split_once(' ')?.1, kind == "ASK"))
}

impl Server {
    /// Selects a database, and returns whether it exists.
    fn select(&mut self, database: u64) -> io::Result<bool> {
        if self.database != database {
            match self.connection.call(&["SELECT", &database.to_string()])? {
                Reply::Error(line) if line.starts_with("ERR") => return Ok(false),
                reply => accepted(reply).map(|_| self.database = database)?,
            }
        }
        Ok(true)
    }

    fn pipeline<'a>(
        &mut self,
        database: u64,
        keys: impl ExactSizeIterator<Item = &'a Bytes>,
        commands: Commands,
        asks: bool,
    ) -> io::Result<Vec<Vec<Reply>>> {
        let (count, commands, mut requests) = (keys.len(), commands(self), Vec::new());
        if !self.select(database)? {
            return Ok(Vec::new());
        }
        for (key, command) in keys.flat_map(|key| commands.iter().map(move |command| (key, command))) {
            if asks {
                encode(&mut requests, &[b"ASKING"]);
            }
            encode(&mut requests, &command.iter().map(|word| word.as_bytes()).chain([&key[..]]).collect::<Vec<_>>());
        }
        self.connection.send(&requests)?;
        let mut receive = |command: &&[&str]| {
            if asks {
                accepted(self.connection.receive()?)?;
            }
            match (command[0], self.connection.receive()?) {
                (_, reply) if redirection(&reply).is_some() => Ok(reply),
                // Hosted services often forbid `MEMORY USAGE`, and the size is only a hint.
                ("MEMORY", Reply::Error(_)) => Ok(Reply::Null),
                ("JSON.GET", Reply::Error(line)) if is_other_type(&line) => Ok(Reply::Null),
                ("PTTL", Reply::Integer(left @ 0..)) => {
                    Ok(Reply::Array(vec![Reply::Integer(self.clock.now_ms() as i64 + left)]))
                }
                (_, reply) => accepted(reply),
            }
        };
        (0..count).map(|_| commands.iter().map(&mut receive).collect()).collect()
    }
}

impl Side for Source {
    fn databases(&mut self) -> Result<BTreeSet<u64>, String> {
        let names =
            self.ask_all(&["INFO", "keyspace"])?.into_iter().flat_map(|(_, reply)| reply.info_fields().into_keys());
        Ok(names.filter_map(|name| name.strip_prefix("db")?.parse().ok()).chain(0..DATABASES.into()).collect())
    }

    fn page(&mut self, database: u64, cursor: &mut Cursor) -> Result<Option<Vec<Bytes>>, String> {
        self.retry(|source| {
            if cursor.epoch != source.epoch {
                *cursor = Cursor { epoch: source.epoch, ..Cursor::default() };
            }
            let Some(address) = source.topology.primaries.get(cursor.shard).cloned() else { return Ok(None) };
            let request = ["SCAN", cursor.position.as_deref().unwrap_or("0"), "COUNT", "500"];
            let page = source.with(&address, |server| match server.select(database)? {
                true => accepted(server.connection.call(&request)?),
                false => Ok(Reply::Null),
            })?;
            cursor.position = page.items().first().map(Reply::to_text).filter(|next| next != "0");
            cursor.shard += usize::from(cursor.position.is_none());
            Ok(Some(page.items().get(1).map_or(&[][..], Reply::items).iter().map(Reply::bulk).collect()))
        })
    }

    fn read(&mut self, database: u64, keys: &[Bytes]) -> Result<Vec<Value>, String> {
        self.read_values(database, keys, REREADS_MAX)
    }

    fn absent(&mut self, database: u64, keys: &[Bytes]) -> Result<Vec<Bytes>, String> {
        let found = keys.iter().zip(self.exchange(database, keys, |_| &[&["EXISTS"]])?);
        Ok(found
            .filter(|(_, replies)| replies.iter().all(|reply| reply.integer() == 0))
            .map(|(key, _)| key.clone())
            .collect())
    }

    fn sized(&mut self, database: u64, keys: Vec<Bytes>) -> Result<Vec<(Bytes, usize)>, String> {
        let all = self.exchange(database, &keys, |_| &[&["MEMORY", "USAGE"]])?;
        Ok(keys
            .into_iter()
            .zip(all.iter().map(|replies| replies.first().map_or(0, Reply::integer).max(0) as usize))
            .collect())
    }

    fn libraries(&mut self) -> Result<Libraries, String> {
        let mut all = Libraries::new();
        for (_, reply) in self.ask_all(&["FUNCTION", "DUMP"])? {
            // A server before Redis 7 has no libraries.
            let Reply::Bulk(payload) = reply else { continue };
            for code in libraries::open(&payload, LIBRARY_BYTES_MAX)? {
                all.entry(library_name(&code)).or_default().insert(code);
            }
        }
        Ok(all)
    }

    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }
}

impl Source {
    fn read_values(&mut self, database: u64, keys: &[Bytes], rereads: usize) -> Result<Vec<Value>, String> {
        let commands: Commands =
            |server| if server.has_expiry_time { &[&["DUMP"], &["PEXPIRETIME"]] } else { &[&["DUMP"], &["PTTL"]] };
        let value = |(key, replies): (&Bytes, Vec<Reply>)| {
            let [Reply::Bulk(payload), expiry] = &replies[..] else { return Ok(Value::absent(key)) };
            // A time that was computed from `PTTL` is wrapped in an array.
            let (expiry, is_approximate) =
                expiry.items().first().map_or((expiry.integer(), false), |at| (at.integer(), true));
            if expiry == -2 {
                return Ok(Value::absent(key));
            }
            let (record, unsupported) = read_payload(key.clone(), payload, u64::try_from(expiry).ok())
                .map_err(|error| format!("cannot decode the key {} in database {database}: {error}", shown(key)))?;
            Ok(Value { record, unsupported, is_approximate })
        };
        let dumps = self.exchange(database, keys, commands)?;
        let mut values = keys.iter().zip(dumps).map(value).collect::<Result<Vec<Value>, String>>()?;
        let is_unread_document = |at: &usize| values[*at].unsupported == Some(Unsupported::JsonEncoding);
        let (places, unread): (Vec<usize>, Vec<Bytes>) =
            (0..values.len()).filter(is_unread_document).map(|at| (at, keys[at].clone())).unzip();
        for (at, replies) in places.into_iter().zip(self.exchange(database, &unread, |_| &[&["JSON.GET"]])?) {
            if !complete_document(&mut values[at], &replies)? {
                let unstable = || format!("the key {} keeps changing its type; try again", shown(&keys[at]));
                let rereads = rereads.checked_sub(1).ok_or_else(unstable)?;
                values[at] = self.read_values(database, &keys[at..=at], rereads)?.remove(0);
            }
        }
        Ok(values)
    }
}

/// Whether an error of `JSON.GET` says that the key holds another type.
fn is_other_type(line: &str) -> bool {
    line.starts_with("WRONGTYPE") || line.contains("wrong Redis type")
}

/// Completes a value with the reply to `JSON.GET`, which reads a document whose `DUMP` has an encoding that Dynamis does
/// not know. Returns false if the key no longer holds a document.
fn complete_document(value: &mut Value, replies: &[Reply]) -> Result<bool, String> {
    let [Reply::Bulk(text)] = replies else { return Ok(false) };
    (value.record.held, value.unsupported) = match members(text) {
        Ok(members) => (Held::Collection(Collection::new(Kind::Json, members)), None),
        Err(Problem::Oversized(_)) => (Held::Nothing, Some(Unsupported::Oversized)),
        Err(_) => return Err(format!("the source returns invalid JSON for the key {}", shown(&value.record.key))),
    };
    Ok(true)
}

/// The primaries of a source, and the hash slots that each one serves.
#[derive(Default, PartialEq, Eq)]
struct Topology {
    /// The primaries' addresses, sorted.
    primaries: Vec<String>,
    ranges: Vec<(RangeInclusive<u16>, String)>,
}

/// Completes an address from the server at `asked`, which omits the host if it is the server's own.
fn complete_address(address: &str, asked: &str) -> String {
    match address.rsplit_once(':').unwrap_or((address, "")) {
        ("", port) => format!("{}:{port}", asked.rsplit_once(':').map_or(asked, |(host, _)| host)),
        (host, port) if host.contains(':') => format!("[{host}]:{port}"),
        _ => address.to_owned(),
    }
}

impl Topology {
    /// A server that has all keys.
    fn single(address: &str) -> Topology {
        Topology { primaries: vec![address.to_owned()], ranges: Vec::new() }
    }

    /// Parses the reply of the server at `asked` to `CLUSTER NODES`.
    fn of_cluster(nodes: &str, asked: &str) -> Topology {
        let mut topology = Topology::default();
        for line in nodes.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [_, address, flags, _, _, _, _, _, slots @ ..] = &words[..] else { continue };
            let has = |flag| flags.split(',').any(|other| other == flag);
            // A primary without slots counts too, because it holds keys as soon as it starts to import one.
            if !has("master") || (slots.is_empty() && (has("fail") || has("noaddr"))) {
                continue;
            }
            let address = complete_address(address.split(['@', ',']).next().unwrap_or_default(), asked);
            for range in slots {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                if let (Ok(first), Ok(last)) = (first.parse(), last.parse()) {
                    topology.ranges.push((first..=last, address.clone()));
                }
            }
            topology.primaries.push(address);
        }
        topology.primaries.sort();
        topology.ranges.sort_by_key(|(range, _)| *range.start());
        topology
    }

    /// The number of a cluster's hash slots that no known primary serves.
    fn unowned_slots(&self) -> usize {
        usize::from(SLOTS).saturating_sub(self.ranges.iter().map(|(range, _)| range.len()).sum())
    }

    /// The primary to ask first for a key in this slot.
    fn owner(&self, slot: u16) -> &str {
        let at = self.ranges.partition_point(|(range, _)| *range.end() < slot);
        self.ranges.get(at).map_or(&self.primaries[0], |(_, address)| address)
    }
}
