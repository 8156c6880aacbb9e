//! Sends records to the cluster, and repeats the requests that are known to have changed nothing.
//!
//! It never repeats a write that is in doubt. A list that one node had stored alone would be merged with its second
//! copy, and then hold every element twice. The caller may repeat such a write once `DYN.STABLE` has succeeded.

use super::steps::{self, Outcome};
use crate::cli::cluster::{Cluster, RetryBudget};
use crate::command::rdb::record::Record;

/// The number of retries after an `OOM` error. A request that still fails is probably too large.
const OUT_OF_MEMORY_RETRIES: u32 = 10;

/// Turns repeated `OOM` errors into a refusal, and a `Fatal` outcome into an error.
fn settled(outcome: Outcome, retries: u32) -> Result<Outcome, String> {
    match outcome {
        Outcome::Fatal(line) => Err(format!("the cluster refuses writes: {line}")),
        Outcome::Unchanged(line) if line.starts_with("OOM") && retries >= OUT_OF_MEMORY_RETRIES => {
            Ok(Outcome::Refused(line))
        }
        outcome => Ok(outcome),
    }
}

/// Writes [atomic](steps::is_atomic) records with different keys in one pipeline. No outcome is `Unchanged` or `Fatal`.
pub fn write_batch(
    cluster: &mut Cluster,
    database: u8,
    records: &[&Record],
    replaces: bool,
) -> Result<Vec<Outcome>, String> {
    let (mut outcomes, mut left) = (vec![Outcome::InDoubt; records.len()], Vec::from_iter(0..records.len()));
    let (mut patience, mut retries) = (RetryBudget::new(cluster.timeout), 0);
    while !left.is_empty() {
        cluster.rotate();
        cluster.wait_for_majority(database)?;
        let mut requests = Vec::new();
        left.iter().for_each(|at| steps::encode_atomic(&mut requests, records[*at], replaces));
        cluster.pace.take(requests.len());
        let connection = cluster.connection(database)?;
        let mut replies = Vec::with_capacity(left.len());
        let exchanged = connection
            .send(&requests)
            .and_then(|()| left.iter().try_for_each(|_| connection.receive().map(|reply| replies.push(reply))));
        if let Err(error) = exchanged {
            cluster.fail_over(&error);
        }
        let (asked, mut refusal) = (std::mem::take(&mut left), None);
        for (at, reply) in asked.iter().zip(replies) {
            match settled(Outcome::of(reply), retries)? {
                Outcome::Unchanged(line) => (left.push(*at), refusal = Some(line)).0,
                outcome => outcomes[*at] = outcome,
            }
        }
        if left.len() < asked.len() {
            patience.renew();
        }
        retries = if left.len() < asked.len() { 0 } else { retries + 1 };
        refusal.map_or(Ok(()), |line| patience.wait(&line))?;
    }
    Ok(outcomes)
}

/// Writes any record, one request at a time. The outcome is that of the first request that was not written.
pub fn write_in_steps(cluster: &mut Cluster, database: u8, record: &Record, replaces: bool) -> Result<Outcome, String> {
    let mut read = Ok(());
    let outcome = write_each(cluster, database, |send| read = steps::requests(record, replaces, send));
    read.and(outcome)
}

/// Sends the requests that `requests` produces one at a time, until one is not written.
pub fn write_each(
    cluster: &mut Cluster,
    database: u8,
    requests: impl FnOnce(&mut dyn FnMut(&[&[u8]]) -> bool),
) -> Result<Outcome, String> {
    let mut result = Ok(Outcome::Written);
    requests(&mut |request| {
        result = write_step(cluster, database, request);
        result == Ok(Outcome::Written)
    });
    result
}

fn write_step(cluster: &mut Cluster, database: u8, request: &[&[u8]]) -> Result<Outcome, String> {
    let (mut patience, mut retries) = (RetryBudget::new(cluster.timeout), 0);
    cluster.pace.take(request.iter().map(|argument| argument.len()).sum());
    loop {
        cluster.wait_for_majority(database)?;
        match cluster.connection(database)?.call(request).map(|reply| settled(Outcome::of(reply), retries)) {
            Ok(Ok(Outcome::Unchanged(line))) => patience.wait(&line)?,
            Ok(result) => return result,
            Err(error) => return Ok((cluster.fail_over(&error), Outcome::InDoubt).1),
        }
        cluster.rotate();
        retries += 1;
    }
}
