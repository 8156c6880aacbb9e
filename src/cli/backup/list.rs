//! `backup list`. The size of a backup is that of the files which it has added.

use super::flushes::emptied_databases;
use super::manifest::{Manifest, Segment, format_time, shown_time};
use super::moment::Moment;
use super::names::{BACKUPS, DAMAGED};
use super::repository::Repository;
use crate::cli::progress::{Summary, notice};
use clap::ArgMatches;
use indicatif::HumanBytes;
use serde_json::json;

fn line([id, started, keys, size, kind]: [&str; 5]) -> String {
    format!("{id:19}  {started:20}  {keys:>12}  {size:>10}  {kind}")
}

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let repository = Repository::open(options)?;
    let (ids, marks, mut previous) = (repository.ids(BACKUPS)?, repository.list(DAMAGED)?, None::<Manifest>);
    let (mut lines, mut backups, mut status) = (vec![line(["ID", "Started", "Keys", "Size", "Kind"])], Vec::new(), 0);
    for id in ids {
        let Ok(manifest) = repository.backup(&id).map_err(String::from).inspect_err(|error| notice(error)) else {
            status = 1;
            continue;
        };
        let (started, is_damaged) =
            (format_time(manifest.started_ms, "%Y-%m-%dT%H:%M:%SZ"), manifest.is_marked(&marks));
        let (kind, keys, bytes) = (manifest.kind(), manifest.keys(), manifest.own_segments().map(Segment::bytes).sum());
        let mut remarks = vec![kind.to_owned()];
        remarks.extend(manifest.interval_ms.map(|interval_ms| format!("continuous ({} s)", interval_ms / 1000)));
        remarks.extend(manifest.degraded.as_ref().map(|why| format!("degraded ({why})")));
        remarks.extend(is_damaged.then(|| "damaged".to_owned()));
        let emptied = previous.as_ref().map(|previous| emptied_databases(previous, &manifest)).unwrap_or_default();
        remarks.extend(emptied.iter().map(|database| format!("database {database} was emptied")));
        if previous.as_ref().is_some_and(|previous| previous.cluster_id != manifest.cluster_id) {
            remarks.push(format!("now of the cluster {}", manifest.cluster_id));
        }
        lines.push(line([&id, &started, &keys.to_string(), &HumanBytes(bytes).to_string(), &remarks.join(", ")]));
        backups.push(json!({
            "id": id, "kind": kind, "started": started, "keys": keys, "bytes": bytes, "cluster_id": manifest.cluster_id,
            "degraded": manifest.degraded.is_some(), "degraded_reason": manifest.degraded, "damaged": is_damaged,
            "point_in_time": manifest.point_in_time, "time": shown_time(manifest.time_ms()),
            "emptied_databases": emptied,
        }));
        previous = Some(manifest);
    }
    let mut newest = json!(null);
    match previous.map(|backup| Moment::last_after(&repository, backup)) {
        Some(Ok(moment)) => {
            newest = json!({"id": moment.id(), "time": shown_time(moment.time_ms())});
            if let count @ 1.. = moment.increments.len() {
                lines.push(format!("{count} increments follow, up to {}.", moment.describe()));
            }
        }
        Some(Err(error)) => {
            notice(&error);
            status = 1;
        }
        None => {}
    }
    let text = if backups.is_empty() { "There is no complete backup.".to_owned() } else { lines.join("\n") };
    Ok(Summary { text, fields: json!({"backups": backups, "newest": newest}), status })
}
