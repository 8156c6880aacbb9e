//! The ACL command: manages users and their permissions.
//!
//! # Contract
//! - Rules, replies and errors match Redis 7.0. `OK` after a change means that every reachable node has saved and
//!   applied it, and that no concurrent or stale change will undo it. An error that begins with `NOQUORUM` means that
//!   the change applies on this node and will reach the others, but may lose to another change of the same user. Any
//!   other error means that nothing changed.
//! - A node neither changes nor saves users before it knows those of its cluster, and replies with `LOADING`.
//! - Replies, log lines and errors never contain a password, only its SHA-256 hash.

pub mod categories;
pub mod check;
pub mod configured;
pub mod file;
pub mod log;
pub mod password;
pub mod refusals;
pub mod rules;
pub mod unsupported;
pub mod users;

use super::admin::shared_settings;
use super::arguments::{integer, is, wrong_subcommand};
use super::step::Step;
use super::table::{Found, find, table};
use super::{CommandContext, Server, done, failure, text};
use crate::dynamo::gossip::registers::Registers;
use crate::dynamo::gossip::registers::turn::Edits;
use crate::resp::reply::Reply;
use crate::runtime::env::{random_bytes, spawn_blocking};
use crate::session::user::{DEFAULT_USER, Rules, Selector, User};
use bytes::Bytes;
use check::Denied;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use users::PREFIX;

const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER \
                       command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store \
                       users in the Redis configuration.";

/// The maximum number of random bits that `ACL GENPASS` generates.
const GENPASS_BITS_MAX: i64 = 4096;

/// Keeps the server's users and cluster-wide settings in sync with the shared registers.
pub fn follow(server: &Arc<Server>) {
    let follower = Arc::downgrade(server);
    server.coordinator.registers.follow(Box::new(move |registers| {
        if let Some(server) = follower.upgrade() {
            shared_settings::follow(&server, registers);
            server.users.follow(registers, &server.config.load(), &server.clients);
        }
    }));
}

/// Gives users the rules that `change` computes, on all nodes, and returns `reply` on success.
async fn change_on_all_nodes(
    server: Arc<Server>,
    reply: impl FnOnce() -> Reply,
    mut change: impl FnMut(&Registers) -> Result<Edits, String>,
) -> Reply {
    if server.users.are_provisional() {
        return Reply::error(failure::LOOKING);
    }
    let mut refusal = None;
    let edit = |registers: &Registers| change(registers).map_err(|why| refusal = Some(why)).unwrap_or_default();
    let changed = server.coordinator.registers.edit(PREFIX, server.coordinator.now_ms(), edit).await;
    match (refusal, changed) {
        (Some(why), _) => Reply::Error(format!("ERR {}", why.replace(char::is_control, " "))),
        (None, Ok(())) => reply(),
        (None, not_done) => failure::of_all_nodes(not_done, "change of users", "changed"),
    }
}

/// `ACL SETUSER name [rule …]`
pub fn setuser(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let Some(name) = std::str::from_utf8(&arguments[2]).ok().filter(|name| !rules::has_spaces(name)) else {
        return done(Reply::error("ERR Usernames can't contain spaces or null characters"));
    };
    // In an ACL file, the first rule of a user without a name would be read as its name.
    if name.is_empty() {
        return done(Reply::error("ERR Usernames can't be empty"));
    }
    let (server, name, arguments) = (context.server.clone(), name.to_owned(), arguments[3..].to_vec());
    let spared = context.session.client.share().spare();
    Step::Wait(Box::pin(async move {
        let _spared = spared;
        set(server, &name, &arguments).await
    }))
}

/// Changes a user's rules on all nodes.
pub async fn set(server: Arc<Server>, name: &str, arguments: &[Bytes]) -> Reply {
    let config = server.config.load_full();
    let change = |registers: &Registers| {
        let manner = users::manner(&config);
        let before = users::rules_of(registers, &config, name).unwrap_or_else(|| manner.user());
        let after = rules::describe(&rules::change(&before, arguments, manner)?);
        Ok(vec![(name.to_owned(), Some(after))])
    };
    change_on_all_nodes(server.clone(), || Reply::Ok, change).await
}

/// `ACL DELUSER name …`
pub fn deluser(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let names: BTreeSet<String> = arguments[2..].iter().map(|name| text(name).into_owned()).collect();
    if names.contains(DEFAULT_USER) {
        return done(Reply::error("ERR The 'default' user cannot be removed"));
    }
    let (server, spared) = (context.server.clone(), context.session.client.share().spare());
    Step::Wait(Box::pin(async move {
        let _spared = spared;
        let deleted = AtomicI64::new(0);
        let delete = |registers: &Registers| {
            let existing = registers.with_prefix(PREFIX).filter(|(name, _)| names.contains(*name));
            deleted.store(existing.count() as i64, Ordering::Relaxed);
            let known = names.iter().filter(|name| registers.is_known(&format!("{PREFIX}{name}")));
            Ok(known.map(|name| (name.clone(), None)).collect())
        };
        change_on_all_nodes(server.clone(), || Reply::Integer(deleted.load(Ordering::Relaxed)), delete).await
    }))
}

fn selector_fields(selector: &Selector) -> [(&'static str, Reply); 3] {
    [
        ("commands", Reply::text(rules::describe_commands(selector))),
        ("keys", Reply::text(rules::describe_keys(selector))),
        ("channels", Reply::text(rules::describe_channels(selector))),
    ]
}

/// `ACL GETUSER name`
pub fn getuser(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let Some(user) = context.server.users.get(&text(&arguments[2])) else { return done(Reply::Null) };
    let rules: Arc<Rules> = user.rules().clone();
    let mut fields = vec![
        ("flags", Reply::Set(rules::flags(&rules).into_iter().map(Reply::text).collect())),
        ("passwords", Reply::Array(rules.passwords.iter().map(|hash| Reply::text(hex::encode(hash))).collect())),
    ];
    fields.extend(selector_fields(&rules.selectors[0]));
    let others = rules.selectors[1..].iter().map(|selector| Reply::fields(selector_fields(selector)));
    fields.push(("selectors", Reply::Array(others.collect())));
    done(Reply::fields(fields))
}

/// `ACL LIST`
pub fn list(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let line = |user: &Arc<User>| Reply::text(file::line(&user.name, &user.rules()));
    done(Reply::Array(context.server.users.all().iter().map(line).collect()))
}

/// `ACL USERS`
pub fn users(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Array(context.server.users.all().iter().map(|user| Reply::text(&*user.name)).collect()))
}

/// `ACL WHOAMI`
pub fn whoami(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::text(&*context.session.user.name))
}

/// `ACL CAT [category]`
pub fn cat(_context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let category = match &arguments[2..] {
        [] => return done(Reply::Array(categories::CATEGORIES.into_iter().map(Reply::text).collect())),
        [category] => category,
        _ => return done(wrong_subcommand("ACL", &arguments[1])),
    };
    match categories::commands(&text(category)) {
        Some(commands) => {
            let name = |number: &u16| Reply::text(&*table().entries[usize::from(*number)].name);
            done(Reply::Array(commands.iter().map(name).collect()))
        }
        None => done(Reply::error(format!("ERR Unknown category '{}'", text(&category[..category.len().min(128)])))),
    }
}

/// `ACL GENPASS [bits]`
pub fn genpass(_context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let bits = match &arguments[2..] {
        [] => 256,
        [bits] => integer(bits)?,
        _ => return Err(wrong_subcommand("ACL", &arguments[1])),
    };
    if !(1..=GENPASS_BITS_MAX).contains(&bits) {
        return Err(Reply::error(format!(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to \
             {GENPASS_BITS_MAX}"
        )));
    }
    let random: [u8; GENPASS_BITS_MAX as usize / 8] = random_bytes();
    let mut password = hex::encode(random);
    password.truncate((bits as usize).div_ceil(4));
    Ok(done(Reply::text(password)))
}

/// `ACL LOG [count|RESET]`
pub fn log(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let mut log = context.server.users.log.lock();
    let limit = match &arguments[2..] {
        [] => 10,
        [reset] if is(reset, "RESET") => {
            log.clear();
            return Ok(done(Reply::Ok));
        }
        [count] => usize::try_from(integer(count)?).unwrap_or(0),
        _ => return Err(wrong_subcommand("ACL", &arguments[1])),
    };
    let now_ms = context.now_ms;
    let shown = |entry: &log::Entry| {
        let age_s = now_ms.saturating_sub(entry.at_ms) as f64 / 1000.0;
        let context = entry.refused.context;
        Reply::fields([
            ("count", Reply::Integer(entry.count as i64)),
            ("reason", Reply::text(entry.refused.reason.name())),
            ("context", Reply::text(context)),
            ("object", Reply::Bulk(entry.refused.object.clone().into())),
            ("username", Reply::text(&*entry.refused.user)),
            ("age-seconds", Reply::Double(age_s)),
            ("client-info", Reply::text(&*entry.client)),
            ("entry-id", Reply::Integer(entry.id as i64)),
            ("timestamp-created", Reply::Integer(entry.created_ms as i64)),
            ("timestamp-last-updated", Reply::Integer(entry.at_ms as i64)),
        ])
    };
    Ok(done(Reply::Array(log.newest().take(limit).map(shown).collect())))
}

/// `ACL DRYRUN name command [argument …]`
pub fn dryrun(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let Some(user) = context.server.users.get(&text(&arguments[2])) else {
        return done(Reply::error(format!("ERR User '{}' not found", text(&arguments[2]))));
    };
    let command = &arguments[3..];
    let Found::Command(entry) = find(command) else {
        return done(Reply::error(format!("ERR Command '{}' not found", text(&command[0]))));
    };
    if !entry.command.takes(command.len()) {
        return done(Reply::error(format!("ERR wrong number of arguments for '{}' command", entry.name)));
    }
    let denied = match check::check(&user.rules(), entry, command) {
        Ok(()) => return done(Reply::Ok),
        Err(Denied::Command) => format!("run the '{}' command", entry.name),
        Err(Denied::Key(place)) => format!("access the '{}' key", text(&command[place])),
        Err(Denied::Channel(place)) => format!("access the '{}' channel", text(&command[place])),
    };
    done(Reply::text(format!("This user has no permissions to {denied}")))
}

/// The file that `aclfile` names.
fn acl_file(context: &CommandContext) -> Result<PathBuf, Reply> {
    let path = &context.server.config.load().aclfile;
    if path.is_empty() { Err(Reply::error(NO_FILE)) } else { Ok(path.into()) }
}

/// `ACL SAVE`
pub fn save(context: &mut CommandContext, _arguments: &[Bytes]) -> Result<Step, Reply> {
    let path = acl_file(context)?;
    if context.server.users.are_provisional() {
        return Err(Reply::error(failure::LOOKING));
    }
    let users = context.server.users.all();
    let users: Vec<_> = users.iter().map(|user| (user.name.clone(), Rules::clone(&user.rules()))).collect();
    let (config, lines) = (context.server.config.load_full(), file::lines(&users));
    Ok(Step::Wait(Box::pin(async move {
        match spawn_blocking(move || file::write(&path, &lines)).await {
            Ok(Ok(())) => {
                configured::record(&config, &users).await;
                Reply::Ok
            }
            failed => {
                tracing::warn!("could not write the ACL file: {failed:?}");
                Reply::error(
                    "ERR There was an error trying to save the ACLs. Please check the server logs for more information",
                )
            }
        }
    })))
}

/// `ACL LOAD`: applies the ACL file on all nodes. As in Redis, this node then disconnects every client that is not
/// authenticated as `default`.
pub fn load(context: &mut CommandContext, _arguments: &[Bytes]) -> Result<Step, Reply> {
    let path = acl_file(context)?;
    let (server, spared) = (context.server.clone(), context.session.client.share().spare());
    Ok(Step::Wait(Box::pin(async move {
        let _spared = spared;
        let manner = users::manner(&server.config.load());
        let read = spawn_blocking(move || file::read(&path, manner)).await;
        let wanted = match read {
            Ok(Ok(wanted)) => wanted,
            Ok(Err(why)) => return Reply::Error(format!("ERR {}", why.replace(char::is_control, " "))),
            Err(_) => return Reply::error("ERR the node is stopping; nothing was changed"),
        };
        let replace = |registers: &Registers| {
            let known = registers.with_prefix(PREFIX).map(|(name, _)| (name.to_owned(), None));
            let removed = known.filter(|(name, _)| wanted.iter().all(|(kept, _)| kept != name));
            Ok(removed.chain(wanted.iter().map(|(name, rules)| (name.clone(), Some(rules::describe(rules))))).collect())
        };
        let reply = change_on_all_nodes(server.clone(), || Reply::Ok, replace).await;
        if reply == Reply::Ok {
            configured::record(&server.config.load_full(), &wanted).await;
            let others = server.users.all().into_iter().filter(|user| user.name != DEFAULT_USER);
            others.for_each(|user| users::disconnect(&server.clients, &user));
        }
        reply
    })))
}

/// The reply to `ACL HELP`.
pub const HELP: &str = "\
ACL <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
CAT [<category>]
    List the command categories, or the commands in one category.
DELUSER <username> [<username> ...]
    Delete users, on all nodes.
DRYRUN <username> <command> [<arg> ...]
    Check whether a user may run a command, without running it.
GENPASS [<bits>]
    Generate a password with the given number of random bits (default: 256).
GETUSER <username>
    Show a user's rules.
LIST
    Show all users as lines of an ACL file.
LOAD
    Load the users from this node's ACL file and apply them on all nodes.
LOG [<count> | RESET]
    Show the requests that this node denied, or clear the log.
SAVE
    Write the users into this node's ACL file.
SETUSER <username> <attribute> [<attribute> ...]
    Create or modify a user, on all nodes.
USERS
    List the names of all users.
WHOAMI
    Return the name of this connection's user.";
