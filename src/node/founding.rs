//! Compares the settings that apply only when a cluster is founded with the cluster that this node is in.
//!
//! # Contract
//! - A setting that was given and differs from the cluster's value is reported with both values and the command that
//!   changes it.
//! - A setting that was not given is not reported, because the operator did not ask for its default.

use super::cluster::policies;
use crate::config::Config;
use crate::domain::key::DATABASES;
use crate::domain::policy::{Conflict, Policy};
use std::collections::{BTreeMap, BTreeSet};

/// Formats one setting of a policy as it is written in the configuration.
type Value = fn(&Policy) -> String;

/// A policy's settings, by name.
const SETTINGS: [(&str, Value); 6] = [
    ("n", |policy| policy.n.to_string()),
    ("r", |policy| policy.r.to_string()),
    ("w", |policy| policy.w.to_string()),
    ("dw", |policy| policy.dw.to_string()),
    ("sloppy", |policy| if policy.sloppy { "yes" } else { "no" }.to_owned()),
    ("conflict", |policy| if policy.conflict == Conflict::Newest { "newest" } else { "siblings" }.to_owned()),
];

/// Returns a warning for each difference. `given` names the settings that were set explicitly, and `of` returns the
/// cluster's policy for a database.
pub fn ignored(config: &Config, given: &BTreeSet<String>, of: impl Fn(u8) -> Policy, partitions: usize) -> Vec<String> {
    let mut found = Vec::new();
    if given.contains("partitions") && usize::from(config.partitions) != partitions {
        found.push(format!(
            "the configured partitions = {} has no effect: this cluster has {partitions}; DYN.SPLIT doubles them",
            config.partitions
        ));
    }
    let mut databases: BTreeMap<Difference, Vec<u8>> = BTreeMap::new();
    for (index, wanted) in (0..DATABASES).zip(policies(config)) {
        let is_given = |name: &str| {
            let own = config.databases.iter().any(|database| database.index == index && database.names(name));
            own || given.contains(name)
        };
        let difference = difference(&wanted, &of(index), is_given);
        if !difference.is_empty() {
            databases.entry(difference).or_default().push(index);
        }
    }
    found.extend(databases.iter().map(|(difference, indexes)| sentence(difference, indexes)));
    found
}

/// The name, configured value and cluster value of each setting that differs.
type Difference = Vec<(&'static str, String, String)>;

fn difference(wanted: &Policy, found: &Policy, is_given: impl Fn(&str) -> bool) -> Difference {
    let compared = SETTINGS.iter().map(|(name, value)| (*name, value(wanted), value(found)));
    compared.filter(|(name, wanted, found)| wanted != found && is_given(name)).collect()
}

fn sentence(difference: &Difference, indexes: &[u8]) -> String {
    let differ = difference.iter().map(|(name, wanted, found)| format!("{name} = {wanted} (the cluster has {found})"));
    let options: String =
        difference.iter().map(|(name, wanted, _)| format!(" {} {wanted}", name.to_uppercase())).collect();
    let numbers: Vec<_> = indexes.iter().map(u8::to_string).collect();
    let (whose, each) = match indexes {
        [_] => (format!("database {}", numbers[0]), ""),
        _ if indexes.len() == usize::from(DATABASES) => ("every database".to_owned(), ", and so on for each"),
        _ => (format!("databases {}", numbers.join(", ")), ", and so on for each"),
    };
    format!(
        "the configuration has no effect on the policy of {whose}, because policies are cluster state once the \
         cluster is founded: {}; to change it: DYN.DATABASE {}{options}{each}",
        differ.collect::<Vec<_>>().join(", "),
        numbers[0]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(text: &str, change: impl Fn(u8, &mut Policy)) -> Vec<String> {
        let config = crate::config::file::parse(text).unwrap();
        let of = |index| {
            let mut policy = Policy::default();
            change(index, &mut policy);
            policy
        };
        ignored(&config, &crate::config::file::keys(text), of, 256)
    }

    #[test]
    fn matching_and_omitted_settings_cause_no_warning() {
        let same = "n = 3\nr = 2\nsloppy = true\npartitions = 256\n[[database]]\nindex = 1\nconflict = 'siblings'";
        assert_eq!(warnings(same, |_, _| {}), [""; 0]);
        // Settings that were not given are not reported, even if `DYN.DATABASE` has changed them.
        assert_eq!(warnings("port = 7001", |_, policy| policy.n = 5), [""; 0]);
    }

    #[test]
    fn each_difference_names_both_values_and_the_command() {
        let warnings = warnings("n = 1\nr = 1\nw = 1\npartitions = 512", |_, _| {});
        assert_eq!(
            warnings,
            [
                "the configured partitions = 512 has no effect: this cluster has 256; DYN.SPLIT doubles them",
                "the configuration has no effect on the policy of every database, because policies are cluster state once \
             the cluster is founded: \
             n = 1 (the cluster has 3), r = 1 (the cluster has 2), w = 1 (the cluster has 2); to change it: \
             DYN.DATABASE 0 N 1 R 1 W 1, and so on for each",
            ]
        );
    }

    #[test]
    fn warnings_group_databases_by_their_differences() {
        let text = "n = 3\n[[database]]\nindex = 4\nconflict = 'newest'\nsloppy = 'no'";
        let warnings = warnings(text, |index, policy| policy.n = if index == 2 || index == 3 { 5 } else { 3 });
        let end = |line: &String| line.split("founded: ").last().unwrap().to_owned();
        assert_eq!(
            warnings.iter().map(end).collect::<Vec<_>>(),
            [
                "n = 3 (the cluster has 5); to change it: DYN.DATABASE 2 N 3, and so on for each",
                "sloppy = no (the cluster has yes), conflict = newest (the cluster has siblings); to change it: \
             DYN.DATABASE 4 SLOPPY no CONFLICT newest",
            ]
        );
        assert!(warnings[0].contains("databases 2, 3") && warnings[1].contains("database 4"), "{warnings:?}");
    }
}
