//! Prevents resurrection on a node that becomes a home node: drops its old values that the other home nodes have
//! [garbage-collected](crate::dynamo::collected). The node may have held a hinted copy for a long time, or lost the write
//! that superseded a value.
//!
//! # Contract
//! Every source must respond, because a value's absence on only one of them proves nothing. After a failure, the values
//! that were not checked yet are kept.

use super::job::{Failed, Job};
use crate::domain::causality::{Dot, Hlc};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::collected::Witnesses;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::membership::view::Node;
use crate::repair::COPIES_TIMEOUT;
use crate::repair::pieces::fetch::Fetch;
use crate::runtime::env::spawn_blocking;
use bytes::Bytes;

/// The number of values that a check has dropped, and of keys that it would have changed if it had been allowed to.
#[derive(Default)]
pub struct Checked {
    pub dropped: u64,
    pub unconfirmed: usize,
}

/// Checks the wanted keys against complete home nodes, none of which has collected anything above `gc_watermark`.
/// `may_drop` is asked after they have responded about each batch of keys.
pub async fn drop_collected(
    job: &Job,
    sources: &[&Node],
    gc_watermark: Hlc,
    may_drop: &(dyn Fn() -> bool + Sync),
) -> Result<Checked, Failed> {
    let (first, to) = job.view.ring.partitions().range(job.partition);
    let (mut checked, mut next) = (Checked::default(), Some(Bytes::copy_from_slice(&first)));
    while let Some(from) = next {
        let (reader, begin) = (job.clone(), from.clone());
        let searching = spawn_blocking(move || {
            let Job { replica, is_wanted, .. } = &reader;
            let to = to.as_ref().map(|to| to.as_slice());
            let (keys, next) = replica.settled(&begin, to, gc_watermark, &|key, _| is_wanted(key))?;
            let digest = |key: &StorageKey| replica.describe(key).map_or(Digest(0), |(summary, _)| summary.digest);
            let digests = Vec::from_iter(keys.iter().map(digest));
            Ok::<_, crate::storage::error::StorageError>((keys, digests, next))
        });
        let (keys, digests, following) = searching.await.map_err(Failed::storage)?.map_err(Failed::storage)?;
        next = following;
        if keys.is_empty() {
            continue;
        }
        let mut witnesses = Witnesses::default();
        for source in sources {
            ask(job, source, keys.iter().zip(digests.iter().copied()).collect(), &mut witnesses).await?;
        }
        let (replica, may_drop) = (job.replica.clone(), may_drop());
        let end = next.clone().or_else(|| to.map(|to| Bytes::copy_from_slice(&to)));
        let dropping = spawn_blocking(move || {
            let is_collected = |key: &StorageKey, dot: &Dot| witnesses.is_collected(key, dot);
            match may_drop {
                true => replica.forget_stable(keys, gc_watermark, &is_collected).map(|dropped| (dropped, 0)),
                false => {
                    replica.settled(&from, end.as_deref(), gc_watermark, &is_collected).map(|left| (0, left.0.len()))
                }
            }
        });
        let (dropped, unconfirmed) = dropping.await.map_err(Failed::storage)?.map_err(Failed::storage)?;
        checked = Checked { dropped: checked.dropped + dropped, unconfirmed: checked.unconfirmed + unconfirmed };
    }
    Ok(checked)
}

/// Records what a source holds of these keys, each of which comes with the digest of the local copy.
async fn ask(
    job: &Job,
    source: &Node,
    mut keys: Vec<(&StorageKey, Digest)>,
    witnesses: &mut Witnesses,
) -> Result<(), Failed> {
    let failure = |why: &dyn std::fmt::Display| {
        Failed::Source(format!("could not ask {} which values it has garbage-collected: {why}", source.address()))
    };
    let link = source.link.as_deref().ok_or_else(|| failure(&"there is no link to it"))?;
    while !keys.is_empty() {
        let (mut requests, count) = (Requests::default(), keys.len());
        keys.iter().for_each(|(key, digest)| requests.read_small(key, *digest));
        let body = link.ask(requests.into_body(), COPIES_TIMEOUT).await.map_err(|error| failure(&error))?;
        job.replica.throttle.take(job.task(), body.len() as u64).await;
        let responses = spawn_blocking(move || read_responses(&body, count)).await.map_err(Failed::storage)?;
        let responses = responses.map_err(|error| failure(&error))?;
        for ((key, digest), response) in std::mem::take(&mut keys).into_iter().zip(responses) {
            match response {
                Response::Same | Response::Refused(Refusal::Damaged) => witnesses.keep_all(key),
                Response::Object(object) => witnesses.hold(key, object.siblings.iter().map(|sibling| sibling.dot)),
                Response::Refused(Refusal::Large) => {
                    let pulled = Fetch { doubts_own: true, ..job.fetch(link, key) }.large().await;
                    witnesses.have_merged(key, &pulled.map_err(|error| failure(&error))?.context);
                }
                // A response that is full refuses the remaining keys in the same way as an incomplete node.
                _ => keys.push((key, digest)),
            }
        }
        if keys.len() == count {
            return Err(failure(&"it is rebuilding its own copies"));
        }
    }
    Ok(())
}
