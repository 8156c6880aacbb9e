//! `CONFIG`: reads and changes settings at run time.
//!
//! # Contract
//! - `SET` applies all pairs or none. It applies them to a copy of the settings, and installs the copy once every pair
//!   is accepted and no settings conflict.
//! - Some settings also change the cluster or reload TLS files. If a later step fails after such a change, the reply is
//!   `NOQUORUM` and says what was changed.
//! - Changing the zone or weight changes the ring. A new address (`cluster-announce-…`) is announced to all nodes
//!   before it takes effect.
//! - `GET` returns each setting once, however many patterns match it. For a policy, it returns the cluster's value
//!   for the selected database.
//! - Some Redis settings have no counterpart in Dynamis. They either have one fixed value and reject all others
//!   ([`crate::config::fixed`]), or accept any value and have no effect ([`crate::config::inert`]).
//! - `REWRITE` writes the current settings to the file that the node was started with.

use super::{maxclients, policy_settings, shared_settings};
use crate::command::acl::users::PREFIX;
use crate::command::arguments::is;
use crate::command::cluster::tls_ports;
use crate::command::observe::audit;
use crate::command::step::Step;
use crate::command::{CommandContext, Server, acl, done, failure, text};
use crate::config::{Config, REDACTED, load};
use crate::membership::NotDone;
use crate::membership::announced_address::AnnouncedAddress;
use crate::membership::ring_request::RingRequest;
use crate::resp::reply::Reply;
use crate::runtime::env::{spawn, spawn_blocking};
use crate::runtime::tls;
use crate::session::PortKind;
use crate::session::user::DEFAULT_USER;
use crate::util::glob;
use bytes::Bytes;
use std::sync::Arc;

/// `CONFIG GET pattern …`
pub fn get(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (config, coordinator) = (context.server.config.load(), &context.server.coordinator);
    let value = |name: &str| match (name, context.session.port_kind) {
        // This matches what `INFO` reports on this port.
        ("cluster-enabled", PortKind::Plain) => Some("no".to_owned()),
        _ => policy_settings::in_force(coordinator, context.session.scope.database, name).or_else(|| config.get(name)),
    };
    // Secrets are replaced by a placeholder. Setting a secret to that placeholder changes nothing.
    let value = |name: &str| {
        let value = value(name)?;
        Some(if !value.is_empty() && Config::is_secret(name) { REDACTED.to_owned() } else { value })
    };
    let shown = Config::names()
        .filter(|name| arguments[2..].iter().any(|pattern| glob::matches(pattern, name.as_bytes(), true)))
        .filter_map(|name| Some((Reply::text(name), Reply::text(value(name)?))));
    done(Reply::Map(shown.collect()))
}

/// `CONFIG SET name value …`
pub fn set(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (server, pairs) = (context.server.clone(), arguments[2..].to_vec());
    let before = server.config.load_full();
    let after = changed(&before, &pairs)?;
    if AnnouncedAddress::of(&after) != AnnouncedAddress::of(&before) {
        if (&after.zone, after.weight) != (&before.zone, before.weight) {
            return Err(failed("weight", "change the zone or weight and the announced address in separate commands"));
        }
        return Ok(Step::try_wait(async move {
            // A separate task finishes even if the client disconnects, so the announced address always matches the settings.
            let task = spawn(async move { announce(&server, &pairs).await });
            task.await.map_err(|_| Reply::error("NOQUORUM the node is stopping; the change may have been saved"))?
        }));
    }
    // Apply even an unchanged value, because the ring may differ from the settings after a cancelled change.
    if names(&pairs, "zone") || names(&pairs, "weight") {
        let zone = Some(after.zone).filter(|_| names(&pairs, "zone"));
        let weight = Some(after.weight).filter(|_| names(&pairs, "weight"));
        let request = RingRequest::Weigh { zone, weight, force: false };
        return Ok(Step::try_wait(async move {
            if let Err(why) = server.coordinator.membership().requested_change(request).await {
                let name = first_name(&pairs, |name| is(name, "zone") || is(name, "weight"));
                return Err(failed(&name.to_lowercase(), &why.replace(char::is_control, " ")));
            }
            prepare(&server, &pairs, vec!["the zone or weight"]).await
        }));
    }
    if is_slow(&server, &before, &after, &pairs) {
        return Ok(Step::try_wait(async move { prepare(&server, &pairs, Vec::new()).await }));
    }
    take(&server, after);
    Ok(done(Reply::Ok))
}

/// Whether a setting is among the pairs.
fn names(pairs: &[Bytes], name: &str) -> bool {
    pairs.chunks(2).any(|pair| is(&pair[0], name))
}

/// The first setting among the pairs to which an error applies, as the client has spelled it.
fn first_name(pairs: &[Bytes], applies: fn(&[u8]) -> bool) -> String {
    pairs.iter().step_by(2).find(|name| applies(name)).map(|name| text(name).into_owned()).unwrap_or_default()
}

fn take(server: &Server, after: Config) {
    (server.apply)(&after);
    server.tracker.configure(&after);
    shared_settings::take(server, &after);
    server.config.store(Arc::new(after));
    server.users.follow(&server.coordinator.registers.get(), &server.config.load(), &server.clients);
}

/// Whether the change needs I/O: reading TLS files, or updating the shared registers.
fn is_slow(server: &Server, before: &Config, after: &Config, pairs: &[Bytes]) -> bool {
    tls::differs(before, after)
        || before.announced_tls_port() != after.announced_tls_port()
        || shared_settings::NAMES.iter().any(|name| before.get(name) != after.get(name))
        || (names_password(pairs) && knows_default_user(server))
}

fn names_password(pairs: &[Bytes]) -> bool {
    pairs.chunks(2).any(|pair| is(&pair[0], "requirepass") && pair[1] != REDACTED)
}

fn knows_default_user(server: &Server) -> bool {
    server.coordinator.registers.get().get(&format!("{PREFIX}{DEFAULT_USER}")).is_some()
}

/// Runs the slow steps of a change. `applied` lists the parts that have taken effect, so that an error can report them.
async fn prepare(server: &Arc<Server>, pairs: &[Bytes], mut applied: Vec<&'static str>) -> Result<Reply, Reply> {
    apply_steps(server, pairs, &mut applied).await.map(|()| Reply::Ok).map_err(|reply| match reply {
        Reply::Error(line) if !applied.is_empty() => {
            failure::of_half_done(&format!("CONFIG SET changed {}, and then failed", applied.join(" and ")), &line)
        }
        reply => reply,
    })
}

/// Reloads the TLS files and updates the shared registers as needed, and then installs the new settings.
async fn apply_steps(server: &Arc<Server>, pairs: &[Bytes], applied: &mut Vec<&'static str>) -> Result<(), Reply> {
    let (before, after) = (server.config.load_full(), changed(&server.config.load(), pairs)?);
    if tls::differs(&before, &after) {
        let (tls, wanted) = (server.tls.clone(), after.clone());
        match spawn_blocking(move || tls.load(&wanted)).await {
            Ok(Ok(())) => applied.push("the TLS configuration"),
            Ok(Err(why)) => {
                tracing::warn!("CONFIG SET: {why}");
                let name = first_name(pairs, |name| name.starts_with(b"tls-"));
                return Err(failed(&name, &format!("Unable to update TLS configuration: {why}")));
            }
            Err(_) => return Err(Reply::error("ERR the node is stopping")),
        }
    }
    if names_password(pairs) && knows_default_user(server) {
        let rule = if after.requirepass.is_empty() { "nopass".to_owned() } else { format!(">{}", after.requirepass) };
        let rules = [Bytes::from_static(b"resetpass"), Bytes::from(rule)];
        match acl::set(server.clone(), DEFAULT_USER, &rules).await {
            Reply::Ok => applied.push("the password"),
            refusal => return Err(refusal),
        }
    }
    if before.announced_tls_port() != after.announced_tls_port() {
        // The change takes effect once this node has saved it. Nodes that missed it receive it later.
        if let Err(NotDone::NothingChanged(why)) = tls_ports::publish(&server.coordinator, &after).await {
            return Err(failed("cluster-announce-tls-port", &why));
        }
        applied.push("the announced TLS port");
    }
    for name in shared_settings::NAMES.into_iter().filter(|name| before.get(name) != after.get(name)) {
        if let Err(NotDone::NothingChanged(why)) = shared_settings::spread(server, &after, name).await {
            return Err(failed(name, &why));
        }
        applied.push(name);
    }
    take(server, changed(&server.config.load(), pairs)?);
    Ok(())
}

/// Applies a change that includes this node's announced address. The membership list is updated first.
async fn announce(server: &Arc<Server>, pairs: &[Bytes]) -> Result<Reply, Reply> {
    // Two concurrent changes would each announce an address without the other's update.
    let _guard = server.announcing.lock().await;
    let announced_address = AnnouncedAddress::of(&changed(&server.config.load(), pairs)?);
    if let Err(why) = server.coordinator.membership().announce(announced_address).await {
        let name = first_name(pairs, |name| name.to_ascii_lowercase().starts_with(b"cluster-announce-"));
        return Err(failed(&name, &why));
    }
    // Other settings may have changed meanwhile.
    prepare(server, pairs, vec!["the announced address"]).await
}

fn failed(name: &str, why: &str) -> Reply {
    Reply::error(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"))
}

/// Returns a copy of the settings with all name-value pairs applied.
fn changed(before: &Config, pairs: &[Bytes]) -> Result<Config, Reply> {
    if !pairs.len().is_multiple_of(2) {
        return Err(crate::command::arguments::syntax_error());
    }
    let mut names: Vec<String> = Vec::new();
    // As in Redis, check all names before any value, and report the first invalid one.
    for pair in pairs.chunks(2) {
        let (given, name) = (text(&pair[0]), text(&pair[0]).to_lowercase());
        match Config::mutable(&name) {
            None => {
                let refusal = format!("ERR Unknown option or number of arguments for CONFIG SET - '{given}'");
                return Err(Reply::error(refusal));
            }
            // A fixed setting may be set to its one valid value, which is checked below.
            Some(false) if !Config::is_fixed(&name) => return Err(failed(&given, "can't set immutable config")),
            Some(_) if names.contains(&name) => return Err(failed(&given, "duplicate parameter")),
            Some(_) => names.push(name),
        }
    }
    let mut after = before.clone();
    for (name, pair) in names.iter().zip(pairs.chunks(2)) {
        let value = std::str::from_utf8(&pair[1]).map_err(|_| failed(name, "the value is not UTF-8"))?;
        after.change(name, value).map_err(|why| failed(name, &why.reason()))?;
    }
    after.check().map_err(|why| failed(&names[0], &why.to_string()))?;
    audit::parse(&after.audit_commands).map_err(|why| failed("audit-commands", &why))?;
    if after.maxclients > before.maxclients {
        maxclients::admit(after.maxclients).map_err(|why| failed("maxclients", &why))?;
    }
    Ok(after)
}

/// `CONFIG REWRITE`
pub fn rewrite(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let Some(path) = context.server.config_file.clone() else {
        return done(Reply::error("ERR The server is running without a config file"));
    };
    let mut config = Config::clone(&context.server.config.load());
    if context.server.has_automatic_threads.load(std::sync::atomic::Ordering::Relaxed) {
        config.io_threads = 0;
    }
    Step::Wait(Box::pin(async move {
        let store = move || load::store(&path, &config).map(|()| shared_settings::record_rewritten(&config));
        match spawn_blocking(store).await {
            Ok(Ok(())) => Reply::Ok,
            Ok(Err(error)) => Reply::error(format!("ERR Rewriting config file: {error}")),
            Err(_) => Reply::error("ERR Rewriting config file: the node is stopping; the file is unchanged"),
        }
    }))
}

/// `CONFIG RESETSTAT`
pub fn resetstat(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.server.stats.reset();
    context.server.rates.clear();
    context.server.coordinator.replica().stats.expired.store(0, std::sync::atomic::Ordering::Relaxed);
    context.server.coordinator.eviction.evicted.store(0, std::sync::atomic::Ordering::Relaxed);
    done(Reply::Ok)
}

/// The reply to `CONFIG HELP`.
pub const HELP: &str = "\
CONFIG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
GET <pattern> [<pattern> ...]
    Show the settings whose names match, with their values.
SET <name> <value> [<name> <value> ...]
    Change settings of this node until it stops.
REWRITE
    Write the current settings to the configuration file that this node was started with.
RESETSTAT
    Reset the counters reported by INFO.";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{arguments, error_line};

    fn change(text: &str) -> Result<Config, Reply> {
        changed(&Config::default(), &arguments(text))
    }

    fn refusal(text: &str) -> String {
        error_line(change(text).unwrap_err())
    }

    #[test]
    fn all_pairs_are_applied_together() {
        let config = change("timeout 5 MAXCLIENTS 7").unwrap();
        assert_eq!((config.timeout, config.maxclients), (5, 7));
    }

    #[test]
    fn errors_match_redis() {
        assert_eq!(refusal("foo 1"), "ERR Unknown option or number of arguments for CONFIG SET - 'foo'");
        assert_eq!(refusal("timeout 1 foo"), "ERR syntax error");
        assert_eq!(
            refusal("timeout 1 timeout 2"),
            "ERR CONFIG SET failed (possibly related to argument 'timeout') - duplicate parameter"
        );
        assert_eq!(
            refusal("port 7"),
            "ERR CONFIG SET failed (possibly related to argument 'port') - can't set immutable config"
        );
        assert_eq!(
            refusal("maxclients 7 timeout x"),
            "ERR CONFIG SET failed (possibly related to argument 'timeout') - argument couldn't be parsed into an integer"
        );
    }
}
