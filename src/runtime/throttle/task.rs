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
    /// An RDB file is sent to a client.
    Export,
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
    pub const ALL: [Task; 10] = [
        Task::Handoff,
        Task::Exchange,
        Task::Transfer,
        Task::Rebuild,
        Task::Reap,
        Task::Flush,
        Task::Count,
        Task::Compaction,
        Task::Scrub,
        Task::Export,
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
            Task::Export => "export",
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
                "hinted copies are not delivered to nodes that have recovered; meanwhile tombstones are kept, and no \
                 node can leave",
            ),
            Task::Exchange => {
                Pausing::Free("stale replicas are repaired only when they are read; meanwhile tombstones may be kept")
            }
            Task::Transfer => {
                Pausing::Free("ring changes wait; this node still sends the data that other nodes request")
            }
            Task::Reap => Pausing::WhileRoom(
                "deleted and expired keys keep using disk space; the pause ends if the disk fills \
                    up",
            ),
            Task::Compaction => Pausing::WhileRoom(
                "SSTables are still compacted where reads have to search too many of them; the pause ends if the \
                 disk fills up",
            ),
            Task::Scrub => Pausing::Free("damage to data that is never read stays undetected"),
            Task::Export => Pausing::Never("its client is waiting"),
            Task::Rebuild => Pausing::Never("this node is missing data until it finishes"),
            Task::Flush => Pausing::Never("it frees disk space, and FLUSHALL SYNC waits for it"),
            Task::Count => Pausing::Never("DBSIZE, anti-entropy and garbage collection wait for it"),
        }
    }
}
