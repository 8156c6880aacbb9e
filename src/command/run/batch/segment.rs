//! Finds the *segment* that starts at a boundary in a cluster: the consecutive requests that share one transaction.
//!
//! # Contract
//! - Unless it is a [pipeline](super::pipeline) of plain commands, a segment starts with a transaction. It includes the later transactions of the pipeline, the plain commands between
//!   them, and the plain commands that directly follow them on the same keys.
//! - All its requests are admitted, and depend only on their keys, so any node can run them. The exceptions stay on
//!   the client's node: `CLIENT CACHING`, and an `EXEC` with a [pinned](is_pinned) command, which is a segment by itself.

use super::admit::admit;
use super::isolation::{SHARED_MAX, SHARED_SCRIPTS_MAX, is_pinned};
use super::message::Shape;
use super::pending_reply::PendingReply;
use super::{RequestBatch, blocking};
use crate::command::cluster::redirect;
use crate::command::table::group::Group;
use crate::command::table::{self, Entry, Found, flag};
use crate::coordinator::transaction::mode::TransactionKind;
use crate::domain::key::{StorageKey, Token};
use crate::resp::request::Request;
use crate::session::PortKind;
use bytes::Bytes;
use smallvec::{SmallVec, smallvec};
use std::ops::Range;
use std::sync::LazyLock;

/// The largest segment that is forwarded. A larger transaction runs on its client's node, which has already reserved
/// memory for it.
const BYTES_MAX: usize = 256 << 10;

/// A single transaction up to this size still forms a segment, so that it can be repeated after an abort.
const REPEATED_BYTES_MAX: usize = 8 << 20;

/// The most arguments in a segment. Keeping one for a retry copies the list of its arguments, but not their bytes.
const ARGUMENTS_MAX: usize = BYTES_MAX / size_of::<Bytes>();

static MULTI: LazyLock<Request> = LazyLock::new(|| Request { arguments: smallvec![Bytes::from_static(b"multi")] });

/// The requests of one transaction.
pub struct Segment {
    pub shape: Shape,
    /// The requests' positions in the batch. If the first is an `EXEC`, its commands are in the session's queue.
    pub positions: Range<usize>,
    /// The requests' declared and watched keys, and the [busy keys](crate::command::script::busy_keys) of its scripts.
    pub keys: SmallVec<[Token; 4]>,
    pub totals: Totals,
    /// Whether the `PUBLISH` commands among the requests stay out of the transaction, and run after it. Keyspace events
    /// rule that out, because they stay in order with messages.
    pub postpones_messages: bool,
    pub(super) bytes_max: usize,
}

impl Segment {
    /// An empty segment that begins at a position.
    pub(super) fn new(shape: Shape, first: usize) -> Segment {
        Segment {
            shape,
            positions: first..first,
            keys: SmallVec::new(),
            totals: Totals::default(),
            postpones_messages: false,
            bytes_max: BYTES_MAX,
        }
    }

    /// Whether a request at one of its positions runs after the transaction.
    pub(super) fn postpones(&self, pending: &PendingReply) -> bool {
        self.postpones_messages && pending.publishes()
    }

    /// Whether the segment can run on another node.
    pub fn is_portable(&self) -> bool {
        self.totals.bytes <= BYTES_MAX && !self.totals.is_pinned
    }

    fn fits(&self) -> bool {
        self.totals.bytes <= self.bytes_max && self.totals.arguments <= ARGUMENTS_MAX
    }
}

/// A summary of some requests.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    pub scripts: usize,
    pub has_exec: bool,
    /// How many of the requests may write or publish.
    pub writes: usize,
    pub reads: usize,
    is_pinned: bool,
    bytes: usize,
    arguments: usize,
}

/// A command outside `MULTI`, or everything from a `MULTI` to its `EXEC`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Plain,
    /// `CLIENT CACHING`, which applies to the next unit and so cannot be the last.
    Caching,
    Command(TransactionKind),
    Script,
    Exec,
}

impl<P> RequestBatch<'_, P> {
    /// The segment that starts at a position, or `None` if that request has to run by itself on this node.
    pub(super) fn segment(&self, first: usize) -> Option<Segment> {
        let mut segment = Segment { bytes_max: REPEATED_BYTES_MAX, ..Segment::new(Shape::Commands, first) };
        let leader = self.add_unit(&mut segment)?;
        segment.bytes_max = BYTES_MAX;
        segment.shape = match (leader, &self.session.waiter) {
            (Unit::Plain | Unit::Caching, _) => return None,
            (_, Some(waiter)) => {
                return Some(Segment { shape: Shape::Attempt { has_blocked: waiter.has_blocked() }, ..segment });
            }
            (Unit::Command(_), _) => Shape::Commands,
            (Unit::Script, _) => Shape::Scripts,
            (Unit::Exec, _) => Shape::Exec,
        };
        let is_alone = self.server.pause.is_on() || (leader == Unit::Script && first < self.shares_scripts_from);
        let (mut end, mut keys, mut totals) = (segment.positions.end, segment.keys.len(), segment.totals);
        let mut is_mixed = false;
        while !is_alone && segment.positions.len() < SHARED_MAX && segment.totals.scripts < SHARED_SCRIPTS_MAX {
            let is_adjacent = segment.positions.end == end;
            let Some(unit) = self.add_unit(&mut segment).filter(|_| !segment.totals.is_pinned) else { break };
            is_mixed |= unit != leader || unit == Unit::Exec;
            if is_mixed && first < self.mixes_from {
                break;
            }
            if unit == Unit::Caching {
                continue;
            }
            let (locked, added) = segment.keys.split_at(keys);
            if unit != Unit::Plain || (is_adjacent && added.iter().all(|key| locked.contains(key))) {
                (end, keys, totals) = (segment.positions.end, segment.keys.len(), segment.totals);
                segment.shape = if is_mixed { Shape::Mixed } else { segment.shape };
            }
        }
        segment.keys.truncate(keys);
        Some(Segment { positions: first..end, totals, ..segment })
    }

    /// The requests of a segment, as a new connection would have to send them.
    pub(super) fn requests_of(&self, segment: &Segment) -> Vec<&Request> {
        let queued = self.session.transaction.iter().flat_map(|queue| [&*MULTI].into_iter().chain(queue.requests()));
        let own = segment.positions.clone().filter(|at| !segment.postpones(&self.pending[*at]));
        queued.chain(own.map(|at| &self.requests[at])).collect()
    }

    /// Extends a segment by one unit. After `None`, the segment may contain a part of that unit.
    pub(super) fn add_unit(&self, segment: &mut Segment) -> Option<Unit> {
        let (at, is_first) = (segment.positions.end, segment.positions.is_empty());
        let (entry, arguments) = (self.admitted(at)?, &self.requests[at].arguments[..]);
        segment.positions.end += 1;
        if let Some(queue) = self.session.transaction.as_ref().filter(|_| is_first) {
            return self.add_exec(segment, queue.requests());
        }
        if entry.name == "multi" {
            let exec = (at..self.asked).find(|position| self.pending[*position].runs_queue())?;
            (at + 1..=exec).try_for_each(|position| self.admitted(position).map(drop))?;
            segment.positions.end = exec + 1;
            return self.add_exec(segment, &self.requests[at + 1..exec]);
        }
        if entry.name == "client|caching" && self.session.tracking.is_some() {
            return Some(Unit::Caching);
        }
        if !uses_only_keys(entry) || (!is_first && blocking::wanted_outside_multi(entry, arguments).is_some()) {
            return None;
        }
        self.add_command(segment, entry, arguments)?;
        Some(
            match entry.command.transaction_kind(arguments, || false).or_else(|| self.kind_for_events(entry, arguments))
            {
                _ if entry.command.runs_script() => Unit::Script,
                Some(kind) if entry.command.is(flag::WRITE) => Unit::Command(kind),
                _ => Unit::Plain,
            },
        )
    }

    fn add_exec(&self, segment: &mut Segment, queue: &[Request]) -> Option<Unit> {
        let session = &*self.session;
        if !std::mem::replace(&mut segment.totals.has_exec, true) {
            segment.keys.extend(session.watches.keys().iter().map(StorageKey::token));
            segment.totals.bytes += session.watches.bytes();
            segment.totals.arguments += session.watches.bytes() / size_of::<Bytes>();
        }
        for Request { arguments } in queue {
            let Found::Command(entry) = table::find(arguments) else { return None };
            let is_repeatable = uses_only_keys(entry) || entry.name == "ping" || is_pinned(entry.command);
            admit(Some(entry), arguments, session, true, &mut None).ok().filter(|_| is_repeatable)?;
            segment.totals.is_pinned |= is_pinned(entry.command);
            self.add_command(segment, entry, arguments)?;
        }
        let is_redirected = session.port_kind == PortKind::ClusterView
            && redirect::refusal_of_all(&self.server.cluster_map(), session.cluster_session, queue).is_some();
        (!is_redirected && !session.watches.has_failed() && segment.fits()).then_some(Unit::Exec)
    }

    fn add_command(&self, segment: &mut Segment, Entry { command, .. }: &Entry, arguments: &[Bytes]) -> Option<()> {
        let totals = &mut segment.totals;
        totals.bytes += arguments.iter().map(|argument| argument.len() + size_of::<Bytes>()).sum::<usize>();
        totals.arguments += arguments.len();
        totals.scripts += usize::from(command.runs_script());
        totals.reads += usize::from(command.is(flag::READONLY));
        totals.writes += usize::from(!command.is(flag::READONLY));
        let is_refused =
            self.session.port_kind == PortKind::ClusterView && redirect::leaves_the_database(arguments).is_some();
        if command.runs_script() {
            let predicted = self.server.scripts.busy_keys.read().predict(self.session.stored(), arguments);
            segment.keys.extend(predicted.iter().map(StorageKey::token));
        }
        let keys = command.keys_in(arguments);
        (segment.fits() && !is_refused).then(|| segment.keys.extend(keys.map(|key| Token::of(key))))
    }

    /// The command of a request that the client may run.
    fn admitted(&self, position: usize) -> Option<&'static Entry> {
        let pending = self.pending[..self.asked].get(position).filter(|pending| pending.refusal.is_none())?;
        admit(pending.found, &self.requests[position].arguments, self.session, false, &mut None).ok().and(pending.found)
    }
}

/// Whether a command has the same effect on any node and in any connection.
pub(super) fn uses_only_keys(Entry { command, .. }: &Entry) -> bool {
    command.runs_script()
        || (command.keys[0].is_some()
            && command.is(flag::WRITE | flag::READONLY)
            && !matches!(command.group, Group::Dynamis | Group::Server))
}
