//! Describes the machine that the benchmark runs on.

use std::process::Command;

/// Describes the cores, processor, kernel, date and load average.
pub fn about() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let info = read("/proc/cpuinfo");
    let processor =
        info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ")).map(|(_, name)| name);
    let kernel = read("/proc/sys/kernel/osrelease");
    let busy = read("/proc/loadavg");
    format!(
        "{cores} cores of {}, Linux {}, {}, load average {}.",
        processor.unwrap_or(std::env::consts::ARCH),
        kernel.trim(),
        output_of("date", &["+%F"]),
        busy.split(' ').next().unwrap_or_default(),
    )
}

/// Returns a program's output, or an empty string if it cannot run.
fn output_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    output.map_or_else(|_| String::new(), |output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
