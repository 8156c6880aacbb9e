//! Quorums (Dynamo paper §4.5, §4.6): state machines that count the responses of replicas.
//!
//! The coordinator reports which replicas responded, refused or are late. The machine returns the nodes to contact
//! next, and whether the request is still pending, has succeeded or has failed. A request fails as soon as it can no
//! longer reach its quorum.
//!
//! # Contract
//! - [`put::Put`] and [`get::Get`] are plain structs that take events and return effects. Each node's response counts
//!   once, even if it is duplicated. After the verdict, further responses only update the information that repair
//!   needs.
//! - Candidates are given in preference order, each marked as a home or fallback node, and as reachable or not. A
//!   sloppy quorum counts the first N *healthy* nodes. A strict quorum counts only home nodes.
//! - During a ring change, a write needs W home nodes in each of the two rings, and a read uses one ring.
//! - A home node in another region gets no fallback node while the local ones are enough for W. Anti-entropy repairs
//!   it, and hints would double the local writes for as long as the regions are apart.
//!
//! # Non-goals
//! The machines do not send, wait or read a clock. A deadline is an event like any other.

pub mod get;
pub mod latency;
pub mod put;
pub mod repair;

use smallvec::SmallVec;

/// A node's place in a list of candidates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Candidate {
    /// The node, as an index into the coordinator's view.
    pub node: u16,
    /// Whether it is one of the key's N home nodes, rather than a fallback node.
    pub home: bool,
    /// Whether it is a home node in the other ring, which also receives writes during a ring change.
    pub other_home: bool,
    pub reachable: bool,
    /// Whether it is in another region than the coordinator.
    pub distant: bool,
    /// Whether it is a home node that votes only in other regions. It gets every write, but counts in no ring.
    pub learner: bool,
}

/// One of the rings a write is counted in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ring {
    /// The ring that serves reads.
    Read,
    /// The ring that takes only writes during a ring change.
    Other,
}

impl Candidate {
    /// Whether it is a home node in that ring.
    pub fn is_home_in(&self, ring: Ring) -> bool {
        match ring {
            Ring::Read => self.home,
            Ring::Other => self.other_home,
        }
    }

    /// Whether it is a home node in any ring.
    pub fn is_home(&self) -> bool {
        self.home || self.other_home || self.learner
    }
}

/// Candidates in preference order.
pub type Candidates = SmallVec<[Candidate; 4]>;

/// The status of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The quorum has not been reached, but still can be.
    Pending,
    /// The quorum has been reached.
    Won,
    /// The quorum can no longer be reached.
    Lost,
}

/// Too few candidates are reachable for a quorum. Nothing was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooFew {
    /// The number of candidates that could count towards the quorum.
    pub reachable: u8,
    /// The number of replicas required.
    pub needed: u8,
}

/// The number of reachable candidates that `may` count towards a quorum, capped at `n`.
fn countable(candidates: &[Candidate], n: u8, may: impl Fn(&Candidate) -> bool) -> u8 {
    let able = candidates.iter().filter(|candidate| candidate.reachable && may(candidate)).count();
    u8::try_from(able).unwrap_or(u8::MAX).min(n)
}

/// Builds test candidates from letters: H is a home node, O a home node in the other ring, B one in both rings, and F a
/// fallback node. D is a home node in another region, and L a learner there. Lowercase means unreachable.
#[cfg(test)]
fn candidates(spec: &str) -> Candidates {
    let read = |(node, letter): (usize, char)| Candidate {
        node: node as u16,
        home: matches!(letter.to_ascii_lowercase(), 'h' | 'b' | 'd'),
        other_home: matches!(letter.to_ascii_lowercase(), 'o' | 'b'),
        reachable: letter.is_ascii_uppercase(),
        distant: matches!(letter.to_ascii_lowercase(), 'd' | 'l'),
        learner: letter.eq_ignore_ascii_case(&'l'),
    };
    spec.chars().enumerate().map(read).collect()
}
