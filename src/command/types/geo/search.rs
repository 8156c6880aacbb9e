//! Searches for the members near a place: GEOSEARCH, GEOSEARCHSTORE, and GEORADIUS in its four forms.

use super::cell::{Point, Shape, cover};
use super::{SORTED_SET, distance_reply, place, point, point_reply, unit};
use crate::command::arguments::double::double_or;
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::types::held::{Scored, members, store_at};
use crate::command::types::names::Lookup;
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Held, Member, ScoreRange, score_order};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The command variant, which determines the accepted options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// GEORADIUS and GEORADIUSBYMEMBER: STORE and STOREDIST name a key.
    Radius,
    /// The `_RO` variants, which accept neither STORE nor STOREDIST.
    RadiusReadOnly,
    /// GEOSEARCH: the place and the shape are options.
    Search,
    /// GEOSEARCHSTORE: like GEOSEARCH, plus a STOREDIST flag that takes no key.
    SearchStore,
}

/// A parsed search request.
#[derive(Clone, Copy, Debug, Default)]
struct Request {
    center: Option<Point>,
    /// The shape, and the size of the request's unit in metres.
    shape: Option<(Shape, f64)>,
    with_distance: bool,
    with_hash: bool,
    with_place: bool,
    /// Whether the nearest or the farthest come first.
    ascending: Option<bool>,
    count: usize,
    any: bool,
    /// The index of the destination among the command's keys, if the result is stored.
    stored: Option<usize>,
    stores_distance: bool,
}

/// A member that was found.
struct Found<'a> {
    member: Scored<'a>,
    place: Point,
    distance: f64,
}

/// Parses a non-negative radius and its unit. Returns the circle, and the size of the unit in metres.
fn radius(arguments: &[Bytes]) -> Result<(Shape, f64), Reply> {
    let radius = double_or(&arguments[0], "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(Reply::error("ERR radius cannot be negative"));
    }
    let metres = unit(&arguments[1])?;
    Ok((Shape::Circle { radius: radius * metres }, metres))
}

fn rectangle(arguments: &[Bytes]) -> Result<(Shape, f64), Reply> {
    let width = double_or(&arguments[0], "ERR need numeric width")?;
    let height = double_or(&arguments[1], "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err(Reply::error("ERR height or width cannot be negative"));
    }
    let metres = unit(&arguments[2])?;
    Ok((Shape::Rectangle { width: width * metres, height: height * metres }, metres))
}

/// The coordinates of a member, which must exist. For an empty set, returns a dummy point that is never searched.
fn place_of(name: &[u8], members: &[Member]) -> Result<Point, Reply> {
    if members.is_empty() {
        return Ok(Point { longitude: 0.0, latitude: 0.0 });
    }
    let found = Lookup::new(members, 1).get(name);
    found.map(place).ok_or_else(|| Reply::error("ERR could not decode requested zset member"))
}

impl Request {
    /// Parses a command. `members` must include the source's members that the command names, and must be empty only if
    /// the source is.
    fn of(arguments: &[Bytes], form: Form, members: &[Member]) -> Result<Request, Reply> {
        let (center, shape, options) = match form {
            Form::Search => (None, None, 2),
            Form::SearchStore => (None, None, 3),
            _ if is_around_member(&arguments[0]) => {
                let center = place_of(&arguments[2], members)?;
                // Redis does not validate the radius if the source key is missing.
                let nothing = (Shape::Circle { radius: 0.0 }, 1.0);
                (Some(center), Some(if members.is_empty() { nothing } else { radius(&arguments[3..])? }), 5)
            }
            _ => (Some(point(&arguments[2], &arguments[3])?), Some(radius(&arguments[4..])?), 6),
        };
        let mut request = Request { center, shape, ..Request::default() };
        request.read(form, &arguments[options..], members)?;
        Ok(request)
    }

    fn read(&mut self, form: Form, arguments: &[Bytes], members: &[Member]) -> Result<(), Reply> {
        let is_search = matches!(form, Form::Search | Form::SearchStore);
        let (mut from_member, mut from_place, mut by_radius, mut by_box) = (false, false, false, false);
        let (mut stores, mut stores_distance) = (false, false);
        let mut rest = arguments;
        while let [argument, following @ ..] = rest {
            let mut used = 0;
            match argument {
                argument if is(argument, "WITHDIST") => self.with_distance = true,
                argument if is(argument, "WITHHASH") => self.with_hash = true,
                argument if is(argument, "WITHCOORD") => self.with_place = true,
                argument if is(argument, "ANY") => self.any = true,
                argument if is(argument, "ASC") => self.ascending = Some(true),
                argument if is(argument, "DESC") => self.ascending = Some(false),
                argument if is(argument, "COUNT") && !following.is_empty() => {
                    let count = integer(&following[0])?;
                    let count = usize::try_from(count).ok().filter(|count| *count > 0);
                    (self.count, used) = (count.ok_or_else(|| Reply::error("ERR COUNT must be > 0"))?, 1);
                }
                argument if form == Form::Radius && is(argument, "STORE") && !following.is_empty() => {
                    (self.stores_distance, stores, used) = (false, true, 1);
                }
                argument if form == Form::Radius && is(argument, "STOREDIST") && !following.is_empty() => {
                    (self.stores_distance, stores_distance, used) = (true, true, 1);
                }
                argument if form == Form::SearchStore && is(argument, "STOREDIST") => self.stores_distance = true,
                argument if is_search && !from_place && is(argument, "FROMMEMBER") && !following.is_empty() => {
                    self.center = Some(place_of(&following[0], members)?);
                    (from_member, used) = (true, 1);
                }
                argument if is_search && !from_member && is(argument, "FROMLONLAT") && following.len() >= 2 => {
                    self.center = Some(point(&following[0], &following[1])?);
                    (from_place, used) = (true, 2);
                }
                argument if is_search && !by_box && is(argument, "BYRADIUS") && following.len() >= 2 => {
                    self.shape = Some(radius(following)?);
                    (by_radius, used) = (true, 2);
                }
                argument if is_search && !by_radius && is(argument, "BYBOX") && following.len() >= 3 => {
                    self.shape = Some(rectangle(following)?);
                    (by_box, used) = (true, 3);
                }
                _ => return Err(syntax_error()),
            }
            rest = &following[used..];
        }
        // The keys are named in this order: the source, STORE's, STOREDIST's.
        self.stored = match form {
            Form::SearchStore => Some(0),
            _ if stores || stores_distance => Some(1 + usize::from(stores && self.stores_distance)),
            _ => None,
        };
        Ok(())
    }

    /// Rejects conflicting options, and returns the center, the shape and the unit.
    fn check(&self, form: Form, command: &[u8]) -> Result<(Point, Shape, f64), Reply> {
        if self.stored.is_some() && (self.with_distance || self.with_hash || self.with_place) {
            let name = if form == Form::SearchStore { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            let text = format!("ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options");
            return Err(Reply::error(text));
        }
        let command = String::from_utf8_lossy(command);
        let missing = |what| Reply::error(format!("ERR exactly one of {what} can be specified for {command}"));
        let center = self.center.ok_or_else(|| missing("FROMMEMBER or FROMLONLAT"))?;
        let (shape, metres) = self.shape.ok_or_else(|| missing("BYRADIUS and BYBOX"))?;
        if self.any && self.count == 0 {
            return Err(Reply::error("ERR the ANY argument requires COUNT argument"));
        }
        Ok((center, shape, metres))
    }

    fn find<'a>(&self, members: &'a [Member], center: Point, shape: Shape) -> Vec<Found<'a>> {
        let enough = if self.any { self.count } else { usize::MAX };
        let members: Vec<Scored> = members.iter().map(Scored::of).collect();
        let mut found = Vec::new();
        for (from, to) in cover(center, shape).into_iter().map(|cell| cell.scores()) {
            let is_inside = |member: &Scored| from <= member.score && member.score < to;
            let mut inside: Vec<Scored> = members.iter().copied().filter(is_inside).collect();
            inside.sort_unstable_by(Scored::order);
            let within = inside.into_iter().filter_map(|member| {
                let place = Point::of_score(member.score);
                center.distance_within(shape, place).map(|distance| Found { member, place, distance })
            });
            found.extend(within.take(enough - found.len()));
        }
        // Without ANY, COUNT selects the nearest members, so it implies ASC.
        match self.ascending.or((self.count > 0 && !self.any).then_some(true)) {
            Some(true) => found.sort_by(|one, other| one.distance.total_cmp(&other.distance)),
            Some(false) => found.sort_by(|one, other| other.distance.total_cmp(&one.distance)),
            None => {}
        }
        if self.count > 0 {
            found.truncate(self.count);
        }
        found
    }

    fn member_reply(&self, resp3: bool, found: &Found<'_>, metres: f64) -> Reply {
        let name = Reply::Bulk(found.member.name.clone());
        let others = [
            self.with_distance.then(|| distance_reply(found.distance / metres)),
            self.with_hash.then(|| Reply::Integer(found.member.score as i64)),
            self.with_place.then(|| point_reply(resp3, found.place)),
        ];
        if others.iter().all(Option::is_none) {
            return name;
        }
        Reply::Array([Some(name)].into_iter().chain(others).flatten().collect())
    }
}

fn is_around_member(command: &[u8]) -> bool {
    is(command, "GEORADIUSBYMEMBER") || is(command, "GEORADIUSBYMEMBER_RO")
}

/// The score ranges of the cells that a command searches. The list is empty if the request is invalid.
pub fn ranges(arguments: &[Bytes], members: &[Member]) -> Vec<ScoreRange> {
    let form = match &arguments[0] {
        name if is(name, "GEOSEARCH") => Form::Search,
        name if is(name, "GEOSEARCHSTORE") => Form::SearchStore,
        _ => Form::Radius,
    };
    let asked = Request::of(arguments, form, members).and_then(|request| request.check(form, &arguments[0]));
    let cells = asked.map(|(center, shape, _)| cover(center, shape)).unwrap_or_default();
    cells.into_iter().map(|cell| cell.scores()).map(|(from, to)| (score_order(from), score_order(to))).collect()
}

/// Returns the members that it finds, or stores them and returns their number:
/// - `GEOSEARCH key FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius unit|BYBOX width height unit
///   [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]`
/// - `GEOSEARCHSTORE destination source …`
/// - `GEORADIUS key longitude latitude radius unit …` and `GEORADIUSBYMEMBER key member radius unit …`
pub fn search(call: &Call<'_>, keys: &[Held], form: Form) -> Result<Effect, Reply> {
    let members = members(keys, usize::from(form == Form::SearchStore), SORTED_SET)?;
    let request = Request::of(call.arguments, form, members)?;
    let (center, shape, metres) = request.check(form, &call.arguments[0])?;
    let found = if members.is_empty() { Vec::new() } else { request.find(members, center, shape) };
    let Some(stored) = request.stored else {
        return Effect::reply(Reply::Array(
            found.iter().map(|found| request.member_reply(call.resp3, found, metres)).collect(),
        ));
    };
    let kept = |found: &Found<'_>| match request.stores_distance {
        true => Scored { score: found.distance / metres, ..found.member }.kept(),
        false => found.member.kept(),
    };
    store_at(stored, SORTED_SET, found.iter().map(kept).collect())
}
