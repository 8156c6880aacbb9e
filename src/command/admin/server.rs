//! The small commands that describe the server: `TIME`, `ROLE`, `MODULE` and `LOLWUT`.

use crate::command::arguments::{integer, is};
use crate::command::step::Step;
use crate::command::table::group::MODULES;
use crate::command::{CommandContext, DYNAMIS_VERSION, REDIS_VERSION, done};
use crate::domain::key::Partition;
use crate::membership::view::View;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::f64::consts::TAU;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// `TIME`: the clock by which keys expire, which follows the other nodes if this machine's clock is wrong.
pub fn time(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let own = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let corrected = Duration::from_millis(context.server.coordinator.now_ms());
    // Only the machine's clock has microseconds.
    let now = if own.as_millis() == corrected.as_millis() { own } else { corrected };
    done(Reply::Array(vec![Reply::text(now.as_secs().to_string()), Reply::text(now.subsec_micros().to_string())]))
}

/// `ROLE`: every node is a master without replicas; there is no stream of writes with an offset.
pub fn role(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(vec![])]))
}

/// `MODULE LIST`: the Redis modules whose types are built in. GUI tools send this command before any other.
pub fn module_list(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let modules = MODULES.iter().map(|(_, name, version)| {
        Reply::Map(vec![
            (Reply::text("name"), Reply::text(*name)),
            (Reply::text("ver"), Reply::Integer(*version)),
            (Reply::text("path"), Reply::text("")),
            (Reply::text("args"), Reply::Array(Vec::new())),
        ])
    });
    done(Reply::Array(modules.collect()))
}

/// The reply to `MODULE HELP`.
pub const MODULE_HELP: &str = "\
MODULE <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
LIST
    Return the modules whose types are built in. This server loads no others.";

/// The picture's size, in characters.
const PICTURE: (usize, usize) = (39, 19);

/// `LOLWUT [VERSION version] [argument …]`: draws the ring.
pub fn lolwut(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    if arguments.len() > 2 && is(&arguments[1], "VERSION") {
        integer(&arguments[2])?;
    }
    let picture = draw(&context.server.coordinator.view());
    Ok(done(Reply::Verbatim(format!("{picture}\nDynamis ver. {DYNAMIS_VERSION}, Redis ver. {REDIS_VERSION}\n"))))
}

/// Draws the partitions clockwise from the top. Each is shown as a letter that identifies its first home node.
fn draw(view: &View) -> String {
    let partitions = view.ring.partitions();
    let firsts: Vec<usize> = (0..partitions.count())
        .map(|at| view.ring.homes(Partition(at as u16), 1).first().map_or(0, |home| usize::from(*home)))
        .collect();
    let (width, height) = PICTURE;
    let mut rows = vec![vec![b' '; width]; height];
    for (at, home) in firsts.iter().enumerate() {
        let angle = TAU * at as f64 / firsts.len() as f64;
        let across = (width / 2) as f64 * (1.0 + angle.sin());
        let down = (height / 2) as f64 * (1.0 - angle.cos());
        rows[down.round() as usize][across.round() as usize] = b'a' + (*home % 26) as u8;
    }
    let lines = rows.iter().map(|row| String::from_utf8_lossy(row).trim_end().to_owned() + "\n");
    lines.collect()
}
