//! Merges several copies of a key on the fly and returns the result in pieces, without changing any copy. Backups and
//! exports use this.

use super::borrow::{Failed, Loan, open_at, open_here};
use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::indexed::pieces::{Input, MergeJoin};
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Held, Value};
use crate::domain::policy::Conflict;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::pieces::Lent;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use bytes::Bytes;
use std::sync::Arc;

/// Snapshots of the copies of one key. They can be read any number of times.
pub struct MergedCopies<'a> {
    copies: Vec<(Summary, Lent<Loan<'a>>)>,
    conflict: Conflict,
}

impl<'a> MergedCopies<'a> {
    /// Combines copies, and drops those that add nothing. Among equal copies, it keeps the first.
    pub fn new(key: &StorageKey, lent: Vec<Lent<Loan<'a>>>, conflict: Conflict) -> MergedCopies<'a> {
        let mut copies: Vec<(Summary, _)> = Vec::new();
        for copy in lent {
            let summary = match &copy {
                Lent::Whole(object) => Summary::of(object, key),
                Lent::InPieces(head, _) => head.summary.clone(),
            };
            if !copies.iter().any(|(other, _)| other.includes(&summary)) {
                copies.retain(|(other, _)| !summary.includes(other));
                copies.push((summary, copy));
            }
        }
        MergedCopies { copies, conflict }
    }

    /// Opens the copies of a majority of the home nodes, starting with this node's.
    pub async fn of_majority(
        replica: &Arc<Replica>,
        view: &'a View,
        key: &StorageKey,
    ) -> Result<MergedCopies<'a>, Failed> {
        let mut homes = view.read_homes(key).to_vec();
        homes.sort_by_key(|home| usize::from(*home) != view.me);
        let mut copies = Vec::new();
        for home in &homes {
            let node = view.node(*home);
            let opened = match &node.link {
                _ if usize::from(*home) == view.me => {
                    open_here(replica, key, false).await.map(|(copy, is_complete)| (copy.map(Loan::Local), is_complete))
                }
                Some(link) if node.is_reachable() => open_at(link, key, false).await,
                _ => continue,
            };
            copies.extend(opened.ok().and_then(|(copy, is_complete)| is_complete.then_some(copy)));
            if copies.len() > homes.len() / 2 {
                return Ok(MergedCopies::new(key, copies, view.policy_of(key).conflict));
            }
        }
        Err(Failed::Remote)
    }

    /// The type of a copy that is read in pieces, if there is one.
    pub fn large_kind(&self) -> Option<Kind> {
        self.copies.iter().find_map(|(_, copy)| if let Lent::InPieces(head, _) = copy { Some(head.kind) } else { None })
    }

    /// The merged object. It has no members if there is a [large](MergedCopies::large_kind) copy.
    pub fn object(&self) -> Result<Object, Failed> {
        let objects = self.copies.iter().map(|(_, copy)| match copy {
            Lent::Whole(object) if self.large_kind().is_none() => object.clone().into_held(),
            Lent::Whole(object) => object.without_members().into_held(),
            Lent::InPieces(head, _) => head.past.clone(),
        });
        merge(objects, self.conflict)
    }

    /// Starts reading the members whose names begin with `prefix`.
    pub fn parts(&self, prefix: &[u8]) -> Parts<'_> {
        let inputs = self.copies.iter().map(|(summary, copy)| match copy {
            Lent::Whole(object) => Input::whole(object.clone().into_held(), summary.newest, prefix),
            Lent::InPieces(head, _) => Input::in_pieces(head),
        });
        Parts { copies: self, prefix: Bytes::copy_from_slice(prefix), join: Some(MergeJoin::new(inputs.collect())) }
    }
}

fn merge(objects: impl IntoIterator<Item = Object<Held>>, conflict: Conflict) -> Result<Object, Failed> {
    let merged = objects.into_iter().fold(Object::default(), |all, one| all.merge(one, conflict));
    Ok(merged.with(|value| value.shared().ok_or(Refusal::Malformed))?)
}

/// One pass over merged copies.
pub struct Parts<'a> {
    copies: &'a MergedCopies<'a>,
    prefix: Bytes,
    join: Option<MergeJoin>,
}

impl Parts<'_> {
    /// Passes the members of the next range of names to `convert`, on a thread that serves no clients.
    pub async fn next<T: Send + 'static>(
        &mut self,
        convert: impl FnOnce(Object) -> T + Send + 'static,
    ) -> Result<Option<T>, Failed> {
        let Some(mut join) = self.join.take() else { return Ok(None) };
        while let Some((input, offset)) = join.wanted()
            && let (_, Lent::InPieces(_, loan)) = &self.copies.copies[input]
        {
            join.feed(input, loan.read(&self.prefix, offset, false).await?.0);
        }
        let conflict = self.copies.conflict;
        let members = |mut merged: Object| {
            merged.siblings.retain(|sibling| sibling.name.is_some());
            convert(merged)
        };
        let (part, join) =
            spawn_blocking(move || (join.next_parts().map(|parts| merge(parts, conflict).map(members)), join)).await?;
        self.join = Some(join);
        part.transpose()
    }
}
