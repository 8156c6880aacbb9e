//! `compare`: reports the keys that differ between two servers.

use super::arguments;
use super::difference::{self, Difference};
use super::pass::{Page, Pass};
use super::progress::{StatusLine, Summary, seconds, shown};
use super::side::Side;
use super::source::Source;
use crate::runtime::env::wall_ms;
use clap::ArgMatches;
use serde_json::json;
use std::time::Instant;

/// The maximum number of differing keys that are listed.
const EXAMPLES_MAX: usize = 100;

/// Runs the subcommand.
pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, selection, mut status) = (Instant::now(), arguments::selection(options)?, StatusLine::new());
    let (timeout, pace) = (arguments::timeout(options), arguments::pace(options));
    let mut first = Source::connect(arguments::source_endpoints(options)?, timeout, None)?;
    let mut second = Source::connect(arguments::endpoints(options, "to")?, timeout, None)?;
    let mut pass = Pass::new(&mut first, &mut second, &selection)?;
    let (mut count, mut missing, mut extra, mut different, mut examples) = (0, 0_u64, 0_u64, 0_u64, Vec::new());
    while let Some(Page { databases, is_of_target, mut keys }) = pass.next_page(&mut first, &mut second, &selection)? {
        if is_of_target {
            keys = first.absent(databases.0, &keys)?;
        }
        let sized = if is_of_target { second.sized(databases.1, keys)? } else { first.sized(databases.0, keys)? };
        for (keys, bytes) in Source::batches(&sized) {
            pace.take(bytes);
            count += keys.len();
            for (ours, theirs) in first.read(databases.0, &keys)?.iter().zip(&second.read(databases.1, &keys)?) {
                let found =
                    difference::between(ours, theirs).filter(|_| !difference::is_expiring(ours, theirs, wall_ms()));
                match found {
                    None => continue,
                    Some(Difference::Missing) => missing += 1,
                    Some(Difference::Extra) => extra += 1,
                    Some(Difference::Value | Difference::Expiry) => different += 1,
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
    text += &match is_equal {
        true => format!("All {count} keys are equal."),
        false => format!(
            "Of {count} keys, the second server lacks {missing}, has {extra} extra, and differs in {different}."
        ),
    };
    let examples = examples.iter().map(|(database, key, found)| {
        json!({"database": database, "key": key.escape_ascii().to_string(), "difference": found})
    });
    let fields = json!({
        "keys": count, "missing": missing, "extra": extra, "different": different, "seconds": seconds,
        "examples": examples.collect::<Vec<_>>(),
    });
    Ok(Summary { text, fields, status: u8::from(!is_equal) })
}
