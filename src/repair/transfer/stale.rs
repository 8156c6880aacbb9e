//! Prevents resurrection on a new home node: drops its old copies of values that all the old home nodes have
//! garbage-collected.
//!
//! A node may have held a hinted copy for a long time. If that value has since been deleted or overwritten, the record
//! of that change is garbage-collected once it is causally stable. On becoming a home node, this node would bring the
//! value back.
//!
//! # Contract
//! - Every local value that is causally stable, and that no old home node has, is dropped.
//! - All old home nodes that are not dead must respond, because a value's absence on only one of them proves nothing.

use super::ctx::Ctx;
use crate::domain::causality::{Context, Dot};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::dynamo::transfer::Share;
use crate::repair::pieces::fetch::Fetch;
use crate::runtime::env::spawn_blocking;
use crate::runtime::throttle::task::Task;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of keys in one request.
const KEYS: usize = 256;

/// How long an old home node may take to respond.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Drops the stale copies of one share. An error names the node that did not respond; the copies that were not checked
/// yet are kept.
pub(super) async fn drop_forgotten(ctx: &Ctx, share: &Share) -> Result<(), String> {
    if is_broken(Mutation::StaleCopiesStay) {
        return Ok(());
    }
    let (replica, gc_watermark, databases) = (ctx.replica.clone(), ctx.replica.gc_watermark(), share.databases);
    let (from, to) = ctx.view().ring.partitions().range(share.partition);
    let settled = spawn_blocking(move || {
        let is_of_share = |key: &StorageKey, _: &Dot| databases >> key.database() & 1 == 1;
        replica.settled(&from, to.as_ref().map(|to| to.as_slice()), gc_watermark, &is_of_share)
    });
    let settled = settled.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    for keys in settled.chunks(KEYS) {
        let known = Arc::new(known_elsewhere(ctx, share, keys).await?);
        let (replica, keys) = (ctx.replica.clone(), keys.to_vec());
        let forgetting = spawn_blocking(move || {
            let is_unknown = |key: &StorageKey, dot: &Dot| {
                !known.whole.contains(key)
                    && !known.contexts.get(key).is_some_and(|seen| seen.covers(dot))
                    && !known.siblings.contains(&(key.clone(), *dot))
            };
            replica.forget_stable(keys, gc_watermark, &is_unknown)
        });
        let forgotten = forgetting.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        if forgotten > 0 {
            tracing::info!(
                values = forgotten,
                "dropped old copies that their home nodes had deleted or overwritten long ago"
            );
        }
    }
    Ok(())
}

/// The data that the old home nodes hold.
#[derive(Default)]
struct Known {
    /// Keys for which an old home node has an identical copy, or a damaged one.
    whole: BTreeSet<StorageKey>,
    siblings: BTreeSet<(StorageKey, Dot)>,
    /// The joined contexts of each large collection. If a context covers a sibling that the old home nodes no longer
    /// hold, the merge has already removed that sibling.
    contexts: BTreeMap<StorageKey, Context>,
}

async fn known_elsewhere(ctx: &Ctx, share: &Share, keys: &[StorageKey]) -> Result<Known, String> {
    let (replica, held) = (ctx.replica.clone(), keys.to_vec());
    let digests = spawn_blocking(move || {
        let digest = |key: &StorageKey| replica.describe(key).map_or(Digest(0), |(summary, _)| summary.digest);
        held.iter().map(digest).collect::<Vec<Digest>>()
    });
    let digests = digests.await.map_err(|error| error.to_string())?;
    let (view, mut known) = (ctx.view(), Known::default());
    for source in &share.sources {
        let Some(node) = view.index_of_tag(*source).map(|at| &view.nodes[at]) else { continue };
        let link = node.link.as_ref().ok_or("there is no link to the other node")?;
        let mut requests = Requests::default();
        keys.iter().zip(&digests).for_each(|(key, digest)| requests.read_small(key, *digest));
        let failure = |why: &dyn std::fmt::Display| {
            format!("could not ask {} which values it has garbage-collected: {why}", node.address())
        };
        let answer = link.ask(requests.into_body(), TIMEOUT).await.map_err(|error| failure(&error))?;
        let answers = read_responses(&answer, keys.len()).map_err(|error| failure(&error))?;
        ctx.replica.throttle.take(Task::Transfer, answer.len() as u64).await;
        for (key, answer) in keys.iter().zip(answers) {
            match answer {
                Response::Same | Response::Refused(Refusal::Damaged) => drop(known.whole.insert(key.clone())),
                Response::Object(object) => {
                    known.siblings.extend(object.siblings.iter().map(|sibling| (key.clone(), sibling.dot)));
                }
                Response::Refused(Refusal::Large) => {
                    let fetch =
                        Fetch::new(&ctx.replica, link, key, view.policies[usize::from(key.database())].conflict);
                    let pulled = Fetch { doubts_own: true, task: Some(Task::Transfer), ..fetch }.large().await;
                    known
                        .contexts
                        .entry(key.clone())
                        .or_default()
                        .join(&pulled.map_err(|error| failure(&error))?.context);
                }
                _ => return Err(failure(&"it is rebuilding its own copies")),
            }
        }
    }
    Ok(known)
}
