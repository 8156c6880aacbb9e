//! The data directory: its lock, the node's identity, the clock lease, the commit id, and other modules' checksummed
//! files.
//!
//! # Files
//! | File | Contents | When it is written |
//! |---|---|---|
//! | `lock` | empty; locked while a node uses the directory | once |
//! | `identity` | checksummed: node id (20 bytes), start number (u64), cluster name (UTF-8, the remaining bytes) | at every start; [`DataDir::raise_format`] |
//! | `lease` | double-buffered: a hybrid logical clock value (u64) above every timestamp issued | [`DataDir::write_lease`] |
//! | `mark` | double-buffered: number (u64) and checksum (u32) of the last engine batch known to be fsynced | after fsyncs |
//! | `clean` | checksummed: number (u64) of the last engine batch; exists only after a clean stop | at stop; removed at start |
//! | `lost` | checksummed, empty: exists from the discovery of data loss until the data is rebuilt | [`DataDir::note_loss`] |
//! | `outdated` | checksummed, empty: the data that is being rebuilt is an old copy | [`DataDir::note_outdated`] |
//! | `protected` | checksummed, empty: without it, release 0.8 would turn protected mode off | when the directory is created |
//! | `objects/` | the engine's files | |
//! | `former-member-*` | the directories of forgotten nodes | [`DataDir::replace_node`] |
//! | `objects.corrupt-*` | engine directories that were set aside for an operator to inspect and delete | [`DataDir::set_aside`] |
//!
//! [`checksummed_file`] and `double_buffered_file` describe the two formats. All numbers are big-endian. Other modules
//! keep their own checksummed files here ([`DataDir::read_checksummed`]).
//!
//! # Invariants
//! - When a directory is first used, the identity is written last: after the path to the directory is durable, but
//!   before anything is stored in the engine.
//! - The commit id is never ahead of the fsynced data. A missing or damaged commit id is treated as a truncated engine.

pub mod checksummed_file;
mod double_buffered_file;
pub mod commit_id;
pub(super) mod directories;

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::domain::causality::{Hlc, NodeId};
use crate::runtime::env::{random_bytes, simulation};
use crate::util::simulated::is_simulated;

use super::error::OpenError;
use super::io_gauge::IoGauge;
use checksummed_file::{At, FileError, PREVIOUS_FORMAT, RAISED_FORMAT, if_present};
use commit_id::CommitId;
use double_buffered_file::DoubleBufferedFile;

const IDENTITY: &str = "identity";
const LEASE: &str = "lease";
const COMMIT_ID: &str = "mark";
const CLEAN: &str = "clean";
const LOCK: &str = "lock";
const ENGINE: &str = "objects";
const LOST: &str = "lost";
const PROTECTED: &str = "protected";
const OUTDATED: &str = "outdated";
const FORMER_PREFIX: &str = "former-member-";
const OWN_NAMES: [&str; 9] = [IDENTITY, LEASE, COMMIT_ID, CLEAN, LOCK, ENGINE, LOST, PROTECTED, OUTDATED];

/// A data directory in use. It is locked until this is dropped.
pub struct DataDir {
    dir: PathBuf,
    node_id: NodeId,
    cluster: String,
    start_number: u64,
    lease_found: Hlc,
    commit_id_found: Option<CommitId>,
    lease: Mutex<DoubleBufferedFile<8>>,
    lease_writes: IoGauge,
    commit_id: Mutex<Option<DoubleBufferedFile<12>>>,
    fsynced_commit: AtomicU64,
    /// The format of the file `identity`. The lock is held while that file is written.
    format: Mutex<u16>,
    writing: Mutex<()>,
    _lock: File,
}

impl DataDir {
    /// Opens or creates the directory for a node of `cluster`. A new node gets `node_id`, or a random id. An existing
    /// directory is not changed.
    pub fn open(dir: &Path, cluster: &str, node_id: Option<NodeId>) -> Result<DataDir, OpenError> {
        fs::create_dir_all(dir).at(dir)?;
        let lock = lock(dir)?;
        let (format, identity, lease, lease_found) = match read_identity(dir)? {
            Some((format, identity)) => {
                let (lease, found) = open_lease(dir)?;
                (format.max(PREVIOUS_FORMAT), identity, lease, found)
            }
            None => {
                refuse_orphans(dir)?;
                directories::sync_ancestors(dir)?;
                let lease = DoubleBufferedFile::create(dir, LEASE, [0; 8])?;
                DoubleBufferedFile::create(dir, COMMIT_ID, CommitId::default().encode())?;
                let identity = Identity {
                    node_id: node_id.unwrap_or_else(|| NodeId(random_bytes())),
                    start_number: 0,
                    cluster: cluster.to_owned(),
                };
                checksummed_file::write(dir, PROTECTED, &[])?;
                checksummed_file::write(dir, IDENTITY, &identity.encode())?;
                (PREVIOUS_FORMAT, identity, lease, Hlc(0))
            }
        };
        if identity.cluster != cluster {
            return Err(OpenError::OtherCluster { dir: dir.into(), found: identity.cluster, wanted: cluster.into() });
        }
        let (commit_id, commit_id_found) = open_commit_id(dir)?;
        Ok(DataDir {
            dir: dir.to_path_buf(),
            node_id: identity.node_id,
            cluster: identity.cluster,
            start_number: identity.start_number + 1,
            lease_found,
            commit_id_found,
            lease: Mutex::new(lease),
            lease_writes: IoGauge::default(),
            commit_id: Mutex::new(commit_id),
            fsynced_commit: AtomicU64::new(0),
            format: Mutex::new(format),
            writing: Mutex::new(()),
            _lock: lock,
        })
    }

    /// Whether a node has ever started in a directory.
    pub fn is_used(dir: &Path) -> bool {
        dir.join(IDENTITY).exists()
    }

    /// Returns the time at which a node last started in a directory.
    pub fn last_started_at(dir: &Path) -> Option<std::time::SystemTime> {
        dir.join(IDENTITY).metadata().and_then(|facts| facts.modified()).ok()
    }

    /// Blocks until no node is running in a directory, for at most `limit`. Returns whether the directory is now
    /// unlocked.
    pub fn wait_until_unlocked(dir: &Path, limit: Duration) -> bool {
        let is_locked =
            || File::open(dir.join(LOCK)).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)));
        (0..=limit.as_millis() / 100).any(|_| !is_locked() || (std::thread::sleep(Duration::from_millis(100)), false).1)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Where the engine keeps its files.
    pub fn engine_folder(&self) -> PathBuf {
        self.dir.join(ENGINE)
    }

    /// When the directory was first used, in milliseconds since the Unix epoch; 0 if the file system does not say.
    pub fn created_ms(&self) -> u64 {
        let created = self._lock.metadata().and_then(|lock| lock.modified()).ok();
        created.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok()).map_or(0, |age| age.as_millis() as u64)
    }

    /// The node this directory belongs to.
    pub fn node_id(&self) -> NodeId {
        self.node_id
    }

    /// The number of this incarnation of the node, starting at 1.
    pub fn start_number(&self) -> u64 {
        self.start_number
    }

    /// Returns the clock lease found at startup, which is zero in a new directory.
    pub fn lease_found(&self) -> Hlc {
        self.lease_found
    }

    /// Returns the commit id found at startup, or `None` if it was missing or damaged.
    pub fn commit_id_found(&self) -> Option<CommitId> {
        self.commit_id_found
    }

    /// The engine batch at which the last incarnation stopped cleanly; `None` if it did not.
    pub fn clean_found(&self) -> Result<Option<u64>, FileError> {
        let body = checksummed_file::absent_if_damaged(checksummed_file::read(&self.dir, CLEAN))?;
        Ok(body.and_then(|body| body.try_into().ok()).map(u64::from_be_bytes))
    }

    /// Durably records the start number and removes the clean-stop marker. Call it once, after the engine is open.
    pub fn begin(&self) -> Result<(), FileError> {
        self.write_identity(&self.dir, self.start_number)?;
        let clean = self.dir.join(CLEAN);
        let removed = if_present(fs::remove_file(&clean)).at(&clean)?;
        removed.map_or(Ok(()), |()| checksummed_file::sync_dir(&self.dir).at(&self.dir))
    }

    fn write_identity(&self, dir: &Path, start_number: u64) -> Result<(), FileError> {
        let identity = Identity { node_id: self.node_id, start_number, cluster: self.cluster.clone() };
        let format = self.format.lock();
        checksummed_file::write_with_format(dir, IDENTITY, *format, &identity.encode())
    }

    /// Whether earlier releases refuse this directory.
    pub fn has_raised_format(&self) -> bool {
        *self.format.lock() == RAISED_FORMAT
    }

    /// Durably makes earlier releases refuse this directory. Call it before storing anything that they cannot read.
    pub fn raise_format(&self) -> Result<(), FileError> {
        let mut format = self.format.lock();
        // The file has a higher start number than this node after `note_outdated`.
        let identity = checksummed_file::read(&self.dir, IDENTITY)?;
        let identity = identity.ok_or_else(|| FileError::Damaged { path: self.dir.join(IDENTITY) })?;
        checksummed_file::write_with_format(&self.dir, IDENTITY, RAISED_FORMAT, &identity)?;
        *format = RAISED_FORMAT;
        Ok(())
    }

    /// Durably moves the directory to another cluster. The store must not be open.
    pub fn rename_cluster(&mut self, cluster: &str) -> Result<(), FileError> {
        cluster.clone_into(&mut self.cluster);
        self.write_identity(&self.dir, self.start_number - 1)
    }

    /// Records that the directory is an old copy. The next start counts its store as incomplete, and has a higher
    /// number than `seen_start`.
    pub fn note_outdated(&self, seen_start: u64) -> Result<(), FileError> {
        checksummed_file::write(&self.dir, OUTDATED, &[])?;
        self.note_loss()?;
        self.write_identity(&self.dir, self.start_number.max(seen_start))
    }

    /// Whether the directory is an old copy that has not been rebuilt yet.
    pub fn is_outdated(&self) -> Result<bool, FileError> {
        Ok(checksummed_file::read(&self.dir, OUTDATED)?.is_some())
    }

    /// Records that an old copy has been rebuilt.
    pub fn forget_outdated(&self) -> Result<(), FileError> {
        checksummed_file::remove(&self.dir, OUTDATED)
    }

    /// Moves this node's files, except `kept`, into a data directory of their own, and returns its path. This directory
    /// gets a new node id. That happens last, so an interrupted call can be repeated. The store must not be open.
    pub fn replace_node(&mut self, kept: &[&str]) -> Result<PathBuf, FileError> {
        let aside = self.dir.join(format!("{FORMER_PREFIX}{}", self.node_id));
        directories::create(&aside)?;
        DoubleBufferedFile::create(&aside, LEASE, self.lease_found.0.to_be_bytes())?;
        DoubleBufferedFile::create(&aside, COMMIT_ID, self.commit_id_found.unwrap_or_default().encode())?;
        self.write_identity(&aside, self.start_number - 1)?;
        let mut names = checksummed_file::names_uncached(&self.dir)?;
        names.retain(|name| ![IDENTITY, LEASE, COMMIT_ID, PROTECTED].iter().chain(kept).any(|stays| stays == name));
        names.extend(self.engine_folder().try_exists().at(&self.dir)?.then(|| ENGINE.to_owned()));
        for name in names {
            fs::rename(self.dir.join(&name), aside.join(&name)).at(&aside)?;
        }
        checksummed_file::sync_dir(&aside).at(&aside)?;
        checksummed_file::sync_dir(&self.dir).at(&self.dir)?;
        *self.commit_id.lock() = Some(DoubleBufferedFile::create(&self.dir, COMMIT_ID, CommitId::default().encode())?);
        (self.node_id, self.start_number) = (NodeId(random_bytes()), 1);
        self.write_identity(&self.dir, 0)?;
        Ok(aside)
    }

    /// How many other nodes have their files set aside here.
    pub fn former_nodes(&self) -> Result<usize, FileError> {
        let own = self.node_id.to_string();
        let is_former = |entry: &fs::DirEntry| {
            entry.file_name().to_string_lossy().strip_prefix(FORMER_PREFIX).is_some_and(|id| id != own)
        };
        Ok(fs::read_dir(&self.dir).at(&self.dir)?.flatten().filter(is_former).count())
    }

    /// The disk space that the engine's files take.
    pub fn engine_bytes(&self) -> u64 {
        directories::used_bytes(&self.engine_folder())
    }

    /// The number of the last commit that this incarnation is known to have fsynced, or 0.
    pub fn fsynced_commit(&self) -> u64 {
        self.fsynced_commit.load(Ordering::Acquire)
    }

    /// Persists a lease before it is used. Blocks for two fsyncs. After an error, either lease may be on disk.
    pub fn write_lease(&self, lease: Hlc) -> Result<(), FileError> {
        let mut slots = self.lease.lock();
        // Write the lease to both slots. If one is damaged later, an older lease in the other would let the clock
        // repeat timestamps.
        for _ in 0..2 {
            self.lease_writes.begin();
            slots.write(lease.0.to_be_bytes())?;
            slots.sync()?;
            self.lease_writes.end();
        }
        Ok(())
    }

    /// The number of the unfinished write of the lease, if any. A failed write is unfinished until a retry succeeds.
    pub fn unfinished_lease(&self) -> Option<u64> {
        self.lease_writes.unfinished()
    }

    pub(super) fn write_commit_id(&self, commit_id: CommitId) -> Result<(), FileError> {
        let mut slots = self.commit_id.lock();
        // Concurrent fsyncs can end in any order.
        if commit_id.number < self.fsynced_commit() {
            return Ok(());
        }
        match &mut *slots {
            Some(slots) => slots.write(commit_id.encode())?,
            None => *slots = Some(DoubleBufferedFile::create(&self.dir, COMMIT_ID, commit_id.encode())?),
        }
        self.fsynced_commit.store(commit_id.number, Ordering::Release);
        Ok(())
    }

    pub(super) fn sync_commit_id(&self) -> Result<(), FileError> {
        // The lock is free during the fsync, because every fsync of the log ends with a write to this file.
        let file = self.commit_id.lock().as_mut().map_or(Ok(None), DoubleBufferedFile::begin_sync)?;
        let synced = file.map_or(Ok(()), |file| file.sync_data());
        self.commit_id.lock().as_mut().map_or(Ok(()), |slots| slots.end_sync(synced))
    }

    pub(super) fn write_clean(&self, number: u64) -> Result<(), FileError> {
        checksummed_file::write(&self.dir, CLEAN, &number.to_be_bytes())
    }

    /// Whether this node has lost data that is not rebuilt yet.
    pub(super) fn loss_found(&self) -> Result<bool, FileError> {
        Ok(checksummed_file::read(&self.dir, LOST)?.is_some())
    }

    /// Durably records that data was lost.
    pub(super) fn note_loss(&self) -> Result<(), FileError> {
        checksummed_file::write(&self.dir, LOST, &[])
    }

    /// Records that the lost data has been rebuilt.
    pub(super) fn forget_loss(&self) -> Result<(), FileError> {
        checksummed_file::remove(&self.dir, LOST)
    }

    /// Reads a checksummed file of another module. Returns `None` if it was never written.
    pub fn read_checksummed(&self, name: &str) -> Result<Option<Vec<u8>>, FileError> {
        check_name(name)?;
        checksummed_file::read(&self.dir, name)
    }

    /// Writes a checksummed file of another module, atomically and durably. Blocks for several fsyncs.
    pub fn write_checksummed(&self, name: &str, body: &[u8]) -> Result<(), FileError> {
        check_name(name)?;
        let _one_at_a_time = self.writing.lock();
        checksummed_file::write(&self.dir, name, body)
    }

    /// Durably removes a checksummed file. A missing file is not an error.
    pub fn remove_checksummed(&self, name: &str) -> Result<(), FileError> {
        check_name(name)?;
        let _one_at_a_time = self.writing.lock();
        checksummed_file::remove(&self.dir, name)
    }

    /// Renames the engine's folder to `objects.corrupt-<now_ms>` and forgets the commit id, so that the next
    /// [`open`](super::open::open) starts empty under the old identity. The store must have been stopped and dropped.
    /// Returns the new name, or none if there was no such folder.
    pub fn set_aside(&self, now_ms: u64) -> Result<Option<PathBuf>, FileError> {
        let folder = self.engine_folder();
        let aside = self.dir.join(format!("{ENGINE}.corrupt-{now_ms}"));
        let moved = if_present(fs::rename(&folder, &aside)).at(&folder)?.map(|()| aside);
        checksummed_file::sync_dir(&self.dir).at(&self.dir)?;
        *self.commit_id.lock() = Some(DoubleBufferedFile::create(&self.dir, COMMIT_ID, CommitId::default().encode())?);
        Ok(moved)
    }

    /// The free bytes on the directory's file system, or `None` if they are unknown.
    pub fn free_bytes(&self) -> Option<u64> {
        if is_simulated() { Some(simulation::free_bytes()) } else { checksummed_file::free_bytes_of(&self.dir)() }
    }
}

struct Identity {
    node_id: NodeId,
    start_number: u64,
    cluster: String,
}

impl Identity {
    fn encode(&self) -> Vec<u8> {
        [&self.node_id.0[..], &self.start_number.to_be_bytes(), self.cluster.as_bytes()].concat()
    }

    fn decode(body: &[u8]) -> Option<Identity> {
        let (node_id, rest) = body.split_first_chunk::<20>()?;
        let (start_number, cluster) = rest.split_first_chunk::<8>()?;
        Some(Identity {
            node_id: NodeId(*node_id),
            start_number: u64::from_be_bytes(*start_number),
            cluster: std::str::from_utf8(cluster).ok()?.to_owned(),
        })
    }
}

/// Locks the directory. Tries three times, because a killed process may hold its lock for a moment.
fn lock(dir: &Path) -> Result<File, OpenError> {
    let path = dir.join(LOCK);
    let file = File::options().create(true).truncate(false).write(true).open(&path).at(&path)?;
    for pause_ms in [50, 100, 0] {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(FileError::failed(&path, error).into()),
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(pause_ms)),
        }
    }
    Err(OpenError::Locked { dir: dir.to_path_buf() })
}

/// Returns the identity with the format of its file.
fn read_identity(dir: &Path) -> Result<Option<(u16, Identity)>, OpenError> {
    let Some((format, body)) = checksummed_file::read_with_format(dir, IDENTITY)? else { return Ok(None) };
    let identity = Identity::decode(&body).ok_or_else(|| FileError::Damaged { path: dir.join(IDENTITY) })?;
    Ok(Some((format, identity)))
}

/// Refuses a directory that has data but no identity, so that a new node does not adopt another node's data.
fn refuse_orphans(dir: &Path) -> Result<(), OpenError> {
    let engine = dir.join(ENGINE);
    if !engine.try_exists().at(&engine)? {
        return Ok(());
    }
    let why = format!("it is missing, although {ENGINE} exists and holds a node's data");
    Err(OpenError::Unreadable { path: dir.join(IDENTITY), why })
}

fn open_lease(dir: &Path) -> Result<(DoubleBufferedFile<8>, Hlc), OpenError> {
    let Some((lease, body)) = DoubleBufferedFile::open(dir, LEASE)? else {
        let why = "it is missing, and without it this node might issue the same timestamp twice".into();
        return Err(OpenError::Unreadable { path: dir.join(LEASE), why });
    };
    Ok((lease, Hlc(u64::from_be_bytes(body))))
}

/// Opens the commit id file. A missing or damaged file is left unchanged until there is a new id to write, so that the
/// next start also detects the problem.
fn open_commit_id(dir: &Path) -> Result<(Option<DoubleBufferedFile<12>>, Option<CommitId>), OpenError> {
    match DoubleBufferedFile::open(dir, COMMIT_ID) {
        Ok(Some((commit_id, body))) => Ok((Some(commit_id), CommitId::decode(&body))),
        Ok(None) | Err(FileError::Damaged { .. }) => Ok((None, None)),
        Err(error) => Err(error.into()),
    }
}

fn check_name(name: &str) -> Result<(), FileError> {
    let plain = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
    let good = (1..=40).contains(&name.len()) && name.bytes().all(plain) && !OWN_NAMES.contains(&name);
    if good { Ok(()) } else { Err(FileError::Name { name: name.to_owned() }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_and_lease_survive_and_starts_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), "north", None).unwrap();
        let node_id = data_dir.node_id();
        assert_eq!((data_dir.start_number(), data_dir.lease_found()), (1, Hlc(0)));
        data_dir.begin().unwrap();
        data_dir.write_lease(Hlc(77)).unwrap();
        data_dir.write_lease(Hlc(78)).unwrap();
        drop(data_dir);
        let data_dir = DataDir::open(dir.path(), "north", Some(NodeId([1; 20]))).unwrap();
        assert_eq!((data_dir.node_id(), data_dir.start_number(), data_dir.lease_found()), (node_id, 2, Hlc(78)));
    }

    #[test]
    fn a_flipped_bit_never_lowers_the_lease() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), "north", None).unwrap();
        data_dir.write_lease(Hlc(77)).unwrap();
        data_dir.write_lease(Hlc(78)).unwrap();
        drop(data_dir);
        let intact = fs::read(dir.path().join(LEASE)).unwrap();
        for at in (0..30).chain(512..542) {
            let mut damaged = intact.clone();
            damaged[at] ^= 4;
            fs::write(dir.path().join(LEASE), damaged).unwrap();
            assert_eq!(DataDir::open(dir.path(), "north", None).unwrap().lease_found(), Hlc(78), "byte {at}");
        }
    }

    #[test]
    fn a_damaged_commit_id_is_detected_and_a_missing_lease_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), "north", None).unwrap());
        fs::write(dir.path().join(COMMIT_ID), b"rubbish").unwrap();
        for _ in 0..2 {
            assert_eq!(DataDir::open(dir.path(), "north", None).unwrap().commit_id_found(), None);
        }
        let commit_id = CommitId { number: 9, checksum: 8 };
        DataDir::open(dir.path(), "north", None).unwrap().write_commit_id(commit_id).unwrap();
        assert_eq!(DataDir::open(dir.path(), "north", None).unwrap().commit_id_found(), Some(commit_id));
        fs::remove_file(dir.path().join(LEASE)).unwrap();
        assert!(
            matches!(DataDir::open(dir.path(), "north", None), Err(OpenError::Unreadable { path, .. }) if path.ends_with(LEASE))
        );
    }

    #[test]
    fn checksummed_files_reject_reserved_and_invalid_names() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), "north", None).unwrap();
        assert_eq!(data_dir.read_checksummed("members").unwrap(), None);
        data_dir.write_checksummed("members", b"three").unwrap();
        assert_eq!(data_dir.read_checksummed("members").unwrap(), Some(b"three".to_vec()));
        for name in ["identity", "mark", "../up", "", ".members.tmp"] {
            assert_eq!(data_dir.write_checksummed(name, b""), Err(FileError::Name { name: name.into() }));
        }
    }
}
