//! The prompt for the cut-over, which the operator answers with Enter or SIGUSR1.
//!
//! An answer before the first prompt is discarded, because the application is probably still writing then.

use crate::cli::progress::notice;
use std::io::{self, BufRead};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Once};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Default)]
pub struct Prompt {
    is_shown: AtomicBool,
    is_answered: AtomicBool,
}

impl Prompt {
    /// Starts reading input at once, so that none is left in a buffer when the prompt appears.
    pub fn listen() -> io::Result<Arc<Prompt>> {
        let prompt = Arc::<Prompt>::default();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let mut signals = runtime.block_on(async { signal(SignalKind::user_defined1()) })?;
        let (signalled, typed) = (prompt.clone(), prompt.clone());
        std::thread::spawn(move || {
            while runtime.block_on(signals.recv()).is_some() {
                signalled.answer();
            }
        });
        std::thread::spawn(move || {
            while !typed.is_answered() && io::stdin().lock().skip_until(b'\n').is_ok_and(|bytes| bytes > 0) {
                typed.answer();
            }
        });
        Ok(prompt)
    }

    /// Prints the prompt, and accepts an answer from now on.
    pub fn show(&self) {
        self.is_shown.store(true, SeqCst);
        notice("ready for the cut-over: stop the writers, and then press Enter or send SIGUSR1");
    }

    /// Whether the operator has asked for the cut-over.
    pub fn is_answered(&self) -> bool {
        self.is_answered.load(SeqCst)
    }

    fn answer(&self) {
        static EXPLAINED: Once = Once::new();
        if self.is_shown.load(SeqCst) {
            self.is_answered.store(true, SeqCst);
        } else {
            EXPLAINED
                .call_once(|| notice("Enter and SIGUSR1 are ignored until all keys are verified; wait for the prompt"));
        }
    }
}
