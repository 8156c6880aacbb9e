//! Runs the collection commands, which are pure functions of the contents of their keys
//! ([`collection`](crate::command::types)).
//!
//! # Contract
//! - A write command with one key is sent to a home node of that key (one of its N replicas), which evaluates and
//!   applies it in one step ([`evaluate`]). Several pipelined commands on the same key share that step.
//! - A read-only command reads all its keys with quorum R.
//! - A write command with several keys runs in a transaction. It reads them, and then changes each key in one step. It first
//!   writes the keys that gain members. Only after those writes are acknowledged does it write the keys that only lose
//!   members, so an element that is being moved is never missing from both keys.
//! - A command with several keys reads only an [excerpt] of a large collection, if that is sufficient.

use crate::command::arguments::target::{Target, got};
use crate::command::arguments::{has_option, is};
use crate::command::step::{Outcomes, Step, Then};
use crate::command::table::execution::MultiKey;
use crate::command::table::{Command, Entry, Found, Group, find, flag};
use crate::command::types::bloom::commands::{DEFAULTS, Options};
use crate::command::types::held::{change, members, wrong_type};
use crate::command::types::stream::event::Events;
use crate::command::types::stream::id;
use crate::command::types::stream::layout::{EvaluateStream, Stream};
use crate::command::types::{Call, Effect, Evaluate, FurtherKeys};
use crate::command::{CommandContext, failure};
use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::coordinator::caller::CallerState;
use crate::coordinator::request::read_budget::{READS_AT_ONCE, ReadBudget};
use crate::domain::allowance::{Allowance, Meter};
use crate::domain::collection::{
    AccessPattern, Elements, Evaluation, Held, Kind, Member, Ordered, Query, Request, Rest, Selection,
};
use crate::domain::key::StorageKey;
use crate::domain::object::indexed::listing::Listing;
use crate::dynamo::message::operation::{Edit, Operation, OperationKind, Outcome, Work};
use crate::resp::encode::Protocol;
use crate::resp::listed::{Listed, Shape};
use crate::resp::reply::Reply;
use crate::runtime::env::random_u64;
use crate::runtime::offload;
use bytes::Bytes;
use excerpt::Excerpt;
use joining::Join;
use many::{Changing, Many, answer};
use smallvec::{SmallVec, smallvec};
use std::sync::Arc;

pub mod blocking_pops;
pub mod excerpt;
mod joining;
mod many;
pub mod report;

/// Evaluates a single-key request on the selected members of its key.
pub fn evaluate_request(request: &Request, selection: &Selection, now_ms: u64) -> Evaluation {
    let effect = match request.query {
        Query::Command if report::is_asked_for(&request.arguments) => {
            let existed = selection.held != Held::Nothing;
            return report::evaluate(request, existed, &|request| evaluate_request(request, selection, now_ms));
        }
        Query::Command => evaluate_command(request, selection, now_ms),
        Query::Excerpt => Effect::reply(Reply::Encoded(Excerpt::encoded(selection))),
    };
    encode(request, effect)
}

/// Evaluates a command that looks up its own members on the index of a stream or another ordered type.
pub fn evaluate_stream(request: &Request, members: &dyn Ordered, now_ms: u64) -> Evaluation {
    if matches!(request.needs, AccessPattern::Lookups(_)) {
        return evaluate_index(request, members, now_ms);
    }
    let evaluator = stream_evaluator(&request.arguments).ok_or_else(failure::out_of_step);
    encode(request, evaluator.and_then(|evaluator| run_on_stream(evaluator, request, members, now_ms)))
}

fn evaluate_index(request: &Request, members: &dyn Ordered, now_ms: u64) -> Evaluation {
    if report::is_asked_for(&request.arguments) {
        return report::evaluate(request, true, &|request| evaluate_index(request, members, now_ms));
    }
    let call = Call::of(request, now_ms);
    let evaluate = evaluated(call.arguments).and_then(|(entry, _)| entry.command.evaluate_index);
    encode(request, evaluate.ok_or_else(failure::out_of_step).and_then(|evaluate| evaluate(&call, members)))
}

fn encode(request: &Request, effect: Result<Effect, Reply>) -> Evaluation {
    let (reply, writes) = match effect {
        Ok(effect) => (effect.reply, effect.writes),
        Err(Reply::Error(line)) => return Evaluation { reply: Err(line), writes: Vec::new() },
        Err(reply) => (reply, Vec::new()),
    };
    // A reply shares a value that it repeats, but encoding copies every occurrence.
    match request.allowance.claim(reply.bytes()) {
        Ok(claim) => Evaluation {
            reply: Ok(claim.cover(reply.encoded(protocol(request)))),
            writes: writes.into_iter().map(|(_, write)| write).collect(),
        },
        Err(refused) => Evaluation { reply: Err(refused.line().to_owned()), writes: Vec::new() },
    }
}

/// Runs a command's evaluator on a selection, and completes the reply with what is known of the other members.
fn evaluate_command(request: &Request, selection: &Selection, now_ms: u64) -> Result<Effect, Reply> {
    let arguments = selection.arguments.as_ref().unwrap_or(&request.arguments);
    let Some((entry, evaluate)) = evaluated(arguments) else {
        // The request may come from a node that runs a later release.
        let evaluator = stream_evaluator(arguments).ok_or_else(|| {
            Reply::error("ERR the node that stores this key does not support this command; nothing was changed")
        })?;
        let members = members(std::slice::from_ref(&selection.held), 0, Kind::Stream)
            .map_err(|wrong_type| stream_argument_error(evaluator, request, now_ms).unwrap_or(wrong_type))?;
        return run_on_stream(evaluator, request, &members, now_ms);
    };
    let call = Call { arguments, ..Call::of(request, now_ms) };
    let mut effect = evaluate(&call, std::slice::from_ref(&selection.held))?;
    match (&mut effect.reply, selection.rest) {
        (Reply::Integer(count), Rest::Count(omitted)) if entry.command.counts_omitted => *count += omitted as i64,
        // `ZRANK … WITHSCORE`
        (Reply::Array(parts), Rest::Count(omitted)) if entry.command.counts_omitted => {
            if let [Reply::Integer(rank), Reply::Double(_)] = &mut parts[..] {
                *rank += omitted as i64;
            }
        }
        (Reply::Array(parts), Rest::Cursor(next)) => {
            parts.iter_mut().take(1).for_each(|cursor| *cursor = Reply::text(next.to_string()));
        }
        _ => {}
    }
    Ok(effect)
}

/// The evaluator of a request, if it is a stream command.
fn stream_evaluator(arguments: &[Bytes]) -> Option<EvaluateStream> {
    find(Events::command_of(arguments).unwrap_or(arguments)).entry()?.command.evaluate_stream
}

/// Runs an evaluator on the members of a stream.
fn run_on_stream(
    evaluate: EvaluateStream,
    request: &Request,
    members: &dyn Ordered,
    now_ms: u64,
) -> Result<Effect, Reply> {
    let traced = Events::command_of(&request.arguments);
    let call = Call { arguments: traced.unwrap_or(&request.arguments), ..Call::of(request, now_ms) };
    let mut stream = Stream::open(members, request.allowance.meter());
    let reply = evaluate(&call, &mut stream)?;
    let (changes, events) = stream.finish();
    let reply = if traced.is_some() { Reply::Several(vec![Reply::Integer(events.0), reply]) } else { reply };
    change(reply, Kind::Stream, changes)
}

/// The error in a request's arguments, if Redis reports it before it checks the type of the key.
fn stream_argument_error(evaluator: EvaluateStream, request: &Request, now_ms: u64) -> Option<Reply> {
    const PARSED_FIRST: [&str; 8] =
        ["XADD", "XTRIM", "XSETID", "XRANGE", "XREVRANGE", "XPENDING", "XAUTOCLAIM", "XIDMPRECORD"];
    const MISSING_KEY: [&str; 3] = ["NOGROUP", "ERR no such key", "ERR The XGROUP subcommand requires the key"];
    const NO_MEMBERS: &[Member] = &[];
    let command = Events::command_of(&request.arguments).unwrap_or(&request.arguments).first()?;
    let error = run_on_stream(evaluator, request, &NO_MEMBERS, now_ms).err()?;
    let comes_first =
        PARSED_FIRST.iter().any(|name| is(command, name)) || (is(command, "XGROUP") && error != id::invalid());
    let is_about_key = matches!(&error, Reply::Error(line) if MISSING_KEY.iter().any(|start| line.starts_with(start)));
    (comes_first && !is_about_key).then_some(error)
}

fn protocol(request: &Request) -> Protocol {
    if request.resp3 { Protocol::Resp3 } else { Protocol::Resp2 }
}

/// Builds a reply directly from the stored members, if the command supports that.
pub fn reply_in_place(request: &Request, elements: &dyn Elements) -> Option<Bytes> {
    let (entry, _) = evaluated(&request.arguments)?;
    entry.command.in_place?(request, elements, protocol(request))
}

/// The members that a command with these arguments needs from its key.
pub fn needs(arguments: &[Bytes]) -> AccessPattern {
    match find(arguments) {
        Found::Command(entry)
            if entry.command.key_places(arguments).count() == 1 || entry.command.multi_key.reads_excerpts() =>
        {
            (entry.command.needs)(arguments)
        }
        _ if report::is_asked_for(arguments) => needs(&report::unmarked(arguments)),
        _ if stream_evaluator(arguments).is_some() => AccessPattern::Ordered,
        _ => AccessPattern::All,
    }
}

fn evaluated(arguments: &[Bytes]) -> Option<(&'static Entry, Evaluate)> {
    let entry = find(arguments).entry()?;
    Some((entry, entry.command.evaluate?))
}

/// Builds the request in which a command is sent to a home node.
pub fn request(entry: &Entry, arguments: &[Bytes], needs: AccessPattern, protocol: Protocol) -> Request {
    Request {
        resp3: protocol == Protocol::Resp3,
        seed: if entry.command.is_random { random_u64() } else { 0 },
        merges: !entry.command.is(flag::WRITE) || entry.command.merges(arguments),
        frees_space: entry.command.runs_on_full_disk(arguments),
        writes_stream: entry.command.writes_stream(),
        ..Request::new(arguments.to_vec(), needs)
    }
}

/// Builds the [request] of a client, with the settings that its evaluator needs.
fn configured_request(context: &CommandContext, entry: &Entry, arguments: &[Bytes], needs: AccessPattern) -> Request {
    let mut request = request(entry, arguments, needs, context.session.protocol);
    if entry.command.group == Group::Bloom && entry.command.is(flag::WRITE) {
        add_bloom_defaults(&context.server.config.load(), entry.command.name, &mut request.arguments);
    }
    request
}

/// Adds the `bf-*` settings to a request that may create a Bloom filter, because an evaluator sees only its arguments.
/// The request's own options take precedence.
fn add_bloom_defaults(config: &Config, name: &str, arguments: &mut Vec<Bytes>) {
    let (capacity, error, expansion) =
        (config.bf_initial_size.into(), config.bf_error_rate.0, config.bf_expansion_factor.into());
    if (Options { capacity, error, expansion }) == DEFAULTS {
        return;
    }
    let [capacity, error, expansion] =
        [capacity.to_string(), error.to_string(), expansion.to_string()].map(Bytes::from);
    match name {
        "bf.reserve" if arguments.len() == 4 => arguments.extend(["EXPANSION".into(), expansion]),
        "bf.add" => arguments.extend([capacity, error, expansion]),
        "bf.madd" | "bf.insert" => {
            let options = ["CAPACITY".into(), capacity, "ERROR".into(), error, "EXPANSION".into(), expansion];
            arguments[0] = "BF.INSERT".into();
            arguments.splice(2..2, options.into_iter().chain((name == "bf.madd").then(|| "ITEMS".into())));
        }
        _ => {}
    }
}

/// The handler of all collection commands.
pub fn run(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (entry, evaluate) = evaluated(arguments).ok_or_else(failure::out_of_step)?;
    let command = entry.command;
    let further_keys = command.further_keys;
    let writes = command.is(flag::WRITE);
    let mut places = SmallVec::<[usize; 2]>::new();
    match command.has_only_first_key() {
        true => places.push(1),
        false => command.key_places(arguments).for_each(|place| places.push(place)),
    }
    let needs = if places.len() == 1 || command.multi_key.reads_excerpts() {
        (command.needs)(arguments)
    } else {
        AccessPattern::All
    };

    let request = configured_request(context, entry, arguments, needs);
    let is_one_edit = match places[..] {
        [_] if writes => !command.uses_further_keys(arguments),
        // The read joins the transaction's edit, so that clients that each add a member and then count get different
        // numbers.
        [place] => !context.may_wait && further_keys.is_none() && has_changed(context, &arguments[place]),
        // The element moves within one list.
        [from, to] => writes && command.multi_key == MultiKey::MovesElement && arguments[from] == arguments[to],
        _ => false,
    };
    if is_one_edit {
        let operation = context.operation(&arguments[places[0]], Edit::kind(Work::Run(vec![request])))?;
        if writes && places.len() == 1 && !context.may_wait {
            context.session.changed = Some(operation.key.clone());
        }
        return Ok(Step::Ask(smallvec![operation], Then::Plain(answer)));
    }
    if let (false, [place]) = (writes, &places[..])
        && !command.uses_further_keys(arguments)
        && !command.combines_collections()
        && is_queried(context, needs, &arguments[*place])
    {
        let operation = context.operation(&arguments[*place], OperationKind::Query(Box::new(request.clone())))?;
        let request = Request { allowance: Allowance::deferring(context.session.read_budget.clone()), ..request };
        let many = Many { command, evaluate, request, targets: Vec::new() };
        let then = Then::try_answer(move |outcomes, now_ms| many.queried(outcomes, now_ms));
        return Ok(Step::Ask(smallvec![operation], then));
    }
    let targets = without_repeats(command, arguments, &places).map(|place| {
        if writes {
            crate::command::storable(&arguments[*place])?;
        }
        Target::named(context, &arguments[*place])
    });
    let targets = targets.collect::<Result<Vec<Target>, Reply>>()?;
    let request = Request { allowance: Allowance::deferring(context.session.read_budget.clone()), ..request };
    let many = Many { command, evaluate, request, targets };
    match further_keys.filter(|_| command.uses_further_keys(arguments)) {
        Some(further) => {
            let read_budget = context.session.read_budget.clone();
            let others =
                Others { further, database: context.session.stored(), r: context.session.scope.r, read_budget };
            let (coordinator, caller) = (context.server.coordinator.clone(), context.session.caller.clone());
            Ok(Step::Wait(Box::pin(async move {
                others.run(many, &coordinator, &caller).await.unwrap_or_else(|error| error)
            })))
        }
        None if command.multi_key == MultiKey::PopsFirst => Ok(many::pop_first(many)),
        // A join takes several rounds, so it needs locks. A key may have become paged since the batch decided
        // to skip locking.
        None if command.combines_collections()
            && many.targets.len() > 1
            && context.server.coordinator.is_single_node()
            && context.session.caller.transaction().is_none() =>
        {
            read_all(many, writes, context.now_ms)
        }
        None if command.group == Group::Geo && places.len() > 1 => Ok(many::store_search(many)),
        None => match Join::of(&many, &context.server.coordinator) {
            Some(join) => Ok(join.begin(many)),
            None => read_all(many, writes, context.now_ms),
        },
    }
}

/// The places of the keys that a command has to read. A source that is named again adds nothing to a union, an intersection or a difference of sets.
fn without_repeats<'a>(
    command: &Command,
    arguments: &'a [Bytes],
    places: &'a [usize],
) -> impl Iterator<Item = &'a usize> + use<'a> {
    // Destinations and the first key of a difference are special, so they are never dropped as duplicates.
    let first_source = match (command.group, command.multi_key) {
        (Group::Set, MultiKey::Union | MultiKey::Intersection) => command.without_members.end,
        (Group::Set, MultiKey::Difference) => command.without_members.end + 1,
        _ => places.len(),
    };
    let (own, sources) = places.split_at(first_source.min(places.len()));
    let mut seen = foldhash::HashSet::<&Bytes>::default();
    let is_new = move |place: &&usize| match sources {
        // The usual one or two sources need no allocation.
        [first] | [first, _] => first == *place || arguments[*first] != arguments[**place],
        _ => seen.insert(&arguments[**place]),
    };
    own.iter().chain(sources.iter().filter(is_new))
}

/// Whether this is the key that the running EXEC has changed most recently.
fn has_changed(context: &CommandContext, key: &[u8]) -> bool {
    let changed = context.session.changed.as_ref();
    changed.is_some_and(|changed| changed.user_key() == key && changed.database() == context.session.stored())
}

/// Reads the keys whose names depend on the contents of other keys. The scheduler cannot reserve them, so their command
/// runs alone, after all earlier ones have been answered.
struct Others {
    further: FurtherKeys,
    database: u8,
    r: Option<u8>,
    read_budget: Arc<ReadBudget>,
}

impl Others {
    /// Reads everything that the command needs, evaluates it, and applies its writes.
    async fn run(self, many: Many, coordinator: &Arc<Coordinator>, caller: &CallerState) -> Result<Reply, Reply> {
        let allowance = &Allowance::immediate(self.read_budget.clone());
        let (mut held, mut meter) = (Vec::new(), allowance.meter());
        let outcomes = coordinator.read_within(many.reads().into_vec(), caller, &self.read_budget).await;
        read_into(&mut held, outcomes, coordinator.now_ms(), &mut meter)?;
        let call = |now_ms| Call { allowance, ..Call::of(&many.request, now_ms) };
        loop {
            let keys = (self.further)(&call(coordinator.now_ms()), &held)?;
            if keys.is_empty() {
                break;
            }
            let get = |key: &Bytes| Operation::new(StorageKey::any(self.database, key), OperationKind::Get);
            let read = |key: &Bytes| Operation { r: self.r, ..get(key) };
            let _names = allowance.claim(keys.iter().map(|key| key.len() + size_of::<Bytes>()).sum())?;
            for keys in keys.chunks(READS_AT_ONCE) {
                let outcomes =
                    coordinator.read_within(keys.iter().map(read).collect(), caller, &self.read_budget).await;
                read_into(&mut held, outcomes, coordinator.now_ms(), &mut meter)?;
            }
        }
        let effect =
            offload::run_if(offload::is_large(held.len(), 0), || (many.evaluate)(&call(coordinator.now_ms()), &held))?;
        let mut step = Changing::begin(&many.targets, effect);
        loop {
            step = match step {
                Step::Reply(reply) => return Ok(reply),
                Step::Ask(operations, then) => {
                    let outcomes = coordinator.run_timed(operations.into_vec(), caller, &self.read_budget).await.0;
                    then.run(outcomes.into(), coordinator.now_ms())
                }
                Step::Wait(_) | Step::Start(_) => return Err(failure::out_of_step()),
            }
        }
    }
}

/// Appends the values that were read to `held`.
fn read_into(held: &mut Vec<Held>, outcomes: Vec<Outcome>, now_ms: u64, meter: &mut Meter) -> Result<(), Reply> {
    meter.add(outcomes.len() * size_of::<Held>())?;
    for outcome in outcomes {
        held.push(got(outcome)?.held(now_ms));
    }
    Ok(())
}

/// Whether a read is evaluated on the node that reads its only key. One that needs all members is evaluated there only
/// if that is this node.
fn is_queried(context: &CommandContext, needs: AccessPattern, key: &[u8]) -> bool {
    let (coordinator, key) = (&context.server.coordinator, || StorageKey::any(context.session.stored(), key));
    match needs {
        AccessPattern::All => !coordinator.asks(&key()),
        AccessPattern::Each => coordinator.replica().has_index(&key()) || !coordinator.asks(&key()),
        _ => true,
    }
}

impl Many {
    /// The reply to a query. If the node that has read the key returns its value instead, the command is evaluated here.
    fn queried(&self, outcomes: Outcomes, now_ms: u64) -> Result<Reply, Reply> {
        match &outcomes[..] {
            [Outcome::Edited(_)] => Ok(answer(outcomes, now_ms)),
            [Outcome::Listed(listing)] => listed(self.command, &self.request.arguments, Listing::clone(listing)),
            _ => self.evaluate(outcomes, now_ms).map(|effect| effect.reply),
        }
    }
}

/// Builds a reply from the members of a large collection as they are [read sequentially](Listing).
fn listed(command: &Command, arguments: &[Bytes], listing: Listing) -> Result<Reply, Reply> {
    let shape = match command.streams.ok_or_else(failure::out_of_step)? {
        Shape::Scores if !has_option(arguments, 4, "WITHSCORES") => Shape::Names,
        shape => shape,
    };
    if command.group.kind() != Some(listing.kind()) {
        return Err(wrong_type());
    }
    Ok(Reply::Listed(Box::new(Listed { listing, shape })))
}

fn read_all(many: Many, writes: bool, now_ms: u64) -> Result<Step, Reply> {
    let reads = many.reads();
    if reads.is_empty() {
        return many.evaluate(Outcomes::new(), now_ms).map(|effect| Step::Reply(effect.reply));
    }
    let then = if writes {
        Then::try_with(move |outcomes, now_ms| Ok(Changing::begin(&many.targets, many.evaluate(outcomes, now_ms)?)))
    } else {
        Then::try_answer(move |outcomes, now_ms| Ok(many.evaluate(outcomes, now_ms)?.reply))
    };
    Ok(Step::Ask(reads, then))
}
