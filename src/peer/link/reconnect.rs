//! Keeps a link connected: dials, runs the connection to its end, and dials again with exponential backoff.

use super::{Link, end};
use crate::peer::dial::{Connection, DialError, dial};
use crate::peer::frame::{BULK_MARK, Kind};
use crate::peer::outbox::{Outbox, OutgoingFrame};
use crate::peer::settings::{Limits, PeerStats};
use crate::runtime::env::catch_panic;
use crate::util::codec::body::Body;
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
        let mut pause = Pause::new(&self.settings.limits);
        let mut trouble = String::new();
        let mut was_up = false;
        loop {
            let started = Instant::now();
            match dial(&self.settings, &self.address, Some(self.peer)).await {
                Ok(line) => {
                    // The time to connect overestimates the round trip, which is safe until there is a better sample.
                    self.record_round_trip(started.elapsed());
                    trouble.clear();
                    PeerStats::add(&self.settings.stats.reconnects, usize::from(was_up));
                    was_up = true;
                    if self.serve_connection(line, up).await >= self.settings.limits.steady {
                        pause = Pause::new(&self.settings.limits);
                        continue;
                    }
                }
                Err(error) => self.note(error, &mut trouble),
            }
            self.mark_dialed();
            tokio::select! {
                biased;
                () = self.retry.notified() => pause = Pause::new(&self.settings.limits),
                () = sleep(pause.next(self.settings.jitter())) => {}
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
}

/// The reconnect delay, with exponential backoff and jitter.
struct Pause {
    next: Duration,
    max: Duration,
}

impl Pause {
    fn new(limits: &Limits) -> Pause {
        Pause { next: limits.pause.0, max: limits.pause.1 }
    }

    fn next(&mut self, jitter: f64) -> Duration {
        let pause = self.next.mul_f64(jitter);
        self.next = (self.next * 2).min(self.max);
        pause
    }
}
