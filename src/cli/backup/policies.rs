//! Saves and restores the policies of the databases.
//!
//! # Contract
//! - A local or regional database is restored by its kind, because its N depends on the cluster's regions.
//! - A database keeps every option that differs from the default, because an operator has set it, unless the operator
//!   asks for the backup's settings.
//! - The restore prints a notice whenever a kind, of the backup or of the cluster, is given up or cannot keep its promise.

use crate::cli::cluster::Cluster;
use crate::cli::progress::notice;
use crate::cli::selection::Selection;
use crate::domain::policy::Policy;
use crate::domain::ring_config::regions::DatabaseKind;
use crate::resp::reply::Reply;

/// The reply of `DYN.DATABASE` as a line of names and values.
pub fn read(cluster: &mut Cluster, database: u64) -> Result<String, String> {
    let reply = cluster.call(0, &["DYN.DATABASE", &database.to_string()])?;
    Ok(reply.items().iter().map(Reply::to_text).collect::<Vec<_>>().join(" "))
}

pub fn has_regions(policy: &str) -> bool {
    value(policy, "kind").is_some()
}

fn value<'a>(policy: &'a str, name: &str) -> Option<&'a str> {
    policy.split(' ').skip_while(|word| *word != name).nth(1)
}

fn kind(policy: &str) -> Option<DatabaseKind> {
    DatabaseKind::ALL.into_iter().find(|kind| value(policy, "kind") == Some(kind.word()))
}

/// Some of a policy's options, as arguments of `DYN.DATABASE`.
fn options<'a>(policy: &'a str, names: &[&'a str]) -> Vec<&'a str> {
    names.iter().filter_map(|name| Some([*name, value(policy, name)?])).flatten().collect()
}

/// The options that a kind chooses, and that are therefore valid only together.
const QUORUM_OPTIONS: [&str; 6] = ["n", "r", "w", "sloppy", "best-effort", "kind"];

/// The options that a database can keep one by one.
const OTHER_OPTIONS: [&str; 4] = ["dw", "conflict", "first-homes", "reads"];

/// Returns the saved policy with the options that an operator has set in the current one.
fn keeping_chosen_options(saved: &str, current: &str) -> String {
    let Policy { n, r, w, dw, .. } = Policy::default();
    let default = format!("n {n} r {r} w {w} dw {dw} sloppy yes conflict siblings best-effort auto kind other");
    let is_chosen = |name: &str| value(current, name).is_some_and(|own| Some(own) != value(&default, name));
    let number = |policy: &str, name: &str| value(policy, name).and_then(|text| text.parse::<u8>().ok());
    // DW must not exceed W.
    let keeps_quorums =
        QUORUM_OPTIONS.into_iter().any(is_chosen) || (is_chosen("dw") && number(current, "dw") > number(saved, "w"));
    let keeps_dw = keeps_quorums && number(saved, "dw") > number(current, "w");
    let mut merged = options(if keeps_quorums { current } else { saved }, &QUORUM_OPTIONS);
    for name in OTHER_OPTIONS {
        let is_kept = is_chosen(name) || (name == "dw" && keeps_dw);
        merged.extend(options(if is_kept { current } else { saved }, &[name]));
    }
    merged.join(" ")
}

/// The options in which two policies differ.
fn differing_options(first: &str, second: &str) -> Vec<&'static str> {
    QUORUM_OPTIONS.into_iter().chain(OTHER_OPTIONS).filter(|name| value(first, name) != value(second, name)).collect()
}

/// Restores the policies of the selected databases. This comes before the keys, or `CONFLICT newest` could discard
/// siblings.
pub fn restore(
    cluster: &mut Cluster,
    policies: &[String],
    selection: &Selection,
    overwrites: bool,
) -> Result<(), String> {
    for (database, saved) in (0..).zip(policies) {
        let Some(target) = selection.target(database) else { continue };
        let current = read(cluster, target)?;
        let wanted = if overwrites { saved.clone() } else { keeping_chosen_options(saved, &current) };
        let kept = differing_options(&wanted, saved);
        if let Some(own) = kind(&wanted).filter(|own| Some(*own) != kind(saved)).map(DatabaseKind::word) {
            notice(&format!(
                "database {target} stays {own}, which it was not in the backup; --settings would change that"
            ));
        } else if !kept.is_empty() {
            let own = options(&wanted, &kept).join(" ");
            notice(&format!("database {target} keeps {own}, unlike the backup; --settings would change that"));
        }
        if !differing_options(&wanted, &current).is_empty() {
            restore_one(cluster, &target.to_string(), (&wanted, &current))?;
            // Changing N changes both the ring and the size of a majority.
            cluster.require_stable()?;
            *cluster = cluster.duplicate(0);
        }
    }
    cluster.poll()?;
    if !matches!(cluster.info("regions_broken_promises"), "" | "0") {
        notice(
            "a region lacks the local quorum that a database's kind promises; DYN.DATABASE index KIND says why or repairs it",
        );
    }
    Ok(())
}

fn restore_one(cluster: &mut Cluster, index: &str, (saved, current): (&str, &str)) -> Result<(), String> {
    let command =
        |options: &[&str]| Vec::from_iter(["DYN.DATABASE", index].iter().chain(options).map(|word| word.to_string()));
    if let Some(own) = kind(current).filter(|own| Some(*own) != kind(saved)).map(DatabaseKind::word) {
        notice(&format!("database {index} stops being {own}, because --settings restores the policy of the backup"));
    }
    let mut quorums = options(saved, &["n", "r", "w", "dw"]);
    // An operator may have chosen larger quorums than those of the kind.
    let is_custom = options(saved, &["r", "w"]) != ["r", "2", "w", "2"] && has_regions(current);
    if options(saved, &QUORUM_OPTIONS) == options(current, &QUORUM_OPTIONS) {
        quorums = options(saved, &["dw"]);
    } else if let Some(word) = kind(saved).filter(|kind| kind.has_local_quorums() && !is_custom).map(DatabaseKind::word)
    {
        quorums = vec!["dw", value(saved, "dw").filter(|dw| ["0", "1"].contains(dw)).unwrap_or("2")];
        if let Reply::Error(why) = cluster.try_call(0, &command(&["KIND", word]))? {
            let keeps_quorums = kind(current).is_some_and(DatabaseKind::has_local_quorums);
            let outcome = if keeps_quorums { "keeps its quorums" } else { "gets N = 3 and R = W = 2" };
            notice(&format!(
                "database {index} was {word} in the backup, but {outcome}, because KIND has failed: {why}"
            ));
            if !keeps_quorums {
                // Without their regions, the saved quorums would give the commands no order at all.
                quorums.extend(["n", "3", "r", "2", "w", "2"]);
            }
        }
    } else if kind(current).is_some_and(DatabaseKind::has_local_quorums) && kind(current) != kind(saved) {
        // Only another kind is sure to remove the stored one.
        cluster.call(0, &command(&["KIND", "exact"]))?;
    }
    if value(saved, "first-homes") != value(current, "first-homes") && !has_regions(current) {
        // The choice affects only speed, and a cluster whose upgrade is not confirmed refuses the default.
        let choice = value(saved, "first-homes").unwrap_or("auto");
        if let Reply::Error(why) = cluster.try_call(0, &command(&["FIRST-HOMES", choice]))? {
            notice(&format!(
                "database {index} had FIRST-HOMES {choice} in the backup, but keeps its own choice: {why}"
            ));
        }
    }
    cluster.call(0, &command(&[quorums, options(saved, &["sloppy", "conflict", "best-effort"])].concat()))?;
    match (value(saved, "reads"), value(current, "reads")) {
        (None, Some(_)) => cluster.call(0, &command(&["READS", "quorum"])).map(drop),
        // A large cluster refuses leases, and must still be able to take the data. Quorum reads give the same answers.
        (Some(reads), None) => cluster.try_call(0, &command(&["READS", reads])).map(|reply| {
            if let Reply::Error(why) = reply {
                notice(&format!("database {index} had leased reads in the backup, but reads quorums: {why}"));
            }
        }),
        _ => Ok(()),
    }
}
