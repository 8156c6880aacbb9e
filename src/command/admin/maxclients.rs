//! Checks `maxclients` against the open file limit of this process.
//!
//! Contract: as in Redis, the node raises the limit as far as needed, if the system allows it. If the limit is still
//! too low at startup, the node lowers `maxclients` to fit and logs this. `CONFIG SET` instead refuses the change and
//! reports the highest possible value.

use crate::config::Config;
use crate::runtime::env::open_files::{limit, raise_to};
use crate::storage::open_files::own;

/// Room for the links of many members, where it costs nothing.
const ROOM_FOR_LINKS: u64 = 2_000;

/// The settings as far as the system allows them. For a start.
pub fn fitted(mut config: Config) -> Config {
    let (asked, before) = (config.maxclients, limit());
    config.maxclients = room(asked);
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

/// Makes room for so many clients while the node runs; an error says in Redis's words for how many there is.
pub fn admit(clients: u32) -> Result<(), String> {
    match room(clients) {
        room if room < clients => {
            Err(format!("The operating system is not able to handle the specified number of clients, try with {room}"))
        }
        _ => Ok(()),
    }
}

/// Makes room for so many clients; for how many of them there is.
fn room(clients: u32) -> u32 {
    let limit = raise_to(u64::from(clients) + own(u64::MAX) + ROOM_FOR_LINKS);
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
    fn as_many_clients_fit_as_files_are_left() {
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
    fn more_than_the_system_can_have_is_refused_in_redis_s_words() {
        assert_eq!(admit(1), Ok(()));
        let Err(refusal) = admit(u32::MAX) else { return assert!(limit() > u64::from(u32::MAX)) };
        assert!(
            refusal
                .starts_with("The operating system is not able to handle the specified number of clients, try with "),
            "{refusal}"
        );
    }
}
