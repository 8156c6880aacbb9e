//! Decides which computed values are stored in a form that merges with the concurrent writes of other regions.
//!
//! # Contract
//! - Commands are evaluated in the same way in every database, so their replies do not depend on this module.
//! - Where [regions write concurrently](Replica::merges_regions), the result of a float increment or of `INCREX` is
//!   stored as an [increment](crate::domain::object::sum). Elsewhere a majority orders these commands, and they replace
//!   the value, which keeps the record packed.
//! - There, a value that `SET NX` or a related command creates is the base of a [shared counter](crate::domain::object::counter).

use crate::domain::collection::{Change, Kind, Request, Write};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::update;
use crate::dynamo::message::operation::{Edit, OperationKind, Work};
use crate::replica::{Merging, MergingOf, Replica};
use bytes::Bytes;

const ZADD_OPTIONS: [&[u8]; 6] = [b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"];

impl Replica {
    /// Sets the function that says how each stored database merges. A second call changes nothing.
    pub fn set_merging(&self, merging: MergingOf) {
        let _ = self.merging.set(merging);
    }

    fn merging(&self, database: u8) -> Merging {
        self.merging.get().map_or(Merging::BestEffort, |merging| merging(database))
    }

    /// Whether an increment or an edit in a stored database is a [revision](crate::domain::object::revision).
    #[inline]
    pub(super) fn is_ordered(&self, database: u8) -> bool {
        self.merging(database) == Merging::Ordered && !is_broken(Mutation::IncrementsAreNoVersions)
    }

    /// Whether increments in a stored database are [tracked](crate::domain::object::tracked).
    pub(super) fn tracks_increments(&self, database: u8) -> bool {
        self.merging(database) == Merging::Tracked
    }

    /// Whether writes to a stored database have to merge with those of other regions.
    pub fn merges_regions(&self, database: u8) -> bool {
        matches!(self.merging(database), Merging::Concurrent | Merging::Tracked)
    }

    /// Whether the result of any of these updates has to be stored as an increment.
    #[inline]
    pub(super) fn counts_updates(&self, database: u8, requests: &[update::Request]) -> bool {
        requests.iter().any(increments_string) && self.merges_regions(database)
    }

    /// If an operation may create the base of a shared counter, splits it into runs of commands that do or do not.
    pub(super) fn split_creations(&self, database: u8, kind: &OperationKind) -> Option<Vec<(bool, OperationKind)>> {
        let OperationKind::Edit(edit) = kind else { return None };
        match &edit.work {
            Work::Update(requests) => self.split(database, requests, |one| creates(&one.arguments), Work::Update),
            Work::Run(requests) => self.split(database, requests, |one| creates(&one.arguments), Work::Run),
            _ => None,
        }
    }

    fn split<R: Clone>(
        &self,
        database: u8,
        requests: &[R],
        creates: impl Fn(&R) -> bool,
        work: fn(Vec<R>) -> Work,
    ) -> Option<Vec<(bool, OperationKind)>> {
        (requests.iter().any(&creates) && self.merges_regions(database)).then(|| {
            let runs = requests.chunk_by(|one, next| creates(one) == creates(next));
            runs.map(|run| (creates(&run[0]), Edit::kind(work(run.to_vec())))).collect()
        })
    }

    /// Keeps the write of an evaluated command from replacing values that it has not read. It becomes an increment where regions
    /// merge, and a revision if its member `has_rivals`.
    #[inline]
    pub(super) fn make_mergeable(
        &self,
        database: u8,
        request: &Request,
        writes: &mut [Write],
        has_rivals: impl FnOnce(Kind, &[u8]) -> bool,
    ) {
        if !request.merges
            && let [Write::Change(kind, changes)] = writes
            && let [Change::Put(member) | Change::PutExpiring(member, _)] = &changes[..]
        {
            let is_increment = increments_member(request);
            let is_edit = is_increment || (*kind == Kind::Json && !replaces_document(request));
            if (is_increment && self.merges_regions(database))
                || (is_edit && has_rivals(*kind, &member.name) && self.is_ordered(database))
            {
                changes[0] = Change::CountTo(member.clone());
            }
        }
    }
}

/// Whether a command writes a string or hash field only if it is absent.
fn creates(arguments: &[Bytes]) -> bool {
    let [name, _key, rest @ ..] = arguments else { return false };
    let is = |argument: &Bytes, word: &str| argument.eq_ignore_ascii_case(word.as_bytes());
    is(name, "setnx")
        || is(name, "hsetnx")
        || (is(name, "set") && rest.iter().skip(1).any(|option| is(option, "nx")))
        || (is(name, "hsetex")
            && rest.iter().take_while(|option| !is(option, "fields")).any(|option| is(option, "fnx")))
}

/// Whether an update adds to the number in a string.
pub(super) fn increments_string(request: &update::Request) -> bool {
    let is = |name: &[u8]| request.arguments.first().is_some_and(|first| first.eq_ignore_ascii_case(name));
    is(b"incrbyfloat") || is(b"increx")
}

fn replaces_document(request: &Request) -> bool {
    matches!(&request.arguments[..], [name, _key, path, ..] if name.eq_ignore_ascii_case(b"json.set") && (path == "$" || path == "."))
}

fn increments_member(request: &Request) -> bool {
    let [name, _key, options @ .., _, _] = &request.arguments[..] else { return false };
    let is = |command: &[u8]| name.eq_ignore_ascii_case(command);
    // An argument after the first score may be a member that is named like an option.
    let options =
        options.iter().take_while(|option| ZADD_OPTIONS.iter().any(|known| option.eq_ignore_ascii_case(known)));
    let has = |word: &[u8]| options.clone().any(|option| option.eq_ignore_ascii_case(word));
    is(b"hincrbyfloat") || is(b"zincrby") || (is(b"zadd") && has(b"incr") && !has(b"nx"))
}
