//! The *standing* of a peer: one value that sums up what this node has observed of it, and decides what it is used for.
//!
//! The last row that applies wins. Each standing also has the restrictions of the rows above it.
//!
//! | Standing | Observation | Consequence |
//! |---|---|---|
//! | `Serving` | none of the following | The peer is used for everything. |
//! | `Slow` | It responds much more slowly than the others. | Reads ask it last. |
//! | `Lagging` | Its link cannot carry what is sent. | Writes do not wait for it if the others are a quorum. |
//! | `Stalled` | It reports that its disk hangs, or that it cannot call others. | The requests that were forwarded to it are taken over. |
//! | `Silent` | It has missed a lease probe. | Other nodes become the first home of its keys. |
//! | `Unheard` | It has missed heartbeats. | This node reports that to its peers, and leaves it out of fences. |
//! | `Missing` | It is unheard, and another peer confirms that. | It counts toward a network partition. |
//! | `Unreachable` | Its link is down, or it is marked as down. | It gets no requests. |
//! | `Lost` | It is unreachable, and another peer confirms that. | It counts toward a network partition. |
//!
//! The exception is that `Unreachable` does not count toward a partition, because the fault may be this node's own.

/// The observations of one peer. The default describes a healthy one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Observations {
    /// Its probes take much longer than those of the other peers.
    pub is_slow: bool,
    /// Its link has a backlog that drains too slowly.
    pub is_lagging: bool,
    /// It has recently reported a stalled disk, or that it cannot call its peers.
    pub is_stalled: bool,
    /// Its latest lease probe is overdue.
    pub misses_probe: bool,
    /// It has not answered heartbeats for half of `suspicion-timeout-ms`.
    pub misses_heartbeats: bool,
    /// Its link is down, its requests keep timing out, or the failure detector has marked it as down.
    pub is_unreachable: bool,
    /// The peer that this node asked last cannot hear it.
    pub is_unheard_by_peer: bool,
}

/// The health of a peer, from best to worst. The module has the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Serving,
    Slow,
    Lagging,
    Stalled,
    Silent,
    Unheard,
    Missing,
    Unreachable,
    Lost,
}

impl Standing {
    /// Judges a peer.
    #[inline]
    pub fn of(peer: Observations) -> Standing {
        match peer {
            Observations { is_unreachable: true, is_unheard_by_peer: true, .. } => Standing::Lost,
            Observations { is_unreachable: true, .. } => Standing::Unreachable,
            Observations { misses_heartbeats: true, is_unheard_by_peer: true, .. } => Standing::Missing,
            Observations { misses_heartbeats: true, .. } => Standing::Unheard,
            Observations { misses_probe: true, .. } => Standing::Silent,
            Observations { is_stalled: true, .. } => Standing::Stalled,
            Observations { is_lagging: true, .. } => Standing::Lagging,
            Observations { is_slow: true, .. } => Standing::Slow,
            _ => Standing::Serving,
        }
    }

    /// Whether a write that has its quorum without the peer should still wait for it.
    pub fn keeps_up(self) -> bool {
        self < Standing::Lagging
    }

    /// Whether the peer can be expected to finish a request.
    pub fn is_working(self) -> bool {
        self < Standing::Stalled
    }

    /// Whether the peer responds to heartbeats.
    pub fn is_heard(self) -> bool {
        self < Standing::Unheard
    }

    /// Whether another peer confirms that it has no contact either, so that the fault is not just this node's own.
    pub fn is_lost(self) -> bool {
        matches!(self, Standing::Missing | Standing::Lost)
    }
}

#[cfg(test)]
mod tests {
    use super::Standing::*;
    use super::*;

    #[test]
    fn the_worst_observation_decides_and_hearsay_only_confirms_it() {
        type Row = (fn(&mut Observations), [Standing; 2]);
        let rows: [Row; 7] = [
            (|_| {}, [Serving; 2]),
            (|peer| peer.is_slow = true, [Slow; 2]),
            (|peer| peer.is_lagging = true, [Lagging; 2]),
            (|peer| peer.is_stalled = true, [Stalled; 2]),
            (|peer| peer.misses_probe = true, [Silent; 2]),
            (|peer| peer.misses_heartbeats = true, [Unheard, Missing]),
            (|peer| peer.is_unreachable = true, [Unreachable, Lost]),
        ];
        let mut peer = Observations::default();
        for (observe, expected) in rows {
            observe(&mut peer);
            assert_eq!([peer, Observations { is_unheard_by_peer: true, ..peer }].map(Standing::of), expected);
        }
    }

    #[test]
    fn each_standing_permits_what_the_table_says() {
        let all = [Serving, Slow, Lagging, Stalled, Silent, Unheard, Missing, Unreachable, Lost];
        let those = |rule: fn(Standing) -> bool| Vec::from_iter(all.into_iter().filter(|standing| rule(*standing)));
        assert_eq!(those(Standing::keeps_up), [Serving, Slow]);
        assert_eq!(those(Standing::is_working), [Serving, Slow, Lagging]);
        assert_eq!(those(Standing::is_heard), [Serving, Slow, Lagging, Stalled, Silent]);
        assert_eq!(those(Standing::is_lost), [Missing, Lost]);
    }
}
