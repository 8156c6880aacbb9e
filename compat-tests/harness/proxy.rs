//! Forwards TCP connections, and delays or holds back their bytes.
//!
//! Bytes arrive in order, and delaying one adds no further delay to those behind it. Each direction of a connection has
//! a thread, which sleeps until bytes arrive or are due. Tokio's timers would round delays up to whole milliseconds.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// How often a connection checks whether its cut has ended.
const CUT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state of one direction of a link.
#[derive(Debug, Default)]
pub struct Direction {
    delay_us: AtomicU64,
    is_cut: AtomicBool,
    bytes: AtomicU64,
    /// The bandwidth of each connection; 0 means no limit.
    bytes_per_s: AtomicU64,
}

impl Direction {
    /// Sets the delay of the bytes that are sent from now on.
    pub fn set_delay(&self, delay: Duration) {
        self.delay_us.store(delay.as_micros() as u64, Ordering::Relaxed);
    }

    /// Limits the bandwidth of each connection. 0 removes the limit.
    pub fn set_bandwidth(&self, bytes_per_s: u64) {
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Starts or stops holding back all bytes, including those in transit.
    pub fn set_cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
    }

    /// The number of bytes that have been sent.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn wait_while_cut(&self) {
        while self.is_cut.load(Ordering::Relaxed) {
            thread::sleep(CUT_POLL_INTERVAL);
        }
    }
}

/// Accepts connections until it is dropped.
#[derive(Debug)]
pub struct Listener(Arc<TcpListener>);

impl Listener {
    /// Calls `serve` on a new thread for each connection to `address`.
    pub fn start(address: SocketAddr, serve: impl FnOnce(TcpStream) + Clone + Send + 'static) -> Listener {
        let socket = Arc::new(TcpListener::bind(address).expect("the proxy can listen"));
        let listener = Listener(socket.clone());
        thread::spawn(move || {
            for caller in socket.incoming().map_while(Result::ok) {
                let serve = serve.clone();
                thread::spawn(move || serve(caller));
            }
        });
        listener
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // This makes the pending `accept` fail, which ends its thread.
        let _ = socket2::SockRef::from(&*self.0).shutdown(Shutdown::Both);
    }
}

/// Forwards bytes between `caller` and `target` until both have closed. Returns at once if the target is down.
pub fn connect(caller: &TcpStream, target: SocketAddr, there: &Direction, back: &Direction) {
    there.wait_while_cut();
    let Ok(target) = TcpStream::connect(target) else { return };
    thread::scope(|scope| {
        scope.spawn(|| forward(&target, caller, back));
        forward(caller, &target, there);
    });
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, direction: &Direction) {
    to.set_nodelay(true).expect("TCP_NODELAY can be set");
    let mut buffer = vec![0; 64 << 10];
    // An empty chunk stands for the end of the stream, which is delayed like any other.
    let mut in_transit: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut is_open = true;
    loop {
        if is_open && in_transit.front().is_none_or(|(due, _)| is_readable_before(from, *due)) {
            let length = from.read(&mut buffer).unwrap_or(0);
            let delay = Duration::from_micros(direction.delay_us.load(Ordering::Relaxed));
            in_transit.push_back((Instant::now() + delay, buffer[..length].to_vec()));
            direction.bytes.fetch_add(length as u64, Ordering::Relaxed);
            is_open = length > 0;
            continue;
        }
        let (due, bytes) = in_transit.pop_front().expect("a chunk is in transit");
        thread::sleep(due.saturating_duration_since(Instant::now()));
        direction.wait_while_cut();
        // Nothing is read while chunks are overdue, so the sender's socket fills up.
        let sending_us = (bytes.len() as u64 * 1_000_000).checked_div(direction.bytes_per_s.load(Ordering::Relaxed));
        sending_us.inspect(|us| thread::sleep(Duration::from_micros(*us)));
        if bytes.is_empty() || to.write_all(&bytes).is_err() {
            // The receiver may have closed the connection already.
            let _ = to.shutdown(Shutdown::Write);
            return;
        }
    }
}

fn is_readable_before(stream: &TcpStream, deadline: Instant) -> bool {
    deadline.checked_duration_since(Instant::now()).is_some_and(|left| {
        let timeout = Timespec::try_from(left).expect("the delay fits into a timespec");
        poll(&mut [PollFd::new(stream, PollFlags::IN)], Some(&timeout)) == Ok(1)
    })
}
