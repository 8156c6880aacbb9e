//! Tells a restart of the process, after which unsynced writes are still in the page cache, from a reboot.

use super::{random_bytes, simulation};
use crate::util::simulated::is_simulated;
use std::path::Path;

/// A value that changes whenever the machine boots or the directory's file system is mounted again. Where the system
/// cannot tell, it changes with every call.
pub fn boot_id(dir: &Path) -> Vec<u8> {
    if is_simulated() {
        return simulation::boots().to_be_bytes().to_vec();
    }
    let mut id = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| random_bytes::<16>().to_vec());
    id.extend(mount_id(dir).to_be_bytes());
    id
}

#[cfg(target_os = "linux")]
fn mount_id(dir: &Path) -> u64 {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    /// `STATX_MNT_ID_UNIQUE`. Kernels before 6.8 ignore it, and return an ID that a later mount may reuse.
    const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);
    statx(CWD, dir, AtFlags::empty(), UNIQUE_MOUNT_ID).map_or(0, |status| status.stx_mnt_id)
}

#[cfg(not(target_os = "linux"))]
fn mount_id(_: &Path) -> u64 {
    0
}
