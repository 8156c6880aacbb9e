//! Checks `maxclients` against the open file limit of this process.
//!
//! Contract: as in Redis, the node raises the limit as far as needed, if the system allows it. If the limit is still
//! too low at startup, the node lowers `maxclients` to fit and logs this. `CONFIG SET` instead refuses the change and
//! reports the highest possible value.

use crate::config::Config;
use crate::runtime::env::open_files::{limit, raise_to};
use crate::storage::open_files::own;

/// Extra file descriptors requested for peer links in a large cluster, if the system allows them.
const FILES_FOR_LINKS: u64 = 2_000;

/// Adjusts the settings at startup, lowering `maxclients` if the open file limit cannot be raised far enough.
pub fn fitted(mut config: Config) -> Config {
    let (asked, before) = (config.maxclients, limit());
    config.maxclients = capacity(asked);
    let now = limit();
    if now != before {
        tracing::info!("changed the open file limit from {before} to {now}");
    }
    if config.maxclients < asked {
        tracing::warn!(
            "maxclients is {}, not {asked}: this process may open only {now} files and needs some for itself; \
             raise ulimit -n",
            config.maxclients
        );
    }
    config
}

/// Raises the open file limit for `clients` connections at run time. The error gives the maximum, in Redis's wording.
pub fn admit(clients: u32) -> Result<(), String> {
    match capacity(clients) {
        capacity if capacity < clients => Err(format!(
            "The operating system is not able to handle the specified number of clients, try with {capacity}"
        )),
        _ => Ok(()),
    }
}

/// Raises the open file limit for `clients` connections, and returns how many of them fit.
fn capacity(clients: u32) -> u32 {
    let limit = raise_to(u64::from(clients) + own(u64::MAX) + FILES_FOR_LINKS);
    fitting(clients, limit)
}

fn fitting(clients: u32, limit: u64) -> u32 {
    let most = limit - own(limit);
    u32::try_from(most).unwrap_or(u32::MAX).max(1).min(clients)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_limited_by_the_remaining_file_descriptors() {
        for (clients, limit, fit) in [
            (10_000, 20_000, 10_000),
            (10_000, 11_200, 10_000),
            (10_000, 11_199, 9_999),
            (10_000, 1_024, 512),
            (100, 1_024, 100),
            (u32::MAX, u64::MAX, u32::MAX),
            (5, 0, 1),
        ] {
            assert_eq!(fitting(clients, limit), fit, "{clients} clients, {limit} files");
        }
    }

    #[test]
    fn exceeding_the_system_limit_returns_the_redis_error() {
        assert_eq!(admit(1), Ok(()));
        let Err(refusal) = admit(u32::MAX) else { return assert!(limit() > u64::from(u32::MAX)) };
        assert!(
            refusal
                .starts_with("The operating system is not able to handle the specified number of clients, try with "),
            "{refusal}"
        );
    }
}
