//! Sends the data of the cluster as one RDB file, in reply to `SYNC`.
//!
//! The reply is `$EOF:`, a random mark and a line break, then the file, and then the mark again.
//!
//! # Contract
//! - The file is a [snapshot](crate::coordinator::snapshot) of the cluster. If none can be taken or kept, the export
//!   fails, because `redis-cli` cannot report a degraded result.
//! - After any failure, the connection closes without the second mark, so a short file cannot pass for a complete one.
//! - Keys are read only as fast as the client and the background budget allow.

use super::reply_writer::ReplyWriter;
use crate::command::rdb::file_writer::FileWriter;
use crate::command::rdb::record::Record;
use crate::command::rdb::{large_record, module};
use crate::command::run::batch::ClientReply;
use crate::command::{Server, failure};
use crate::coordinator::scan::Scan;
use crate::domain::collection::Kind;
use crate::domain::key::{DATABASES, StorageKey};
use crate::dynamo::message::operation::{Failure, MAJORITY_OF_HOMES, Operation, Outcome};
use crate::dynamo::message::snapshot::Obstacle;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::dynamo::snapshot::Coverage;
use crate::resp::reply::Reply;
use crate::runtime::env::random_bytes;
use crate::runtime::throttle::task::Task;
use crate::session::Session;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long an export waits for earlier writes to reach all their home nodes.
const STABLE_WAIT: Duration = Duration::from_secs(10);

/// How long an export retries a snapshot, or reads that fail to reach a majority.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// How long the client may take to read one [piece](PIECE_BYTES).
const WRITE_WAIT: Duration = Duration::from_secs(60);

const NO_SNAPSHOT_REMEDY: &str =
    "try again, or use 'dynamis-server backup create', which also works without a snapshot";

const TOO_MANY_EXPORTS: &[u8] =
    b"-ERR this node is already running two exports; try again later, or use another node\r\n";

const PIECE_BYTES: usize = 1 << 20;

/// The maximum number of keys that are read in one batch.
const READS_MAX: usize = 256;

struct Export<'a> {
    server: &'a Arc<Server>,
    session: &'a Session,
    writer: &'a mut ReplyWriter,
    file: FileWriter,
    /// When reads began to fail.
    failing_since: Option<Instant>,
    /// The modules that Redis needs for the keys so far.
    modules: BTreeSet<&'static str>,
}

/// Exports the keys in some slots. The connection has to be closed afterwards.
pub(super) async fn run(server: &Arc<Server>, session: &Session, writer: &mut ReplyWriter, slots: SlotRanges) {
    session.caller.set_snapshot(None);
    let mut export =
        Export { server, session, writer, file: FileWriter::default(), failing_since: None, modules: BTreeSet::new() };
    let result = match server.exports.try_acquire() {
        Ok(_permit) => export.send_file(slots).await,
        Err(_) => export.send(TOO_MANY_EXPORTS.to_vec()).await,
    };
    if let Some(snapshot) = session.caller.snapshot() {
        server.coordinator.snapshots.release(snapshot.id).await;
    }
    if let Err(why) = result {
        tracing::warn!(client = session.client.address, "an RDB export has failed: {why}");
    }
}

impl Export<'_> {
    async fn send(&mut self, bytes: Vec<u8>) -> Result<(), String> {
        self.session.caller.snapshot().inspect(|snapshot| snapshot.note_use());
        let mut rest = Bytes::from(bytes);
        while !rest.is_empty() {
            let reply = Reply::Encoded(rest.split_to(rest.len().min(PIECE_BYTES)));
            let answer = ClientReply { reply, protocol: self.session.protocol, after: 0 };
            let written = timeout(WRITE_WAIT, self.writer.write(vec![answer], true)).await;
            written.map_err(|_| "the client has stopped reading")?.map_err(|ended| ended.to_string())?;
        }
        Ok(())
    }

    /// Sends empty lines, which clients treat as keepalives, until some work has finished.
    async fn keep_alive<T>(&mut self, work: impl Future<Output = T>) -> Result<T, String> {
        let mut work = pin!(work);
        loop {
            match timeout(Duration::from_secs(1), &mut work).await {
                Ok(result) => return Ok(result),
                Err(_) => self.send(b"\n".to_vec()).await?,
            }
        }
    }

    /// Waits for earlier writes, and directs the connection's reads at a new snapshot.
    async fn take_snapshot(&mut self) -> Result<(), String> {
        let coordinator = &self.server.coordinator;
        if let Err(why) = self.keep_alive(coordinator.wait_until_stable(STABLE_WAIT)).await? {
            tracing::warn!(
                "an RDB export may miss writes that are on fewer than a majority of their home nodes, because {why}"
            );
        }
        let deadline = Instant::now() + RETRY_MAX;
        loop {
            match self.keep_alive(coordinator.snapshots.create(Coverage::Full)).await? {
                Ok(snapshot) => self.session.caller.set_snapshot(Some(snapshot)),
                Err(obstacle) if !obstacle.is_lasting() && Instant::now() < deadline => continue,
                Err(obstacle) => {
                    let why = format!("no snapshot was taken, because {obstacle}; {NO_SNAPSHOT_REMEDY}");
                    let line = format!("-NOSNAPSHOT {}\r\n", why.replace(['\r', '\n'], " "));
                    return self.send(line.into_bytes()).await.and(Err(why));
                }
            }
            return Ok(());
        }
    }

    async fn send_file(&mut self, slots: SlotRanges) -> Result<(), String> {
        let (server, coordinator) = (self.server, &self.server.coordinator);
        self.session.caller.set_background();
        if !self.session.export.omits_keys {
            self.take_snapshot().await?;
        }
        let mark = hex::encode(random_bytes::<20>());
        self.send(format!("$EOF:{mark}\r\n").into_bytes()).await?;
        server.functions().libraries.values().for_each(|library| self.file.add_library(&library.script.body));
        if let Some(snapshot) = self.session.caller.snapshot() {
            for index in 0..DATABASES {
                self.file.select(index);
                let stored = snapshot.layout.databases.stored(index);
                let scan = Scan::new(coordinator, stored, Some(MAJORITY_OF_HOMES), slots.clone(), 0);
                self.send_database(scan.in_snapshot(Some(snapshot.clone()))).await?;
            }
        }
        let rest = std::mem::take(&mut self.file).finish();
        self.send([rest, mark.into_bytes()].concat()).await
    }

    async fn send_database(&mut self, mut scan: Scan) -> Result<(), String> {
        while !scan.is_over() {
            let mut keys: Vec<StorageKey> = match scan.list(usize::MAX).await {
                Ok(merged) => merged.keys.into_iter().map(|(key, _)| key).collect(),
                Err(failed) => {
                    self.wait_after(failed).await?;
                    continue;
                }
            };
            self.failing_since = None;
            while !keys.is_empty() {
                let batch = keys.split_off(keys.len().saturating_sub(READS_MAX));
                keys.extend(self.send_keys(batch).await?);
            }
        }
        Ok(())
    }

    /// Returns the keys that have to be read again.
    async fn send_keys(&mut self, keys: Vec<StorageKey>) -> Result<Vec<StorageKey>, String> {
        let (coordinator, Session { caller, read_budget, client, .. }) = (&self.server.coordinator, self.session);
        if self.server.is_stopping() || client.is_killed() {
            return Err("the node is stopping, or the client was killed".to_owned());
        }
        let read = |key: &StorageKey| Operation {
            r: Some(MAJORITY_OF_HOMES),
            ..Operation::new(key.clone(), large_record::read_if_small(coordinator, caller, key))
        };
        let (outcomes, _) = coordinator.run_timed(keys.iter().map(read).collect(), caller, read_budget).await;
        let (now_ms, asked, mut again, mut failure) = (coordinator.now_ms(), keys.len(), Vec::new(), None);
        let mut large = Vec::new();
        for (key, outcome) in keys.into_iter().zip(outcomes) {
            if let Outcome::Got(object) = outcome {
                match Record::of(Bytes::copy_from_slice(key.user_key()), &object, now_ms) {
                    Some(record) if large_record::expands_too_much(&record) => large.push(key),
                    Some(record) => {
                        self.warn_of_module(record.kind());
                        record.encode(&mut self.file.out);
                    }
                    None => {}
                }
                continue;
            } else if let Outcome::Edited(_) = outcome {
                large.push(key);
                continue;
            } else if let Outcome::Failed(failed) = outcome {
                failure = Some(failed);
            }
            again.push(key);
        }
        self.flush().await?;
        let has_progressed = again.len() < asked;
        if has_progressed {
            self.failing_since = None;
        }
        if failure.is_some() || again.is_empty() {
            read_budget.renew();
        } else if !read_budget.widen(has_progressed).await {
            failure = Some(Failure::NoMemory);
        }
        if let Some(failed) = failure {
            self.wait_after(failed).await?;
        }
        for key in large {
            self.send_large(&key).await?;
        }
        Ok(again)
    }

    /// Sends the record of a large collection. It cannot be read again once a part of it has been sent.
    async fn send_large(&mut self, key: &StorageKey) -> Result<(), String> {
        let (mut pieces, mut piece) = loop {
            let mut pieces = large_record::start(&self.server.coordinator, &self.session.caller, key);
            match pieces.recv().await {
                Some(first) => break (pieces, first),
                None => self.wait_after(Failure::ValueUnknown).await?,
            }
        };
        self.failing_since = None;
        self.warn_of_module(piece.kind);
        loop {
            self.file.out.extend_from_slice(&piece.bytes);
            self.flush().await?;
            if piece.is_last {
                return Ok(());
            }
            piece = pieces.recv().await.ok_or(large_record::INTERRUPTED)?;
        }
    }

    /// Logs the first key that needs a module. The protocol has no way to warn the client.
    fn warn_of_module(&mut self, kind: Option<Kind>) {
        if let Some(name) = kind.and_then(module::format_of).map(|format| format.module)
            && self.modules.insert(name)
        {
            tracing::warn!(
                client = self.session.client.address,
                "an RDB export has keys that need the module {name}; a server without it will refuse the whole file"
            );
        }
    }

    /// Sends the buffered part of the file.
    async fn flush(&mut self) -> Result<(), String> {
        let piece = self.file.take();
        self.server.coordinator.replica().throttle.take(Task::Export, piece.len() as u64).await;
        self.send(piece).await
    }

    /// Waits before a retry, unless reads have failed for too long or the snapshot is gone.
    async fn wait_after(&mut self, failed: Failure) -> Result<(), String> {
        if let Some(snapshot) = self.session.caller.snapshot()
            && self.server.coordinator.snapshots.open(snapshot.id, Coverage::Full).await.is_none()
        {
            return Err(format!("its snapshot is gone, because {}; {NO_SNAPSHOT_REMEDY}", Obstacle::Gone));
        }
        let is_over =
            self.failing_since.get_or_insert_with(Instant::now).elapsed() >= RETRY_MAX || self.server.is_stopping();
        match failure::reply_to_read(failed) {
            Reply::Error(line) if is_over => Err(line),
            _ => {
                sleep(Duration::from_millis(200)).await;
                Ok(())
            }
        }
    }
}
