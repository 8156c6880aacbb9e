//! The control plane: messages about the cluster itself.
//!
//! # Encoding
//! ```text
//! 0    `CONTROL`; a data plane message starts with a different byte
//! 1    layout version, currently 2
//! 2..  postcard of `Control`
//! ```
//!
//! # Invalid input
//! Decoding rejects a different first byte or version, trailing bytes, and messages longer than [`CONTROL_BYTES_MAX`].
//! It never returns a partly decoded message.

use crate::domain::causality::{Hlc, NodeId, NodeTag};
use crate::dynamo::message::change::{ChangeReport, Observation, VoteRequest, VoteResponse};
use crate::dynamo::message::data_plane::CONTROL;
use crate::dynamo::message::operation::Unused;
use crate::dynamo::message::stability::{Report, RoundProgress};
use crate::util::codec::body::Body;
use crate::util::codec::patch::{self, Piece};
use serde::{Deserialize, Serialize};

/// The longest control message in bytes; a member map of a thousand nodes takes about 100 kB.
pub const CONTROL_BYTES_MAX: usize = 4 << 20;

const VERSION: u8 = 2;

/// A control plane message. The description of each request names its responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Control {
    /// Asks to join the cluster, or announces a node's return. Answered by [`Control::JoinResponse`].
    Join(JoinRequest),
    /// The encoded cluster state including the requester, or the reason for refusing it.
    JoinResponse(Result<Vec<u8>, Refusal>),
    /// A packet of the failure detector. No answer.
    Swim(Vec<u8>),
    /// The summary of the sender's cluster state. Answered by [`Control::Same`], [`Control::State`], or
    /// [`Control::Refused`].
    Digest(Summary),
    /// The responder has the same state, or simply acknowledges the request.
    Same,
    /// Requests the receiver's cluster state. Answered by [`Control::State`].
    Pull,
    /// An encoded cluster state, as an answer.
    State(Vec<u8>),
    /// An encoded cluster state to merge. Answered by [`Control::Taken`] once it is merged and saved, or by
    /// [`Control::Refused`].
    SetState(Vec<u8>),
    /// Confirms that a [`Control::SetState`] was merged and saved, and summarizes the result.
    Taken(Summary),
    /// Checks that the receiver responds. Answered by [`Control::Pong`].
    Ping,
    /// The response to [`Control::Ping`].
    Pong,
    /// Asks whether the receiver holds any data. Answered by [`Control::Holding`].
    Survey,
    /// Whether the node holds data.
    Holding(bool),
    /// The request was not carried out, and nothing changed.
    Refused(Refusal),
    /// Unused. It keeps the positions of the later variants.
    UnusedClock(Unused),
    /// Unused. It keeps the positions of the later variants.
    UnusedClockShows(Unused),
    /// Prepares a flush of these databases (bit 0 is database 0) by requesting each node's latest write timestamp in
    /// them. Answered by [`Control::Reached`].
    Reach(u16),
    /// Each node's latest write timestamp, as far as the responder knows.
    Reached(Reached),
    /// A node's watermark and its progress in the current stability round. It has no response.
    Report(Report),
    /// Announces that this incarnation (start number) of the sender is about to stop, so clients should be sent
    /// elsewhere. Answered by [`Control::Same`].
    Leaving(u64),
    /// Asks to join a cluster that already holds data, which requires moving the sender's share to it. Answered by
    /// [`Control::JoinResponse`].
    TakePlace(PlaceRequest),
    /// A node's progress in a ring change. It has no response.
    Progress(ChangeReport),
    /// A request to a voter. Answered by [`Control::Voted`] or [`Control::Refused`].
    Vote(Box<VoteRequest>),
    /// The answer of a voter.
    Voted(VoteResponse),
    /// Asks whether the configuration with this version and digest is the latest. Answered by [`Control::Latest`].
    IsLatest(u64, u64),
    /// Whether that configuration is the latest, as far as this voter knows.
    Latest(bool),
    /// Invites the receiver to join the cluster of the sender at this address. Answered by [`Control::Invited`].
    Invite(String),
    /// Whether the invited node has joined.
    Invited(Result<(), Refusal>),
    /// The hash of the sender's shared registers. Answered by [`Control::Same`] or [`Control::RegistersAre`].
    Registers(u64),
    /// Encoded shared registers, as an answer.
    RegistersAre(Vec<u8>),
    /// Encoded shared registers to merge. Answered by [`Control::Same`] once they are merged and saved, or by
    /// [`Control::Refused`].
    SetRegisters(Vec<u8>),
    /// A [`Control::SetState`] or [`Control::Vote`], encoded as a patch against the sender's cluster state. It is
    /// answered like that message, or by [`Control::Pull`] if the receiver has a different state.
    Patched(Patched),
    /// Like [`Control::Ping`], but answered by [`Control::Unheard`].
    Heartbeat,
    /// The nodes with which the responder has no contact.
    Unheard(Vec<NodeTag>),
    /// The state of the sender's disk. Answered by the same message with the receiver's state.
    Disk(DiskState),
    /// The sender cannot store or compare copies at present, so it holds back garbage collection. It is repeated with
    /// each [`Control::Report`] and has no response.
    Unable,
    /// Asks whether a node should be forgotten automatically. Answered by [`Control::Observed`].
    AskOutage,
    /// Unused. It keeps the positions of the later variants.
    UnusedOutage(Unused),
    /// How far the sender's disk has come. It has no response.
    Position(Position),
    /// Requests the receiver's wall clock. Answered by [`Control::TimeIs`].
    Time,
    /// The uncorrected wall clock, and the time if a majority has settled it, in Unix milliseconds.
    TimeIs(u64, Option<u64>),
    /// The response to [`Control::AskOutage`].
    Observed(Observation),
    /// What the sender knows about a resumable round. It has no response.
    RoundProgress(RoundProgress),
    /// Answered by [`Control::Same`] if no earlier message of the sender, which has this start number, can still arrive.
    Flush(u64),
}

/// One run of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation {
    /// How many times the node has been started.
    pub start_number: u64,
    /// A random number, which distinguishes the runs of two copies of a directory.
    pub nonce: u64,
}

/// A point in the history of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The incarnation that was running.
    pub incarnation: Incarnation,
    /// The number of a commit that it had fsynced.
    pub commit: u64,
}

/// How a node's disk responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskState {
    /// No operation is taking long.
    #[default]
    Responsive,
    /// An operation is taking long, and writes may be waiting for it.
    Busy,
    /// The node has stopped waiting for its disk, and refuses writes.
    Stalled,
    /// The disk responds, but is full or has failed.
    Unwritable,
}

/// A message that is encoded as a patch against an encoded cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patched {
    /// The digest of that state.
    pub known: u64,
    /// The pieces from which the message is rebuilt.
    pub pieces: Vec<Piece>,
}

impl Patched {
    /// The digest of an encoded state, as in [`Summary::digest`].
    pub fn digest(state: &[u8]) -> u64 {
        xxhash_rust::xxh3::xxh3_64(state)
    }

    /// Rebuilds the message from the state that it was patched against.
    pub fn message(&self, known: &[u8]) -> Result<Control, ControlError> {
        let bytes = patch::apply(known, &self.pieces, CONTROL_BYTES_MAX).ok_or(ControlError::Damaged)?;
        match Control::decode(&bytes)? {
            message @ (Control::SetState(_) | Control::Vote(_)) => Ok(message),
            _ => Err(ControlError::Damaged),
        }
    }
}

/// A request for a place in the ring of a cluster that holds data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceRequest {
    pub joiner: JoinRequest,
    /// The dead node that it replaces; `None` if it requests a new place.
    pub instead_of: Option<NodeId>,
}

/// Each node's latest write timestamp, as one node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    /// The responder's own clock. All its later timestamps are higher.
    pub own: Hlc,
    /// For each database and node, that node's highest timestamp among the copies that the responder has merged.
    pub seen: Vec<(u8, NodeTag, Hlc)>,
}

/// A summary with which nodes compare their cluster states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub cluster_id: u64,
    /// Rises with every change of the members.
    pub epoch: u64,
    /// Hash of the whole state.
    pub digest: u64,
}

/// The description that a node sends when it joins or returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The name of the cluster that it wants to join.
    pub cluster_name: String,
    /// The cluster its directory belongs to; `None` if it belongs to none yet.
    pub cluster_id: Option<u64>,
    pub id: NodeId,
    /// The host name or address under which the others reach it.
    pub host: String,
    pub port: u16,
    pub cluster_port: u16,
    /// The node's zone, or empty if it has none.
    pub zone: String,
    /// The node's share of the partitions, relative to the others'.
    pub weight: u32,
    /// How many times the node has been started.
    pub start_number: u64,
    /// The address that is announced to cluster clients.
    pub announced: Announced,
}

#[cfg(test)]
impl JoinRequest {
    /// The request of a new node whose id consists of the byte `n`.
    pub(crate) fn of_node(n: u8) -> JoinRequest {
        JoinRequest {
            cluster_name: "town".into(),
            cluster_id: None,
            id: NodeId([n; 20]),
            host: format!("node-{n}"),
            port: 7000,
            cluster_port: 17000,
            zone: String::new(),
            weight: 1,
            start_number: 1,
            announced: Announced::default(),
        }
    }
}

/// The parts of a node's address, other than its host, that are announced to cluster clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Announced {
    /// The port of its cluster view, or 0 to announce the client port.
    pub port: u16,
    /// `cluster-announce-hostname`, or empty if it is not set.
    pub hostname: String,
}

/// Why a join or another request was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The responding node is itself still looking for a cluster.
    #[error("this node is in no cluster yet; nothing changed; retry later")]
    NoClusterYet,
    /// The nodes have different values of `cluster-name`.
    #[error("this cluster is named {ours:?}, not {theirs:?}; nothing changed; check cluster-name and seeds")]
    OtherName {
        /// The responder's cluster name.
        ours: String,
        /// The requester's cluster name.
        theirs: String,
    },
    /// The requester belongs to a different cluster with the same name.
    #[error(
        "the data directory belongs to cluster {theirs:016x}, but this is cluster {ours:016x}; two clusters do not \
         merge; nothing changed; check seeds; either cluster may hold the only copy of its data, so compare \
         DYN.MEMBERS and DBSIZE on both and keep all directories"
    )]
    OtherCluster {
        /// The responder's cluster id.
        ours: u64,
        /// The requester's cluster id.
        theirs: u64,
    },
    /// Two node ids share their first 64 bits, which identify a node in object versions.
    #[error(
        "the id of existing node {0} starts with the same 16 digits as the new node's id; nothing changed; delete the \
         new node's directory and restart it"
    )]
    TagTaken(NodeId),
    /// Another member already uses that address.
    #[error(
        "{address} is the address of node {member}; nothing changed; start the node on another address, or with \
         that node's directory; if that directory is lost, start with an empty one and --replace {member}"
    )]
    AddressTaken {
        /// The requested `host:port`.
        address: String,
        /// The node that has this address.
        member: NodeId,
    },
    /// The cluster holds data or has changed its ring. The joining node follows up with [`Control::TakePlace`].
    #[error(
        "the cluster already holds data or has changed its ring, so a new node can join only through a ring change; \
         nothing changed; the node must request a place in the ring"
    )]
    HoldsData,
    /// A node is down, so it is unknown whether the cluster holds data.
    #[error("could not check whether node {0} holds data; nothing changed; retry when it is up")]
    MemberDown(NodeId),
    /// The node was told to leave the cluster permanently.
    #[error(
        "node {0} was told to leave the cluster; nothing changed; to join as a new node, move this directory aside \
         and restart"
    )]
    WasToldToLeave(NodeId),
    /// The requester's data directory is an outdated copy.
    #[error(
        "this is start {asked} of the node, but the cluster has already seen start {known}, so the directory is an \
         old copy; nothing changed; start with the newest directory; if it is lost, move this one aside and start a \
         new node with --replace"
    )]
    OlderIncarnation {
        /// The start number in the request.
        asked: u64,
        /// The start number that the cluster has recorded.
        known: u64,
    },
    /// The request names a node other than its sender, or its values are out of range.
    #[error("the message is invalid ({0}); nothing changed")]
    Malformed(String),
    /// The new state could not be written to disk.
    #[error("the change could not be saved on this node ({0}); nothing changed here; check its disk")]
    NotSaved(String),
    /// The responding node is overloaded or stopping.
    #[error("this node cannot handle the message now; nothing changed; retry later")]
    Busy,
    /// Unused. It keeps the positions of the later variants.
    #[error("unused")]
    Unused(Unused),
    /// The cluster has split into two.
    #[error(
        "the cluster has split into two since configuration {0} (this happens after FORGET with FORCE on both sides \
         of a network partition); they do not merge; nothing changed; each may hold writes that the other lacks, so \
         copy the keys that you need to one of them, then move the other's directories aside and let its nodes join \
         as new nodes"
    )]
    Forked(u64),
    /// The requested change is impossible.
    #[error("{0}; nothing changed")]
    Impossible(String),
}

/// Why a control message cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// Longer than allowed.
    #[error("a control message of {0} bytes is longer than {CONTROL_BYTES_MAX}; it was not read")]
    TooLong(usize),
    /// The two header bytes are wrong.
    #[error(
        "the message is not a control message of version {VERSION}; it was ignored; check that all nodes run the same \
         release"
    )]
    Header,
    /// The bytes after the header cannot be decoded.
    #[error("a control message is damaged; it was ignored")]
    Damaged,
}

impl Control {
    /// Encodes a liveness probe. It overtakes large frames, which may wait for memory on a healthy node.
    pub fn encode_probe(&self) -> Body {
        Body::from(self.encode()).unordered()
    }

    /// Encodes the message in the layout that the module describes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![CONTROL, VERSION];
        // Encoding into a vector fails only for types of unknown length, and this type contains none. If it did fail,
        // the receiver would reject the empty message as damaged.
        bytes.extend(postcard::to_allocvec(self).unwrap_or_default());
        bytes
    }

    /// Reads what [`Control::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Control, ControlError> {
        if bytes.len() > CONTROL_BYTES_MAX {
            return Err(ControlError::TooLong(bytes.len()));
        }
        let body = bytes.strip_prefix(&[CONTROL, VERSION]).ok_or(ControlError::Header)?;
        match postcard::take_from_bytes(body) {
            Ok((message, [])) => Ok(message),
            _ => Err(ControlError::Damaged),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn messages_round_trip() {
        let announced = Announced { port: 8003, hostname: "node-3.example".into() };
        let request = JoinRequest { cluster_id: Some(7), start_number: 2, announced, ..JoinRequest::of_node(3) };
        for message in [
            Control::Join(request),
            Control::JoinResponse(Err(Refusal::HoldsData)),
            Control::Swim(vec![1, 2, 3]),
            Control::Digest(Summary { cluster_id: 1, epoch: 2, digest: u64::MAX }),
            Control::Ping,
            Control::Leaving(3),
            Control::Reach(0b101),
            Control::Reached(Reached { own: Hlc(8), seen: vec![(0, NodeTag(1), Hlc(7))] }),
        ] {
            let bytes = message.encode();
            assert_eq!(bytes[0], CONTROL);
            assert_eq!(Control::decode(&bytes), Ok(message.clone()));
            assert_eq!(Control::decode(&bytes[..bytes.len() - 1]), Err(ControlError::Damaged));
            let mut longer = bytes.clone();
            longer.push(0);
            assert_eq!(Control::decode(&longer), Err(ControlError::Damaged));
        }
    }

    #[test]
    fn a_patch_restores_its_message_and_invalid_patches_are_refused() {
        let known: Vec<u8> = (0..200).collect();
        let patched = |message: &Control| Patched {
            known: Patched::digest(&known),
            pieces: patch::between(&known, &message.encode()),
        };
        let state = Control::SetState([&known[50..], &[9]].concat());
        assert_eq!(patched(&state).message(&known), Ok(state.clone()));
        assert_eq!(patched(&Control::Leaving(1)).message(&known), Err(ControlError::Damaged));
        let twice = Control::Patched(patched(&state));
        assert_eq!(patched(&twice).message(&known), Err(ControlError::Damaged));
        assert_eq!(patched(&state).message(&known[..60]), Err(ControlError::Damaged));
    }

    #[test]
    fn other_headers_are_refused() {
        assert_eq!(Control::decode(&[]), Err(ControlError::Header));
        assert_eq!(Control::decode(&[CONTROL - 1, VERSION, 8]), Err(ControlError::Header));
        assert_eq!(Control::decode(&[CONTROL, VERSION + 1, 8]), Err(ControlError::Header));
        let long = vec![CONTROL; CONTROL_BYTES_MAX + 1];
        assert_eq!(Control::decode(&long), Err(ControlError::TooLong(long.len())));
    }

    #[test]
    fn the_holds_data_refusal_says_that_nothing_changed() {
        let text = Refusal::HoldsData.to_string();
        assert!(text.contains("holds data") && text.contains("nothing changed"), "{text}");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_refused_or_round_trip(tail in proptest::collection::vec(any::<u8>(), 0..80)) {
            let mut bytes = vec![CONTROL, VERSION];
            bytes.extend(tail);
            if let Ok(message) = Control::decode(&bytes) {
                prop_assert_eq!(Control::decode(&message.encode()), Ok(message));
            }
        }
    }
}
