//! The kinds of background work, and which of them may be paused.

/// A kind of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Delivers hinted copies to recovered home nodes, and searches for copies that lack a hint.
    Handoff,
    /// Runs anti-entropy, in which home nodes compare and repair their replicas.
    Exchange,
    /// Copies partitions to or from this node after a ring change, or after another home node has lost data.
    Transfer,
    /// Fetches data that this node has lost from the other home nodes.
    Rebuild,
    /// Garbage-collects tombstones, expired values and old context entries.
    Reap,
    /// Deletes from disk the data that `FLUSHALL` and `FLUSHDB` have hidden.
    Flush,
    /// Counts the keys after an unclean shutdown.
    Count,
    /// Merges SSTables.
    Compaction,
    /// Reads all stored data and verifies its checksums.
    Scrub,
    /// Sends an RDB file to a client.
    Export,
}

/// Whether a task may be paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pausing {
    /// The task may be paused at any time. The text describes the consequences.
    Free(&'static str),
    /// The task reclaims disk space, so it may be paused only while space is available. The text describes the
    /// consequences.
    WhileRoom(&'static str),
    /// The task cannot be paused. The text gives the reason.
    Never(&'static str),
}

impl Task {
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

    /// The name that operators use for the task.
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

    /// Finds a task by name, ignoring case.
    pub fn named(name: &[u8]) -> Option<Task> {
        Task::ALL.into_iter().find(|task| task.name().as_bytes().eq_ignore_ascii_case(name))
    }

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
