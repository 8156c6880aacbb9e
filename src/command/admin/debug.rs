//! `DEBUG`: the subcommands that server and client test suites use.
//!
//! # Contract
//! - As in Redis 7, the command is refused unless `enable-debug-command` is `yes`, or is `local` and the client is on
//!   this machine. The default is `no`, because access to the port should not be enough to block connections or stop
//!   garbage collection.
//! - `SLEEP` blocks only the calling connection. `SET-ACTIVE-EXPIRE 0` pauses this node's garbage collection until it
//!   is set to 1. Expired keys stay invisible meanwhile, but still use disk space.
//! - Subcommands that reload or rewrite the whole data set (`RELOAD`, `LOADAOF`) are refused, because Dynamis never
//!   loads it as a whole. Redis's other subcommands inspect structures that Dynamis does not have, and are reported as
//!   unknown.

use crate::command::arguments::target::{Target, or_reply};
use crate::command::arguments::{is, parse_integer, wrong_subcommand};
use crate::command::generic::object::encoding_of;
use crate::command::rdb::payload;
use crate::command::step::Step;
use crate::command::{CommandContext, done, help, text};
use crate::config::DebugCommand;
use crate::domain::collection::Held;
use crate::domain::object::Sibling;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::runtime::env::net::is_unix_client;
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const NOT_ALLOWED: &str = "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can \
                           run it from a local connection, otherwise you need to set this option in the configuration \
                           file, and then restart the server.";

/// `DEBUG SLEEP` is capped at this duration.
const SLEEP_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// `DEBUG subcommand …`
pub fn debug(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let allowed = context.server.config.load().enable_debug_command;
    if !is_allowed(allowed, &context.session.client.address) {
        return done(Reply::error(NOT_ALLOWED));
    }
    match &arguments[1..] {
        [name] if is(name, "HELP") => help(HELP),
        [name, seconds] if is(name, "SLEEP") => sleep(seconds),
        [name, key] if is(name, "OBJECT") => or_reply(object(context, key)),
        [name, switch] if is(name, "SET-ACTIVE-EXPIRE") => {
            // As with C's `atoi`, an invalid number counts as 0.
            let on = parse_integer(switch).is_some_and(|number| number != 0);
            context.server.coordinator.replica().gc_candidates.set_resting(!on);
            done(Reply::Ok)
        }
        [name, switch] if is(name, "SET-DISABLE-DENY-SCRIPTS") => {
            context.server.scripts.may_debug.store(parse_integer(switch).is_some_and(|number| number != 0), Relaxed);
            done(Reply::Ok)
        }
        [name, switch] if is(name, "SET-TRANSACTION-ROUTING") => {
            context.server.coordinator.routing.set_enabled(parse_integer(switch).is_some_and(|number| number != 0));
            done(Reply::Ok)
        }
        [name, kind] if is(name, "PROTOCOL") => done(example(kind, context.session.protocol)),
        [name, line] if is(name, "ERROR") => done(Reply::Error(text(line).into_owned())),
        [name, line] if is(name, "LOG") => {
            tracing::warn!("DEBUG LOG: {}", text(line).escape_debug());
            done(Reply::Ok)
        }
        [name, ..] if is(name, "RELOAD") || is(name, "LOADAOF") => done(Reply::error(format!(
            "ERR DEBUG {} is not supported, because Dynamis never loads the whole data set; nothing was changed",
            text(name).to_uppercase()
        ))),
        [name, ..] => done(wrong_subcommand("DEBUG", name)),
        [] => done(crate::command::arguments::wrong_number_of_arguments("debug")),
    }
}

fn is_allowed(setting: DebugCommand, address: &str) -> bool {
    match setting {
        DebugCommand::Yes => true,
        DebugCommand::No => false,
        DebugCommand::Local => {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            matches!(host, "127.0.0.1" | "::1" | "[::1]") || is_unix_client(address)
        }
    }
}

/// `DEBUG SLEEP seconds`. As with C's `strtod`, an invalid number counts as 0.
fn sleep(seconds: &[u8]) -> Step {
    let seconds = text(seconds).parse::<f64>().unwrap_or(0.0).max(0.0);
    let pause = Duration::try_from_secs_f64(seconds).unwrap_or(SLEEP_MAX).min(SLEEP_MAX);
    Step::Wait(Box::pin(async move {
        tokio::time::sleep(pause).await;
        Reply::Ok
    }))
}

/// `DEBUG OBJECT key`: describes the visible value after a quorum read. It reports the write's timestamp as the
/// address, and the last write as the last access.
fn object(context: &mut CommandContext, key: &Bytes) -> Result<Step, Reply> {
    let target = Target::named(context, key)?;
    let config = context.server.config.load_full();
    Ok(target.get(move |object, now_ms| {
        let Some(shown) = object.shown(now_ms) else { return Err(Reply::error("ERR no such key")) };
        let held = object.held(now_ms);
        let bytes = match &held {
            Held::Collection(collection) => payload::pack_collection(collection).len() - 1 - payload::FOOTER_BYTES,
            Held::String(value) => serialized_bytes(value),
            Held::Nothing => 0,
        };
        Ok(Step::Reply(Reply::Status(describe(shown, encoding_of(&held, 0, &config), bytes, now_ms))))
    }))
}

fn describe(shown: &Sibling, encoding: &str, bytes: usize, now_ms: u64) -> String {
    let written_s = shown.dot.hlc.ms() / 1000;
    format!(
        "Value at:{:#x} refcount:1 encoding:{} serializedlength:{} lru:{} lru_seconds_idle:{}",
        shown.dot.hlc.0,
        encoding,
        bytes,
        written_s & 0xff_ffff,
        (now_ms / 1000).saturating_sub(written_s),
    )
}

/// The size of a string in the RDB format, without compression.
fn serialized_bytes(value: &[u8]) -> usize {
    match parse_integer(value) {
        Some(number) if i8::try_from(number).is_ok() => 2,
        Some(number) if i16::try_from(number).is_ok() => 3,
        Some(number) if i32::try_from(number).is_ok() => 5,
        _ => match value.len() {
            bytes @ 0..64 => 1 + bytes,
            bytes @ 64..16_384 => 2 + bytes,
            bytes => 5 + bytes,
        },
    }
}

/// `DEBUG PROTOCOL type`: returns a sample reply of the given type, for testing client libraries.
fn example(kind: &[u8], protocol: Protocol) -> Reply {
    let numbers = || (0..3).map(Reply::Integer);
    match kind.to_ascii_lowercase().as_slice() {
        b"string" => Reply::text("Hello World"),
        b"integer" => Reply::Integer(12345),
        b"double" => Reply::Double(3141.0 / 1000.0),
        b"null" => Reply::Null,
        b"array" => Reply::Array(numbers().collect()),
        b"set" => Reply::Set(numbers().collect()),
        b"map" => {
            Reply::Map(numbers().map(|number| (number.clone(), Reply::Boolean(number == Reply::Integer(1)))).collect())
        }
        b"attrib" => {
            let popularity = Reply::Array(vec![Reply::text("key:123"), Reply::Integer(90)]);
            let reply = Reply::text("Some real reply following the attribute");
            Reply::Attributed(vec![(Reply::text("key-popularity"), popularity)], Box::new(reply))
        }
        b"push" if protocol == Protocol::Resp2 => Reply::error("ERR RESP2 is not supported by this command"),
        b"push" => Reply::Several(vec![
            Reply::Push(vec![Reply::text("server-cpu-usage"), Reply::Integer(42)]),
            Reply::text("Some real reply following the push reply"),
        ]),
        b"bignum" => Reply::BigNumber("1234567999999999999999999999999999999".to_owned()),
        b"verbatim" => Reply::Verbatim("This is a verbatim\nstring".to_owned()),
        b"true" => Reply::Boolean(true),
        b"false" => Reply::Boolean(false),
        _ => Reply::error(
            "ERR Wrong protocol type name. Please use one of the following: \
             string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
        ),
    }
}

/// The reply to `DEBUG HELP`.
const HELP: &str = "\
DEBUG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
ERROR <string>
    Return an error with the given text.
LOG <message>
    Write the message to this node's log.
OBJECT <key>
    Describe the value that GET returns.
PROTOCOL <type>
    Reply with an example of a type: string, integer, double, bignum, null, array,
    set, map, attrib, push, verbatim, true, false.
SET-ACTIVE-EXPIRE <0|1>
    With 0, expired keys stay on this node's disk until it is set to 1 again.
SET-DISABLE-DENY-SCRIPTS <0|1>
    With 1, scripts may call DEBUG.
SET-TRANSACTION-ROUTING <0|1>
    With 0, this node executes all transactions of its clients itself.
SLEEP <seconds>
    Block this connection for the given number of seconds. Decimals allowed.";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::generic::object::encoding_of_string;

    #[test]
    fn local_means_this_machine() {
        for (setting, address, allowed) in [
            (DebugCommand::No, "127.0.0.1:5", false),
            (DebugCommand::Yes, "10.0.0.1:5", true),
            (DebugCommand::Local, "127.0.0.1:5", true),
            (DebugCommand::Local, "[::1]:5", true),
            (DebugCommand::Local, "10.0.0.1:5", false),
        ] {
            assert_eq!(is_allowed(setting, address), allowed, "{setting:?} {address}");
        }
    }

    #[test]
    fn encodings_and_sizes_match_redis() {
        let long = "x".repeat(100);
        for (value, kind, bytes) in [
            ("bar", "embstr", 4),
            ("12", "int", 2),
            ("-30000", "int", 3),
            ("70000", "int", 5),
            ("123456789012", "int", 13),
            (&long, "raw", 102),
        ] {
            assert_eq!(
                (encoding_of_string(value.as_bytes()), serialized_bytes(value.as_bytes())),
                (kind, bytes),
                "{value}"
            );
        }
    }
}
