//! Runs the fsyncs of different files at the same time, so that a commit does not wait for each in turn.

use std::io;

/// Runs both functions to their end, and returns the first error.
pub(super) fn both(
    first: impl Fn() -> io::Result<()> + Sync,
    second: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("fsync".into()).spawn_scoped(scope, &first);
        let second = second();
        let first = match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Err(_) => first(),
        };
        first.and(second)
    })
}

/// Calls `sync` for each file, on up to `threads` threads.
pub(super) fn each(files: &[u64], threads: usize, sync: &(dyn Fn(&u64) -> io::Result<()> + Sync)) -> io::Result<()> {
    if files.len().min(threads) < 2 {
        return files.iter().try_for_each(sync);
    }
    let (left, right) = files.split_at(files.len() / 2);
    both(|| each(left, threads / 2, sync), || each(right, threads / 2, sync))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fsyncs_overlap_and_any_failure_is_reported() {
        for failing in 0..5 {
            let all_started = std::sync::Barrier::new(4);
            let sync = |file: &u64| {
                all_started.wait();
                if *file == failing { Err(io::Error::other("injected")) } else { Ok(()) }
            };
            assert_eq!(each(&[0, 1, 2, 3], 4, &sync).is_err(), failing < 4);
        }
    }
}
