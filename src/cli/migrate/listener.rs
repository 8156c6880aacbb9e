//! Follows the replication stream of one primary, and notes which keys it changes.
//!
//! It never waits for the target, because a primary drops a replica that falls behind.

use super::changes::Changes;
use crate::cli::cluster::RetryBudget;
use crate::cli::connection::{Connection, Endpoint, encode, is_permanent, words};
use crate::cli::progress::notice;
use crate::cli::selection::Selection;
use crate::cli::source::history::History;
use crate::cli::source::{self, accepted, refusal};
use crate::resp::decode::read_reply;
use crate::resp::reply::Reply;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Take};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

/// What all listeners share.
#[derive(Clone)]
pub struct Shared {
    pub changes: Arc<Mutex<Changes>>,
    pub history: Arc<Mutex<History>>,
    pub selection: Selection,
    pub timeout: Duration,
}

/// The first key, the last key and the step of each command whose keys have fixed positions.
type KeyPositions = HashMap<Vec<u8>, (usize, i64, usize)>;

struct Listener {
    shared: Shared,
    endpoint: Endpoint,
    replication_id: Option<String>,
    /// The database that the stream has selected.
    database: u64,
    /// Whether the operator has been told that the link is down.
    is_reported: bool,
}

/// Starts a listener, which runs until it is cancelled.
pub fn start(shared: Shared, endpoint: Endpoint) -> Arc<Offsets> {
    let offsets = Arc::<Offsets>::default();
    let (own, mut listener) =
        (offsets.clone(), Listener { shared, endpoint, replication_id: None, database: 0, is_reported: false });
    std::thread::spawn(move || {
        if let Err(error) = listener.run(&own) {
            listener.shared.changes.lock().failure = Some(error);
        }
    });
    offsets
}

fn key_positions(table: &Reply) -> KeyPositions {
    let positions = |command: &Reply| match command.items() {
        [name, _, flags, first, last, step, ..]
            if first.integer() > 0 && !flags.items().iter().any(|flag| flag.to_text() == "movablekeys") =>
        {
            Some((
                name.bulk().to_ascii_uppercase(),
                (first.integer() as usize, last.integer(), step.integer().max(1) as usize),
            ))
        }
        _ => None,
    };
    table.items().iter().filter_map(positions).collect()
}

/// The keys of a command, as the source itself finds them, so that commands of later versions are understood too.
fn keys(
    name: &[u8],
    command: &[Bytes],
    positions: &KeyPositions,
    asking: &mut Connection,
) -> io::Result<Option<Vec<Bytes>>> {
    if let Some(&(first, last, step)) = positions.get(name) {
        let end = if last < 0 { command.len() as i64 + last + 1 } else { last + 1 };
        return Ok(Some(command.iter().take(end.max(0) as usize).skip(first).step_by(step).cloned().collect()));
    }
    let request = [&b"COMMAND"[..], b"GETKEYS"].into_iter().chain(command.iter().map(|word| &word[..]));
    match asking.call(&request.collect::<Vec<_>>())? {
        Reply::Error(line) if line.starts_with("ERR") => Ok(None),
        reply => Ok(Some(accepted(reply)?.items().iter().map(Reply::bulk).collect())),
    }
}

fn number(word: Option<&Bytes>) -> Option<u64> {
    parse_integer(word?)?.try_into().ok()
}

impl Listener {
    fn run(&mut self, offsets: &Offsets) -> Result<(), String> {
        let mut patience = RetryBudget::new(self.shared.timeout);
        loop {
            let Err(error) = self.follow(offsets);
            if offsets.is_connected.swap(false, SeqCst) {
                patience.renew();
            }
            if offsets.is_cancelled.load(SeqCst) {
                return Ok(());
            }
            let why = if error.kind() == ErrorKind::UnexpectedEof {
                &"it has closed the connection"
            } else {
                &error as &dyn std::fmt::Display
            };
            let message = format!("cannot follow {}: {why}", self.endpoint);
            if is_permanent(&error) {
                return Err(message);
            } else if !std::mem::replace(&mut self.is_reported, true) {
                notice(&format!("{message}; reconnecting"));
            }
            patience.wait(&message)?;
        }
    }

    fn follow(&mut self, offsets: &Offsets) -> io::Result<std::convert::Infallible> {
        let open = || source::open(&self.endpoint, Some(&self.shared.history)).map(|(connection, _)| connection);
        let (mut asking, connection) = (open()?, open()?);
        let positions = key_positions(&accepted(asking.call(&["COMMAND"])?)?);
        let (mut link, start) = Link::open(connection, self.replication_id.as_deref(), offsets)?;
        if let Some(id) = start.replication_id {
            self.shared.history.lock().note(&id);
            self.replication_id = Some(id);
        }
        if let Some(offset) = start.offset {
            let mut changes = self.shared.changes.lock();
            changes.needs_pass = true;
            offsets.copied.store(0, SeqCst);
            offsets.received.store(offset, SeqCst);
        }
        offsets.is_connected.store(true, SeqCst);
        self.is_reported = false;
        loop {
            let (command, length) = link.next_command()?;
            self.note(&command, &positions, &mut asking)?;
            offsets.received.fetch_add(length, SeqCst);
        }
    }

    fn note(&mut self, command: &[Bytes], positions: &KeyPositions, asking: &mut Connection) -> io::Result<()> {
        let name = command[0].to_ascii_uppercase();
        match &name[..] {
            b"PING" | b"MULTI" | b"EXEC" | b"REPLCONF" | b"PUBLISH" | b"SPUBLISH" | b"SCRIPT" => {}
            b"SELECT" => self.database = number(command.get(1)).unwrap_or_default(),
            b"FUNCTION" => self.shared.changes.lock().has_new_functions = true,
            b"FLUSHDB" if self.shared.selection.target(self.database).is_none() => {}
            b"FLUSHDB" | b"FLUSHALL" | b"SWAPDB" => self.shared.changes.lock().needs_pass = true,
            b"EVAL" | b"EVALSHA" => {
                let why = "it replicates scripts instead of their effects, so their keys are unknown; set \
                           lua-replicate-commands yes there, and run the command again with --mirror";
                return Err(io::Error::new(ErrorKind::InvalidData, why));
            }
            _ => match keys(&name, command, positions, asking)? {
                Some(keys) => self.note_keys(&name, command, &keys),
                // A write without known keys could have changed any of them.
                None => self.shared.changes.lock().needs_pass = true,
            },
        }
        Ok(())
    }

    fn note_keys(&self, name: &[u8], command: &[Bytes], keys: &[Bytes]) {
        let other_database = match name {
            b"MOVE" => number(command.get(2)),
            b"COPY" => {
                let option = command.iter().skip(3).rposition(|word| word.eq_ignore_ascii_case(b"DB"));
                option.and_then(|at| number(command.get(at + 4)))
            }
            _ => None,
        };
        let databases = [Some(self.database), other_database];
        let (selection, now, mut changes) = (&self.shared.selection, Instant::now(), self.shared.changes.lock());
        for database in databases.into_iter().flatten().filter(|database| selection.target(*database).is_some()) {
            for key in keys.iter().filter(|key| selection.matches(key)) {
                changes.add(database, key.clone(), now);
                if !matches!(name, b"DEL" | b"UNLINK" | b"HDEL") {
                    changes.written_at = Some(now);
                }
            }
        }
    }
}

/// How often a waiting read checks whether it should acknowledge or stop.
const TICK: Duration = Duration::from_millis(100);

/// A primary drops a replica that does not acknowledge regularly.
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_secs(1);

/// A primary pings every ten seconds, so a link that is silent for this long is dead.
const SILENCE_MAX: Duration = Duration::from_secs(60);

const LINE_BYTES_MAX: u64 = 64 << 10;

/// The progress of one primary's replication stream.
#[derive(Default)]
pub struct Offsets {
    /// The offset up to which changes have been recorded.
    pub received: AtomicU64,
    /// The offset up to which changes are in the target. Only this offset is acknowledged, so that `WAIT` stays
    /// accurate.
    pub copied: AtomicU64,
    /// Whether the stream is being followed.
    pub is_connected: AtomicBool,
    /// Whether the listener should stop.
    pub is_cancelled: AtomicBool,
}

/// Reads from the primary, and acknowledges while it does.
struct Acknowledging<'a> {
    connection: Connection,
    offsets: &'a Offsets,
    /// The last acknowledgement and its time; `None` during the handshake.
    last: Option<(u64, Instant)>,
}

impl Read for Acknowledging<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let started = Instant::now();
        while !self.offsets.is_cancelled.load(SeqCst) && started.elapsed() < SILENCE_MAX {
            let copied = self.offsets.copied.load(SeqCst);
            if self
                .last
                .is_some_and(|(old, at)| at.elapsed() >= if old == copied { ACKNOWLEDGE_INTERVAL } else { TICK })
            {
                let mut request = Vec::new();
                encode(&mut request, &[b"REPLCONF", b"ACK", copied.to_string().as_bytes()]);
                self.connection.send(&request)?;
                self.last = Some((copied, Instant::now()));
            }
            match self.connection.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
        Err(io::Error::new(ErrorKind::TimedOut, "it does not respond"))
    }
}

/// The replica's end of a replication link: the `PSYNC` handshake, the snapshot, and the acknowledgements. The `Take`
/// wrapper serves only to count the bytes that have been read.
struct Link<'a>(Take<BufReader<Acknowledging<'a>>>);

/// The result of the `PSYNC` handshake.
struct Start {
    replication_id: Option<String>,
    /// The offset of a new stream; `None` if the earlier one continues.
    offset: Option<u64>,
}

impl<'a> Link<'a> {
    /// Asks the primary to continue the replication stream `id` after the received offset. If there is no ID or the
    /// primary cannot continue, a new stream starts.
    fn open(mut connection: Connection, id: Option<&str>, offsets: &'a Offsets) -> io::Result<(Link<'a>, Start)> {
        // A refusal of these options is harmless, and only makes the snapshot larger.
        connection.call(&["REPLCONF", "capa", "eof", "capa", "psync2"])?;
        connection.call(&["REPLCONF", "rdb-filter-only", ""])?;
        let (next, mut request) = ((offsets.received.load(SeqCst) + 1).to_string(), Vec::new());
        encode(&mut request, &id.map_or([&b"PSYNC"[..], b"?", b"-1"], |id| [b"PSYNC", id.as_bytes(), next.as_bytes()]));
        connection.send(&request)?;
        connection.set_read_timeout(TICK)?;
        let input = BufReader::with_capacity(64 << 10, Acknowledging { connection, offsets, last: None });
        let mut link = Link(input.take(u64::MAX));
        let line = link.line()?;
        link.0.get_mut().get_mut().last = Some((u64::MAX, Instant::now()));
        let mut words = line.split(' ');
        let (kind, replication_id, offset) = (words.next(), words.next().map(str::to_owned), words.next());
        match (kind, offset.and_then(|offset| offset.parse().ok())) {
            (Some("+CONTINUE"), _) => Ok((link, Start { replication_id, offset: None })),
            (Some("+FULLRESYNC"), offset @ Some(_)) => {
                link.skip_snapshot().map(|()| (link, Start { replication_id, offset }))
            }
            _ => Err(refusal(format!(
                "{}. Allow PSYNC, or stop the writers and migrate without --follow",
                line.trim_start_matches('-')
            ))),
        }
    }

    /// The next line. A primary sends empty ones while it prepares a snapshot.
    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        while line.trim_end().is_empty() {
            line.clear();
            (&mut self.0).take(LINE_BYTES_MAX).read_line(&mut line)?;
            if !line.ends_with('\n') {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(line.trim_end().to_owned())
    }

    /// A snapshot either has a length, or ends with the same random mark that precedes it.
    fn skip_snapshot(&mut self) -> io::Result<()> {
        let header = self.line()?;
        if let Some(mark @ [.., last]) = header.strip_prefix("$EOF:").map(str::as_bytes) {
            let mut tail = Vec::new();
            while !tail.ends_with(mark) {
                tail.drain(..tail.len().saturating_sub(mark.len()));
                if (&mut self.0).take(LINE_BYTES_MAX).read_until(*last, &mut tail)? == 0 {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
            }
            return Ok(());
        }
        let length =
            header.strip_prefix('$').and_then(|length| length.parse().ok()).ok_or_else(|| io::Error::other(header))?;
        let skipped = io::copy(&mut (&mut self.0).take(length), &mut io::sink())?;
        if skipped == length { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// The next command, and its length in the stream.
    fn next_command(&mut self) -> io::Result<(Vec<Bytes>, u64)> {
        let before = self.0.limit();
        let command = accepted(read_reply(&mut self.0, &mut Vec::new())?)?;
        let words = words(&command);
        Ok((
            words.ok_or_else(|| io::Error::other("it has sent something that is not a command"))?,
            before - self.0.limit(),
        ))
    }
}
