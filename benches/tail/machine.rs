//! Describes the machine that the benchmark runs on.

use std::process::Command;

/// Cores, processor, kernel, date, and how busy the machine was, as sentences.
pub fn about() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let info = read("/proc/cpuinfo");
    let processor =
        info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ")).map(|(_, name)| name);
    let kernel = read("/proc/sys/kernel/osrelease");
    let busy = read("/proc/loadavg");
    format!(
        "{cores} cores of {}, Linux {}, {}. The servers and the load generator share these cores. The machine was not \
         isolated from other work (load average at the start: {}).",
        processor.unwrap_or(std::env::consts::ARCH),
        kernel.trim(),
        said("date", &["+%F"]),
        busy.split(' ').next().unwrap_or_default(),
    )
}

/// What a program prints; nothing where it fails.
fn said(program: &str, words: &[&str]) -> String {
    let output = Command::new(program).args(words).output();
    output.map_or_else(|_| String::new(), |output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
