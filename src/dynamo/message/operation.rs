//! Operations and their outcomes: the interface between commands and the coordinator. Nodes also forward them to
//! other coordinators.

use crate::domain::causality::{Context, Dot};
use crate::domain::collection::{EncodedReply, Held, Kind, Member, Request, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::counter::{Amounts, Entry, Numbers};
use crate::domain::object::edit::{Effect, Settlement};
use crate::domain::object::indexed::listing::Listing;
use crate::domain::object::packed::PackedString;
use crate::domain::object::value::Metadata;
use crate::domain::object::watch_version::WatchVersion;
use crate::domain::update;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// A value of R that stands for a majority of the home nodes, without fallback nodes. It is larger than any N.
pub const MAJORITY_OF_HOMES: u8 = u8::MAX;

/// A read or write of one key.
#[derive(Clone, Debug)]
pub struct Operation {
    pub key: StorageKey,
    pub kind: OperationKind,
    /// R for this operation, or `None` to use the database's R.
    pub r: Option<u8>,
    /// W for this operation, or `None` to use the database's W.
    pub w: Option<u8>,
    /// The options that only the client's node needs. They are not sent to other nodes.
    pub local: LocalOptions,
}

/// How the client's node runs an [`Operation`].
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalOptions {
    /// Groups the operations of one command. Within a batch, operations with the same number must run atomically.
    pub joint: Option<std::num::NonZeroU32>,
    /// Whether the operation is a read of a `DYN.*` command, which fallback nodes alone may answer. That is safe because its
    /// context records which versions it has seen. This is the only option that is forwarded.
    pub allows_fallbacks: bool,
    /// Whether the operation is a read that runs again as a transaction if it finds an expired value, which that deletes.
    pub deletes_expired: bool,
    /// Whether the operation is a `SET` whose read has reached fewer than R home nodes.
    pub is_unchecked: bool,
    /// Whether an earlier `SET` of the batch has just read the key from a quorum.
    pub is_current: bool,
    /// Whether the operation is a write that has failed to run as a transaction, and may be stored directly instead.
    pub is_direct: bool,
    /// Whether an [`OperationKind::GetString`] may return [`Outcome::GotMetadata`] if that shows the string's length.
    pub needs_only_length: bool,
    /// Whether an [`OperationKind::GetString`] may return [`Outcome::Packed`], and one member may stand for a small
    /// collection in the result of an [`OperationKind::Probe`].
    pub takes_packed: bool,
    /// Whether the operation has been found not to depend on an uncertain time.
    pub is_time_checked: bool,
    /// The operation's position in the forwarded batch in which it has arrived.
    pub position: u32,
}

impl Operation {
    /// An operation that uses the R and W of its database.
    pub fn new(key: StorageKey, kind: OperationKind) -> Operation {
        Operation { key, kind, r: None, w: None, local: Default::default() }
    }

    /// The steps of a [sequence](OperationKind::Sequence), or else the operation itself.
    pub fn steps_mut(&mut self) -> &mut [Operation] {
        match self {
            Operation { kind: OperationKind::Sequence(steps), .. } => steps,
            operation => std::slice::from_mut(operation),
        }
    }

    /// Whether the operation belongs to a `DYN.*` command, which names the versions that it replaces.
    #[inline]
    pub fn is_dynamo(&self) -> bool {
        if self.kind.is_read() { self.local.allows_fallbacks } else { !self.kind.needs_first_home() }
    }

    /// Whether the operation is a read of a backup or an export, which uses the connection's snapshot if there is one.
    pub fn is_backup_read(&self) -> bool {
        self.r == Some(MAJORITY_OF_HOMES) && self.kind.is_read()
    }

    /// Appends the amounts or commands of a later operation to this one, if both can run as one. Returns their
    /// positions, for [`Outcome::take_part`].
    pub fn absorb(&mut self, later: &mut Operation) -> Option<Range<usize>> {
        if (&self.key, self.r, self.w) != (&later.key, later.r, later.w) {
            return None;
        }
        let start = self.kind.parts();
        match (&mut self.kind, &mut later.kind) {
            (OperationKind::Increment(amounts), OperationKind::Increment(more)) => amounts.extend_from_slice(more),
            (OperationKind::Edit(edit), OperationKind::Edit(more)) => match (&mut edit.work, &mut more.work) {
                (Work::Run(requests), Work::Run(more)) => requests.append(more),
                (Work::Update(requests), Work::Update(more)) => requests.append(more),
                _ => return None,
            },
            _ => return None,
        }
        Some(start..self.kind.parts())
    }
}

/// What to do with a key.
#[derive(Clone, Debug)]
pub enum OperationKind {
    /// Read at R: [`Outcome::Got`].
    Get,
    /// A quorum read for string commands. It may return just one member of a large collection.
    GetString,
    /// A quorum read for a read-only command on one key. If the reading node can evaluate the command, the outcome is
    /// [`Outcome::Edited`].
    Query(Box<Request>),
    /// A quorum read that neither loads nor sends values: [`Outcome::GotMetadata`].
    GetMetadata,
    /// A metadata read for a key's existence, type and expiry. It may return just one member of a large collection.
    Probe,
    /// Write at W: [`Outcome::Written`].
    Put(Put),
    /// Read at R, then add these amounts to the number that is there, at W: [`Outcome::Counted`].
    Increment(Amounts),
    /// Read at R, then change what the key holds, at W, in one step: [`Outcome::Edited`].
    Edit(Box<Edit>),
    /// Run reads and writes of this key in order, as one step: [`Outcome::Sequence`]. If the first home cannot do that, the
    /// outcome is [`Outcome::Raced`], and they have to be sent separately. Sequences are never nested.
    Sequence(Vec<Operation>),
}

/// A change that depends on the key's current contents.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Edit {
    pub work: Work,
    /// A version of the key. If the key has changed since, the outcome is [`Outcome::Raced`].
    pub seen: Option<WatchVersion>,
    /// Whether the edit must not be split into chunks. An edit that overwrites its own source would lose data if only
    /// its first chunk were stored.
    #[serde(skip)]
    pub is_atomic: bool,
}

/// What an [`Edit`] does.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Work {
    /// Runs single-key commands. Each sees the result of the earlier ones.
    Run(Vec<Request>),
    /// Applies the writes that a multi-key command has computed.
    Write {
        /// The writes, in order.
        writes: Vec<Write>,
        /// The expiry of a value that replaces the key, in absolute Unix milliseconds.
        expiry: Option<u64>,
        /// Whether the key must be absent. If it exists, the outcome is [`Outcome::Raced`].
        if_absent: bool,
    },
    /// Writes or removes one member, and replaces only those of its siblings that the client has seen.
    Resolve {
        /// The type of the collection.
        kind: Kind,
        /// The member, and its value.
        member: Member,
        /// The client's context. For [`Effect::Replicate`], it is the request's entry, without which the outcome is
        /// [`Outcome::Raced`].
        seen: Context,
        /// The details, which are sent separately because they need level V8.
        #[serde(skip)]
        settlement: Box<Settlement>,
    },
    /// Sets the key's expiry.
    Expire(NewExpiry),
    /// Runs commands that replace, delete or expire the key as a whole. Each sees the result of the earlier ones.
    Update(Vec<update::Request>),
}

/// When a collection is to expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewExpiry {
    /// Keeps the position of the next variant.
    Unused0(Unused),
    /// At this Unix millisecond.
    At(u64),
    /// Keeps the position of the next variant.
    Unused2(Unused),
    /// Never. This counts as a change even if the key has no expiry, so that `WATCH` notices a combined `EXPIRE` and
    /// `PERSIST`.
    Never,
}

/// The contents of a variant that can be neither constructed nor decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unused {}

impl NewExpiry {
    /// The expiry in Unix milliseconds, if there is one.
    pub fn at(self) -> Option<u64> {
        if let NewExpiry::At(at) = self { Some(at) } else { None }
    }
}

impl Work {
    /// Deletes the key, whatever it holds by then.
    pub fn deletion() -> Work {
        Work::Write { writes: vec![Write::Replace(Held::Nothing)], expiry: None, if_absent: false }
    }

    /// The writes that leave a tombstone even if the key has no live value.
    pub fn tombstone() -> Vec<Write> {
        [Held::String(Bytes::new()), Held::Nothing].map(Write::Replace).into()
    }

    /// Replaces expired values with a tombstone. If the key has a live value, the outcome is [`Outcome::Raced`].
    pub fn clearing() -> Work {
        Work::Write { writes: Work::tombstone(), expiry: None, if_absent: true }
    }

    /// Whether the work is a [clearing](Work::clearing).
    pub fn clears(&self) -> bool {
        matches!(self, Work::Write { writes, if_absent: true, .. } if matches!(writes[..], [_, Write::Replace(Held::Nothing)]))
    }

    /// Whether the work is a [deletion](Work::deletion).
    pub fn deletes(&self) -> bool {
        matches!(self, Work::Write { writes, if_absent: false, .. } if writes[..] == [Write::Replace(Held::Nothing)])
    }

    /// Whether the work unconditionally replaces the key's value with a new one.
    pub fn replaces(&self) -> bool {
        matches!(self, Work::Write { writes, if_absent: false, .. } if matches!(writes[..], [Write::Replace(_)]))
            && !self.deletes()
    }

    /// The result of this work, given the replies of its commands and whether it changed the key.
    pub fn result(&self, replies: Vec<EncodedReply>, is_changed: bool) -> EditResult {
        match self {
            Work::Run(_) | Work::Update(_) => EditResult::Replies(replies),
            _ if is_changed => EditResult::Changed,
            _ => EditResult::Unchanged,
        }
    }
}

impl Edit {
    /// An operation that does this work without a version check.
    pub fn kind(work: Work) -> OperationKind {
        OperationKind::Edit(Box::new(Edit { work, seen: None, is_atomic: false }))
    }

    /// Whether the work can use the index of a large collection, because it changes members or their expiry, or deletes
    /// or replaces the key.
    pub fn uses_index(&self) -> bool {
        match &self.work {
            Work::Run(_) | Work::Update(_) | Work::Expire(_) | Work::Resolve { .. } => true,
            work if work.deletes() || work.replaces() => true,
            Work::Write { writes, expiry, if_absent } => {
                expiry.is_none() && !if_absent && writes.iter().all(|write| matches!(write, Write::Change(..)))
            }
        }
    }

    /// See [`OperationKind::frees_space`].
    pub fn frees_space(&self) -> bool {
        match &self.work {
            Work::Run(requests) => requests.iter().all(|request| request.frees_space),
            Work::Write { writes, .. } => writes.iter().all(Write::frees_space) || self.work.clears(),
            Work::Resolve { settlement, .. } => matches!(settlement.effect, Effect::Remove | Effect::RemoveAll),
            Work::Update(requests) => requests.iter().all(|request| request.frees_space),
            Work::Expire(expiry) => *expiry != NewExpiry::Never,
        }
    }

    /// The approximate size of the data that the work carries.
    pub fn bytes(&self) -> usize {
        match &self.work {
            Work::Run(requests) => requests.iter().flat_map(|request| &request.arguments).map(Bytes::len).sum(),
            Work::Write { writes, .. } => writes.iter().map(Write::bytes).sum(),
            Work::Resolve { member, .. } => member.name.len() + member.value.len(),
            Work::Expire(_) => 0,
            Work::Update(requests) => requests.iter().flat_map(|request| &request.arguments).map(Bytes::len).sum(),
        }
    }
}

impl OperationKind {
    /// A write that changes no value, but clears the expiry of a collection that has been deleted.
    pub fn clear_former_expiry() -> OperationKind {
        let member = Member { name: Bytes::new(), value: Bytes::new() };
        let settlement = Box::new(Settlement { effect: Effect::Replicate, ..Settlement::default() });
        Edit::kind(Work::Resolve { kind: Kind::Hash, member, seen: Context::new(), settlement })
    }

    /// Whether the statistics count the operation as a write. [`OperationKind::clear_former_expiry`] is part of garbage
    /// collection.
    pub fn counts_as_write(&self) -> bool {
        let OperationKind::Edit(edit) = self else { return !self.is_read() };
        !matches!(&edit.work, Work::Resolve { seen, settlement, .. }
            if settlement.effect == Effect::Replicate && seen.entries().is_empty())
    }

    /// Whether the operation only removes data, now or by expiry. Such a write is accepted even if the disk is full.
    pub fn frees_space(&self) -> bool {
        match self {
            OperationKind::Put(put) => put.value.is_none(),
            OperationKind::Edit(edit) => edit.frees_space(),
            _ => false,
        }
    }

    /// The collection commands in it, which are evaluated on a node that stores the key.
    pub fn requests(&mut self) -> &mut [Request] {
        match self {
            OperationKind::Query(request) => std::slice::from_mut(request),
            OperationKind::Edit(edit) => match &mut edit.work {
                Work::Run(requests) => requests,
                Work::Write { .. } | Work::Resolve { .. } | Work::Expire(_) | Work::Update(_) => &mut [],
            },
            _ => &mut [],
        }
    }

    /// Whether the operation is a Redis write, which runs at the key's [first home](crate::dynamo::first_home). The
    /// writes of `DYN.SET` and `DYN.DEL` run at any home node.
    pub fn needs_first_home(&self) -> bool {
        match self {
            OperationKind::Put(_) => self.overwrites(),
            OperationKind::Edit(edit) => !matches!(edit.work, Work::Resolve { .. }),
            kind => !kind.is_read(),
        }
    }

    /// Whether the operation is a plain `SET`, which needs to know the key's versions but none of their values.
    pub fn overwrites(&self) -> bool {
        matches!(self, OperationKind::Put(Put { value: Some(_), basis: Basis::Local | Basis::Covering(_), .. }))
    }

    /// Whether the operation is a write that still has its intended effect when it is merged with a state that it has
    /// not seen.
    pub fn merges(&self) -> bool {
        match self {
            OperationKind::Put(_) => true,
            OperationKind::Edit(edit) => match &edit.work {
                Work::Run(requests) => requests.iter().all(|request| request.merges),
                work => matches!(work, Work::Resolve { .. }),
            },
            _ => false,
        }
    }

    /// Whether the operation runs a command that changes a stream.
    pub fn writes_stream(&self) -> bool {
        let OperationKind::Edit(edit) = self else { return false };
        let Work::Run(requests) = &edit.work else { return false };
        requests.iter().any(|request| request.writes_stream)
    }

    /// The operation's commands, if it is a [`Work::Update`].
    pub fn updates(&self) -> Option<&[update::Request]> {
        let OperationKind::Edit(edit) = self else { return None };
        if let Work::Update(requests) = &edit.work { Some(requests) } else { None }
    }

    /// About how many bytes the operation writes.
    pub fn written_bytes(&self) -> usize {
        match self {
            OperationKind::Put(put) => put.value.as_ref().map_or(0, Bytes::len),
            OperationKind::Edit(edit) => edit.bytes(),
            OperationKind::Sequence(steps) => steps.iter().map(|step| step.kind.written_bytes()).sum(),
            _ => 0,
        }
    }

    /// The number of increments or commands in the operation.
    pub fn parts(&self) -> usize {
        match self {
            OperationKind::Increment(amounts) => amounts.len(),
            OperationKind::Edit(edit) => match &edit.work {
                Work::Run(requests) => requests.len(),
                Work::Update(requests) => requests.len(),
                Work::Write { .. } | Work::Resolve { .. } | Work::Expire(_) => 1,
            },
            _ => 1,
        }
    }

    /// Whether the operation changes nothing.
    pub fn is_read(&self) -> bool {
        use OperationKind::{Get, GetMetadata, GetString, Probe, Query};
        matches!(self, Get | GetString | Query(_) | GetMetadata | Probe)
    }
}

/// A write. Rarely used fields are boxed to keep it small, because a batch moves its operations around.
#[derive(Clone, Debug)]
pub struct Put {
    /// The new value, or `None` for a delete, which leaves a tombstone.
    pub value: Option<Bytes>,
    /// Absolute Unix milliseconds at which the new value expires. A delete has one only if it adds the entries of its
    /// basis to an [archive](Object::archive).
    pub expiry: Option<u64>,
    /// The versions that the write has seen, and therefore replaces.
    pub basis: Basis,
    /// The request ID (`ID`). A coordinator that has seen it only replicates its copy.
    pub id: Option<Box<Bytes>>,
}

/// What a write has seen.
#[derive(Clone, Debug)]
pub enum Basis {
    /// Everything its coordinator holds: plain SET.
    Local,
    /// Everything its coordinator holds, and these versions that it has found at other replicas.
    Covering(Box<Context>),
    /// The versions that the client's context covers.
    Given(Box<Context>),
    /// Those versions, and the client's last write. This needs level V8.
    GivenAnd(Box<(Context, Dot)>),
    /// Nothing: the value becomes a new sibling.
    Nothing,
}

impl Basis {
    pub fn given(context: Context) -> Basis {
        Basis::Given(Box::new(context))
    }
}

/// The result of an operation.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The merge of what R replicas hold; an empty object when none holds anything.
    Got(Object),
    /// The only sibling of a small string, if all the replicas that were read agree and the operation
    /// [accepts this form](LocalOptions::takes_packed).
    Packed(PackedString),
    /// The merged metadata of R replicas.
    GotMetadata(Box<Metadata>),
    /// Acknowledged W times. The context covers the write and everything its coordinator had seen.
    Written(Context),
    /// The increments were applied, and W replicas acknowledged them.
    Counted(Box<Counted>),
    /// W replicas acknowledged the edit, or it changed nothing.
    Edited(Box<Edited>),
    /// The outcome of each step of an [`OperationKind::Sequence`].
    Sequence(Vec<Outcome>),
    /// The streamed result of an [`OperationKind::Query`] with a large reply. This outcome is never sent to a peer.
    Listed(Box<Listing>),
    /// The key has changed since the command read it. Nothing was written.
    Raced,
    /// The read was skipped because other large values have used up the budget, and must be repeated. This outcome is
    /// never sent to a peer.
    Deferred,
    /// The operation failed, or its outcome is unknown.
    Failed(Failure),
}

impl Failure {
    /// Whether the origin of a forwarded operation may send it to another node after this failure.
    pub fn may_try_elsewhere(&self) -> bool {
        use Failure::{Aborted, ClockSpent, Damaged, NoReplicas, NotHome, Storage};
        matches!(self, NotHome | ClockSpent | Storage(_) | Damaged | NoReplicas { .. } | Aborted)
    }
}

impl Outcome {
    /// Whether the outcome may reveal its key's state although the operation has stored nothing.
    pub fn may_show_state(&self) -> bool {
        match self {
            Outcome::Written(_) | Outcome::Counted(_) | Outcome::Raced | Outcome::Deferred => false,
            Outcome::Failed(failure) => matches!(failure, Failure::WrongType | Failure::NotInteger | Failure::Overflow),
            _ => true,
        }
    }

    /// Whether it reports a stored put, or an edit whose result is [`EditResult::Changed`].
    pub fn has_changed(&self) -> bool {
        matches!(self, Outcome::Written(_))
            || matches!(self, Outcome::Edited(edited) if edited.result == EditResult::Changed)
    }

    /// The memory that its values or replies take.
    pub fn bytes(&self) -> u64 {
        match self {
            Outcome::Got(object) => object.decoded_bytes(),
            Outcome::Edited(edited) => edited.result.replies().iter().flatten().map(|reply| reply.len() as u64).sum(),
            Outcome::Sequence(steps) => steps.iter().map(Outcome::bytes).sum(),
            _ => 0,
        }
    }

    /// Takes the outcome of some amounts or commands of a [combined](Operation::absorb) operation.
    pub fn take_part(&mut self, part: Range<usize>) -> Outcome {
        match self {
            Outcome::Counted(counted) => {
                let numbers = counted.numbers.get(part).into_iter().flatten().copied().collect();
                Outcome::Counted(Box::new(Counted { numbers, context: counted.context.clone(), entry: counted.entry }))
            }
            Outcome::Edited(edited) if edited.result.replies().len() == part.len() => {
                std::mem::replace(self, Outcome::Raced)
            }
            Outcome::Edited(edited) => {
                let own = edited.result.replies_mut().get_mut(part).unwrap_or_default();
                Outcome::from_replies(own.iter_mut().map(|reply| std::mem::replace(reply, Ok(Bytes::new()))).collect())
            }
            outcome => outcome.clone(),
        }
    }

    /// The outcome of commands that have changed nothing.
    pub fn from_replies(replies: Vec<EncodedReply>) -> Outcome {
        Outcome::Edited(Box::new(Edited { result: EditResult::Replies(replies), context: Context::new(), entry: None }))
    }
}

impl From<Failure> for Outcome {
    fn from(failure: Failure) -> Outcome {
        if failure == Failure::Deferred { Outcome::Deferred } else { Outcome::Failed(failure) }
    }
}

/// The result of an [`OperationKind::Increment`].
#[derive(Clone, Debug, PartialEq)]
pub struct Counted {
    /// The counter's value after each increment.
    pub numbers: Numbers,
    /// Covers everything the coordinator had seen.
    pub context: Context,
    /// The counter entry. A replica that has it has the write.
    pub entry: Entry,
}

/// The result of an [`OperationKind::Edit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edited {
    /// The replies, or whether the key changed.
    pub result: EditResult,
    /// Covers everything the coordinator had seen.
    pub context: Context,
    /// The counter entry that was incremented last.
    pub entry: Option<Entry>,
}

/// The result that an [`Edit`] returns to its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EditResult {
    /// The reply to each request of a [`Work::Run`] or an [`OperationKind::Query`].
    Replies(Vec<EncodedReply>),
    /// Work that runs no commands has changed the key.
    Changed,
    /// Work that runs no commands has changed nothing, for example because another client had already removed the
    /// member.
    Unchanged,
}

impl EditResult {
    /// The replies. Work that runs no commands has none.
    pub fn replies(&self) -> &[EncodedReply] {
        if let EditResult::Replies(replies) = self { replies } else { &[] }
    }

    pub fn replies_mut(&mut self) -> &mut [EncodedReply] {
        if let EditResult::Replies(replies) = self { replies } else { &mut [] }
    }

    pub fn into_replies(self) -> Vec<EncodedReply> {
        if let EditResult::Replies(replies) = self { replies } else { Vec::new() }
    }
}

/// Why an operation failed, and whether state changed. `command` turns it into a Redis error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// Too few replicas can be reached; nothing was applied anywhere.
    NoReplicas { reachable: u8, needed: u8 },
    /// A write is known to be applied at `acknowledged` replicas, fewer than needed. It may still take effect.
    WriteUnsure { acknowledged: u8, needed: u8 },
    /// A read was answered by `answered` replicas, fewer than needed. Reading changes nothing.
    ReadShort { answered: u8, needed: u8 },
    /// The forwarded request got no answer: a write may or may not have taken effect.
    ForwardLost,
    /// The key or member holds too many siblings, or too large ones, for another; nothing was applied.
    SiblingsFull {
        /// The number of live siblings.
        count: u32,
    },
    /// The client's context lies more than a day ahead of the clock; nothing was applied.
    ContextFromFuture,
    /// This node's clock lease could not be renewed (its disk does not answer); nothing was applied.
    ClockSpent,
    /// This node's record of the key is damaged and no other replica could repair it; nothing was applied.
    Damaged,
    /// This node's storage refuses writes; nothing was applied here.
    Storage(String),
    /// The key's context would have too many entries; nothing was applied.
    ContextFull {
        /// The maximum number of entries.
        limit: u32,
    },
    /// The operation was forwarded to a node that has just started and cannot coordinate it yet; nothing was applied.
    NotHome,
    /// The value is not a 64-bit integer; nothing was added.
    NotInteger,
    /// The number would not fit 64 bits any more; nothing was added.
    Overflow,
    /// The key is too long to store; nothing was written. The client's node detects this, so the failure is never sent
    /// to a peer.
    KeyTooLong,
    /// The value is too large to send to other home nodes; nothing was written.
    ValueTooLong,
    /// There was no memory for the request's large values, and nothing was applied. This failure is never sent to a
    /// peer.
    NoMemory,
    /// The key holds another kind of value; nothing was applied.
    WrongType,
    /// A collection would exceed the size limit; nothing was applied.
    CollectionFull {
        /// The maximum size in bytes.
        limit: u32,
    },
    /// The position of a list element would be too long; nothing was applied.
    PositionFull,
    /// A chunk of a very large collection failed for this reason, and the first chunks were or may have been stored.
    /// This failure is never sent to a peer.
    InPart(Box<Failure>),
    /// A chunk was [raced](Outcome::Raced) on every attempt; nothing of it was applied. This failure is never sent to a
    /// peer.
    RacedOut,
    /// Data was lost in the slot of the key, and no operator has accepted that yet; nothing was applied. This failure
    /// is never sent to a peer.
    DataLost {
        /// The affected slots of the database, as text.
        slots: String,
    },
    /// A transaction held a key for longer than a request may wait; nothing was applied.
    Busy,
    /// A transaction lost a lock or a draft before it was committed; nothing was applied.
    Aborted,
    /// The outcome of a transaction is unknown. It takes effect completely or not at all.
    InDoubt,
    /// A transaction exceeded its size limits; nothing was applied.
    TransactionTooLarge,
    /// A script of a transaction was killed or exceeded a limit; nothing was applied.
    ScriptStopped,
    /// The node at this address runs a release that lacks the command; nothing was applied.
    OutdatedNode(String),
    /// The first home has no memory for a forwarded write yet; nothing was applied. The sender tries again.
    Deferred,
    /// Keeps the positions of the later variants.
    Unused(Unused),
    /// Too few home nodes responded to know the key's value; nothing was applied.
    ValueUnknown,
    /// The outcome depends on the time, about which the nodes' clocks disagree; nothing was applied.
    ClocksDisagree,
    /// This node has learned of a flush or swap only while the operation ran. This failure is never sent to a peer.
    MissedReset {
        /// Whether a write has taken effect. Otherwise nothing was applied.
        has_run: bool,
    },
}
