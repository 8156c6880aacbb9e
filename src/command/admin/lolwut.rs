//! `LOLWUT`: draws the ring.

use crate::command::arguments::{integer, is};
use crate::command::step::Step;
use crate::command::{CommandContext, DYNAMIS_VERSION, REDIS_VERSION, done};
use crate::domain::key::Partition;
use crate::membership::view::View;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::f64::consts::TAU;

/// The picture's size, in characters.
const PICTURE: (usize, usize) = (39, 19);

/// `LOLWUT [VERSION version] [argument …]`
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
