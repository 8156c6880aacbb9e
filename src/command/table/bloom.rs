//! Command table rows for the Bloom filter commands.

use super::argument::{Argument, KEY, double, integer, one_of, string, token};
use super::build::command;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group};
use crate::command::types::bloom::{chunks, commands};
use crate::command::types::held::members;
use crate::domain::collection::{AccessPattern, Kind};

const ITEM: Argument = string("item");
const EXPANSION: Argument = integer("expansion").after("EXPANSION").optional();
const NONSCALING: Argument = token("nonscaling", "NONSCALING").optional();
const PROPERTIES: &[Argument] = &[
    token("capacity", "CAPACITY"),
    token("size", "SIZE"),
    token("filters", "FILTERS"),
    token("items", "ITEMS"),
    token("expansion", "EXPANSION"),
];

const PER_ITEM: &str = "O(K) for each item, where K is the number of hash functions in all layers";
const PER_LAYER: &str = "O(N) in the number of layers";
const PER_BYTE: &str = "O(N) in the size of the chunk";

const fn on_filter(name: &'static str, arity: i8, flags: u16) -> Command {
    command(name, arity, flags, Group::Bloom)
        .random()
        .needs(|_| AccessPattern::Lookups(Kind::Bloom))
        .one_key(if flags & WRITE == 0 { &["RO", "access"] } else { &["RW", "insert"] })
}

/// Starts a row whose evaluator serves both small and paged filters.
macro_rules! row {
    ($name:literal, $arity:expr, $flags:expr, $evaluate:path) => {
        on_filter($name, $arity, $flags)
            .evaluates(|call, keys| members(keys, 0, Kind::Bloom).and_then(|members| $evaluate(call, &members)))
            .evaluates_index($evaluate)
    };
}

pub(super) const COMMANDS: &[Command] = &[
    row!("bf.reserve", -4, WRITE | DENYOOM | FAST, commands::reserve)
        .conditional()
        .emits(b'd', "bf.reserve")
        .help("1.0.0", "Creates an empty Bloom filter.")
        .takes_arguments(&[KEY, double("error_rate"), integer("capacity"), EXPANSION, NONSCALING]),
    row!("bf.add", 3, WRITE | DENYOOM | FAST, commands::add)
        .blind()
        .emits(b'd', "bf.add")
        .costs(PER_ITEM)
        .help("1.0.0", "Adds an item to a Bloom filter, and creates the filter if necessary.")
        .takes_arguments(&[KEY, ITEM]),
    row!("bf.madd", -3, WRITE | DENYOOM, commands::madd)
        .blind()
        .emits(b'd', "bf.add")
        .costs(PER_ITEM)
        .help("1.0.0", "Adds items to a Bloom filter, and creates the filter if necessary.")
        .takes_arguments(&[KEY, ITEM.multiple()]),
    row!("bf.insert", -4, WRITE | DENYOOM, commands::insert)
        .blind_if(commands::insert_creates)
        .emits(b'd', "bf.add")
        .costs(PER_ITEM)
        .help("1.0.0", "Adds items to a Bloom filter, with the parameters for creating it.")
        .takes_arguments(&[
            KEY,
            integer("capacity").after("CAPACITY").optional(),
            double("error").after("ERROR").optional(),
            EXPANSION,
            token("nocreate", "NOCREATE").optional(),
            NONSCALING,
            token("items", "ITEMS"),
            ITEM.multiple(),
        ]),
    // As in RedisBloom, these two treat a key of another type as an empty filter.
    row!("bf.exists", 3, READONLY | FAST, commands::exists)
        .evaluates(|call, keys| commands::exists(call, &members(keys, 0, Kind::Bloom).unwrap_or_default()))
        .costs(PER_ITEM)
        .help("1.0.0", "Checks whether an item may have been added to a Bloom filter.")
        .takes_arguments(&[KEY, ITEM]),
    row!("bf.mexists", -3, READONLY | FAST, commands::mexists)
        .evaluates(|call, keys| commands::mexists(call, &members(keys, 0, Kind::Bloom).unwrap_or_default()))
        .costs(PER_ITEM)
        .help("1.0.0", "Checks which items may have been added to a Bloom filter.")
        .takes_arguments(&[KEY, ITEM.multiple()]),
    row!("bf.card", 2, READONLY | FAST, commands::card)
        .costs(PER_LAYER)
        .help("2.4.4", "Returns the number of items in a Bloom filter.")
        .takes_arguments(&[KEY]),
    row!("bf.info", -2, READONLY | FAST, commands::info)
        .costs(PER_LAYER)
        .help("1.0.0", "Describes a Bloom filter.")
        .takes_arguments(&[KEY, one_of("property", PROPERTIES).optional()]),
    row!("bf.debug", 2, READONLY | FAST, commands::debug)
        .costs(PER_LAYER)
        .help("1.0.0", "Describes the layers of a Bloom filter.")
        .takes_arguments(&[KEY]),
    row!("bf.scandump", 3, READONLY, chunks::scandump)
        .costs(PER_BYTE)
        .help("1.0.0", "Returns the next chunk of a Bloom filter.")
        .takes_arguments(&[KEY, integer("iterator")]),
    row!("bf.loadchunk", 4, WRITE | DENYOOM, chunks::loadchunk)
        .emits(b'd', "bf.loadchunk")
        .costs(PER_BYTE)
        .help("1.0.0", "Restores a chunk of a Bloom filter.")
        .takes_arguments(&[KEY, integer("iterator"), string("data")]),
];
