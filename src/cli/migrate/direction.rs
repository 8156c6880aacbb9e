//! Chooses the two ends, and checks them before a migration changes anything, mainly for swapped `--from` and `--to`.

use super::copier::Copier;
use super::ends::{SourceEnd, TargetEnd};
use super::from_dynamis::FromDynamis;
use super::from_redis::FromRedis;
use super::listener::Shared;
use super::to_dynamis::ToDynamis;
use super::to_redis::ToRedis;
use crate::cli::connection::Endpoint;
use crate::cli::progress::notice;
use crate::cli::selection::Selection;
use crate::cli::side::{Cursor, Side};
use crate::cli::{arguments, source};
use clap::ArgMatches;
use std::collections::BTreeMap;

/// Counting stops at this number of keys, which takes a few seconds.
const COUNTED_MAX: usize = 1_000_000;

/// A target with this many keys is not mirrored if it has [`SWAPPED_RATIO`] times as many as the source. A new cluster
/// often has a few keys from a trial.
const SWAPPED_KEYS_MIN: usize = 100;
const SWAPPED_RATIO: usize = 10;

/// The two ends of a migration.
pub struct Ends {
    pub source: Box<dyn SourceEnd>,
    pub target: Box<dyn TargetEnd>,
    /// Whether the target is another kind of server than Dynamis.
    pub is_way_back: bool,
}

impl Ends {
    /// Connects to each end in the way that suits its kind of server.
    pub fn connect(options: &ArgMatches, shared: &Shared) -> Result<Ends, String> {
        let (sources, targets) = (arguments::source_endpoints(options)?, arguments::endpoints(options, "to")?);
        // If no server of an end responds, connecting to it reports the reason.
        let is_from_dynamis = is_dynamis(&sources) == Some(true);
        // A copy from one Redis into another is a mistake in an address, which connecting to a cluster reports.
        let is_way_back = is_from_dynamis && is_dynamis(&targets) == Some(false);
        let (source, source_id): (Box<dyn SourceEnd>, _) = if is_from_dynamis {
            require_no_view(&sources)?;
            let source = FromDynamis::connect(sources, shared.clone())?;
            let id = source.cluster_id().to_owned();
            (Box::new(source), Some(id))
        } else {
            (Box::new(FromRedis::connect(sources, shared.clone())?), None)
        };
        let target: Box<dyn TargetEnd> = if is_way_back {
            Box::new(ToRedis::connect(targets, shared.timeout, arguments::pace(options))?)
        } else {
            let cluster = arguments::cluster(options, "to")?;
            if source_id.as_deref() == Some(cluster.info("cluster_id")) && shared.selection.reads_a_target() {
                return Err(
                    "--from and --to name the same cluster, so nothing was changed; correct one of them".to_owned()
                );
            }
            Box::new(ToDynamis::new(cluster)?)
        };
        Ok(Ends { source, target, is_way_back })
    }
}

fn info(server: &Endpoint) -> Option<BTreeMap<String, String>> {
    source::open(server, None).ok().map(|(_, info)| info)
}

/// Whether the first of these servers that responds is a Dynamis node.
fn is_dynamis(servers: &[Endpoint]) -> Option<bool> {
    servers.iter().find_map(info).map(|info| info.contains_key("dynamis_version"))
}

fn require_no_view(nodes: &[Endpoint]) -> Result<(), String> {
    let is_view =
        |node: &&Endpoint| info(node).is_some_and(|info| info.get("cluster_enabled").is_some_and(|flag| flag == "1"));
    match nodes.iter().find(is_view) {
        Some(view) => Err(format!(
            "{view} is a cluster view, which lists only some keys. Nothing was changed; name the node's port"
        )),
        None => Ok(()),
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
