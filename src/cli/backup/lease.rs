//! The lock of a repository whose storage has no file locks. It needs consistent listings, but no conditional writes,
//! which many S3 servers ignore.
//!
//! # Contract
//! - A run writes `locks/TOKEN.claim`, and holds the lease once a later listing shows no files of another run. Of two
//!   runs that start together, at least one therefore sees the other.
//! - A run keeps rewriting `locks/TOKEN.alive`. If it stops for [`EXPIRY`], another run may delete both files.
//! - A claim is never written twice, so a run that has stalled finds out that it has lost the lease.
//! - The clocks of different machines are never compared.

use super::names::is_hex;
use super::store::Store;
use crate::cli::progress::notice;
use crate::runtime::env::random_u64;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

const LOCKS: &str = "locks";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const EXPIRY: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a run that has ended waits for its files to be deleted. If the storage is down, they expire instead.
const RELEASE_WAIT: Duration = Duration::from_secs(10);

/// A lease, which is renewed until it is dropped.
pub struct Lease {
    store: Arc<dyn Store>,
    claim: String,
    release: Sender<()>,
    released: Mutex<Receiver<()>>,
}

impl Lease {
    /// Takes the lease, with the errors of [`Store::lock`].
    pub fn acquire(store: &Arc<dyn Store>) -> io::Result<Lease> {
        let token = format!("{:016x}", random_u64());
        let (claim, alive) = (format!("{LOCKS}/{token}.claim"), format!("{LOCKS}/{token}.alive"));
        let lease = match store.put(&claim, Bytes::new()) {
            Err(error) if error.kind() != ErrorKind::StorageFull => return Err(error),
            claimed => claimed.map(|()| Lease::keep_alive(store, claim, alive)),
        };
        wait_for_others(&**store, &token).and(lease)
    }

    fn keep_alive(store: &Arc<dyn Store>, claim: String, alive: String) -> Lease {
        let ((release, releasing), (done, released)) = (channel(), channel());
        let lease = Lease { store: store.clone(), claim: claim.clone(), release, released: Mutex::new(released) };
        let store = store.clone();
        // Errors are ignored: if these requests keep failing, the lease simply expires.
        std::thread::spawn(move || {
            while releasing.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let _ = store.put(&alive, Bytes::new());
            }
            let _ = (store.delete(&alive), store.delete(&claim), done.send(()));
        });
        lease
    }

    /// Fails if another run has taken the lease over.
    pub fn check(&self) -> io::Result<()> {
        self.store.get(&self.claim, 0).map(drop).map_err(|error| match error.kind() {
            ErrorKind::NotFound => io::Error::other("this run has stalled, and another one has taken over its lock"),
            _ => error,
        })
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let _ = (self.release.send(()), self.released.get_mut().recv_timeout(RELEASE_WAIT));
    }
}

fn token_of(name: &str) -> Option<&str> {
    let (token, kind) = name.strip_prefix(LOCKS)?.strip_prefix('/')?.split_once('.')?;
    (token.len() == 16 && is_hex(token) && matches!(kind, "claim" | "alive")).then_some(token)
}

/// Waits until the leases of other runs are released or have expired. Fails as soon as one of them is renewed.
fn wait_for_others(store: &dyn Store, token: &str) -> io::Result<()> {
    let mut first_seen: Option<(u64, Instant)> = None;
    loop {
        let listed_at = Instant::now();
        let files = store.list(LOCKS)?.into_iter().filter(|(name, _)| token_of(name).is_some());
        let (own, others): (BTreeMap<_, _>, _) = files.partition(|(name, _)| token_of(name) == Some(token));
        let Some(renewed_ms) = others.values().map(|file| file.modified_ms).max() else { return Ok(()) };
        if first_seen.is_some_and(|(before_ms, _)| renewed_ms > before_ms) {
            return Err(ErrorKind::WouldBlock.into());
        }
        let storage_now_ms = own.values().map(|file| file.modified_ms).max().unwrap_or(0);
        if Duration::from_millis(storage_now_ms.saturating_sub(renewed_ms)) >= EXPIRY
            || first_seen.is_some_and(|(_, at)| listed_at >= at + EXPIRY)
        {
            return match others.keys().try_for_each(|name| store.delete(name)) {
                // Credentials that cannot delete can still add backups.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
                deleted => deleted,
            };
        }
        if first_seen.is_none() {
            notice(&format!("waiting up to {} s for the lock of another run to expire", EXPIRY.as_secs()));
            first_seen = Some((renewed_ms, Instant::now()));
        }
        // The jitter usually lets one of two simultaneous runs give up first, so that the other proceeds.
        std::thread::sleep(POLL_INTERVAL + Duration::from_millis(random_u64() % 500));
    }
}
