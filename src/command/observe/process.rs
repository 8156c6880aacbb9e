//! The memory usage and CPU time of this process, as reported by the operating system.
//!
//! Contract: the figures come from /proc. If it is unavailable they are 0; reading them never fails.

use procfs::process::Process;

/// The resident memory of this process, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Resident {
    pub now: u64,
    pub peak: u64,
}

pub fn resident() -> Resident {
    let Ok(status) = Process::myself().and_then(|process| process.status()) else { return Resident::default() };
    let [now, peak] = [status.vmrss, status.vmhwm].map(|kibibytes| kibibytes.unwrap_or(0) * 1024);
    // The system's own peak may lag behind by a few pages.
    Resident { now, peak: peak.max(now) }
}

pub fn resident_bytes() -> u64 {
    resident().now
}

/// CPU time, in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuTime {
    pub user: f64,
    pub system: f64,
}

impl CpuTime {
    fn of_ticks(user: u64, system: u64) -> CpuTime {
        let [user, system] = [user, system].map(|ticks| ticks as f64 / procfs::ticks_per_second() as f64);
        CpuTime { user, system }
    }
}

/// The CPU time used so far by this process, by its children, and by its main thread.
pub fn cpu() -> [CpuTime; 3] {
    let stats = Process::myself().and_then(|process| Ok((process.stat()?, process.task_main_thread()?.stat()?)));
    let Ok((process, main)) = stats else { return Default::default() };
    [
        CpuTime::of_ticks(process.utime, process.stime),
        CpuTime::of_ticks(process.cutime.unsigned_abs(), process.cstime.unsigned_abs()),
        CpuTime::of_ticks(main.utime, main.stime),
    ]
}

/// The operating system's name, release and architecture, as `uname` reports them.
pub fn system() -> String {
    let names = rustix::system::uname();
    [names.sysname(), names.release(), names.machine()].map(|name| name.to_string_lossy()).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::memory_budget::allowed::{allowed_bytes, machine_bytes};

    #[test]
    fn process_statistics_are_plausible() {
        assert!(resident().now > 1 << 20);
        assert!(resident().peak <= machine_bytes());
        assert!(allowed_bytes() <= machine_bytes());
        let [before, ..] = cpu();
        let [after, _, main] = cpu();
        assert!(after.system >= before.system && after.user >= before.user);
        assert!(main.user <= after.user + 0.1, "{main:?} {after:?}");
        assert!(system().starts_with("Linux ") && system().split(' ').count() == 3);
    }
}
