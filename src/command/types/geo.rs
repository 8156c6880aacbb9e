//! The geo commands that address members by name. A geospatial index is a sorted set whose scores encode coordinates.

pub mod cell;
pub mod search;

use super::held::{Scored, members};
use super::names::Lookup;
use super::sorted_set::add;
use super::{Call, Effect};
use crate::command::arguments::double::double;
use crate::command::arguments::{is, syntax_error};
use crate::domain::collection::{Held, Kind, Member};
use crate::resp::reply::Reply;
use crate::util::long_double::LongDouble;
use bytes::Bytes;
use cell::Point;

const SORTED_SET: Kind = Kind::SortedSet;

fn point(longitude: &[u8], latitude: &[u8]) -> Result<Point, Reply> {
    let point = Point { longitude: double(longitude)?, latitude: double(latitude)? };
    let (longitude, latitude) = (point.longitude, point.latitude);
    let error = || Reply::error(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"));
    Some(point).filter(|point| point.is_valid()).ok_or_else(error)
}

/// Parses a unit of length, and returns its size in metres.
fn unit(argument: &[u8]) -> Result<f64, Reply> {
    let units = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
    let found = units.iter().find(|(name, _)| is(argument, name)).map(|(_, metres)| *metres);
    found.ok_or_else(|| Reply::error("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

/// Formats a distance with four decimal places.
fn distance_reply(distance: f64) -> Reply {
    let parts = (distance * 10_000.0).round_ties_even() as i64;
    Reply::text(format!("{}.{:04}", parts / 10_000, parts % 10_000))
}

/// Formats coordinates with 17 decimal places, as doubles in RESP3.
fn point_reply(resp3: bool, point: Point) -> Reply {
    let to_reply = |number| {
        let text = LongDouble::from(number).text();
        if resp3 { Reply::Double(text.parse().unwrap_or(number)) } else { Reply::text(text) }
    };
    Reply::Array(vec![to_reply(point.longitude), to_reply(point.latitude)])
}

fn place(member: &Member) -> Point {
    Point::of_score(Scored::of(member).score)
}

/// `GEOADD key [NX|XX] [CH] longitude latitude member [longitude latitude member …]`: returns the number of members
/// added, plus those changed if `CH` is given.
pub fn geoadd(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let is_option = |argument: &&Bytes| ["NX", "XX", "CH"].iter().any(|option| is(argument, option));
    let start = 2 + call.arguments[2..].iter().take_while(is_option).count();
    let (options, places) = call.arguments.split_at(start);
    let has = |option| options[2..].iter().any(|argument| is(argument, option));
    let (places, rest) = places.as_chunks::<3>();
    if !rest.is_empty() || (has("NX") && has("XX")) {
        return Err(syntax_error());
    }
    // Rewrite the request as a ZADD.
    let mut arguments = options.to_vec();
    for [longitude, latitude, member] in places {
        let score = point(longitude, latitude)?.score();
        arguments.extend([Bytes::from((score as u64).to_string()), member.clone()]);
    }
    add::zadd(&Call { arguments: &arguments, ..*call }, keys)
}

/// `GEOPOS key [member …]`: returns the coordinates of each member, or nil.
pub fn geopos(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    each(call, keys, |found| found.map_or(Reply::NullArray, |member| point_reply(call.resp3, place(member))))
}

/// `GEOHASH key [member …]`: returns the geohash of each member, or nil.
pub fn geohash(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    each(call, keys, |found| found.map_or(Reply::Null, |member| Reply::text(place(member).geohash())))
}

fn each(call: &Call<'_>, keys: &[Held], to_reply: impl Fn(Option<&Member>) -> Reply) -> Result<Effect, Reply> {
    let names = &call.arguments[2..];
    let lookup = Lookup::new(members(keys, 0, SORTED_SET)?, names.len());
    Effect::reply(Reply::Array(names.iter().map(|name| to_reply(lookup.get(name))).collect()))
}

/// `GEODIST key member member [M|KM|FT|MI]`: returns the distance between two members, or nil.
pub fn geodist(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let metres = match &call.arguments[4..] {
        [] => 1.0,
        [argument] => unit(argument)?,
        _ => return Err(syntax_error()),
    };
    let lookup = Lookup::new(members(keys, 0, SORTED_SET)?, 2);
    let both = lookup.get(&call.arguments[2]).zip(lookup.get(&call.arguments[3]));
    Effect::reply(both.map_or(Reply::Null, |(one, other)| distance_reply(place(one).distance(place(other)) / metres)))
}
