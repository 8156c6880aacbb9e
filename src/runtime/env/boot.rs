//! The machine's boot: its ID and its clock. The ID tells a restart of the process, after which unsynced writes are still in
//! the page cache, from a reboot.

use super::{Instant, random_bytes, simulation};
use crate::util::simulated::is_simulated;
use rustix::fs::{FsWord, major, minor, statfs};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

const TMPFS_MAGIC: FsWord = 0x0102_1994;

/// A monotonic clock that also counts the time in which the machine is suspended.
pub struct BootClock(Instant);

impl BootClock {
    pub fn start() -> BootClock {
        BootClock(Instant::now())
    }

    /// The time since some moment at or before the start.
    #[inline]
    pub fn elapsed(&self) -> Duration {
        if is_simulated() {
            return simulation::boot_time(self.0.elapsed());
        }
        rustix::time::clock_gettime(rustix::time::ClockId::Boottime).try_into().unwrap_or_default()
    }
}

/// A value that changes whenever the machine boots or the directory's volume is mounted again. Where the system cannot
/// tell, as on btrfs or in a container that hides `/sys/fs`, it changes with every call.
pub fn boot_id(dir: &Path) -> Vec<u8> {
    if is_simulated() {
        return simulation::boots().to_be_bytes().to_vec();
    }
    let mut id = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| random_bytes::<16>().to_vec());
    id.extend(mount_id(dir).map_or_else(random_bytes, u64::to_be_bytes));
    id
}

/// The inode number of the file system's folder in sysfs, which is created when the volume is mounted. The mount's own
/// ID would also change whenever a container restarts.
fn mount_id(dir: &Path) -> Option<u64> {
    // A tmpfs that is mounted again is empty, so it never has part of a log.
    if statfs(dir).ok()?.f_type == TMPFS_MAGIC {
        return Some(0);
    }
    let device = dir.metadata().ok()?.dev();
    let link = std::fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device))).ok()?;
    let name = link.file_name()?;
    ["/sys/fs/ext4", "/sys/fs/xfs"].iter().find_map(|folder| Some(Path::new(folder).join(name).metadata().ok()?.ino()))
}
