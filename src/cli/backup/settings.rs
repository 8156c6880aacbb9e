//! Saves a cluster's settings, and restores its users and function libraries.

use super::manifest::Settings;
use super::policies;
use crate::cli::cluster::Cluster;
use crate::cli::loader::Loader;
use crate::domain::key::DATABASES;
use crate::resp::reply::Reply;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

/// The rules that clear a user. `reset` would also add `sanitize-payload`.
const RESET: [&str; 5] = ["resetpass", "resetkeys", "resetchannels", "clearselectors", "-@all"];

fn users(cluster: &mut Cluster) -> Result<Vec<String>, String> {
    Ok(cluster.call(0, &["ACL", "LIST"])?.items().iter().map(Reply::to_text).collect())
}

/// The name in a line of `ACL LIST`.
fn name(user: &str) -> &str {
    user.split(' ').nth(1).unwrap_or_default()
}

pub fn read(cluster: &mut Cluster) -> Result<Settings, String> {
    let policies = (0..DATABASES).map(|database| policies::read(cluster, database.into())).collect::<Result<_, _>>()?;
    let sources = cluster.functions()?;
    Ok(Settings {
        policies,
        users: users(cluster)?,
        functions: sources.iter().map(|source| STANDARD.encode(source)).collect(),
    })
}

/// The sources of the function libraries.
pub fn libraries(settings: &Settings) -> Result<Vec<Bytes>, String> {
    let sources = settings.functions.iter().map(|text| STANDARD.decode(text).map(Bytes::from));
    sources.collect::<Result<_, _>>().map_err(|error| format!("a function library in the manifest is damaged: {error}"))
}

pub fn restore_functions(loader: &mut Loader, settings: &Settings) -> Result<(), String> {
    libraries(settings)?.iter().try_for_each(|source| loader.add_library(source))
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
