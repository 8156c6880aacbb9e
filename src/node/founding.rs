//! Reconciles the settings that [are cluster state](policy_settings) with the cluster that this node is in.
//!
//! The node that founds a cluster gives it these values, and commands may change them later. Each node therefore
//! records the values that it last read, so that it can tell an edit from a setting that is merely out of date.
//!
//! # Contract
//! - An edit is applied to the whole cluster before this node serves clients, or the node refuses to start.
//! - An edit that would move data is refused: one of `partitions`, or of N, R or W in a cluster of several nodes.
//! - Removing a setting restores its default, unless a command has replaced its value.
//! - An unedited setting changes nothing, and neither does a node that is new to the cluster. If it differs from the
//!   cluster's value, it is reported with both values and the command that changes it.

use super::cluster::{first_homes, policies};
use super::error::StartError;
use crate::command::admin::policy_settings::{self, NAMES};
use crate::config::{Config, Reads};
use crate::coordinator::Coordinator;
use crate::domain::key::DATABASES;
use crate::domain::policy::Policy;
use crate::membership::NotDone;
use crate::membership::best_effort::register_name;
use crate::membership::ring_request::RingRequest;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::absent_if_damaged;
use std::collections::{BTreeMap, BTreeSet};

/// The file in the data directory that holds the [`Given`] values that this node last read, in postcard.
const LAST_READ_FILE: &str = "policies-read";

/// The values that a configuration gives explicitly, by database index and name.
type Given = BTreeMap<(u8, String), String>;

/// A setting whose configured value is not the cluster's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Difference {
    name: &'static str,
    configured: String,
    in_force: String,
}

/// The differences of each database index that has any. Those of `partitions` belong to index 0.
type Differences = BTreeMap<u8, Vec<Difference>>;

/// Applies or refuses the edits since this node's last start. `given` names the settings that were set explicitly.
pub async fn apply_edits(
    coordinator: &Coordinator,
    config: &Config,
    given: &BTreeSet<String>,
    data_dir: &DataDir,
    is_new_to_cluster: bool,
) -> Result<(), StartError> {
    let saved = absent_if_damaged(data_dir.read_checksummed(LAST_READ_FILE))?;
    let before: Option<Given> = saved.and_then(|saved| postcard::from_bytes(&saved).ok());
    let now = given_values(config, given);
    if before.as_ref() == Some(&now) {
        return Ok(());
    }
    if let Some(before) = before.filter(|_| !is_new_to_cluster) {
        let edits = edits(config, &before, &now, |index, name| policy_settings::in_force(coordinator, index, name));
        check(coordinator, config, &edits).map_err(StartError::Setting)?;
        for (index, edits) in &edits {
            apply(coordinator, config, *index, edits).await.map_err(|why| {
                StartError::Setting(format!(
                    "could not apply the edited policy of database {index}: {why}; other edits may have been applied; \
                     correct the cause, or undo the edit"
                ))
            })?;
        }
        for sentence in sentences(&edits) {
            tracing::info!("applied the edited policy of {}: {}", sentence.whose, sentence.values);
        }
    }
    if let Err(error) = data_dir.write_checksummed(LAST_READ_FILE, &postcard::to_allocvec(&now).unwrap_or_default()) {
        tracing::warn!(%error, "could not record the configured policies, so the next start may miss an edit; check this node's disk");
    }
    Ok(())
}

/// Returns a warning for each given setting that differs from the cluster's value.
pub fn outdated(coordinator: &Coordinator, config: &Config, given: &BTreeSet<String>) -> Vec<String> {
    let given = given_values(config, given);
    let in_force = |index, name: &str| policy_settings::in_force(coordinator, index, name);
    // Leases begin in the background, and that task reports its own failures.
    let differences = differences(config, in_force, |index, Difference { name, configured, .. }| {
        configured != Reads::Leased.word() && given.contains_key(&(index, (*name).to_owned()))
    });
    let warning = |Sentence { whose, values, command }| {
        format!(
            "the configuration has no effect on {whose}, because the cluster has its own values: {values}; correct the \
             configuration, or run {command}"
        )
    };
    sentences(&differences).into_iter().map(warning).collect()
}

/// The settings that belong to a database index.
fn names(index: u8) -> impl Iterator<Item = &'static str> {
    NAMES.into_iter().filter(move |name| *name != "partitions" || index == 0)
}

fn given_values(config: &Config, given: &BTreeSet<String>) -> Given {
    let mut values = Given::new();
    for index in 0..DATABASES {
        let (table, own) = (config.databases.iter().find(|table| table.index == index), config.for_database(index));
        for name in names(index).filter(|name| given.contains(*name) || table.is_some_and(|table| table.names(name))) {
            values.insert((index, name.to_owned()), own.get(name).unwrap_or_default());
        }
    }
    values
}

/// Compares the configuration with the cluster, and keeps the differences that `matters` chooses.
fn differences(
    config: &Config,
    in_force: impl Fn(u8, &str) -> Option<String>,
    matters: impl Fn(u8, &Difference) -> bool,
) -> Differences {
    let mut found = Differences::new();
    for index in 0..DATABASES {
        let own = config.for_database(index);
        for name in names(index) {
            let (Some(configured), Some(in_force)) = (own.get(name), in_force(index, name)) else { continue };
            let difference = Difference { name, configured, in_force };
            if difference.configured != difference.in_force && matters(index, &difference) {
                found.entry(index).or_default().push(difference);
            }
        }
    }
    found
}

/// The differences that the operator has caused by changing the configuration from `before` to `now`.
fn edits(config: &Config, before: &Given, now: &Given, in_force: impl Fn(u8, &str) -> Option<String>) -> Differences {
    differences(config, in_force, |index, Difference { name, in_force, .. }| {
        let key = (index, (*name).to_owned());
        match now.get(&key) {
            Some(value) => before.get(&key) != Some(value),
            // The number of partitions cannot return to its default.
            None => *name != "partitions" && before.get(&key) == Some(in_force),
        }
    })
}

fn is_quorum(edit: &Difference) -> bool {
    ["n", "r", "w"].contains(&edit.name)
}

/// Refuses the edits that cannot be applied, before any of them is.
fn check(coordinator: &Coordinator, config: &Config, edits: &Differences) -> Result<(), String> {
    let has_peers = coordinator.view().nodes.len() > 1;
    let mut moving = edits.clone();
    for edits in moving.values_mut() {
        edits.retain(|edit| edit.name == "partitions" || (has_peers && is_quorum(edit)));
    }
    if let Some(Sentence { whose, values, command }) = sentences(&moving).first() {
        return Err(format!(
            "the edited settings of {whose} need a ring change, which a restart does not begin: {values}; nothing was \
             changed; undo the edit, or first run this on a node that serves: {command}"
        ));
    }
    for (index, edits) in edits {
        edited_policy(coordinator, config, *index, edits).check().map_err(|why| {
            format!("the edited settings contradict the policy of database {index}: {why}; nothing was changed")
        })?;
    }
    Ok(())
}

/// The cluster's policy for a database index, with the edits applied.
fn edited_policy(coordinator: &Coordinator, config: &Config, index: u8, edits: &[Difference]) -> Policy {
    let configured = policies(config)[usize::from(index)];
    let mut policy = coordinator.view().configured[usize::from(coordinator.databases().stored(index))];
    for edit in edits {
        match edit.name {
            "n" => policy.n = configured.n,
            "r" => policy.r = configured.r,
            "w" => policy.w = configured.w,
            "dw" => policy.dw = configured.dw,
            "sloppy" => policy.sloppy = configured.sloppy,
            "conflict" => policy.conflict = configured.conflict,
            _ => {}
        }
    }
    policy
}

/// Makes the changes that `DYN.DATABASE` would make for the edits of one database index.
async fn apply(coordinator: &Coordinator, config: &Config, index: u8, edits: &[Difference]) -> Result<(), String> {
    let (membership, stored) = (coordinator.membership(), coordinator.databases().stored(index));
    let policy = edited_policy(coordinator, config, index, edits);
    if policy != coordinator.view().configured[usize::from(stored)] {
        match membership.set_policy(stored, policy).await {
            // The ring change is late, and the other options have not been saved.
            Err(NotDone::NotEverywhere(why)) if edits.iter().any(is_quorum) => return Err(why),
            outcome => saved_here(outcome)?,
        }
    }
    for Difference { name, configured, .. } in edits {
        match *name {
            "best-effort" => {
                let (text, now_ms, me) = (Some(configured.clone()), coordinator.now_ms(), coordinator.view().own().tag);
                let register = register_name(stored);
                saved_here(coordinator.registers.change(|registers| registers.set(&register, text, now_ms, me)).await)?;
            }
            "first-homes" => {
                membership.requested_change(RingRequest::FirstHomes(stored, first_homes(config, index))).await?
            }
            "reads" => {
                membership.requested_change(RingRequest::Reads(stored, configured == Reads::Leased.word())).await?
            }
            _ => {}
        }
    }
    Ok(())
}

/// Accepts a change that this node has saved. The nodes that have missed it learn of it later.
fn saved_here(outcome: Result<(), NotDone>) -> Result<(), String> {
    match outcome {
        Ok(()) | Err(NotDone::NotEverywhere(_)) => Ok(()),
        Err(NotDone::NothingChanged(why)) => Err(why),
    }
}

/// The parts of a message about differences that some databases share.
#[derive(Debug, PartialEq, Eq)]
struct Sentence {
    whose: String,
    values: String,
    /// The command that gives the cluster the configured values.
    command: String,
}

fn sentences(differences: &Differences) -> Vec<Sentence> {
    let mut groups: BTreeMap<Vec<&Difference>, Vec<u8>> = BTreeMap::new();
    for (index, differences) in differences {
        // Each of these has a command of its own.
        let (apart, together): (Vec<_>, Vec<_>) = differences
            .iter()
            .partition(|difference| ["partitions", "first-homes", "reads"].contains(&difference.name));
        for group in apart.into_iter().map(|one| vec![one]).chain([together]).filter(|group| !group.is_empty()) {
            groups.entry(group).or_default().push(*index);
        }
    }
    groups.iter().map(|(group, indexes)| sentence(group, indexes)).collect()
}

fn sentence(differences: &[&Difference], indexes: &[u8]) -> Sentence {
    let (mut values, mut options) = (Vec::new(), Vec::new());
    for Difference { name, configured, in_force } in differences {
        values.push(format!("{name} = {configured} (instead of {in_force})"));
        options.push(format!("{} {configured}", name.to_uppercase()));
    }
    let numbers: Vec<_> = indexes.iter().map(u8::to_string).collect();
    let first = format!("DYN.DATABASE {} {}", numbers[0], options.join(" "));
    let (whose, command) = match indexes.len() {
        _ if differences[0].name == "partitions" => ("the ring".to_owned(), "DYN.SPLIT, which doubles them".to_owned()),
        1 => (format!("database {}", numbers[0]), first),
        count if count == usize::from(DATABASES) => ("every database".to_owned(), first + ", and so on for each"),
        _ => (format!("databases {}", numbers.join(", ")), first + ", and so on for each"),
    };
    Sentence { whose, values: values.join(", "), command }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::file;

    /// Describes the edits from one file to another, in a cluster whose values are those of a third.
    fn described(before: &str, now: &str, cluster: &str) -> Vec<String> {
        let given = |text: &str| given_values(&file::parse(text).unwrap(), &file::keys(text));
        let cluster = file::parse(cluster).unwrap();
        let in_force = |index, name: &str| cluster.for_database(index).get(name);
        let edits = edits(&file::parse(now).unwrap(), &given(before), &given(now), in_force);
        let line = |Sentence { whose, values, command }| format!("{whose}: {values}: {command}");
        sentences(&edits).into_iter().map(line).collect()
    }

    #[test]
    fn a_value_that_a_command_has_set_outlasts_an_unedited_or_removed_setting() {
        for (before, now) in [("n = 3", "n = 3"), ("", "port = 7001"), ("n = 3", "n = 5"), ("n = 3", "")] {
            assert_eq!(described(before, now, "n = 5"), [""; 0], "{before} to {now}");
        }
        assert_eq!(described("partitions = 64", "", "partitions = 64"), [""; 0]);
    }

    #[test]
    fn added_changed_and_removed_settings_are_edits() {
        let line = "every database: dw = 2 (instead of 1): DYN.DATABASE 0 DW 2, and so on for each";
        assert_eq!(described("", "dw = 2", "dw = 1"), [line]);
        assert_eq!(described("dw = 1", "dw = 2", "dw = 1"), [line]);
        let table = "[[database]]\nindex = 4\nconflict = 'newest'\nsloppy = 'no'";
        let line = "database 4: sloppy = yes (instead of no), conflict = siblings (instead of newest): \
                    DYN.DATABASE 4 SLOPPY yes CONFLICT siblings";
        assert_eq!(described(table, "", table), [line]);
    }

    #[test]
    fn partitions_and_reads_have_commands_of_their_own() {
        assert_eq!(
            described("", "partitions = 512\n[[database]]\nindex = 0\nreads = 'leased'\ndw = 1", ""),
            [
                "database 0: dw = 1 (instead of 0): DYN.DATABASE 0 DW 1",
                "the ring: partitions = 512 (instead of 256): DYN.SPLIT, which doubles them",
                "database 0: reads = leased (instead of quorum): DYN.DATABASE 0 READS leased",
            ]
        );
    }
}
