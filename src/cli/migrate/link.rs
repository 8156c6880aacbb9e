//! The replica's end of a replication link: the `PSYNC` handshake, the snapshot, and the acknowledgements.

use crate::cli::connection::{Connection, encode, words};
use crate::cli::source::{accepted, refusal};
use crate::resp::decode::read_reply;
use bytes::Bytes;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Take};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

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

/// An established link. The `Take` wrapper serves only to count the bytes that have been read.
pub struct Link<'a>(Take<BufReader<Acknowledging<'a>>>);

/// The result of the `PSYNC` handshake.
pub struct Start {
    pub replication_id: Option<String>,
    /// The offset of a new stream; `None` if the earlier one continues.
    pub offset: Option<u64>,
}

impl<'a> Link<'a> {
    /// Asks the primary to continue the replication stream `id` after the received offset. If there is no ID or the
    /// primary cannot continue, a new stream starts.
    pub fn open(mut connection: Connection, id: Option<&str>, offsets: &'a Offsets) -> io::Result<(Link<'a>, Start)> {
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
    pub fn next_command(&mut self) -> io::Result<(Vec<Bytes>, u64)> {
        let before = self.0.limit();
        let command = accepted(read_reply(&mut self.0, &mut Vec::new())?)?;
        let words = words(&command);
        Ok((
            words.ok_or_else(|| io::Error::other("it has sent something that is not a command"))?,
            before - self.0.limit(),
        ))
    }
}
