//! One attempt of a blocking pop, which runs in a transaction and returns null if it finds nothing. The
//! [batch](crate::command::run::batch) does the waiting.
//!
//! As in Redis, a client that is already blocked ignores a source key that has received a value of another type.

use super::excerpt::{self, Excerpt};
use super::many::{Changing, answer};
use crate::command::arguments::double::double;
use crate::command::arguments::target::Target;
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::types::blocking::{BlockingPop, read_move};
use crate::command::types::held::members;
use crate::command::types::many::Pop;
use crate::command::types::{Call, list, needs};
use crate::command::{CommandContext, failure, storable};
use crate::coordinator::deliveries::Popped;
use crate::domain::collection::{AccessPattern, Change, Held, Kind, Member, Request, Write, score_bytes};
use crate::dynamo::message::operation::{Edit, Work};
use crate::resp::reply::Reply;
use crate::session::waiters::Waiter;
use bytes::Bytes;
use redis_protocol::resp2::decode::decode_bytes;
use redis_protocol::resp2::types::BytesFrame;
use smallvec::smallvec;

/// `BLPOP`, `BRPOP`, `BLMPOP`, `BZPOPMIN`, `BZPOPMAX` and `BZMPOP`.
pub fn pop(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let request = BlockingPop::read(arguments)?;
    let kind = if request.is_sorted { Kind::SortedSet } else { Kind::List };
    let end = match (kind, &request.pop) {
        (Kind::List, Pop { from_end: true, count, .. }) => AccessPattern::Last(*count),
        (Kind::List, Pop { count, .. }) => AccessPattern::First(*count),
        _ => AccessPattern::First(1),
    };
    let (targets, reads) = read_ends(context, request.pop.keys, end)?;
    let (arguments, has_blocked) = (arguments.to_vec(), has_blocked(context));
    let popped = context.session.waiter.as_ref().map(|waiter| waiter.popped.clone());
    let choose = move |outcomes: Outcomes, now_ms| {
        let held = held(outcomes, now_ms)?;
        let mut filled = (0..held.len()).filter_map(|place| match members(&held, place, kind) {
            Ok([]) => None,
            Ok(_) => Some(Ok(place)),
            Err(wrong_type) => (!has_blocked).then_some(Err(wrong_type)),
        });
        let Some(place) = filled.next().transpose()? else { return Ok(Step::Reply(Reply::NullArray)) };
        let plain = BlockingPop::read(&arguments)?.of_key(place);
        let pattern = if kind == Kind::List { needs::popped_of_first_list } else { needs::popped_of_first_sorted_set };
        let plain = Request { frees_space: true, ..Request::new(plain.clone(), pattern(&plain)) };
        let operation = targets[place].clone().operation(Edit::kind(Work::Run(vec![plain])));
        let key = operation.key.clone();
        let reply = move |outcomes: Outcomes, now_ms| {
            let Some(elements) = elements(answer(outcomes, now_ms))? else { return Ok(Reply::NullArray) };
            let request = BlockingPop::read(&arguments)?;
            let (reply, mut taken) = shape(&request, place, elements)?;
            if let Some(popped) = popped {
                if kind == Kind::List {
                    // The key is locked, so these are the popped elements, with their positions.
                    let list = members(&held, place, kind)?;
                    let count = request.pop.count.min(list.len());
                    taken = list[if request.pop.from_end { list.len() - count } else { 0 }..][..count].to_vec();
                }
                let changes = taken.into_iter().map(Change::Put).collect();
                *popped.lock() = Some(Popped { key, undo: Write::Change(kind, changes) });
            }
            Ok(reply)
        };
        Ok(Step::Ask(smallvec![operation], Then::try_answer(reply)))
    };
    Ok(Step::Ask(reads, Then::try_with(choose)))
}

/// The strings that an `LMPOP` or `ZMPOP` has returned after its key; each member is followed by its score.
fn elements(reply: Reply) -> Result<Option<Vec<Bytes>>, Reply> {
    fn flatten(frame: BytesFrame, strings: &mut Vec<Bytes>) {
        match frame {
            BytesFrame::Array(frames) => frames.into_iter().for_each(|frame| flatten(frame, strings)),
            BytesFrame::BulkString(string) => strings.push(string),
            _ => {}
        }
    }
    let Reply::Encoded(encoded) = reply else { return Err(reply) };
    let (frame, _) = decode_bytes(&encoded).ok().flatten().ok_or_else(failure::out_of_step)?;
    let mut strings = Vec::new();
    flatten(frame, &mut strings);
    Ok((strings.len() > 1).then(|| strings.split_off(1)))
}

/// The reply for these elements and, for a sorted set, the members that they stand for.
fn shape(request: &BlockingPop, place: usize, elements: Vec<Bytes>) -> Result<(Reply, Vec<Member>), Reply> {
    let (mut replies, mut scored) = (Vec::new(), Vec::new());
    for element in elements.chunks(if request.is_sorted { 2 } else { 1 }) {
        let name = element[0].clone();
        if let Some(score) = element.get(1).map(|score| double(score)).transpose()? {
            scored.push(Member { name: name.clone(), value: score_bytes(score) });
            let pair = vec![Reply::Bulk(name), Reply::Double(score)];
            replies.extend(if request.is_multiple { vec![Reply::Array(pair)] } else { pair });
        } else {
            replies.push(Reply::Bulk(name));
        }
    }
    let mut reply = vec![Reply::Bulk(request.pop.keys[place].clone())];
    reply.extend(if request.is_multiple { vec![Reply::Array(replies)] } else { replies });
    Ok((Reply::Array(reply), scored))
}

/// `BLMOVE` and `BRPOPLPUSH`.
pub fn transfer(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (arguments, _) = read_move(arguments)?;
    let (targets, reads) = read_ends(context, &arguments[1..3], needs::moved(&arguments))?;
    let (has_blocked, allowance) = (has_blocked(context), context.allowance());
    let then = move |outcomes: Outcomes, now_ms| {
        let held = held(outcomes, now_ms)?;
        if has_blocked && members(&held, 0, Kind::List).is_err() {
            return Ok(Step::Reply(Reply::Null));
        }
        let evaluate = if arguments.len() > 3 { list::transfer::lmove } else { list::transfer::rpoplpush };
        let call = Call { arguments: &arguments, now_ms, resp3: false, seed: 0, allowance: &allowance };
        Ok(Changing::begin(&targets, evaluate(&call, &held)?))
    };
    Ok(Step::Ask(reads, Then::try_with(then)))
}

fn has_blocked(context: &CommandContext) -> bool {
    context.session.waiter.as_ref().is_some_and(Waiter::has_blocked)
}

/// The reads of one end of each key.
fn read_ends(
    context: &mut CommandContext,
    keys: &[Bytes],
    end: AccessPattern,
) -> Result<(Vec<Target>, Operations), Reply> {
    let target = |key: &Bytes| storable(key).and_then(|()| Target::named(context, key));
    let targets = keys.iter().map(target).collect::<Result<Vec<Target>, Reply>>()?;
    let reads = targets.iter().map(|target| target.clone().operation(excerpt::ask(end, []))).collect();
    Ok((targets, reads))
}

fn held(outcomes: Outcomes, now_ms: u64) -> Result<Vec<Held>, Reply> {
    outcomes.into_iter().map(|outcome| Ok(Excerpt::of(outcome, now_ms)?.held)).collect()
}
