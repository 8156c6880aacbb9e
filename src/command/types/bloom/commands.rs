//! The commands that create, fill and query a Bloom filter. Replies and errors match RedisBloom 2.8.

use super::chunks::existing;
use super::filter::{Filter, Full};
use super::layer::{Item, Layer};
use crate::command::arguments::double::double_or;
use crate::command::arguments::{has_option, integer_from, is, wrong_number_of_arguments};
use crate::command::types::{Call, Effect};
use crate::domain::collection::Ordered;
use crate::resp::reply::Reply;
use crate::runtime::offload;
use bytes::Bytes;

/// The most bits that one command may test or set.
const PROBES_MAX: u64 = 1 << 24;
/// This many probes take some milliseconds.
const SLOW_PROBES: u64 = 1 << 15;

const TOO_MANY_ITEMS: &str = "ERR this command would test or set more than 16777216 bits of a Bloom filter; nothing was \
    changed; send fewer items at a time";

const TOO_LARGE: &str = "ERR a Bloom filter cannot exceed 201326592 bytes or 1024 layers; nothing was changed; \
    use a lower capacity, a higher error rate or several keys";

const AT_LIMIT: &str = "ERR this Bloom filter cannot grow beyond 201326592 bytes or 1024 layers; the item was not added; \
    add further items to another key";

/// The parameters of a filter that a command may create.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Options {
    pub capacity: i64,
    pub error: f64,
    /// 0 if the filter does not grow.
    pub expansion: i64,
}

pub(crate) const DEFAULTS: Options = Options { capacity: 100, error: 0.01, expansion: 2 };

impl Options {
    fn create(self, filter: &mut Filter<'_>, seed: u64) -> Result<(), Reply> {
        // The later layers get the other half of the error rate.
        let error = if self.expansion == 0 { self.error } else { self.error / 2.0 };
        let layer = u32::try_from(self.expansion)
            .ok()
            .and_then(|expansion| Layer::new(self.capacity.unsigned_abs(), error, expansion));
        filter.push(layer.ok_or_else(|| Reply::error(TOO_LARGE))?.at(0, seed), 0);
        Ok(())
    }
}

fn require(holds: bool, error: &str) -> Result<(), Reply> {
    if holds { Ok(()) } else { Err(Reply::error(error)) }
}

/// `BF.RESERVE key error_rate capacity [EXPANSION expansion] [NONSCALING]`
pub fn reserve(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    let arguments = call.arguments;
    if arguments.len() > 7 {
        return Err(wrong_number_of_arguments("bf.reserve"));
    }
    let error = double_or(&arguments[2], "ERR bad error rate")?;
    require(error > 0.0 && error < 1.0, "ERR (0 < error rate range < 1) ")?;
    let capacity = integer_from(i64::MIN, &arguments[3], "ERR bad capacity")?;
    require(capacity > 0, "ERR (capacity should be larger than 0)")?;
    let scales = !has_option(arguments, 4, "NONSCALING");
    let mut expansion = if scales { DEFAULTS.expansion } else { 0 };
    if let Some(at) = (4..arguments.len()).find(|at| is(&arguments[*at], "EXPANSION")) {
        let value = arguments.get(at + 1).ok_or_else(|| Reply::error("ERR no expansion"))?;
        require(scales, "Nonscaling filters cannot expand")?;
        expansion = integer_from(i64::MIN, value, "ERR bad expansion")?;
        require(expansion >= 0, "ERR expansion should be greater or equal to 1")?;
    }
    let mut filter = Filter::open(members);
    require(filter.layers.is_empty(), "ERR item exists")?;
    Options { capacity, error, expansion }.create(&mut filter, call.seed)?;
    Ok(Effect { reply: Reply::Ok, writes: filter.finish() })
}

fn open_or_create<'a>(call: &Call<'_>, members: &'a dyn Ordered, options: Options) -> Result<Filter<'a>, Reply> {
    let mut filter = Filter::open(members);
    if filter.layers.is_empty() {
        options.create(&mut filter, call.seed)?;
    }
    Ok(filter)
}

fn add_one(call: &Call<'_>, filter: &mut Filter<'_>, item: &[u8]) -> Result<Reply, Reply> {
    filter.add(Item::of(item), call.seed).map(Reply::Boolean).map_err(|full| match full {
        Full::NonScaling => Reply::error("ERR non scaling filter is full"),
        Full::Limit => Reply::error(AT_LIMIT),
    })
}

/// Collects a reply for each item until one fails, in which case its error ends the array.
fn for_each_item(
    call: &Call<'_>,
    mut filter: Filter<'_>,
    items: &[Bytes],
    reply_to: fn(&Call<'_>, &mut Filter<'_>, &[u8]) -> Result<Reply, Reply>,
) -> Result<Effect, Reply> {
    let expected = filter.probes_per_item().saturating_mul(items.len() as u64);
    require(expected <= PROBES_MAX, TOO_MANY_ITEMS)?;
    offload::run_if(expected >= SLOW_PROBES, move || -> Result<Effect, Reply> {
        let (mut replies, mut meter) = (Vec::with_capacity(items.len()), call.allowance.meter());
        for item in items {
            replies.push(reply_to(call, &mut filter, item).unwrap_or_else(|error| error));
            meter.add(filter.take_allocated())?;
            require(filter.probes() <= PROBES_MAX, TOO_MANY_ITEMS)?;
            if matches!(replies.last(), Some(Reply::Error(_))) {
                break;
            }
        }
        Ok(Effect { reply: Reply::Array(replies), writes: filter.finish() })
    })
}

/// `BF.ADD key item`
pub fn add(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    // The client's node appends the `bf-*` settings if they differ from the defaults.
    let options = match &call.arguments[3..] {
        [capacity, error, expansion] => Options {
            capacity: integer_from(1, capacity, "ERR bad capacity")?,
            error: double_or(error, "ERR bad error rate")?,
            expansion: integer_from(0, expansion, "ERR bad expansion")?,
        },
        _ => DEFAULTS,
    };
    let mut filter = open_or_create(call, members, options)?;
    Ok(Effect { reply: add_one(call, &mut filter, &call.arguments[2])?, writes: filter.finish() })
}

/// `BF.MADD key item [item …]`
pub fn madd(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    for_each_item(call, open_or_create(call, members, DEFAULTS)?, &call.arguments[2..], add_one)
}

/// Whether a `BF.INSERT` creates a missing filter.
pub fn insert_creates(arguments: &[Bytes]) -> bool {
    !arguments.iter().skip(2).take_while(|option| !is(option, "ITEMS")).any(|option| is(option, "NOCREATE"))
}

/// `BF.INSERT key [CAPACITY capacity] [ERROR error] [EXPANSION expansion] [NOCREATE] [NONSCALING] ITEMS item [item …]`
pub fn insert(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    let (mut options, mut scales, mut rest) = (DEFAULTS, true, call.arguments[2..].iter());
    let mut next = || rest.next().ok_or_else(|| wrong_number_of_arguments("bf.insert"));
    loop {
        match next()? {
            option if is(option, "ITEMS") => break,
            option if is(option, "CAPACITY") => options.capacity = integer_from(i64::MIN, next()?, "Bad capacity")?,
            option if is(option, "ERROR") => options.error = double_or(next()?, "Bad error rate")?,
            option if is(option, "EXPANSION") => options.expansion = integer_from(i64::MIN, next()?, "Bad expansion")?,
            option if is(option, "NONSCALING") => scales = false,
            option => require(is(option, "NOCREATE"), "Unknown argument received")?,
        }
    }
    let (items, Options { capacity, error, expansion }) = (rest.as_slice(), options);
    if items.is_empty() {
        return Err(wrong_number_of_arguments("bf.insert"));
    }
    require(capacity > 0 && error > 0.0 && error < 1.0 && expansion >= 0, "Bad argument received")?;
    let options = if scales { options } else { Options { expansion: 0, ..options } };
    let filter =
        if insert_creates(call.arguments) { open_or_create(call, members, options) } else { existing(members) };
    for_each_item(call, filter?, items, add_one)
}

/// `BF.EXISTS key item`
pub fn exists(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    Effect::reply(Reply::Boolean(Filter::open(members).contains(Item::of(&call.arguments[2]))))
}

/// `BF.MEXISTS key item [item …]`
pub fn mexists(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    for_each_item(call, Filter::open(members), &call.arguments[2..], |_, filter, item| {
        Ok(Reply::Boolean(filter.contains(Item::of(item))))
    })
}

/// `BF.CARD key`
pub fn card(_call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    Effect::reply(Reply::number(Filter::open(members).items()))
}

/// `BF.INFO key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]`
pub fn info(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    if call.arguments.len() > 3 {
        return Err(wrong_number_of_arguments("bf.info"));
    }
    let filter = existing(members)?;
    let layers = &filter.layers;
    let expansion = layers.last().map(|last| u64::from(last.expansion)).filter(|expansion| *expansion > 0);
    let mut fields = [
        ("CAPACITY", "Capacity", Reply::number(layers.iter().map(|layer| layer.capacity).fold(0, u64::saturating_add))),
        // This is the memory that the filter would take in RedisBloom.
        ("SIZE", "Size", Reply::number(32 + 64 * layers.len() + filter.bytes())),
        ("FILTERS", "Number of filters", Reply::number(layers.len())),
        ("ITEMS", "Number of items inserted", Reply::number(filter.items())),
        ("EXPANSION", "Expansion rate", expansion.map_or(Reply::Null, Reply::number)),
    ]
    .into_iter();
    let Some(wanted) = call.arguments.get(2) else {
        return Effect::reply(Reply::Map(fields.map(|(_, name, value)| (Reply::Simple(name), value)).collect()));
    };
    let (_, name, value) =
        fields.find(|(option, ..)| is(wanted, option)).ok_or_else(|| Reply::error("Invalid information value"))?;
    Effect::reply(if call.resp3 { Reply::Map(vec![(Reply::Simple(name), value)]) } else { Reply::Array(vec![value]) })
}

/// `BF.DEBUG key`
pub fn debug(_call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    let filter = existing(members)?;
    let mut lines = vec![Reply::text(format!("size:{}", filter.items()))];
    for layer in &filter.layers {
        let Layer { bytes, bits, hashes, capacity, error, .. } = *layer;
        let (items, ratio) = (filter.items_in(layer), six_digits(error));
        let line = format!(
            "bytes:{bytes} bits:{bits} hashes:{hashes} hashwidth:64 capacity:{capacity} size:{items} ratio:{ratio}"
        );
        lines.push(Reply::text(line));
    }
    Effect::reply(Reply::Array(lines))
}

/// Formats a number between 0 and 1 like C's `%g`.
fn six_digits(rate: f64) -> String {
    let rounded: f64 = format!("{rate:.5e}").parse().unwrap_or(rate);
    match format!("{rounded:e}").split_once("e-") {
        Some((digits, exponent)) if rounded < 1e-4 => format!("{digits}e-{exponent:0>2}"),
        _ => rounded.to_string(),
    }
}
