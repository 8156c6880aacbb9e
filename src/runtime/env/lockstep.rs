//! Lets a simulation run work that has to block a thread, such as a script that waits for a command.
//!
//! # Contract
//! - The thread runs only while the simulation polls [`run`] and waits for it, so a seed still has one history.
//! - The thread sees the clock, the random numbers and the injected faults of its host. It must not use a socket.

use super::Joined;
use super::simulation::Surroundings;
use crate::util::simulated::is_simulated;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Poll, Waker};
use std::thread::Builder;
use tokio::runtime::Handle;

/// Permission to run until the next wait.
type Turn = (Waker, Surroundings);

/// The thread's side of the lockstep.
struct Follower {
    turns: Receiver<Turn>,
    pauses: Sender<()>,
    waker: Waker,
}

thread_local! {
    static FOLLOWER: RefCell<Option<Follower>> = const { RefCell::new(None) };
}

impl Follower {
    /// Returns `None` if the simulation has dropped the work.
    fn wait_for_turn(self) -> Option<Follower> {
        let (waker, surroundings) = self.turns.recv().ok()?;
        surroundings.adopt();
        Some(Follower { waker, ..self })
    }
}

/// Runs work on a new thread, which takes turns with the simulation.
pub async fn run<T: Send + 'static>(builder: Builder, work: impl FnOnce() -> T + Send + 'static) -> T {
    // The thread must not outlive a killed node. This is declared first, so that the channels close before it waits.
    let mut thread = Joined(None);
    let ((give, turns), (pauses, paused), runtime) = (channel(), channel(), Handle::current());
    let follow = move || {
        let _entered = runtime.enter();
        FOLLOWER.set(Follower { turns, pauses, waker: Waker::noop().clone() }.wait_for_turn());
        work()
    };
    thread.0 = Some(builder.spawn(follow).expect("a simulation can start a thread"));
    poll_fn(move |context| {
        let has_paused = give.send((context.waker().clone(), Surroundings::current())).is_ok() && paused.recv().is_ok();
        if has_paused { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
    thread.0.take().and_then(|thread| thread.join().ok()).expect("a thread in lockstep does not panic")
}

/// Blocks this thread until a future ends. Returns `None` only in a simulation that has dropped the thread's work.
pub fn block_on<T>(runtime: &Handle, work: impl Future<Output = T>) -> Option<T> {
    if !is_simulated() {
        return Some(runtime.block_on(work));
    }
    let mut follower = FOLLOWER.take()?;
    let mut work = pin!(work);
    loop {
        let polled = work.as_mut().poll(&mut Context::from_waker(&follower.waker));
        if let Poll::Ready(result) = polled {
            FOLLOWER.set(Some(follower));
            return Some(result);
        }
        follower.pauses.send(()).ok()?;
        follower = follower.wait_for_turn()?;
    }
}
