//! Reads and raises the limit on this process's open files and sockets.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The current soft limit, as shown by `ulimit -n`.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the limit as close to `wanted` as the system allows, and returns the new limit. It is never lowered.
pub fn raise_to(wanted: u64) -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_none_or(|current| current >= wanted) {
        return limit();
    }
    // Try to raise the hard limit too, which requires privileges.
    let maximum_then = maximum.map(|maximum| maximum.max(wanted));
    let tried = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: maximum_then });
    if tried.is_err() {
        let nearest = maximum.map_or(wanted, |maximum| maximum.min(wanted));
        if let Err(why) = setrlimit(Resource::Nofile, Rlimit { current: Some(nearest), maximum }) {
            tracing::warn!(
                "could not raise the limit on open files above {}: {why}; if your clients need more, raise ulimit -n",
                limit()
            );
        }
    }
    limit()
}
