//! Runs clients in threads while a test injects faults, and collects what they have observed.

use super::resp::Connection;
use super::wait;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;

/// The timeout of [`Load::wait_for`].
const PROGRESS_SECONDS: u64 = 60;

/// One client of a [`Load`].
pub trait Client: Send + 'static {
    /// The results of all clients together.
    type Observations: Default;

    /// Sends the next few requests, and returns whether a write was acknowledged.
    fn step(&mut self) -> bool;

    /// Adds this client's results to those of the others.
    fn report(self, all: &mut Self::Observations);
}

#[derive(Default)]
struct Progress {
    is_over: AtomicBool,
    acknowledged: AtomicUsize,
}

/// Running clients. They also stop when this is dropped, so a failed test does not slow the later ones down.
pub struct Load<C> {
    progress: Arc<Progress>,
    threads: Vec<JoinHandle<C>>,
}

impl<C: Client> Load<C> {
    /// Starts a thread for each client.
    pub fn start(clients: impl IntoIterator<Item = C>) -> Load<C> {
        let progress = Arc::new(Progress::default());
        let spawn = |mut client: C| {
            let progress = progress.clone();
            std::thread::spawn(move || {
                while !progress.is_over.load(Relaxed) {
                    progress.acknowledged.fetch_add(client.step().into(), Relaxed);
                }
                client
            })
        };
        Load { threads: clients.into_iter().map(spawn).collect(), progress }
    }

    /// Waits until this many more writes are acknowledged.
    pub fn wait_for(&self, writes: usize) {
        let count = || self.progress.acknowledged.load(Relaxed);
        let goal = count() + writes;
        wait::until(&format!("{writes} more writes are acknowledged"), PROGRESS_SECONDS, || count() >= goal);
    }

    /// Lets each client finish its step, and returns what all have observed.
    pub fn stop(mut self) -> C::Observations {
        self.progress.is_over.store(true, Relaxed);
        let mut all = C::Observations::default();
        self.threads.drain(..).for_each(|thread| thread.join().expect("a client does not panic").report(&mut all));
        all
    }
}

impl<C> Drop for Load<C> {
    fn drop(&mut self) {
        self.progress.is_over.store(true, Relaxed);
    }
}

/// Sets a flag when it is dropped. A scope waits for its threads even after a panic, so without this, a failed test whose
/// clients run until the flag is set would never end.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Opens a connection that waits at most `patience` for a reply, or returns `None` if the node refuses.
pub fn connect(node: SocketAddr, patience: Duration) -> Option<Connection> {
    Connection::open(node).ok().filter(|open| open.socket().set_read_timeout(Some(patience)).is_ok())
}
