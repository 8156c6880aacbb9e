//! Decides which computed values are stored in a form that merges with the concurrent writes of other regions.
//!
//! # Contract
//! - Commands are evaluated in the same way in every database, so their replies do not depend on this module.
//! - Where [regions write concurrently](Replica::merges_regions), the result of a float increment or of `INCREX` is
//!   stored as an [increment](crate::domain::object::sum). Elsewhere a majority orders these commands, and they replace
//!   the value, which keeps the key on the fast paths.

use crate::domain::collection::{Change, Request, Write};
use crate::domain::update;
use crate::replica::{MergesRegions, Replica};

const ZADD_OPTIONS: [&[u8]; 6] = [b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"];

impl Replica {
    /// Sets the function behind [`Replica::merges_regions`]. A second call changes nothing.
    pub fn set_merges_regions(&self, merges: MergesRegions) {
        let _ = self.merges_regions.set(merges);
    }

    /// Whether writes to a stored database have to merge with those of other regions.
    pub fn merges_regions(&self, database: u8) -> bool {
        self.merges_regions.get().is_some_and(|merges| merges(database))
    }

    /// Whether the result of any of these updates has to be stored as an increment.
    #[inline]
    pub(super) fn counts_updates(&self, database: u8, requests: &[update::Request]) -> bool {
        requests.iter().any(increments_string) && self.merges_regions(database)
    }

    /// Turns the write of an evaluated command into an increment, if it has to be stored as one.
    #[inline]
    pub(super) fn make_mergeable(&self, database: u8, request: &Request, writes: &mut [Write]) {
        if !request.merges
            && let [Write::Change(_, changes)] = writes
            && let [Change::Put(member) | Change::PutExpiring(member, _)] = &changes[..]
            && increments_member(request)
            && self.merges_regions(database)
        {
            changes[0] = Change::CountTo(member.clone());
        }
    }
}

/// Whether an update adds to the number in a string.
pub(super) fn increments_string(request: &update::Request) -> bool {
    let is = |name: &[u8]| request.arguments.first().is_some_and(|first| first.eq_ignore_ascii_case(name));
    is(b"incrbyfloat") || is(b"increx")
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
