//! `restore --dry-run`: lists what the same command would do without that option.

use super::change_line::json_bytes;
use super::mirror::{self, Difference};
use super::moment::Moment;
use super::repository::Repository;
use super::settings;
use crate::cli::cluster::Cluster;
use crate::cli::progress::Summary;
use crate::cli::selection::Selection;
use crate::cli::side::library_name;
use clap::ArgMatches;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{BufWriter, Write, stdout};

const ACTIONS: [&str; 4] = ["create", "overwrite", "delete", "keep"];

pub fn run(
    options: &ArgMatches,
    repository: &Repository,
    moment: &Moment,
    selection: &Selection,
    mut cluster: Cluster,
) -> Result<Summary, String> {
    let (mirrors, is_json) = (options.get_flag("mirror"), options.get_flag("json"));
    let if_changed = if mirrors || options.get_flag("replace") { "overwrite" } else { "keep" };
    let (mut out, mut counts) =
        (BufWriter::new(stdout().lock()), BTreeMap::from(ACTIONS.map(|action| (action, 0_u64))));
    let failed = |error| format!("cannot write the list: {error}");
    let mut print = |action: &'static str, database: Option<u8>, name: &[u8]| {
        *counts.entry(action).or_default() += 1;
        let line = match (is_json, database) {
            (true, Some(database)) => json!({"action": action, "db": database, "key": json_bytes(name)}).to_string(),
            (true, None) => json!({"action": action, "library": json_bytes(name)}).to_string(),
            (false, Some(database)) => format!("{action} {database} \"{}\"", name.escape_ascii()),
            (false, None) => format!("{action} library \"{}\"", name.escape_ascii()),
        };
        writeln!(out, "{line}").map_err(failed)
    };
    if selection.is_everything() {
        let present = cluster.functions()?;
        for source in settings::libraries(moment.settings())?.iter().filter(|source| !present.contains(source)) {
            let exists = present.iter().any(|other| library_name(other) == library_name(source));
            print(if exists { if_changed } else { "create" }, None, &library_name(source))?;
        }
    }
    mirror::compare(repository, moment, selection, cluster, &mut |database, difference, record| match difference {
        Difference::Missing => print("create", Some(database), &record.key),
        Difference::Changed => print(if_changed, Some(database), &record.key),
        Difference::Extra if mirrors => print("delete", Some(database), &record.key),
        Difference::Extra => Ok(()),
    })?;
    out.flush().map_err(failed)?;
    let [create, overwrite, delete, keep] = ACTIONS.map(|action| counts[action]);
    let mut text = format!(
        "Nothing was changed. Restoring {} would create {create}, overwrite {overwrite} and delete {delete} keys or libraries.",
        moment.describe()
    );
    if keep > 0 {
        text += &format!(" It would keep {keep} that have other values; --replace overwrites them.");
    }
    let fields = json!({"id": moment.id(), "create": create, "overwrite": overwrite, "delete": delete, "keep": keep});
    Ok(Summary { text, fields, status: 0 })
}
