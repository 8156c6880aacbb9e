//! `compare`: reports the keys and function libraries that differ between two servers.

use super::arguments;
use super::connection::Connection;
use super::difference::{self, Difference};
use super::pass::{Page, Pass};
use super::progress::{StatusLine, Summary, seconds, shown};
use super::side::Side;
use super::source::Source;
use super::source::identity::require_one_data_set;
use bytes::Bytes;
use clap::ArgMatches;
use serde_json::json;
use std::time::Instant;

/// The maximum number of differing keys that are listed.
const EXAMPLES_MAX: usize = 100;

/// Returns the names of the function libraries that differ.
fn differing_libraries(first: &mut Source, second: &mut Source) -> Result<Vec<(Bytes, Difference)>, String> {
    let (mut theirs, mut found) = (second.libraries()?, Vec::new());
    for (name, ours) in first.libraries()? {
        match theirs.remove(&name) {
            None => found.push((name, Difference::Missing)),
            Some(theirs) if theirs != ours => found.push((name, Difference::Value)),
            Some(_) => {}
        }
    }
    found.extend(theirs.into_keys().map(|name| (name, Difference::Extra)));
    Ok(found)
}

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, selection, mut status) = (Instant::now(), arguments::selection(options)?, StatusLine::new());
    let (timeout, pace) = (arguments::timeout(options), arguments::pace(options));
    let sources = arguments::source_endpoints(options)?;
    require_one_data_set(&sources)?;
    let mut first = Source::connect(sources, timeout, None)?;
    let targets = arguments::endpoints(options, "to")?;
    // As in the other subcommands, some of the nodes that `--to` names may be down.
    let reachable = targets.iter().filter(|target| targets.len() > 1 && Connection::open(target).is_ok());
    require_one_data_set(&reachable.cloned().collect::<Vec<_>>())?;
    let mut second = Source::connect(targets, timeout, None)?;
    let libraries = match selection.is_everything() && arguments::text(options, "skip").is_none() {
        true => differing_libraries(&mut first, &mut second).map_err(|why| {
            format!("cannot compare the function libraries: {why}; leave them out with --skip functions")
        })?,
        false => Vec::new(),
    };
    let mut pass = Pass::new(&mut first, &mut second, &selection)?;
    let (mut count, mut missing, mut extra, mut different, mut examples) = (0, 0_u64, 0_u64, 0_u64, Vec::new());
    while let Some(Page { databases, is_of_target, keys }) = pass.next_page(&mut first, &mut second, &selection)? {
        let sized = if is_of_target { second.sized(databases.1, keys)? } else { first.sized(databases.0, keys)? };
        for (keys, bytes) in Source::batches(&sized) {
            pace.take(bytes);
            count += keys.len();
            let (ours, theirs) = (first.read(databases.0, &keys)?, second.read(databases.1, &keys)?);
            let now_ms = first.now_ms().max(second.now_ms());
            for (ours, theirs) in ours.iter().zip(&theirs) {
                let found =
                    difference::between(ours, theirs).filter(|_| !difference::is_expiring(ours, theirs, now_ms));
                match found {
                    None | Some(Difference::Rounding) => continue,
                    Some(Difference::Missing) => missing += 1,
                    Some(Difference::Extra) => extra += 1,
                    Some(Difference::Value | Difference::Expiry | Difference::Deliveries) => different += 1,
                }
                if examples.len() < EXAMPLES_MAX {
                    examples.extend(found.map(|found| (databases.0, ours.record.key.clone(), found.name())));
                }
            }
            status.show(|| format!("comparing: {count} keys, of which {} differ", missing + extra + different));
        }
    }
    let (seconds, is_equal) = (seconds(started), missing + extra + different == 0);
    let mut text: String = examples
        .iter()
        .map(|(database, key, found)| format!("{found}: database {database}, key {}\n", shown(key)))
        .collect();
    text.extend(libraries.iter().map(|(name, found)| format!("{}: function library {}\n", found.name(), shown(name))));
    text += &match is_equal {
        true => format!("All {count} keys are equal."),
        false => format!(
            "Of {count} keys, the second server lacks {missing}, has {extra} extra, and differs in {different}."
        ),
    };
    if !libraries.is_empty() {
        text += &format!(" {} function libraries differ.", libraries.len());
    }
    let functions = libraries
        .iter()
        .map(|(name, found)| json!({"library": name.escape_ascii().to_string(), "difference": found.name()}));
    let examples = examples.iter().map(|(database, key, found)| {
        json!({"database": database, "key": key.escape_ascii().to_string(), "difference": found})
    });
    let fields = json!({
        "keys": count, "missing": missing, "extra": extra, "different": different, "seconds": seconds,
        "examples": examples.collect::<Vec<_>>(), "functions": functions.collect::<Vec<_>>(),
    });
    Ok(Summary { text, fields, status: u8::from(!is_equal || !libraries.is_empty()) })
}
