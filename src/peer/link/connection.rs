//! One connection of a link, from handshake to close: sends requests, delivers responses, and times out overdue
//! requests.

use super::{CallError, Done, IDLE_SWEEP, Link, end};
use crate::peer::frame::PROGRESS_INTERVAL;
use crate::peer::frame::{FrameError, FrameReader, Kind};
use crate::peer::outbox::Outbox;
use crate::peer::settings::PeerStats;
use crate::peer::stream::{Reader, Writer};
use crate::runtime::ticks;
use bytes::{Bytes, BytesMut};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

impl Link {
    /// Runs the connection until it ends.
    pub(super) async fn run_connection(
        self: Arc<Link>,
        (read, write): (Reader, Writer),
        buffer: BytesMut,
        outbox: Arc<Outbox>,
    ) -> Result<Infallible, Ending> {
        let mut writer = JoinSet::new();
        let (settings, sent) = (self.settings.clone(), outbox.clone());
        writer.spawn(async move { sent.write_out(write, &settings.stats).await });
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
            PeerStats::add(&self.settings.stats.bytes_in, bytes);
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
            for (id, answer) in answers {
                match state.end_call(id) {
                    Some(done) => found.push((done, answer)),
                    None => PeerStats::add(&self.settings.stats.answers_late, 1),
                }
            }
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
            PeerStats::add(&self.settings.stats.calls_late, late.len());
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
pub(super) enum Ending {
    #[error("the peer closed the connection")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(FrameError),
    #[error("the peer has sent nothing for too long while calls were pending")]
    Silent,
}
