//! The model of collections (hashes, sets, sorted sets, lists and streams) as named members, and the changes that commands make
//! to them.
//!
//! # Contract
//! - A [`Collection`] is a reader's view of one key at one moment: each name appears once, with its newest live value.
//!   This module knows nothing about siblings, contexts or nodes.
//! - A command never rewrites a collection in order to change part of it. It lists the members that change
//!   ([`Change`]), so concurrent writes to other members are preserved.
//! - The members of a list or stream are ordered by name, and a small set of integers is in
//!   [ascending order](sort_integer_set). All other members are ordered by their last write.

mod field_deadlines;

pub use field_deadlines::FieldDeadlines;

use crate::domain::allowance::Allowance;
pub use crate::domain::kind::Kind;
use crate::domain::update;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow;
use std::ops::Range;

/// One member as a reader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Hash: the field. Set, sorted set: the member. List: the element's position, which is opaque and unique.
    pub name: Bytes,
    /// Hash: the field's value. Set: empty. Sorted set: the score ([`score_bytes`]). List: the element.
    pub value: Bytes,
}

/// A collection as a reader sees it. It has at least one member, because a key without members does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collection {
    pub kind: Kind,
    /// The members, which have distinct names.
    pub members: Vec<Member>,
    /// The deadlines of the hash fields that expire. They are serialized only as part of a [`Held`].
    #[serde(skip)]
    pub deadlines: FieldDeadlines,
}

/// Access by name and by rank to the members of an [ordered](Kind::is_ordered) collection, without loading the others.
pub trait Ordered {
    fn count(&self) -> usize;

    /// The number of members whose names are less than `name`.
    fn rank(&self, name: &[u8]) -> usize;

    fn value(&self, name: &[u8]) -> Option<Bytes>;

    /// The members in this range of ranks. Ranks beyond the end are ignored.
    fn members_at(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member> + '_>;

    fn member_at(&self, rank: usize) -> Option<Member> {
        self.members_at(rank..rank + 1).next()
    }
}

impl Ordered for &[Member] {
    fn count(&self) -> usize {
        self.len()
    }

    fn rank(&self, name: &[u8]) -> usize {
        self.partition_point(|member| member.name[..] < *name)
    }

    fn value(&self, name: &[u8]) -> Option<Bytes> {
        self.get(self.rank(name)).filter(|member| member.name == name).map(|member| member.value.clone())
    }

    fn members_at(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member> + '_> {
        Box::new(self.iter().take(ranks.end).skip(ranks.start).cloned())
    }
}

/// What a reader sees of a key of any type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Held {
    /// No such key.
    #[default]
    Nothing,
    String(Bytes),
    Collection(Collection),
}

/// The serialized form of [`Held`]. Deadlines have their own variant, so the others do not pay for them.
#[derive(Serialize, Deserialize)]
enum SerializedHeld<S, C, D> {
    Nothing,
    String(S),
    Collection(C),
    WithDeadlines(C, D),
}

impl Serialize for Held {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let form = match self {
            Held::Nothing => SerializedHeld::Nothing,
            Held::String(value) => SerializedHeld::String(value),
            Held::Collection(plain) if plain.deadlines.is_empty() => SerializedHeld::Collection(plain),
            Held::Collection(hash) => SerializedHeld::WithDeadlines(hash, &hash.deadlines),
        };
        form.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Held {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Held, D::Error> {
        Ok(match SerializedHeld::<Bytes, Collection, FieldDeadlines>::deserialize(deserializer)? {
            SerializedHeld::Nothing => Held::Nothing,
            SerializedHeld::String(value) => Held::String(value),
            SerializedHeld::Collection(plain) => Held::Collection(plain),
            SerializedHeld::WithDeadlines(hash, deadlines) => Held::Collection(Collection { deadlines, ..hash }),
        })
    }
}

/// A change of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Sets the value of a member or, in a list, of the element at this position (LSET). A hash field loses its deadline.
    Put(Member),
    /// Removes the member with this name.
    Remove(Bytes),
    /// Hash, sorted set: adds an integer to a member, creating it if necessary. Concurrent increments on several nodes
    /// all count.
    Add(Bytes, i64),
    /// List: a new first element.
    PushHead(Bytes),
    /// List: a new last element.
    PushTail(Bytes),
    /// List: a new element between two neighbours.
    Insert {
        /// The position of the preceding element, or `None` to insert at the head.
        after: Option<Bytes>,
        /// The position of the following element, or `None` to insert at the tail.
        before: Option<Bytes>,
        value: Bytes,
    },
    /// Hash: sets a field's value and its deadline, in Unix milliseconds.
    PutExpiring(Member, u64),
    /// Hash: sets or clears the deadline of an existing field, which the same write must not otherwise change.
    Expire(Bytes, Option<u64>),
    /// Hash: adds a sibling with its own deadline to a field, and keeps the others. This recreates a copied conflict.
    PutSibling(Member, Option<u64>),
    /// Hash: removes the expired siblings of a field. It changes nothing unless the hash has a live field.
    RemoveExpired(Bytes),
    /// Hash, sorted set: like [`Change::Add`], but adds whatever gives the member this value. As a
    /// [revision](super::object::revision), it also serves JSON documents. It is never sent to another node.
    CountTo(Member),
}

impl Change {
    /// Sets a member's value, with or without a deadline.
    pub fn put(member: Member, deadline: Option<u64>) -> Change {
        match deadline {
            Some(deadline) => Change::PutExpiring(member, deadline),
            None => Change::Put(member),
        }
    }

    /// The name of the existing member that the change may affect.
    pub fn name(&self) -> Option<&Bytes> {
        match self {
            Change::Put(member)
            | Change::PutExpiring(member, _)
            | Change::PutSibling(member, _)
            | Change::CountTo(member) => Some(&member.name),
            Change::Remove(name) | Change::Add(name, _) | Change::Expire(name, _) | Change::RemoveExpired(name) => {
                Some(name)
            }
            Change::PushHead(_) | Change::PushTail(_) | Change::Insert { .. } => None,
        }
    }

    /// The deadline that the change gives its field.
    pub fn deadline(&self) -> Option<u64> {
        match self {
            Change::PutExpiring(_, deadline) => Some(*deadline),
            Change::Expire(_, deadline) | Change::PutSibling(_, deadline) => *deadline,
            _ => None,
        }
    }
}

/// What a command does to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Changes members in order. It creates a missing collection, and deletes one that becomes empty.
    Change(Kind, Vec<Change>),
    /// Replaces the key's value and clears its expiry; [`Held::Nothing`] deletes the key. The elements of a list get
    /// new positions, in their given order.
    Replace(Held),
    /// Replaces a string with one that was derived from it, and keeps the expiry.
    Update(Bytes),
}

/// The members that a command needs for its evaluation. Arguments are counted from the command's name, so the third
/// follows the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessPattern {
    #[default]
    All,
    /// The members that the arguments name, from the third on.
    Named,
    /// List: this many elements from the head.
    First(usize),
    /// List: this many elements from the tail.
    Last(usize),
    /// Only the number of members.
    Number,
    /// List, sorted set: the members between two inclusive ranks, where negative ranks count from the end. The ranks
    /// start at the third argument, and the command is evaluated as if there were no other members.
    Ranks {
        start: i64,
        end: i64,
        /// Whether ranks are counted in reverse order.
        is_reverse: bool,
        /// The number of arguments that give the ranks.
        arguments: u8,
    },
    /// List: the elements outside the index range in the third and fourth arguments, as if there were no others.
    Outside {
        /// The first index of the excluded range.
        start: i64,
        /// The last index of the excluded range.
        end: i64,
    },
    /// Sorted set: this many members with the lowest scores.
    Least(usize),
    /// Sorted set: this many members with the highest scores.
    Greatest(usize),
    /// Sorted set: part of a range. The command is evaluated as if there were no other members and it had no offset.
    Span {
        /// The bounds of the range.
        ends: Ends,
        is_reverse: bool,
        /// The number of members to skip.
        skipped: usize,
        /// The number of members to return.
        count: usize,
    },
    /// Sorted set: only the number of members in a range.
    Between(Ends),
    /// Sorted set: the member that the third argument names, and the number of members before or after it.
    Place {
        /// Whether to count the members after it.
        is_reverse: bool,
    },
    /// This many distinct random members.
    Drawn(usize),
    /// About `count` members from a cursor, in an order that is the same on every node, and the next cursor or 0.
    Page { from: u64, count: usize },
    /// All members, for a reply that can be streamed.
    Each,
    /// The members named in the trailing pairs of arguments, from the third argument on.
    Paired {
        /// Whether the name is the second one of each pair.
        is_second: bool,
    },
    /// List: this many elements that equal the last argument. A negative number searches from the tail, and 0 selects
    /// all matches.
    Equal(i64),
    /// List: the first element that equals the fourth argument, and its neighbours.
    Pivot,
    /// List: all elements, for a command that only compares them and returns what it finds.
    Elements,
    /// This many random members, with repetition. The command is evaluated as if its third argument asked for exactly
    /// these.
    Repeated(usize),
    /// Only the version that WATCH records.
    Version,
    /// All siblings of one member, whose name is the third argument. Without a name, those of up to
    /// [`CONTESTED_NAMES_MAX`] members that have several.
    Siblings,
    /// All members, unless the collection is transferred in [pieces](super::object::indexed::pieces). The reply is then
    /// empty.
    AllIfSmall,
    /// Sorted set: the members that the arguments name, one arbitrary member, and the members in the score ranges that
    /// the function computes from them.
    #[serde(skip)]
    Ranges(FindRanges),
    /// Stream: the command looks up its own members, through [`Evaluator::evaluate_stream`].
    #[serde(skip)]
    Ordered,
    /// Hash: the fields that a run of arguments names.
    #[serde(skip)]
    Fields {
        /// The index of the first name among the arguments.
        first: usize,
        /// The distance from one name to the next.
        step: usize,
        /// The number of names.
        count: usize,
    },
    /// Like [`AccessPattern::Ordered`], for a command that looks up a few members of this type for each argument.
    #[serde(skip)]
    Lookups(Kind),
    /// JSON: the only member, which is the whole document.
    #[serde(skip)]
    Document {
        /// An estimate of how often the command scans it.
        passes: u32,
    },
}

/// The bounds of a range in a sorted set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ends {
    /// A half-open range of scores, encoded by [`score_order`].
    Scores(u64, u64),
    /// The names in the third and fourth arguments, as in `ZRANGEBYLEX`.
    Names,
}

/// Computes score ranges from a request's arguments and the members that they name.
#[derive(Clone, Copy, Debug)]
pub struct FindRanges(pub fn(&[Bytes], &[Member]) -> Vec<ScoreRange>);

/// A half-open range of scores, encoded by [`score_order`].
pub type ScoreRange = (u64, u64);

impl PartialEq for FindRanges {
    fn eq(&self, other: &FindRanges) -> bool {
        std::ptr::fn_addr_eq(self.0, other.0)
    }
}

impl Eq for FindRanges {}

impl AccessPattern {
    /// Serializes the first five patterns as they are and any other as `All`. The receiver derives the pattern again from
    /// the request's arguments.
    fn serialize_for_peer<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            AccessPattern::All
            | AccessPattern::Named
            | AccessPattern::First(_)
            | AccessPattern::Last(_)
            | AccessPattern::Number => self.serialize(serializer),
            _ => AccessPattern::All.serialize(serializer),
        }
    }
}

/// What a [`Request`] asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Query {
    /// The reply to the command that its arguments form.
    #[default]
    Command,
    /// The members that its access pattern selects. Its first two arguments are unused, so that the names to which the
    /// pattern refers have the same positions as in a command.
    Excerpt,
}

/// A single-key command, in the form in which it is sent to a node that stores the key. That node evaluates and applies
/// it in one step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    #[serde(skip)]
    pub query: Query,
    /// The arguments, starting with the command's name. They are slices of a read buffer, so copy any that you keep.
    pub arguments: Vec<Bytes>,
    pub resp3: bool,
    /// The seed for commands that choose random members.
    pub seed: u64,
    /// Whether the request is accepted even if the disk is full.
    pub frees_space: bool,
    /// The members that the request needs. A node that receives the request recomputes this with [`Evaluator::needs`].
    #[serde(serialize_with = "AccessPattern::serialize_for_peer")]
    pub needs: AccessPattern,
    /// Whether the request only adds members, so that it may run without knowing what the key holds.
    pub merges: bool,
    /// Whether the command changes a stream. Only its transaction's executor needs to know that.
    #[serde(skip)]
    pub writes_stream: bool,
    /// The allowance from which the request claims memory. The node that evaluates the request sets this.
    #[serde(skip)]
    pub allowance: Allowance,
}

impl Request {
    /// A request for a command that draws no random members, with a reply in RESP2.
    pub fn new(arguments: Vec<Bytes>, needs: AccessPattern) -> Request {
        Request { arguments, needs, ..Request::default() }
    }

    /// Whether the request does nothing but delete a whole document, or the members that it names.
    #[inline]
    pub fn is_deletion(&self) -> bool {
        let is = |name: &str| self.arguments.first().is_some_and(|first| first.eq_ignore_ascii_case(name.as_bytes()));
        self.frees_space && ["hdel", "srem", "zrem", "hgetdel", "json.del", "json.forget"].into_iter().any(is)
    }

    /// A request for an [excerpt](Query::Excerpt). `names` are the members or bounds to which the pattern refers.
    pub fn excerpt(needs: AccessPattern, names: impl IntoIterator<Item = Bytes>) -> Request {
        let arguments = [Bytes::new(), Bytes::new()].into_iter().chain(names).collect();
        Request { query: Query::Excerpt, ..Request::new(arguments, needs) }
    }

    /// The names of the members that the request needs; `None` if it does not select members by name.
    pub fn names(&self) -> Option<impl ExactSizeIterator<Item = &Bytes> + Clone> {
        let (skipped, step) = match self.needs {
            AccessPattern::Named => (0, 1),
            AccessPattern::Paired { is_second } => (usize::from(!is_second), 2),
            AccessPattern::Fields { first, step, count } => {
                let run = self.arguments.get(first..)?.get(..count.checked_mul(step)?)?;
                return Some(run.iter().rev().skip(step.checked_sub(1)?).step_by(step));
            }
            _ => return None,
        };
        Some(self.arguments.get(2..)?.iter().rev().skip(skipped).step_by(step))
    }
}

/// The part of a key on which a request is evaluated. It includes at least what the request [needs](AccessPattern).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// What the key holds, perhaps without some members.
    pub held: Held,
    /// What the reply needs to know about the other members.
    pub rest: Rest,
    /// The arguments, rewritten for the selected members, if they differ from the request's own.
    pub arguments: Option<Vec<Bytes>>,
}

/// The members that a [`Selection`] leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// The number of omitted members that count for the reply: all for a length, or the preceding ones for a rank.
    Count(usize),
    /// The cursor of the next [page](AccessPattern::Page), or 0 after the last page.
    Cursor(u64),
}

impl Selection {
    /// The number of omitted members that count for the reply.
    pub fn omitted(&self) -> usize {
        match self.rest {
            Rest::Count(count) => count,
            Rest::Cursor(_) => 0,
        }
    }
}

impl From<Held> for Selection {
    fn from(held: Held) -> Selection {
        Selection { held, rest: Rest::Count(0), arguments: None }
    }
}

/// The result of evaluating a single-key request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evaluation {
    pub reply: EncodedReply,
    /// The writes to apply, in order.
    pub writes: Vec<Write>,
}

/// A reply that is encoded in the client's protocol, or the text of an error.
pub type EncodedReply = Result<Bytes, String>;

/// Reads the elements of a list, or the fields of a small hash, in place.
pub trait Elements {
    /// The number of elements, or `None` if the collection is not a list.
    fn length(&self) -> Option<usize>;

    /// The elements in `ranks`, or `None` if they are too many or a page is missing.
    fn borrow(&self, ranks: Range<usize>) -> Option<Vec<&[u8]>>;

    /// The ranks within `ranks` whose element is `value`, in ascending order, or `None` if a page is missing.
    fn positions(&self, ranks: Range<usize>, value: &[u8]) -> Option<Vec<usize>>;

    /// Alternating names and values, if the collection is a small hash.
    fn fields(&self) -> Option<Vec<Cow<'_, [u8]>>> {
        None
    }
}

/// The callbacks through which the lower layers evaluate commands.
#[derive(Clone, Copy, Debug)]
pub struct Evaluator {
    /// Evaluates a request on the contents of its key, at a time in Unix milliseconds.
    pub evaluate: fn(&Request, &Selection, u64) -> Evaluation,
    /// Evaluates a request that looks up its own members on the index of a stream or another ordered type.
    pub evaluate_stream: fn(&Request, &dyn Ordered, u64) -> Evaluation,
    /// Builds a reply directly from the stored members, if the command supports that.
    pub reply_in_place: fn(&Request, &dyn Elements) -> Option<Bytes>,
    /// Returns the access pattern of a request with these arguments.
    pub needs: fn(&[Bytes]) -> AccessPattern,
    /// Whether a request with these arguments sets the deadline of a key or a field.
    pub sets_deadline: fn(&[Bytes]) -> bool,
    /// Evaluates a command that changes a key as a whole.
    pub update: update::Evaluate,
}

impl Write {
    /// Approximately how many bytes the write may add.
    pub fn bytes(&self) -> usize {
        let member = |member: &Member| member.name.len() + member.value.len();
        match self {
            Write::Change(_, changes) => changes
                .iter()
                .map(|change| match change {
                    Change::Put(put)
                    | Change::PutExpiring(put, _)
                    | Change::PutSibling(put, _)
                    | Change::CountTo(put) => member(put),
                    Change::Remove(_) | Change::RemoveExpired(_) | Change::Expire(..) => 0,
                    Change::Add(name, _) => name.len(),
                    Change::PushHead(value) | Change::PushTail(value) => value.len(),
                    Change::Insert { value, after, .. } => value.len() + after.as_ref().map_or(0, Bytes::len),
                })
                .map(|bytes| bytes + MEMBER_BYTES)
                .sum(),
            Write::Replace(Held::Collection(collection)) => {
                collection.members.iter().map(|own| member(own) + MEMBER_BYTES).sum()
            }
            Write::Replace(Held::String(value)) | Write::Update(value) => value.len(),
            Write::Replace(Held::Nothing) => 0,
        }
    }

    /// Whether the write only removes.
    pub fn frees_space(&self) -> bool {
        match self {
            Write::Change(_, changes) => {
                changes.iter().all(|change| matches!(change, Change::Remove(_) | Change::RemoveExpired(_)))
            }
            Write::Replace(held) => *held == Held::Nothing,
            Write::Update(_) => false,
        }
    }
}

/// The maximum number of members with siblings that one read reports.
pub const CONTESTED_NAMES_MAX: usize = 100;

/// The maximum overhead of a member, in addition to its name and value.
pub const MEMBER_BYTES: usize = 64;

/// The maximum size of a set that Redis stores as a sorted array of integers, by default (`set-max-intset-entries`).
pub const INTEGER_SET_MEMBERS_MAX: usize = 512;

/// Sorts the members of a set in ascending order if Redis would, because they are few and all integers.
pub fn sort_integer_set<T>(members: &mut [T], name: impl Fn(&T) -> &[u8]) {
    if members.len() <= INTEGER_SET_MEMBERS_MAX && members.iter().all(|member| parse_integer(name(member)).is_some()) {
        members.sort_by_cached_key(|member| parse_integer(name(member)));
    }
}

/// Encodes a score as a big-endian IEEE 754 double.
pub fn score_bytes(score: f64) -> Bytes {
    Bytes::copy_from_slice(&score.to_be_bytes())
}

/// The score in a member's value; `None` if the value is not a score.
pub fn score(value: &[u8]) -> Option<f64> {
    value.try_into().map(f64::from_be_bytes).ok()
}

/// Maps a score to an integer with the same order. 0 and −0 are equal.
pub fn score_order(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

impl Collection {
    /// A collection in which no member has its own deadline.
    pub fn new(kind: Kind, members: Vec<Member>) -> Collection {
        Collection { kind, members, deadlines: FieldDeadlines::default() }
    }

    /// The changes that write each member with its deadline.
    pub fn into_puts(self) -> impl Iterator<Item = Change> {
        let Collection { members, deadlines, .. } = self;
        members.into_iter().map(move |member| {
            let deadline = deadlines.get(&member.name);
            Change::put(member, deadline)
        })
    }

    /// The value of a member; `None` if there is no such member.
    pub fn value(&self, name: &[u8]) -> Option<&Bytes> {
        self.members.iter().find(|member| member.name == name).map(|member| &member.value)
    }
}
