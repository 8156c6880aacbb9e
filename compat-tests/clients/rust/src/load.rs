//! Runs a cluster client under load, like view-load.py. It alternately writes and reads keys until a line arrives on
//! standard input. It prints "ready" once every key has been written. At the end it prints the number of operations,
//! the longest time without a successful operation, and every failure.

use crate::check::Failure;
use std::fmt::Display;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;

/// The timeout for one operation, like one that an application would set.
const PATIENCE: Duration = Duration::from_secs(20);

/// A client that the load runs through.
pub trait Store {
    /// The client library's error type.
    type Error: Display;
    /// Sends `SET`.
    async fn set(&self, key: &str, value: &str) -> Result<(), Self::Error>;
    /// Sends `GET`.
    async fn get(&self, key: &str) -> Result<Option<String>, Self::Error>;
}

/// Runs the load until a line arrives on standard input.
pub async fn run(store: &impl Store) -> Result<(), Failure> {
    let keys: Vec<String> = (0..60).map(|at| format!("load:{at}")).collect();
    for key in &keys {
        store.set(key, "0").await.map_err(|error| error.to_string())?;
    }
    println!("ready");
    let stop = tokio::spawn(async { tokio::io::stdin().read_u8().await });
    let (mut operations, mut failures, mut gap, mut last) = (0, Vec::new(), Duration::ZERO, Instant::now());
    'working: for turn in 1_u64.. {
        for key in &keys {
            if stop.is_finished() {
                break 'working;
            }
            match tokio::time::timeout(PATIENCE, once(store, key, &turn.to_string())).await {
                Ok(Ok(())) => {
                    operations += 2;
                    gap = gap.max(last.elapsed());
                    last = Instant::now();
                }
                Ok(Err(why)) => failures.push(format!("{key}: {why}")),
                Err(_) => failures.push(format!("{key}: no answer within {PATIENCE:?}")),
            }
        }
    }
    println!("operations {operations}\nfailures {}\ngap_ms {}", failures.len(), gap.as_millis());
    println!("{}", failures.into_iter().take(20).collect::<Vec<_>>().join("\n"));
    Ok(())
}

async fn once<S: Store>(store: &S, key: &str, value: &str) -> Result<(), String> {
    store.set(key, value).await.map_err(|error| error.to_string())?;
    match store.get(key).await.map_err(|error| error.to_string())? {
        Some(got) if got == value => Ok(()),
        other => Err(format!("{other:?} is not what was written")),
    }
}
