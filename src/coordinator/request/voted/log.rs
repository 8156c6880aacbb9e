//! Logs this node's [votes](crate::dynamo::plain_write::lost_vote) for its own drafts, and reads them after a restart.
//!
//! They have a file of their own, so that a draft waits neither for this node's commits nor for its fsyncs.

use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::plain_write::lost_vote::LostVote;
use crate::runtime::env::spawn_blocking;
use crate::runtime::ticks;
use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::slot_file::{BODY_BYTES_MAX, Slot, SlotFile};
use smallvec::SmallVec;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const FILE: &str = "drafts";

/// A restart also finds the votes that were released this recently. Each costs one needless comparison.
const ERASE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps some votes in the log until its last clone is dropped.
pub type Logged = SmallVec<[Arc<Slot>; 1]>;

/// The log. Until it is opened, it accepts no votes.
#[derive(Default)]
pub struct DraftLog(OnceLock<Arc<SlotFile>>);

/// Encoded votes, divided into records.
#[derive(Default)]
pub struct Records(SmallVec<[Vec<u8>; 1]>);

impl Records {
    pub fn add(&mut self, vote: &LostVote) {
        let mut last = self.0.pop().unwrap_or_else(|| Vec::with_capacity(512));
        let start = last.len();
        vote.encode(&mut last);
        let overflow = (last.len() > BODY_BYTES_MAX).then(|| last.split_off(start));
        self.0.push(last);
        if let Some(overflow) = overflow {
            self.0.push(overflow);
        }
    }

    /// Whether there is no vote.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl DraftLog {
    /// Opens the log in a data directory, and passes the votes of earlier incarnations to `found`.
    pub fn open(&self, dir: &Path, mut found: impl FnMut(LostVote, Logged)) -> Result<(), FileError> {
        let file = SlotFile::open(dir.join(FILE), |slot, mut body| {
            let logged = Logged::from([Arc::new(slot)]);
            while let Some(vote) = LostVote::read(&mut body).filter(|_| !is_broken(Mutation::DraftsNotLogged)) {
                found(vote, logged.clone());
            }
        })?;
        self.0.get_or_init(|| file);
        Ok(())
    }

    /// Logs votes. This blocks if the disk hangs.
    pub fn write(&self, records: &Records) -> io::Result<Logged> {
        let (file, mut logged) = (self.0.get().ok_or(io::ErrorKind::NotFound)?, Logged::new());
        for record in &records.0 {
            logged.push(Arc::new(file.write(record)?));
        }
        Ok(logged)
    }

    /// Makes the remaining votes durable, because a node that has stopped cleanly trusts its disk after a reboot.
    pub fn sync(&self) -> io::Result<()> {
        self.0.get().map_or(Ok(()), |file| file.sync())
    }

    /// Erases the released votes, forever.
    pub async fn keep_erasing(&self) {
        loop {
            ticks::pause(ERASE_INTERVAL).await;
            if let Some(file) = self.0.get().filter(|file| file.has_released()).cloned() {
                // A vote that remains is harmless.
                let _ = spawn_blocking(move || file.erase_released()).await;
            }
        }
    }
}
