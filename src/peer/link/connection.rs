//! The task of a link. It dials, runs the connection to its end, and dials again with exponential backoff. While it is
//! connected, it sends requests, delivers responses, and times out overdue requests.

use super::{CallError, Done, IDLE_SWEEP, Link, end};
use crate::peer::dial::{Connection, DialError, dial};
use crate::peer::frame::{BULK_MARK, FrameError, FrameReader, Kind, PROGRESS_INTERVAL};
use crate::peer::outbox::{Outbox, OutgoingFrame};
use crate::peer::settings::PeerStats;
use crate::peer::stream::{Reader, Writer};
use crate::runtime::env::catch_panic;
use crate::runtime::ticks;
use crate::util::codec::body::Body;
use bytes::{Bytes, BytesMut};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

impl Link {
    pub(super) async fn run(self: Arc<Link>) {
        let mut stop = self.stop.subscribe();
        let mut up = false;
        loop {
            let ended = tokio::select! {
                biased;
                _ = stop.wait_for(|stopped| *stopped) => Ok(()),
                ended = catch_panic(self.dial_in_a_loop(&mut up)) => ended,
            };
            // However the loop has ended, the pending calls must fail.
            self.go_down(&mut up);
            self.mark_dialed();
            if ended.is_ok() {
                return;
            }
            tracing::error!(peer = %self.peer, "the link failed because of a bug in this node; reconnecting");
            sleep(self.settings.limits.pause.1).await;
        }
    }

    async fn dial_in_a_loop(self: &Arc<Link>, up: &mut bool) {
        let (pause_min, pause_max) = self.settings.limits.pause;
        let mut pause = pause_min;
        let mut trouble = String::new();
        loop {
            let started = Instant::now();
            match dial(&self.settings, &self.address, Some(self.peer)).await {
                Ok(line) => {
                    // The time to connect overestimates the round trip, which is safe until there is a better sample.
                    self.record_round_trip(started.elapsed());
                    trouble.clear();
                    if self.serve_connection(line, up).await >= self.settings.limits.steady {
                        pause = pause_min;
                        continue;
                    }
                }
                Err(error) => self.note(error, &mut trouble),
            }
            self.mark_dialed();
            tokio::select! {
                biased;
                () = self.retry.notified() => pause = pause_min,
                () = sleep(pause.mul_f64(self.settings.jitter())) => pause = (pause * 2).min(pause_max),
            }
        }
    }

    fn mark_dialed(&self) {
        self.state.lock().has_dialed = true;
        self.dialed.notify_waiters();
    }

    /// Logs a failure to connect once for each reason, rather than for each attempt.
    fn note(&self, error: DialError, trouble: &mut String) {
        let sentence = error.to_string();
        if sentence != *trouble {
            tracing::warn!(peer = %self.peer, address = self.address, "cannot connect: {sentence}");
            *trouble = sentence;
        }
    }

    /// Runs one connection to its end, and returns how long it lasted.
    async fn serve_connection(self: &Arc<Link>, line: Connection, up: &mut bool) -> Duration {
        let born = Instant::now();
        let limits = &self.settings.limits;
        let outbox = Arc::new(Outbox::new(limits.queue_bytes, limits.queue_bytes_max));
        {
            let mut state = self.state.lock();
            if state.stopped {
                return Duration::ZERO;
            }
            state.outbox = Some(outbox.clone());
            if self.is_bulk {
                self.push(&state, OutgoingFrame::new(Kind::Tell, BULK_MARK, Body::default()));
            }
            state.level = Some(line.hello.level);
            state.hello = Some(line.hello);
            state.unheard_since = None;
        }
        *up = true;
        if !self.is_bulk {
            tracing::info!(peer = %self.peer, address = self.address, "connected");
        }
        (self.on_change)(self.peer, true);
        self.mark_dialed();
        // A separate task confines a panic to this connection. The set aborts that task when this function ends.
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().run_connection((line.reader, line.writer), line.buffer, outbox));
        match tasks.join_next().await {
            Some(Ok(Err(error))) => tracing::warn!(peer = %self.peer, "disconnected: {error}"),
            Some(Err(error)) => {
                tracing::error!(peer = %self.peer, "disconnected because of a bug in this node: {error}")
            }
            None => {}
        }
        self.go_down(up);
        born.elapsed()
    }

    fn go_down(&self, up: &mut bool) {
        let failed = self.close();
        if std::mem::take(up) {
            (self.on_change)(self.peer, false);
        }
        for (done, error) in failed {
            end(done, Err(error));
        }
    }

    /// Runs the connection until it ends.
    async fn run_connection(
        self: Arc<Link>,
        (read, write): (Reader, Writer),
        buffer: BytesMut,
        outbox: Arc<Outbox>,
    ) -> Result<Infallible, Ending> {
        let mut writer = JoinSet::new();
        writer.spawn(outbox.clone().write_out(write));
        tokio::select! {
            // Check for overdue calls first. Otherwise a peer that sends continuously would keep them from timing out.
            biased;
            ending = self.expire_calls() => ending,
            joined = writer.join_next() => match joined {
                Some(Ok(Err(error))) => Err(Ending::Io(error)),
                _ => Err(Ending::Closed),
            },
            ending = self.read_responses(read, buffer, &outbox) => ending,
        }
    }

    async fn read_responses(
        &self,
        mut read: Reader,
        mut buffer: BytesMut,
        outbox: &Outbox,
    ) -> Result<Infallible, Ending> {
        let mut reader = FrameReader::new(self.settings.limits.frame_bytes_max);
        loop {
            let mut answers = Vec::new();
            let next = loop {
                match reader.next(&mut buffer) {
                    Ok(Some(frame)) if frame.kind == Kind::Answer => answers.push((frame.id, frame.payload)),
                    Ok(Some(frame)) if frame.kind == Kind::Progress => self.extend_deadline(frame.id),
                    Ok(Some(frame)) if frame.kind == Kind::Chunk => {
                        // A large request or response is still being transferred.
                        self.extend_deadline(frame.id);
                        if frame.is_ack() { outbox.ack(frame.id) } else { outbox.push_ack(frame.id) }
                    }
                    Ok(Some(_)) => break Err(FrameError::Kind),
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(error),
                }
            };
            self.deliver(answers);
            if let Err(error) = next {
                PeerStats::add(&self.settings.stats.frames_corrupt, 1);
                return Err(Ending::Frame(error));
            }
            let bytes = read.read_buf(&reader, &mut buffer).await.inspect_err(|error| {
                let forged = usize::from(error.kind() == io::ErrorKind::InvalidData);
                PeerStats::add(&self.settings.stats.frames_corrupt, forged);
            })?;
            if bytes == 0 {
                return Err(Ending::Closed);
            }
            self.state.lock().unheard_since = None;
        }
    }

    fn deliver(&self, answers: Vec<(u64, Bytes)>) {
        if answers.is_empty() {
            return;
        }
        PeerStats::add(&self.settings.stats.frames_in, answers.len());
        let mut found = Vec::with_capacity(answers.len());
        {
            let mut state = self.state.lock();
            // A response to a call that has already ended is dropped.
            found.extend(answers.into_iter().filter_map(|(id, answer)| Some((state.end_call(id)?, answer))));
        }
        for (done, answer) in found {
            end(done, Ok(answer));
        }
    }

    fn extend_deadline(&self, id: u64) {
        if let Some(call) = self.state.lock().pending.get_mut(&id) {
            call.deadline = Instant::now() + call.timeout.max(4 * PROGRESS_INTERVAL);
        }
    }

    /// Fails overdue calls, and closes the connection if the peer stays silent after a call has timed out. Sleeps while
    /// there is nothing to check.
    async fn expire_calls(&self) -> Result<Infallible, Ending> {
        // When the peer fell silent, if a call has timed out since then. This is remembered because no further call may
        // time out: a node that is marked as down receives no calls.
        let mut silent_since = None;
        loop {
            sleep(self.settings.limits.sweep).await;
            let late = self.take_late();
            let any = !late.is_empty();
            for done in late {
                end(done, Err(CallError::Late));
            }
            let (sweeping, unheard_since) = {
                let state = self.state.lock();
                (state.sweeping, state.unheard_since)
            };
            silent_since = unheard_since.filter(|since| any || silent_since == Some(*since));
            if silent_since.is_some_and(|since| since.elapsed() >= self.settings.limits.silence) {
                return Err(Ending::Silent);
            }
            if !sweeping && silent_since.is_none() {
                tokio::select! {
                    biased;
                    () = self.sweep.notified() => {}
                    () = ticks::pause(IDLE_SWEEP) => {}
                }
            }
        }
    }

    fn take_late(&self) -> Vec<Done> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let late: Vec<u64> = state.pending.iter().filter(|(_, call)| call.deadline <= now).map(|(id, _)| *id).collect();
        let late = late.iter().filter_map(|id| state.end_call(*id)).collect();
        state.sweeping = !state.pending.is_empty();
        late
    }
}

/// How a connection ended.
#[derive(Debug, thiserror::Error)]
enum Ending {
    #[error("the peer closed the connection")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(FrameError),
    #[error("the peer has sent nothing for too long while calls were pending")]
    Silent,
}
