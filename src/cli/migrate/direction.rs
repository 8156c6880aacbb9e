//! The checks before a migration changes anything. Their main purpose is to catch swapped `--from` and `--to`.

use super::copier::Copier;
use crate::cli::connection::Endpoint;
use crate::cli::progress::notice;
use crate::cli::selection::Selection;
use crate::cli::side::{Cursor, Side};
use crate::cli::source;

/// Counting stops at this number of keys, which takes a few seconds.
const COUNTED_MAX: usize = 1_000_000;

/// A target with this many keys is not mirrored if it has [`SWAPPED_RATIO`] times as many as the source. A new cluster
/// often has a few keys from a trial.
const SWAPPED_KEYS_MIN: usize = 100;
const SWAPPED_RATIO: usize = 10;

/// Whether the data moves from Dynamis to another kind of server.
pub fn is_way_back(sources: &[Endpoint], targets: &[Endpoint]) -> Result<bool, String> {
    let info = |server: &Endpoint| source::open(server, None).map(|(_, info)| info);
    if !sources.iter().find_map(|server| info(server).ok()).is_some_and(|info| info.contains_key("dynamis_version")) {
        return Ok(false);
    }
    // If no target responds, connecting to it reports the reason.
    if targets.iter().find_map(|server| info(server).ok()).is_none_or(|info| info.contains_key("dynamis_version")) {
        return Ok(false);
    }
    let is_view =
        |server: &&Endpoint| info(server).is_ok_and(|info| info.get("cluster_enabled").is_some_and(|flag| flag == "1"));
    match sources.iter().find(is_view) {
        Some(view) => Err(format!(
            "{view} is a cluster view, which lists only some keys. Nothing was changed; name the node's port"
        )),
        None => Ok(true),
    }
}

/// Returns whether the selected part of the target is empty. Fails if it is not, unless it may be mirrored.
pub fn check_target(copier: &mut Copier<'_>, (from, to): (&str, &str), mirrors: bool) -> Result<bool, String> {
    let selection = &copier.selection;
    let present = count(copier.target.side(), selection, |at| selection.has_target(at), COUNTED_MAX)?;
    let is_empty = present == 0 && (!copier.copies_functions() || copier.target.side().libraries()?.is_empty());
    let limit = if is_empty { 1 } else { COUNTED_MAX };
    let wanted = count(copier.source.side(), selection, |at| selection.target(at).is_some(), limit)?;
    selection.warn_if_none(wanted as u64, from);
    if is_empty {
        return Ok(true);
    }
    let shown = |count: usize| if count < COUNTED_MAX { count.to_string() } else { format!("at least {count}") };
    let counts = format!("the source {from} has {} keys, and the target {to} has {}", shown(wanted), shown(present));
    if present > wanted * SWAPPED_RATIO && (wanted == 0 || present >= SWAPPED_KEYS_MIN) {
        Err(format!(
            "the target is not empty: {counts}. Nothing was changed; check that --from and --to are not swapped. If they \
             are right, delete the target's keys yourself first"
        ))
    } else if mirrors {
        notice(&format!("{counts}; those that the source lacks will be deleted from {to}"));
        Ok(false)
    } else {
        Err(format!(
            "the target is not empty: {counts}. Nothing was changed. With --mirror, the migration overwrites the target's \
             keys and deletes those that the source lacks; never do that after the cut-over"
        ))
    }
}

/// Counts the matching keys in the selected databases of one end, and stops once it has found `limit`.
fn count(
    side: &mut dyn Side,
    selection: &Selection,
    is_selected: impl Fn(u64) -> bool,
    limit: usize,
) -> Result<usize, String> {
    let mut total = 0;
    for database in side.databases()?.into_iter().filter(|database| is_selected(*database)) {
        let mut cursor = Cursor::default();
        while total < limit
            && let Some(mut keys) = side.page(database, &mut cursor)?
        {
            keys.retain(|key| selection.matches(key));
            // A scan also lists keys that have just been flushed.
            total += keys.len() - side.absent(database, &keys)?.len();
        }
    }
    Ok(total)
}
