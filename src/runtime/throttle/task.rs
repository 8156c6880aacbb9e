//! The kinds of background work, and which of them may be paused.

/// A kind of work that goes on beside requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Hinted copies go to homes that are back; copies without a hint are searched for.
    Handoff,
    /// Homes compare their copies, and make them equal.
    Exchange,
    /// Partitions are copied to or from this node: the ring changes, or another home has lost copies.
    Transfer,
    /// Copies that were lost here are taken from the other homes.
    Rebuild,
    /// Tombstones, expired values and old contexts are forgotten.
    Reap,
    /// What FLUSHALL and FLUSHDB have made invisible is removed from the disk.
    Flush,
    /// Keys are counted after an unclean stop.
    Count,
    /// Sorted tables are merged.
    Compaction,
    /// All stored data is read and compared with its checksums.
    Scrub,
}

/// Whether a task may be paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pausing {
    /// At any time; what follows from it.
    Free(&'static str),
    /// As long as the disk has room, since it makes room; what follows from it.
    WhileRoom(&'static str),
    /// Never; why not.
    Never(&'static str),
}

impl Task {
    /// All of them.
    pub const ALL: [Task; 9] = [
        Task::Handoff,
        Task::Exchange,
        Task::Transfer,
        Task::Rebuild,
        Task::Reap,
        Task::Flush,
        Task::Count,
        Task::Compaction,
        Task::Scrub,
    ];

    /// What operators call it.
    pub fn name(self) -> &'static str {
        match self {
            Task::Handoff => "handoff",
            Task::Exchange => "exchange",
            Task::Transfer => "transfer",
            Task::Rebuild => "rebuild",
            Task::Reap => "reap",
            Task::Flush => "flush",
            Task::Count => "count",
            Task::Compaction => "compaction",
            Task::Scrub => "scrub",
        }
    }

    /// The task of that name, in any case.
    pub fn named(name: &[u8]) -> Option<Task> {
        Task::ALL.into_iter().find(|task| task.name().as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether it may be paused.
    pub fn pausing(self) -> Pausing {
        match self {
            Task::Handoff => Pausing::Free(
                "copies for homes that are back stay here; meanwhile deleted keys are remembered, and no member can leave",
            ),
            Task::Exchange => {
                Pausing::Free("stale copies stay until they are read; meanwhile deleted keys may be remembered")
            }
            Task::Transfer => {
                Pausing::Free("a change of the ring waits; copies that other nodes ask for are still given")
            }
            Task::Reap => {
                Pausing::WhileRoom("deleted and expired keys keep their place on disk; ends when the disk gets full")
            }
            Task::Compaction => Pausing::WhileRoom(
                "where reads have to look through many sorted tables these are merged all the same; ends when \
                 the disk gets full",
            ),
            Task::Scrub => Pausing::Free("damage in data that nobody reads stays undetected"),
            Task::Rebuild => Pausing::Never("copies are missing here until it has ended"),
            Task::Flush => Pausing::Never("it makes room, and FLUSHALL SYNC waits for it"),
            Task::Count => Pausing::Never("DBSIZE, exchange and reaping wait for it"),
        }
    }
}
