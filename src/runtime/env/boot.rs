//! The machine's boot: its ID and its clock. The ID tells a restart of the process, after which unsynced writes are still in
//! the page cache, from a reboot.

use super::{Instant, random_bytes, simulation};
use crate::util::simulated::is_simulated;
use std::path::Path;
use std::time::Duration;

/// A monotonic clock that, on Linux, also counts the time in which the machine is suspended.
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
        #[cfg(target_os = "linux")]
        return rustix::time::clock_gettime(rustix::time::ClockId::Boottime).try_into().unwrap_or_default();
        #[cfg(not(target_os = "linux"))]
        self.0.elapsed()
    }
}

/// A value that changes whenever the machine boots or the directory's ext4 or XFS volume is mounted again. Where the
/// system cannot tell, it changes with every call.
pub fn boot_id(dir: &Path) -> Vec<u8> {
    if is_simulated() {
        return simulation::boots().to_be_bytes().to_vec();
    }
    let mut id = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| random_bytes::<16>().to_vec());
    id.extend(mount_id(dir).unwrap_or(0).to_be_bytes());
    id
}

/// The inode number of the file system's folder in sysfs, which is created when the volume is mounted. The mount's own
/// ID would also change whenever a container restarts.
#[cfg(target_os = "linux")]
fn mount_id(dir: &Path) -> Option<u64> {
    use rustix::fs::{major, minor};
    use std::os::unix::fs::MetadataExt;
    let device = dir.metadata().ok()?.dev();
    let link = std::fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device))).ok()?;
    let name = link.file_name()?;
    ["/sys/fs/ext4", "/sys/fs/xfs"].iter().find_map(|folder| Some(Path::new(folder).join(name).metadata().ok()?.ino()))
}

#[cfg(not(target_os = "linux"))]
fn mount_id(_: &Path) -> Option<u64> {
    None
}
