//! The memory usage and CPU time of this process, as reported by the operating system.
//!
//! Contract: the figures come from /proc. If it is unavailable they are 0; reading them never fails.

use crate::runtime::memory_budget::allowed;
use std::fs::read_to_string;

/// The clock ticks per second in /proc/self/stat, which Linux keeps constant for user space.
const TICKS_PER_SECOND: f64 = 100.0;

pub fn resident_bytes() -> u64 {
    status_bytes("VmRSS:")
}

pub fn resident_peak_bytes() -> u64 {
    status_bytes("VmHWM:")
}

fn status_bytes(name: &str) -> u64 {
    let status = read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| field(line, 0)).unwrap_or(0) * 1024
}

/// CPU time, in seconds.
#[derive(Clone, Copy, Debug)]
pub struct CpuTime {
    pub user: f64,
    pub system: f64,
}

/// The CPU time used so far by this process, by its children, and by its main thread.
pub fn cpu() -> [CpuTime; 3] {
    let process = read_to_string("/proc/self/stat").unwrap_or_default();
    let main = read_to_string(format!("/proc/self/task/{}/stat", std::process::id())).unwrap_or_default();
    [cpu_time(&process, 11), cpu_time(&process, 13), cpu_time(&main, 11)]
}

/// Reads the user time at `place` in a stat file, and the system time that follows it.
fn cpu_time(stat: &str, place: usize) -> CpuTime {
    // Skip the program name, which is in parentheses and may contain spaces.
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let seconds = |place: usize| field(after_name, place).unwrap_or(0) as f64 / TICKS_PER_SECOND;
    CpuTime { user: seconds(place), system: seconds(place + 1) }
}

/// The operating system's name, release and architecture, as `uname` reports them.
pub fn system() -> String {
    let release = read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let name = if cfg!(target_os = "linux") { "Linux" } else { std::env::consts::OS };
    [name, release.trim(), std::env::consts::ARCH]
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

/// All memory of the machine, in bytes.
pub fn machine_bytes() -> u64 {
    allowed::machine_bytes().unwrap_or(0)
}

fn field(text: &str, place: usize) -> Option<u64> {
    text.split_whitespace().nth(place)?.parse().ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn process_statistics_are_plausible() {
        assert!(resident_bytes() > 1 << 20);
        assert!(resident_peak_bytes() <= machine_bytes());
        assert!(allowed::allowed_bytes() <= machine_bytes());
        let [before, ..] = cpu();
        let [after, _, main] = cpu();
        assert!(after.system >= before.system && after.user >= before.user);
        assert!(main.user <= after.user + 0.1, "{main:?} {after:?}");
        assert!(system().starts_with("Linux ") && system().split(' ').count() == 3);
    }
}
