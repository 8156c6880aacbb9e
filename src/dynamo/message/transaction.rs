//! The messages of [cluster transactions](crate::dynamo::transaction), encoded with postcard.
//!
//! Any request may be lost, delayed or repeated.

use super::change::Ballot;
use super::data_plane::{DATA, RequestKind};
use crate::domain::causality::{Dot, Hlc, NodeTag};
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::digest::Digest;
use crate::domain::object::summary::Summary;
use crate::domain::object::value_patch::ValuePatch;
use crate::util::codec::small_bytes;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most messages and notes fit into this size, so their buffers need not grow.
const USUAL_BYTES: usize = 256;

/// Identifies a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId {
    /// A timestamp of the executor. No GC watermark reaches it before the group has ended everywhere.
    pub timestamp: Hlc,
    pub executor: NodeTag,
}

impl GroupId {
    /// Whether the group started after the timestamp that is listed for its executor.
    pub fn is_after(&self, horizons: &BTreeMap<NodeTag, Hlc>) -> bool {
        horizons.get(&self.executor).is_some_and(|horizon| self.timestamp > *horizon)
    }
}

/// The information that any node needs in order to recover a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GroupHeader {
    pub id: GroupId,
    /// The nodes that decide its outcome. They stay the same when the ring changes.
    pub acceptors: Arc<[NodeTag]>,
    /// Whether its locks, votes and writes are fsynced before they are acknowledged.
    pub needs_fsync: bool,
    /// Whether the first region votes on its keys in local databases, in addition to the executor's region.
    pub includes_first_region: bool,
    /// Whether only the executor's region votes on its keys in regional databases. This needs protocol level 9.
    pub is_within_region: bool,
}

/// The flags share one byte, with `needs_fsync` as its lowest bit.
impl Serialize for GroupHeader {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let flags = u8::from(self.needs_fsync)
            | u8::from(self.includes_first_region) << 1
            | u8::from(self.is_within_region) << 2;
        (&self.id, &self.acceptors, flags).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for GroupHeader {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<GroupHeader, D::Error> {
        let (id, acceptors, flags @ 0..8u8) = <(GroupId, Arc<[NodeTag]>, u8)>::deserialize(deserializer)? else {
            return Err(serde::de::Error::custom("a group has unknown flags"));
        };
        let [needs_fsync, includes_first_region, is_within_region] = [1, 2, 4].map(|bit| flags & bit != 0);
        Ok(GroupHeader { id, acceptors, needs_fsync, includes_first_region, is_within_region })
    }
}

/// A group's write to one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Write {
    pub key: StorageKey,
    pub state: NewState,
    /// The GC watermark of the node that held the draft, from before it read the key.
    pub gc_watermark: Hlc,
}

impl Write {
    /// The size of its key and state. A patch counts as the state that every home node has to process.
    pub fn bytes(&self) -> usize {
        let (NewState::Object(bytes) | NewState::Changes(bytes)) = &self.state;
        self.key.as_bytes().len() + self.patch().map_or(bytes.len(), |patch| patch.state_bytes)
    }

    /// The patch that stands for its state, if there is one.
    pub fn patch(&self) -> Option<ValuePatch<'_>> {
        if let NewState::Object(bytes) = &self.state { ValuePatch::read(bytes) } else { None }
    }

    /// Whether it has to be expanded before it can be merged.
    pub fn is_patch(&self) -> bool {
        self.patch().is_some()
    }

    /// The start of its changes, which summarizes their base. Returns `None` for a whole object.
    pub fn start_of_changes(&self) -> Option<&[u8]> {
        match &self.state {
            NewState::Changes(changes) => Some(changes),
            NewState::Object(_) => self.patch().filter(|patch| patch.is_changes).map(|patch| patch.head),
        }
    }
}

/// The total [size](Write::bytes) of some writes.
pub fn size_of_writes(writes: &[Write]) -> usize {
    writes.iter().map(Write::bytes).sum()
}

/// The state of a key after a write.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NewState {
    /// The whole object, encoded. Since protocol level 6, a group's write may have a [`ValuePatch`] instead.
    Object(Bytes),
    /// The [changes](crate::domain::object::changes) to a large collection.
    Changes(Bytes),
}

impl NewState {
    /// Stands for a state that is too large for a draft's note. It is a patch that fits no copy.
    pub fn unlogged() -> NewState {
        NewState::Object(crate::domain::object::patch::unusable())
    }
}

/// Identifies a forwarded request in the [ledger](crate::dynamo::ledger).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// A random number for the requests that one process forwards to one node.
    #[serde(with = "postcard::fixint::le")]
    pub stream: u64,
    /// The request's position in the stream.
    pub number: u64,
    /// The origin no longer waited for any request below this number when it sent this one.
    pub floor: u64,
}

/// A forwarded request that takes effect with a draft or a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    pub id: RequestId,
    /// Its encoded reply, unless that cannot be kept.
    #[serde(deserialize_with = "read_reply")]
    pub reply: Option<Bytes>,
}

/// Decodes a reply into a form that the ledger can share without another allocation.
fn read_reply<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
    Ok(Option::<&[u8]>::deserialize(deserializer)?.map(small_bytes::in_size_class))
}

/// The outcome of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Decision {
    /// The group changes nothing.
    Abort,
    /// The group makes these writes.
    Commit(Arc<[Write]>),
}

impl Decision {
    /// The size of its writes.
    pub fn bytes(&self) -> usize {
        if let Decision::Commit(writes) = self { size_of_writes(writes) } else { 0 }
    }
}

/// Why a group no longer needs its locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// The executor has ended the group by itself. All writes, if there were any, are on a majority.
    Executed {
        /// The home nodes that have not acknowledged their writes.
        missed: Vec<NodeTag>,
    },
    /// A recovery has ended the group. Any home node may have missed its writes.
    Recovered { is_committed: bool },
}

/// A copy that a node is to merge into its own, unless it already includes that copy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Source {
    pub key: StorageKey,
    /// The node that has the copy.
    pub node: NodeTag,
    pub summary: Summary,
}

/// One step in the workspace of a group at another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Counts from zero. A step that is out of sequence is refused.
    pub number: u32,
    /// The transaction's position in the group.
    pub member: u16,
    /// The transactions whose writes are to be undone.
    pub discarded: Vec<u16>,
    /// The fixed time that the transaction uses for expiry checks, in Unix milliseconds.
    pub now_ms: u64,
    /// The operations, encoded as for [forwarding](super::forward). `None` asks for the writes.
    pub operations: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Adds keys to a group's lock. With `may_wait`, the node waits briefly before it responds [`Response::Queued`].
    Lock(GroupHeader, Vec<StorageKey>, bool),
    /// Asks for the summaries of keys, without locking them.
    Inspect(Vec<StorageKey>),
    /// Asks the node to catch up with other copies.
    CatchUp(Vec<Source>),
    /// Works on drafts that the node holds.
    Run(GroupId, Step),
    /// The prepare phase of Paxos, or the accept phase if there is a decision.
    Vote(GroupHeader, Ballot, Option<Decision>),
    /// Merges committed writes into the node's copies, and fsyncs them if the flag is set.
    Apply(Vec<Write>, bool),
    /// Releases a group's locks. It has no response.
    Release(GroupHeader, Ending),
    /// Asks a node whether it is executing or recovering a group.
    IsRunning(GroupId),
    /// Asks which group holds the lock on a key.
    FindHolder(StorageKey),
    /// Asks which groups the node runs or takes part in.
    ListGroups,
    /// Asks for the copies of those keys that are small.
    Fetch(Vec<StorageKey>),
    /// Like [`Request::Lock`], and also fetches the small copies of the keys at these positions.
    LockAndFetch(GroupHeader, Vec<StorageKey>, bool, Vec<u32>),
    /// The executor's accept phase for writes that it may acknowledge before they are applied.
    Propose(GroupHeader, Arc<[Write]>),
    /// Like [`Request::Apply`], for writes that the node has accepted from the executor.
    ApplyVote {
        id: GroupId,
        /// The positions of the node's own writes in its vote.
        positions: Vec<u32>,
        /// Whether the node releases the group's locks once it has logged the writes.
        unlocks: bool,
    },
    /// Waits until the node has applied or discarded the [proposals](Request::Propose) that it has accepted so far.
    AwaitProposals,
    /// Asks an executor which nodes have missed writes of its groups in this inclusive range of timestamps.
    ListMissed(Hlc, Hlc),
    /// Like [`Request::Inspect`], but gets [`Response::Queued`] if a group other than these holds one of the keys.
    InspectUnlocked(Vec<StorageKey>, Vec<GroupId>),
    /// Gets [`Response::Abstained`] if the node may have lost a group's locks in a power failure.
    Remembers(GroupId),
    /// The executor's accept phase for writes that include forwarded requests. The flag says whether it may acknowledge
    /// them before they are applied.
    ProposeRecorded(GroupHeader, Arc<[Write]>, bool, Arc<[Record]>),
    /// Asks the node to grant no more locks to the groups that these executors have started so far.
    Bar(Vec<NodeTag>),
    /// Unused. It keeps the positions of the later variants.
    Unused(super::operation::Unused),
    /// Asks a home node to expand a group's [patches](Write::patch), and to log the results until the group ends.
    Stage(GroupHeader, Vec<Write>),
    /// Asks for the write that a patch stands for. A node that lacks it responds [`Response::NoVote`], or
    /// [`Response::Abstained`] if it may have lost it.
    Expand(Write),
    /// Like a [`Request::Lock`] that may wait, but without an fsync. The group asks for the lock again before it runs.
    Reserve(GroupHeader, Vec<StorageKey>),
    /// Like [`Request::Apply`], for a node that may have to catch up with the voters of another region.
    ApplyFor(GroupHeader, Vec<Write>, bool),
    /// Like [`Request::Inspect`], after the node has promised to refuse some drafts. It responds [`Response::Queued`]
    /// if it may be storing one of them. This needs protocol level 7.
    Withdraw(Vec<Withdrawal>, Vec<StorageKey>),
    /// Responds [`Response::Done`] if the node has exactly these copies, without a lock, and nothing in them has expired
    /// since this Unix millisecond. This needs protocol level 8.
    Confirm(Vec<(StorageKey, Digest)>, u64),
    /// Release 0.8's offer of a transaction's draft. It is declined, so the transaction runs with locks.
    Offer(Box<LoggedDraft>, bool),
    /// Offers a draft again, with its drafter's vote or another one that the drafter has counted.
    OfferAgain(SecondOffers),
    /// Offers the draft with this ID on behalf of a voter that has checked it. This and the following requests need
    /// protocol level 9.
    OfferChecked(GroupId, SecondOffers),
    /// Asks the node to log that another one may have forgotten the drafts that it has offered before this timestamp.
    Distrust(NodeTag, Hlc),
}

/// Identifies the offers of a draft that its node has [lost](crate::dynamo::draft::recovery).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Withdrawal {
    /// The draft's key.
    pub key: Token,
    /// The draft's node.
    pub drafter: NodeTag,
    /// The base that its first offers name.
    pub base: Digest,
    /// Its second offers have no higher timestamp.
    pub timestamp: Hlc,
}

/// The writes to one or more keys that take effect together, as the note of a [draft](crate::dynamo::draft) has them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoggedDraft {
    /// Its node, and a timestamp from before it was evaluated.
    pub id: GroupId,
    /// No timestamp in the draft is higher.
    pub last: Hlc,
    /// Every key that it has read or written, with the digest of its node's copy.
    pub bases: Vec<(StorageKey, Digest)>,
    /// The Unix millisecond from which it is refused, because something that it has found live expires then.
    pub cutoff_ms: u64,
    pub writes: Arc<[Write]>,
    /// The forwarded requests that take effect with them.
    pub records: Arc<[Record]>,
}

/// The prefix of the notes that hold [`LoggedDraft`]s.
pub const DRAFT_NOTES_PREFIX: &[u8] = b"draft/";

/// What a home node has done with a draft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Vote {
    /// The node has not responded yet.
    Pending,
    /// The node has the same base, and has logged the draft.
    Accepted,
    /// The node has stored nothing, but may accept a second offer: the key was locked or slow to load, or its copy may
    /// only be behind.
    Deferred,
    /// The node has stored nothing, and never will.
    Refused,
    /// The node has a transaction that was chosen instead of the draft, so no node has stored the draft or ever will.
    Superseded,
    /// The node may have stored the draft, or may still do so.
    Unknown,
}

/// A draft whose first offer has left it in doubt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reoffer {
    /// The draft.
    pub write: Write,
    /// The copy from which it was computed.
    pub base: Summary,
    /// A dot or increment by which a copy that contains the draft can be recognized.
    pub mark: Option<Dot>,
    /// Whether the base is exact, and the mark is a dot. Unlike an increment, a dot leaves a trace when it is overwritten.
    pub is_traceable: bool,
    /// The forwarded requests in the draft.
    pub records: Vec<Record>,
    /// Whether the draft is fsynced before it is acknowledged.
    pub sync: bool,
}

/// The second offer of a draft.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SecondOffers {
    /// The node that makes the offer.
    pub sender: NodeTag,
    /// One for each written key. The first has all the records.
    pub offers: Vec<Reoffer>,
    /// The keys that it has only read, with their bases.
    pub reads: Vec<(StorageKey, Summary)>,
    /// See [`LoggedDraft::cutoff_ms`].
    pub cutoff_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// The request was carried out, or the answer is yes.
    Done,
    /// The request was not carried out, or the answer is no.
    Refused,
    /// The node has lost data, and takes no part in transactions until the earlier ones have ended.
    Abstained,
    /// Another group or a plain command is ahead in the lock queue. The request keeps its place in the queue.
    Queued,
    /// The state of each key. After [`Request::Lock`], the lock is granted and logged.
    Copies(Copies),
    /// The outcomes of operations, encoded as for [forwarding](super::forward).
    Outcomes(Bytes),
    Writes(Vec<Write>),
    /// The acceptor has promised the ballot, and reports the decision that it had accepted before.
    Promised(Option<(Ballot, Decision)>),
    /// The acceptor has promised this higher ballot.
    Outbid(Ballot),
    /// The group has ended. The flag is true if it was committed, in which case its writes are on a majority.
    Ended(bool),
    /// This group holds the lock.
    Holder(GroupId),
    /// A timestamp below that of every group that the node will start, and the groups that are open there.
    Groups(Hlc, Vec<GroupId>),
    /// The encoded objects, in the order of the request. `None` stands for a copy that is large or unreadable.
    Objects(Vec<Option<Bytes>>),
    /// The lock is granted. The fields are those of [`Response::Copies`] and [`Response::Objects`].
    CopiesAndObjects(Copies, Vec<Option<Bytes>>),
    /// The node does not have the vote that the request refers to.
    NoVote,
    /// These nodes have missed writes.
    Missed(Vec<NodeTag>),
    /// Like [`Response::Copies`], from a node that may have lost its latest writes.
    UnsureCopies(Copies),
    /// The acceptor has not voted, because the origin of this request has fenced it.
    Fenced(RequestId),
    /// The executors are barred, and these groups of theirs are open at the node.
    Barred(Vec<GroupId>),
    /// The conditions of a proposal are not met, so the node has not voted. After a request for locks, the group is
    /// too old to get them.
    Declined,
    /// The node holds the lock, but its grant does not count: it may have lost writes or votes, and could not compare its
    /// copies with enough others.
    Uncompared,
    /// Like [`Response::Promised`] without a decision, from an acceptor that may have lost one in a power failure. The
    /// flag is always set, which makes a node of release 0.8 wait for the absent acceptors too.
    UnsurePromise(bool),
    /// The node's vote on a draft.
    Voted(Vote),
}

/// A node's copies of some keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Copies {
    /// The summaries, in the order of the request. `None` stands for a copy that is incomplete or damaged.
    pub summaries: Vec<Option<Summary>>,
    /// Whether the node has room for writes that free no space.
    pub is_writable: bool,
}

impl Response {
    /// The approximate size of its data.
    pub fn bytes(&self) -> usize {
        match self {
            Response::Copies(copies) | Response::UnsureCopies(copies) => size_of_val(&copies.summaries[..]),
            Response::Outcomes(body) => body.len(),
            Response::Writes(writes) => size_of_writes(writes),
            Response::Promised(Some((_, decision))) => decision.bytes(),
            Response::Objects(objects) | Response::CopiesAndObjects(_, objects) => {
                objects.iter().flatten().map(Bytes::len).sum()
            }
            _ => 0,
        }
    }
}

impl Request {
    /// Whether the request brings a command closer to its reply, unlike those that only end what has been decided.
    pub fn advances_command(&self) -> bool {
        match self {
            Request::Lock(..) | Request::LockAndFetch(..) | Request::Reserve(..) | Request::Confirm(..) => true,
            Request::Propose(..) | Request::ProposeRecorded(..) | Request::Offer(..) | Request::OfferAgain(_) => true,
            Request::Vote(_, ballot, Some(Decision::Commit(_))) => *ballot == Ballot::default(),
            _ => false,
        }
    }

    /// The group whose commit the request proposes, and its writes.
    pub fn proposed(&self) -> Option<(GroupId, &[Write])> {
        match self {
            Request::Propose(group, writes)
            | Request::ProposeRecorded(group, writes, ..)
            | Request::Vote(group, _, Some(Decision::Commit(writes))) => Some((group.id, writes)),

            _ => None,
        }
    }

    /// Encodes the request as the body of a frame.
    pub fn body(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(USUAL_BYTES);
        body.extend([DATA, RequestKind::Transaction as u8]);
        postcard::serialize_with_flavor(self, Appender(body)).unwrap_or_default()
    }
}

/// Appends whole slices, whereas [`postcard::to_extend`] iterates over their bytes.
struct Appender(Vec<u8>);

impl postcard::ser_flavors::Flavor for Appender {
    type Output = Vec<u8>;

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Vec<u8>> {
        Ok(self.0)
    }
}

/// Encodes a response, or anything that a node logs for a group.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    append(Vec::with_capacity(USUAL_BYTES), value)
}

/// Like [`encode`], at the end of a buffer.
pub fn append(out: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, Appender(out)).unwrap_or_default()
}

/// Decodes the output of [`encode`], or a request without its first two bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::take_from_bytes(bytes).ok().filter(|(_, rest)| rest.is_empty()).map(|(value, _)| value)
}
