//! Saves and restores a cluster's database policies, users and function libraries.

use super::manifest::Settings;
use crate::cli::cluster::Cluster;
use crate::cli::connection::Shapes;
use crate::cli::loader::Loader;
use crate::cli::selection::Selection;
use crate::command::rdb::libraries;
use crate::command::script::catalog;
use crate::domain::key::DATABASES;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The rules that clear a user. `reset` would also add `sanitize-payload`.
const RESET: [&str; 5] = ["resetpass", "resetkeys", "resetchannels", "clearselectors", "-@all"];

/// The last field of a policy in a cluster with regions. It follows from the others.
const KIND: &str = " kind ";

fn policy(cluster: &mut Cluster, database: u64) -> Result<String, String> {
    let reply = cluster.call(0, &["DYN.DATABASE", &database.to_string()])?;
    Ok(reply.items().iter().map(Shapes::to_text).collect::<Vec<_>>().join(" "))
}

fn users(cluster: &mut Cluster) -> Result<Vec<String>, String> {
    Ok(cluster.call(0, &["ACL", "LIST"])?.items().iter().map(Shapes::to_text).collect())
}

/// The name in a line of `ACL LIST`.
fn name(user: &str) -> &str {
    user.split(' ').nth(1).unwrap_or_default()
}

/// Reads the settings of a cluster.
pub fn read(cluster: &mut Cluster) -> Result<Settings, String> {
    let policies = (0..DATABASES).map(|database| policy(cluster, database.into())).collect::<Result<_, _>>()?;
    let sources = libraries::open(&cluster.call(0, &["FUNCTION", "DUMP"])?.bulk(), catalog::BYTES_MAX)?;
    Ok(Settings {
        policies,
        users: users(cluster)?,
        functions: sources.iter().map(|source| STANDARD.encode(source)).collect(),
    })
}

/// Restores the policies of the selected databases. This comes before the keys, or `CONFLICT newest` could discard
/// siblings.
pub fn restore_policies(loader: &mut Loader, settings: &Settings, selection: &Selection) -> Result<(), String> {
    for (database, wanted) in (0..).zip(&settings.policies) {
        let Some(target) = selection.target(database) else { continue };
        let current = policy(&mut loader.cluster, target)?;
        if current != *wanted {
            let index = target.to_string();
            let wanted = match wanted.split_once(KIND) {
                // Without regions, these quorums would give the commands no order at all.
                Some((options, "regional")) if !current.contains(KIND) => &format!("{options} n 3 r 2 w 2"),
                Some((options, _)) => options,
                None => wanted,
            };
            loader
                .cluster
                .call(0, &["DYN.DATABASE", &index].into_iter().chain(wanted.split(' ')).collect::<Vec<_>>())?;
            // Changing N changes both the ring and the size of a majority.
            loader.cluster.require_stable()?;
            loader.cluster = loader.cluster.duplicate(0);
        }
    }
    Ok(())
}

pub fn restore_functions(loader: &mut Loader, settings: &Settings) -> Result<(), String> {
    let source =
        |text| STANDARD.decode(text).map_err(|error| format!("a function library in the manifest is damaged: {error}"));
    settings.functions.iter().try_for_each(|text| loader.add_library(&source(text)?.into()))
}

/// Restores the users. Unless `overwrites` is set, it only adds missing users and replaces a `default` user that has no
/// password.
pub fn restore_users(cluster: &mut Cluster, settings: &Settings, overwrites: bool) -> Result<(), String> {
    let existing = users(cluster)?;
    let is_open_default = |user: &String| name(user) == "default" && user.split(' ').any(|rule| rule == "nopass");
    let is_kept = |user: &String| !overwrites && !is_open_default(user);
    let is_wanted =
        |user: &&String| !existing.iter().any(|other| other == *user || (name(other) == name(user) && is_kept(other)));
    let mut wanted: Vec<&String> = settings.users.iter().filter(is_wanted).collect();
    // Restore this connection's own user last, because the change may lock it out.
    wanted.sort_by_key(|user| name(user) == cluster.user());
    for user in wanted {
        cluster.call(
            0,
            &["ACL", "SETUSER", name(user)].into_iter().chain(RESET).chain(user.split(' ').skip(2)).collect::<Vec<_>>(),
        )?;
    }
    Ok(())
}
