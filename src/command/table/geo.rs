//! Command table rows for the geo commands.

use super::argument::{Argument, KEY, block, double, integer, key, one_of, string, token};
use super::build::command;
use super::collection::on_members;
use super::flag::{DENYOOM, READONLY, WRITE};
use super::place::{Find, Options};
use super::{Command, Group};
use crate::command::types::geo::search::{Form, search};
use crate::command::types::{Evaluate, geo, needs};

const LONGITUDE: Argument = double("longitude");
const LATITUDE: Argument = double("latitude");
const RADIUS: Argument = double("radius");
const MEMBER: Argument = string("member");
const RADIUS_OPTIONS: Options = Options(&[("COUNT", 1), ("STORE", 1), ("STOREDIST", 1)]);
const NEAR: &str = "O(log N + M) for M members in the cells around the shape; O(N) where the result is stored";
const UNIT: Argument = one_of("unit", &[token("m", "M"), token("km", "KM"), token("ft", "FT"), token("mi", "MI")]);
const ORDER: Argument = one_of("order", &[token("asc", "ASC"), token("desc", "DESC")]).optional();
const COUNT: Argument = block("count", &[integer("count").after("COUNT"), token("any", "ANY").optional()]).optional();
const FROM: Argument = one_of(
    "from",
    &[MEMBER.after("FROMMEMBER"), block("longitude_latitude", &[LONGITUDE, LATITUDE]).after("FROMLONLAT")],
);
const BY: Argument = one_of(
    "by",
    &[
        block("circle", &[RADIUS.after("BYRADIUS"), UNIT]),
        block("box", &[double("width").after("BYBOX"), double("height"), UNIT]),
    ],
);
const WITHCOORD: Argument = token("withcoord", "WITHCOORD").optional();
const WITHDIST: Argument = token("withdist", "WITHDIST").optional();
const WITHHASH: Argument = token("withhash", "WITHHASH").optional();
const STORE: Argument = KEY.of_second_keys().after("STORE").optional();
const STOREDIST: Argument = KEY.of_third_keys().after("STOREDIST").optional();

/// A command that reads the members that it names.
const fn reads_members(name: &'static str, arity: i8, evaluate: Evaluate) -> Command {
    on_members(name, arity, READONLY, Group::Geo, evaluate).one_key(&["RO", "access"])
}

/// A command that searches near a place.
const fn searches(name: &'static str, arity: i8, flags: u16, evaluate: Evaluate) -> Command {
    command(name, arity, flags, Group::Geo)
        .evaluates(evaluate)
        .needs(needs::near)
        .one_key(&["RO", "access"])
        .costs(NEAR)
}

pub(super) const COMMANDS: &[Command] = &[
    on_members("geoadd", -5, WRITE | DENYOOM, Group::Geo, geo::geoadd)
        .blind_if(super::sorted_set::adds_blindly)
        .emits(b'z', "zadd")
        .one_key(&["RW", "update"])
        .help("3.2.0", "Adds members with their coordinates to a geospatial index.")
        .takes_arguments(&[
            KEY,
            one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
            token("change", "CH").optional(),
            block("longitude_latitude_member", &[LONGITUDE, LATITUDE, MEMBER]).multiple(),
        ]),
    reads_members("geopos", -2, geo::geopos)
        .help("3.2.0", "Returns the longitude and latitude of members.")
        .takes_arguments(&[KEY, MEMBER.multiple()]),
    reads_members("geohash", -2, geo::geohash)
        .help("3.2.0", "Returns the positions of members as geohashes.")
        .takes_arguments(&[KEY, MEMBER.multiple()]),
    reads_members("geodist", -4, geo::geodist)
        .help("3.2.0", "Returns the distance between two members.")
        .takes_arguments(&[KEY, string("member1"), string("member2"), UNIT.optional()]),
    searches("geosearch", -7, READONLY, |call, keys| search(call, keys, Form::Search))
        .help("6.2.0", "Returns the members within a circle or a box.")
        .takes_arguments(&[KEY, FROM, BY, ORDER, COUNT, WITHCOORD, WITHDIST, WITHHASH]),
    command("geosearchstore", -8, WRITE | DENYOOM, Group::Geo)
        .evaluates(|call, keys| search(call, keys, Form::SearchStore))
        .stores_in_first_key()
        .emits(b'z', "geosearchstore")
        .one_key(&["OW", "update"])
        .keys_from(2, 2, 1, &["RO", "access"])
        .costs(NEAR)
        .help("6.2.0", "Stores the members within a circle or a box in a key.")
        .takes_arguments(&[
            key("destination"),
            key("source").of_second_keys(),
            FROM,
            BY,
            ORDER,
            COUNT,
            token("storedist", "STOREDIST").optional(),
        ]),
    searches("georadius", -6, WRITE | DENYOOM, |call, keys| search(call, keys, Form::Radius))
        .stores_in_last_key()
        .emits(b'z', "georadiusstore")
        .keys_found(6, Find::Behind("STORE", RADIUS_OPTIONS), &["OW", "update"])
        .keys_found(6, Find::Behind("STOREDIST", RADIUS_OPTIONS), &["OW", "update"])
        .deprecated("6.2.0", "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` argument")
        .help("3.2.0", "Returns or stores the members within a distance of a point.")
        .takes_arguments(&[
            KEY, LONGITUDE, LATITUDE, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER, STORE, STOREDIST,
        ]),
    searches("georadius_ro", -6, READONLY, |call, keys| search(call, keys, Form::RadiusReadOnly))
        .deprecated("6.2.0", "`GEOSEARCH` with the `BYRADIUS` argument")
        .help("3.2.10", "Returns the members within a distance of a point.")
        .takes_arguments(&[KEY, LONGITUDE, LATITUDE, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER]),
    searches("georadiusbymember", -5, WRITE | DENYOOM, |call, keys| search(call, keys, Form::Radius))
        .stores_in_last_key()
        .emits(b'z', "georadiusstore")
        .keys_found(5, Find::Behind("STORE", RADIUS_OPTIONS), &["OW", "update"])
        .keys_found(5, Find::Behind("STOREDIST", RADIUS_OPTIONS), &["OW", "update"])
        .deprecated("6.2.0", "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` and `FROMMEMBER` arguments")
        .help("3.2.0", "Returns or stores the members within a distance of another member.")
        .takes_arguments(&[KEY, MEMBER, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER, STORE, STOREDIST]),
    searches("georadiusbymember_ro", -5, READONLY, |call, keys| search(call, keys, Form::RadiusReadOnly))
        .deprecated("6.2.0", "`GEOSEARCH` with the `BYRADIUS` and `FROMMEMBER` arguments")
        .help("3.2.10", "Returns the members within a distance of another member.")
        .takes_arguments(&[KEY, MEMBER, RADIUS, UNIT, WITHCOORD, WITHDIST, WITHHASH, COUNT, ORDER]),
];
