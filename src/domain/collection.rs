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

use crate::domain::allowance::Allowance;
use crate::domain::update;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};
use std::ops::Range;

/// What a key holds. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Kind {
    /// Fields with values.
    Hash = 1,
    /// Members without values.
    Set = 2,
    /// Members with scores.
    SortedSet = 3,
    /// Elements at positions.
    List = 4,
    /// Entries and consumer groups.
    Stream = 5,
}

impl Kind {
    /// The kind of that number.
    pub fn of(number: u8) -> Option<Kind> {
        [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List, Kind::Stream]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }

    /// What TYPE calls it.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Hash => "hash",
            Kind::Set => "set",
            Kind::SortedSet => "zset",
            Kind::List => "list",
            Kind::Stream => "stream",
        }
    }

    /// Whether its members are ordered by name.
    pub fn is_ordered(self) -> bool {
        matches!(self, Kind::List | Kind::Stream)
    }
}

/// One member as a reader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Hash: the field. Set, sorted set: the member. List: the element's position, which is opaque and differs from all others.
    pub name: Bytes,
    /// Hash: the field's value. Set: empty. Sorted set: the score ([`score_bytes`]). List: the element.
    pub value: Bytes,
}

/// A collection as a reader sees it. It has at least one member: an empty one is a key that is not there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collection {
    /// What it is.
    pub kind: Kind,
    /// Its members, each name once.
    pub members: Vec<Member>,
}

/// Access by name and by rank to the members of an [ordered](Kind::is_ordered) collection, without loading the others.
pub trait Ordered {
    /// The number of members.
    fn count(&self) -> usize;

    /// The number of members whose names are less than `name`.
    fn rank(&self, name: &[u8]) -> usize;

    /// The value of the member with this name.
    fn value(&self, name: &[u8]) -> Option<Bytes>;

    /// The members with these ranks, as far as they exist.
    fn members_at(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member> + '_>;

    /// The member with this rank.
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Held {
    /// No such key.
    #[default]
    Nothing,
    /// A string.
    String(Bytes),
    /// A collection.
    Collection(Collection),
}

/// A change of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Hash, set, sorted set: the member has this value from now on. List: so has the element at this position (LSET).
    Put(Member),
    /// The member of this name goes.
    Remove(Bytes),
    /// Hash, sorted set: adds a whole number to a member that is there or not. Increments of several nodes at once all count.
    Add(Bytes, i64),
    /// List: a new first element.
    PushHead(Bytes),
    /// List: a new last element.
    PushTail(Bytes),
    /// List: a new element between two neighbours.
    Insert {
        /// The position before it; `None`: it becomes the first.
        after: Option<Bytes>,
        /// The position behind it; `None`: it becomes the last.
        before: Option<Bytes>,
        /// The element.
        value: Bytes,
    },
}

/// What a command does to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Changes members, in this order; makes the collection where there is none. What is left empty is gone.
    Change(Kind, Vec<Change>),
    /// Puts something else in the key's place, without an expiry; [`Held::Nothing`] deletes it. A list comes without positions: its
    /// elements get them then, in their order.
    Replace(Held),
    /// Puts a string that was made from the one before in its place; the expiry stays.
    Update(Bytes),
}

/// Which members of its key a command has to see to be judged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessPattern {
    /// All.
    #[default]
    All,
    /// Those that its words name, from the third on.
    Named,
    /// List: so many from the head on.
    First(usize),
    /// List: so many before the end.
    Last(usize),
    /// None, but how many there are.
    Number,
    /// List, sorted set: those between two ranks, both included and counted from the end where they are negative. From its third word on it
    /// names these ranks, and is judged as if there were no other members.
    Ranks {
        /// The first.
        start: i64,
        /// The last.
        end: i64,
        /// Whether the last member is the first.
        is_reverse: bool,
        /// How many words name them.
        arguments: u8,
    },
    /// List: all but those between two indexes, as if there were no others. Its third word and fourth name these indexes.
    Outside {
        /// The first that is not needed.
        start: i64,
        /// The last that is not.
        end: i64,
    },
    /// Sorted set: so many with the least scores.
    Least(usize),
    /// Sorted set: so many with the greatest scores.
    Greatest(usize),
    /// Sorted set: some of those between two ends. It is judged as if there were no others, and it had not asked to skip any.
    Span {
        /// The ends.
        ends: Ends,
        /// Whether the greatest are the first.
        is_reverse: bool,
        /// So many of the first are left out.
        skipped: usize,
        /// So many are wanted.
        count: usize,
    },
    /// Sorted set: none, but how many lie between two ends.
    Between(Ends),
    /// Sorted set: the member that its third word names, and how many come before it, or behind it.
    Place {
        /// Whether those behind it count.
        is_reverse: bool,
    },
    /// So many drawn by chance.
    Drawn(usize),
    /// About so many from a place on, in an order that is the same on every node; and the place of the next one, or 0.
    Page {
        /// The place.
        from: u64,
        /// How many.
        count: usize,
    },
    /// All, to be told one after the other.
    Each,
    /// Those named in the pairs that its words end with, from the third on.
    Paired {
        /// Whether the name is the second one of each pair.
        is_second: bool,
    },
    /// List: so many elements that are equal to its last word; counted from the end where this is negative, all where it is 0.
    Equal(i64),
    /// List: the first element that is equal to its fourth word, and those on both sides of it.
    Pivot,
    /// List: all elements, for who only compares them, and tells what it has found.
    Elements,
    /// So many, each drawn from all. It is judged as if its third word asked for just these.
    Repeated(usize),
    /// None, but the version that WATCH remembers.
    Version,
    /// None, but an object with all siblings of the member that its third word names.
    Siblings,
    /// All, unless the collection moves in [pieces](super::object::indexed::pieces). The reply is then empty.
    AllIfSmall,
    /// Sorted set: those that its words name, any other one, and those whose scores lie in the ranges that follow from these.
    #[serde(skip)]
    Ranges(FindRanges),
    /// Stream: those that it looks up itself, through [`Evaluator::evaluate_stream`].
    #[serde(skip)]
    Ordered,
}

/// The ends of a range of a sorted set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ends {
    /// From one score to below another, by [`score_order`].
    Scores(u64, u64),
    /// The names that the third word and the fourth are, as in `ZRANGEBYLEX`.
    Names,
}

/// Finds ranges of scores by a request's words and the members that they name.
#[derive(Clone, Copy, Debug)]
pub struct FindRanges(pub fn(&[Bytes], &[Member]) -> Vec<ScoreRange>);

/// From one score to below another, by [`score_order`].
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
    fn told<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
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

/// A command of one key, as it travels to where the key is kept: there it is judged by what lies there, and carried out, in one step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// What it asks for.
    #[serde(skip)]
    pub query: Query,
    /// The request's words, the command's name first. Slices of a read buffer: copy what is to be kept.
    pub arguments: Vec<Bytes>,
    /// Whether the client speaks RESP3.
    pub resp3: bool,
    /// Chance, for commands that draw.
    pub seed: u64,
    /// Whether it may be taken where there is no room for more.
    pub frees_space: bool,
    /// What it has to see. Whoever gets it from another node asks [`Evaluator::needs`] anew.
    #[serde(serialize_with = "AccessPattern::told")]
    pub needs: AccessPattern,
    /// Whether it only adds members, so that it may run without knowing what the key holds.
    pub merges: bool,
    /// Where it claims memory. The node that evaluates it sets this.
    #[serde(skip)]
    pub allowance: Allowance,
}

impl Request {
    /// A request for a command that draws no random members, with a reply in RESP2.
    pub fn new(arguments: Vec<Bytes>, needs: AccessPattern) -> Request {
        Request {
            query: Query::Command,
            arguments,
            resp3: false,
            seed: 0,
            frees_space: false,
            needs,
            merges: false,
            allowance: Allowance::default(),
        }
    }

    /// A request for an [excerpt](Query::Excerpt). `names` are the members or bounds to which the pattern refers.
    pub fn excerpt(needs: AccessPattern, names: impl IntoIterator<Item = Bytes>) -> Request {
        let arguments = [Bytes::new(), Bytes::new()].into_iter().chain(names).collect();
        Request { query: Query::Excerpt, ..Request::new(arguments, needs) }
    }

    /// The names of the members that it has to see; `None` if it does not go by names.
    pub fn names(&self) -> Option<impl ExactSizeIterator<Item = &Bytes> + Clone> {
        let (skipped, step) = match self.needs {
            AccessPattern::Named => (0, 1),
            AccessPattern::Paired { is_second } => (usize::from(!is_second), 2),
            _ => return None,
        };
        Some(self.arguments.get(2..)?.iter().rev().skip(skipped).step_by(step))
    }
}

/// What a request is shown of its key: at least what it [needs](AccessPattern).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// What the key holds, perhaps without some members.
    pub held: Held,
    /// What the reply needs to know about the other members.
    pub rest: Rest,
    /// The words that ask for the same among the members that are shown, if those are not its own.
    pub arguments: Option<Vec<Bytes>>,
}

/// The members that a [`Selection`] leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// The number of them that count for the reply: all for a length, or the preceding ones for a rank.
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

/// What a request of one key comes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evaluation {
    /// What the client is told.
    pub told: EncodedReply,
    /// What changes, in this order.
    pub writes: Vec<Write>,
}

/// What a client is told: a reply in its own protocol, or the line of an error.
pub type EncodedReply = Result<Bytes, String>;

/// Reads the elements of a large list in place.
pub trait Elements {
    /// The number of elements, or `None` if the collection is not a list.
    fn length(&self) -> Option<usize>;

    /// The elements in `ranks`, or `None` if they are too many or a page is missing.
    fn borrow(&self, ranks: Range<usize>) -> Option<Vec<&[u8]>>;

    /// The ranks within `ranks` whose element is `value`, in ascending order, or `None` if a page is missing.
    fn positions(&self, ranks: Range<usize>, value: &[u8]) -> Option<Vec<usize>>;
}

/// Who knows the commands.
#[derive(Clone, Copy, Debug)]
pub struct Evaluator {
    /// Judges a request by what its key holds at a time, in Unix milliseconds.
    pub evaluate: fn(&Request, &Selection, u64) -> Evaluation,
    /// Evaluates a request whose access pattern is [`AccessPattern::Ordered`] on the index of a stream.
    pub evaluate_stream: fn(&Request, &dyn Ordered, u64) -> Evaluation,
    /// Builds a reply directly from the pages of a list, if the command supports that.
    pub tell: fn(&Request, &dyn Elements) -> Option<Bytes>,
    /// What a request with these words has to see.
    pub needs: fn(&[Bytes]) -> AccessPattern,
    /// Evaluates a command that changes a key as a whole.
    pub update: update::Evaluate,
}

impl Write {
    /// How many bytes it may add, about.
    pub fn bytes(&self) -> usize {
        let member = |member: &Member| member.name.len() + member.value.len();
        match self {
            Write::Change(_, changes) => changes
                .iter()
                .map(|change| match change {
                    Change::Put(put) => member(put),
                    Change::Remove(_) => 0,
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

    /// Whether it only removes.
    pub fn frees_space(&self) -> bool {
        match self {
            Write::Change(_, changes) => changes.iter().all(|change| matches!(change, Change::Remove(_))),
            Write::Replace(held) => *held == Held::Nothing,
            Write::Update(_) => false,
        }
    }
}

/// What a member takes beside its name and value, at most.
pub const MEMBER_BYTES: usize = 64;

/// The maximum size of a set that Redis stores as a sorted array of integers, by default (`set-max-intset-entries`).
pub const INTEGER_SET_MEMBERS_MAX: usize = 512;

/// Sorts the members of a set in ascending order if Redis would, because they are few and all integers.
pub fn sort_integer_set<T>(members: &mut [T], name: impl Fn(&T) -> &[u8]) {
    if members.len() <= INTEGER_SET_MEMBERS_MAX && members.iter().all(|member| parse_integer(name(member)).is_some()) {
        members.sort_by_cached_key(|member| parse_integer(name(member)));
    }
}

/// A score as it is kept: the bits of an IEEE 754 double, big-endian.
pub fn score_bytes(score: f64) -> Bytes {
    Bytes::copy_from_slice(&score.to_be_bytes())
}

/// The score in a member's value; `None` if it is none.
pub fn score(value: &[u8]) -> Option<f64> {
    value.try_into().map(f64::from_be_bytes).ok()
}

/// A number that rises with the score; 0 and −0 are one.
pub fn score_order(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

impl Collection {
    /// The value of a member; `None` if there is no such member.
    pub fn value(&self, name: &[u8]) -> Option<&Bytes> {
        self.members.iter().find(|member| member.name == name).map(|member| &member.value)
    }
}
