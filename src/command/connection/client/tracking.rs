//! `CLIENT TRACKING` and related commands, which control [key tracking](crate::session::tracking) for client-side caches.

use crate::command::arguments::{integer, is, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, done, text};
use crate::resp::reply::Reply;
use crate::session::clients::Clients;
use crate::session::tracking::{Options, Tracking};
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;

/// The maximum number of prefixes for one client. Each changed key is compared with all of them.
const PREFIXES_MAX: usize = 1000;

/// `CLIENT TRACKING ON|OFF [REDIRECT client-id] [PREFIX prefix …] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`
pub fn tracking(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (options, is_broadcast) = options(&context.server.clients, &arguments[3..])?;
    if is(&arguments[2], "ON") {
        return turn_on(context, options, is_broadcast);
    } else if !is(&arguments[2], "OFF") {
        return Err(syntax_error());
    }
    context.session.stop_tracking();
    Ok(done(Reply::Ok))
}

/// Checks a `CLIENT TRACKING` request without applying it. It may redirect to one of `clients`.
pub fn check(clients: &Clients, arguments: &[Bytes]) -> Result<(), Reply> {
    let (options, is_broadcast) = options(clients, &arguments[3..])?;
    if is(&arguments[2], "ON") {
        check_modes(None, &options, is_broadcast).map_err(Reply::error)
    } else {
        is(&arguments[2], "OFF").then_some(()).ok_or_else(syntax_error)
    }
}

/// The options, and whether `BCAST` is among them.
fn options(clients: &Clients, arguments: &[Bytes]) -> Result<(Options, bool), Reply> {
    let (mut options, mut is_broadcast, mut rest) = (Options::default(), false, arguments.iter());
    while let Some(option) = rest.next() {
        if is(option, "BCAST") {
            is_broadcast = true;
        } else if is(option, "OPTIN") {
            options.is_opt_in = true;
        } else if is(option, "OPTOUT") {
            options.is_opt_out = true;
        } else if is(option, "NOLOOP") {
            options.is_no_loop = true;
        } else if is(option, "PREFIX") {
            options.prefixes.push(Bytes::copy_from_slice(rest.next().ok_or_else(syntax_error)?));
        } else if is(option, "REDIRECT") {
            let id = rest.next().ok_or_else(syntax_error)?;
            if options.redirect != 0 {
                return Err(Reply::error("ERR A client can only redirect to a single other client"));
            }
            options.redirect = integer(id)? as u64;
            if clients.get(options.redirect).is_none() {
                return Err(Reply::error("ERR The client ID you want redirect to does not exist"));
            }
        } else {
            return Err(syntax_error());
        }
    }
    Ok((options, is_broadcast))
}

fn turn_on(context: &mut CommandContext, mut options: Options, is_broadcast: bool) -> Result<Step, Reply> {
    let (session, server) = (&mut *context.session, context.server);
    let old = session.tracking.as_deref().map(Tracking::options);
    check_modes(old, &options, is_broadcast).map_err(Reply::error)?;
    let old_prefixes = old.map_or(&[][..], |old| &old.prefixes[..]);
    check_prefixes(old_prefixes, &options.prefixes).map_err(Reply::error)?;
    if is_broadcast && options.prefixes.is_empty() {
        options.prefixes.push(Bytes::new());
    }
    options.prefixes.extend_from_slice(old_prefixes);
    options.prefixes.sort();
    options.prefixes.dedup();

    let new = || Box::new(Tracking::new(server.tracker.clone(), session.client.share()));
    session.caller.set_writer(session.tracking.get_or_insert_with(new).set_options(options));
    // The reply must wait until the other nodes have registered the tracking. The batch ensures that for `Step::Wait`.
    Ok(Step::Wait(Box::pin(async { Reply::Ok })))
}

/// Checks the combination of modes, in the same order and with the same errors as Redis.
fn check_modes(old: Option<&Options>, new: &Options, is_broadcast: bool) -> Result<(), &'static str> {
    if !is_broadcast && !new.prefixes.is_empty() {
        Err("ERR PREFIX option requires BCAST mode to be enabled")
    } else if old.is_some_and(|old| old.is_broadcast() != is_broadcast) {
        Err(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it \
             with a different mode.",
        )
    } else if is_broadcast && (new.is_opt_in || new.is_opt_out) {
        Err("ERR OPTIN and OPTOUT are not compatible with BCAST")
    } else if new.is_opt_in && new.is_opt_out {
        Err("ERR You can't use both OPTIN and OPTOUT")
    } else if old.is_some_and(|old| (old.is_opt_in && new.is_opt_out) || (old.is_opt_out && new.is_opt_in)) {
        Err(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it \
             with a different mode.",
        )
    } else {
        Ok(())
    }
}

fn check_prefixes(old: &[Bytes], new: &[Bytes]) -> Result<(), String> {
    if old.len() + new.len() > PREFIXES_MAX {
        return Err(format!(
            "ERR a client can track at most {PREFIXES_MAX} prefixes; nothing was changed; use fewer and shorter ones"
        ));
    }
    for (at, prefix) in new.iter().enumerate() {
        for (others, kind) in [(old, "an existing"), (&new[at + 1..], "another provided")] {
            if let Some(other) = others.iter().find(|other| other.starts_with(prefix) || prefix.starts_with(other)) {
                return Err(format!(
                    "ERR Prefix '{}' overlaps with {kind} prefix '{}'. Prefixes for a single client must not overlap.",
                    text(prefix),
                    text(other)
                ));
            }
        }
    }
    Ok(())
}

/// `CLIENT CACHING YES|NO`
pub fn caching(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let Some(tracking) = &mut context.session.tracking else {
        return done(Reply::error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ));
    };
    let (is_yes, is_no) = (is(&arguments[2], "YES"), is(&arguments[2], "NO"));
    done(if is_yes && !tracking.options().is_opt_in {
        Reply::error("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")
    } else if is_no && !tracking.options().is_opt_out {
        Reply::error("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")
    } else if is_yes || is_no {
        tracking.is_excepted = true;
        Reply::Ok
    } else {
        syntax_error()
    })
}

/// `CLIENT GETREDIR`
pub fn getredir(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Integer(context.session.client.redirect.load(Relaxed)))
}

/// `CLIENT TRACKINGINFO`
pub fn trackinginfo(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let (client, tracking) = (&context.session.client, context.session.tracking.as_deref());
    let options = tracking.map(Tracking::options).cloned().unwrap_or_default();
    let is_excepted = tracking.is_some_and(|tracking| tracking.is_excepted);
    let flags = [
        ("off", tracking.is_none()),
        ("on", tracking.is_some()),
        ("bcast", options.is_broadcast()),
        ("optin", options.is_opt_in),
        ("caching-yes", options.is_opt_in && is_excepted),
        ("optout", options.is_opt_out),
        ("caching-no", options.is_opt_out && is_excepted),
        ("noloop", options.is_no_loop),
        ("broken_redirect", client.is_redirect_broken.load(Relaxed)),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| Reply::text(name));
    done(Reply::fields([
        ("flags", Reply::Set(flags.collect())),
        ("redirect", Reply::Integer(client.redirect.load(Relaxed))),
        ("prefixes", Reply::Array(options.prefixes.into_iter().map(Reply::Bulk).collect())),
    ]))
}
