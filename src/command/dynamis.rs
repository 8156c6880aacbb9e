//! The `DYN.*` commands, which Redis does not have: siblings and their causal context, quorums, policies and
//! introspection.
//!
//! For example, suppose two clients update a shopping cart concurrently. `DYN.GET` returns both versions (the
//! *siblings*) and a *context* that identifies them (§4.4 of the Dynamo paper). A client merges the versions and passes
//! the context to `DYN.SET`, which replaces exactly those two. A third version that was written in the meantime remains
//! as a sibling.
//!
//! # Contract
//! - `DYN.SET` with a context uses [`Basis::Given`]. Without one it uses [`Basis::Nothing`], which adds a sibling.
//!   `DYN.DEL` without a context uses [`Basis::Local`].
//! - A context that cannot be decoded causes an error and changes nothing. These commands never guess what a client has
//!   seen.
//! - Options may appear in any order, and the last of a repeated option wins. A malformed command issues no operations.
//! - Each member of a collection has its own siblings; see [`field`]. For JSON, see [`document`].
//! - [`policy`] implements `DYN.QUORUM` and `DYN.DATABASE`. [`cluster`] implements `DYN.RING`, `DYN.MEMBERS` and
//!   `DYN.EXPLAIN`.

pub mod backup;
pub mod changes;
pub mod cluster;
mod document;
mod field;
mod options;
pub mod policy;
pub mod regions;
pub mod restore;
pub mod ring;
pub mod snapshot;

use crate::command::CommandContext;
use crate::command::arguments::target::{Target, got_one, or_reply, reply_or_error, string};
use crate::command::arguments::{Lifetime, syntax_error};
use crate::command::failure;
use crate::command::step::{Outcomes, Step, Then};
use crate::domain::causality::token;
use crate::domain::object::Object;
use crate::domain::object::request::request_actor;
use crate::dynamo::message::operation::{Basis, OperationKind, Put};
use crate::resp::reply::Reply;
use bytes::Bytes;
pub use options::ID_BYTES_MAX;
use options::{GetOptions, WriteOptions, wrote};
use smallvec::smallvec;

/// `DYN.GET key [FIELD name] [R n] [LOCAL]`: returns the context and every live value, ordered by dot. LOCAL reads only
/// this node's copy. The context is nil only if there is no record of the key.
pub fn get(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    or_reply(get_or_local(context, arguments))
}

fn get_or_local(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let mut target = dynamo_target(context, &arguments[1])?;
    let copies = policy::configured(context, target.key().database()).n;
    let options = GetOptions::read(&arguments[2..], copies)?;
    if options.local {
        // The scheduler does not order a local read by its key, so the read has to wait for all earlier commands.
        let (coordinator, key) = (context.server.coordinator.clone(), target.key().clone());
        let allowance = context.allowance();
        return Ok(Step::Wait(Box::pin(async move {
            let _claim = match allowance.claim(coordinator.replica().decoded_bytes(&key)) {
                Ok(claim) => claim,
                Err(refused) => return refused.into(),
            };
            let held = coordinator.local(&key).map_err(failure::reply_to_read);
            reply_or_error(held.and_then(|held| match &options.field {
                Some(name) => field::context_and_values(&held, name, coordinator.now_ms()),
                None => Ok(context_and_values(&held, coordinator.now_ms())),
            }))
        })));
    }
    target.r = options.r.or(target.r);
    Ok(match options.field {
        Some(name) => field::get(&context.server.coordinator, target, name),
        None => Step::Ask(smallvec![target.operation(OperationKind::Get)], Then::Plain(got_siblings)),
    })
}

/// `DYN.SET key [FIELD name] value [CONTEXT c] [W n] [EX s|PX ms|EXAT s|PXAT ms|KEEPTTL] [ID id]`: the context of the write.
pub fn set(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let now_ms = context.now_ms;
    or_reply(dynamo_target(context, &arguments[1]).and_then(|target| {
        let copies = policy::configured(context, target.key().database()).n;
        match field::named(&arguments[2..]) {
            Some((name, [value, options @ ..])) => {
                // These arguments may also mean the string value `FIELD` followed by options, as they did before
                // `DYN.SET` supported fields.
                let instead = set_at(target.clone(), arguments, copies, now_ms).ok();
                let options = match (WriteOptions::read(options, copies), instead) {
                    (Err(_), Some(instead)) => return Ok(instead),
                    (options, instead) => (options?, instead),
                };
                field::set(target, (name, value), options.0, options.1)
            }
            _ => set_at(target, arguments, copies, now_ms),
        }
    }))
}

/// `DYN.DEL key [CONTEXT c] [W n]`: the context of the write. Without a context, it deletes everything that the
/// coordinator holds.
pub fn del(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    or_reply(dynamo_target(context, &arguments[1]).and_then(|target| {
        let copies = policy::configured(context, target.key().database()).n;
        del_at(target, arguments, copies)
    }))
}

/// Resolves the key of a `DYN.*` command. Its reads accept any sloppy quorum, which is safe because a later write
/// replaces only the versions that the read has seen.
fn dynamo_target(context: &mut CommandContext, key: &Bytes) -> Result<Target, Reply> {
    let mut target = Target::named(context, key)?;
    target.allows_fallbacks = true;
    Ok(target)
}

fn set_at(mut target: Target, arguments: &[Bytes], copies: u8, now_ms: u64) -> Result<Step, Reply> {
    let options = WriteOptions::read(&arguments[3..], copies)?;
    if options.is_document {
        return document::set(target, &arguments[2], options);
    }
    let expiry = options.lifetime.moment(now_ms, "dyn.set")?;
    let basis = options.context.map_or(Basis::Nothing, Basis::given);
    let mut put = Put { value: Some(arguments[2].clone()), expiry, basis, id: options.id.map(Box::new) };
    target.w = options.w.or(target.w);
    let keep = options.lifetime == Lifetime::Keep;
    if !keep && put.id.is_none() {
        return Ok(write(target, put));
    }
    let writer = target.clone();
    Ok(target.get(move |object, now_ms| {
        // A retry finds what the first try wrote, whichever coordinator ran it.
        let actor = put.id.as_ref().map(|id| request_actor(writer.key(), id));
        if actor.is_some_and(|actor| object.context.get(&actor).is_some()) {
            return Ok(Step::Reply(Reply::text(token::encode(&object.context))));
        }
        if keep {
            put.expiry = object.expiry(now_ms);
        }
        Ok(write(writer, put))
    }))
}

fn del_at(mut target: Target, arguments: &[Bytes], copies: u8) -> Result<Step, Reply> {
    let options = WriteOptions::read(&arguments[2..], copies)?;
    if options.lifetime != Lifetime::Unstated || options.id.is_some() {
        return Err(syntax_error());
    }
    target.w = options.w.or(target.w);
    let basis = options.context.map_or(Basis::Local, Basis::given);
    Ok(write(target, Put { value: None, expiry: None, basis, id: None }))
}

fn write(target: Target, put: Put) -> Step {
    Step::Ask(smallvec![target.operation(OperationKind::Put(put))], Then::Plain(wrote))
}

fn got_siblings(outcomes: Outcomes, now_ms: u64) -> Reply {
    reply_or_error(got_one(outcomes).and_then(|object| {
        if !document::is_shown(&object, now_ms) {
            string(&object, now_ms)?;
        }
        Ok(context_and_values(&object, now_ms))
    }))
}

fn context_and_values(object: &Object, now_ms: u64) -> Reply {
    if document::is_shown(object, now_ms) {
        return document::context_and_values(object, now_ms);
    }
    let context = match &object.context {
        context if context.is_empty() => Reply::Null,
        context => Reply::text(token::encode(context)),
    };
    let values = object.shown_values(now_ms).map(Reply::Bulk).collect();
    Reply::Array(vec![context, Reply::Array(values)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{
        NOW_MS, after_get, arguments, asks, dot, feed, object, one, replies, target,
    };
    use crate::domain::causality::Context;
    use crate::dynamo::message::operation::{Failure, Outcome};

    fn seen() -> Context {
        [dot(1, 5), dot(2, 7)].iter().map(|dot| (dot.actor, dot.hlc)).collect()
    }

    fn set_step(text: &str) -> Step {
        or_reply(set_at(
            target(),
            &arguments(&format!("dyn.set k v {text}").trim_end().replace("TOKEN", &token::encode(&seen()))),
            3,
            NOW_MS,
        ))
    }

    fn del_step(text: &str) -> Step {
        or_reply(del_at(
            target(),
            &arguments(&format!("dyn.del k {text}").trim_end().replace("TOKEN", &token::encode(&seen()))),
            3,
        ))
    }

    fn put(step: Step) -> (Put, Option<u8>) {
        let (operation, then) = asks(step);
        let wrote = then.run(smallvec![Outcome::Written(seen())], NOW_MS);
        assert_eq!(replies(wrote), Reply::text(token::encode(&seen())));
        match operation.kind {
            OperationKind::Put(put) => (put, operation.w),
            kind => panic!("{kind:?}"),
        }
    }

    #[test]
    fn get_returns_every_live_sibling_and_their_combined_context() {
        let siblings =
            object(&[(1, Some("a"), None), (2, None, None), (3, Some("old"), Some(NOW_MS)), (4, Some("b"), None)]);
        let values = Reply::Array(vec![Reply::text("a"), Reply::text("b")]);
        let context = Reply::text(token::encode(&siblings.context));
        let reply = got_siblings(smallvec![Outcome::Got(siblings)], NOW_MS);
        assert_eq!(reply, Reply::Array(vec![context, values]));
    }

    #[test]
    fn a_deleted_key_still_has_a_context_and_an_unknown_one_has_none() {
        let deleted = object(&[(1, None, None)]);
        let context = Reply::text(token::encode(&deleted.context));
        assert_eq!(context_and_values(&deleted, NOW_MS), Reply::Array(vec![context, Reply::Array(Vec::new())]));
        let unknown = context_and_values(&Object::default(), NOW_MS);
        assert_eq!(unknown, Reply::Array(vec![Reply::Null, Reply::Array(Vec::new())]));
        let short = Failure::ReadShort { answered: 1, needed: 2 };
        let failed = got_siblings(smallvec![Outcome::Failed(short.clone())], NOW_MS);
        assert_eq!(failed, failure::reply_to_read(short));
    }

    #[test]
    fn get_accepts_r_or_local_but_not_both() {
        let read = |text: &str| GetOptions::read(&arguments(text), 3);
        assert_eq!(read("r 3"), Ok(GetOptions { r: Some(3), ..GetOptions::default() }));
        assert_eq!(read("Local"), Ok(GetOptions { local: true, ..GetOptions::default() }));
        for refused in ["r 1 local", "local r 1", "r", "w 1", "nx"] {
            assert_eq!(read(refused), Err(syntax_error()), "{refused}");
        }
        assert!(read("r 4").is_err() && read("r 0").is_err());
    }

    #[test]
    fn a_retried_request_reads_first_and_writes_only_once() {
        let fresh = put(after_get(set_step("ID abc"), object(&[(1, Some("a"), None)]))).0;
        assert_eq!(fresh.id.as_deref(), Some(&Bytes::from("abc")));
        let actor = request_actor(target().key(), b"abc");
        let mut tried = object(&[(1, Some("a"), None)]);
        tried.context.add(crate::domain::causality::Dot { hlc: crate::domain::causality::Hlc(9), actor });
        let context = Reply::text(token::encode(&tried.context));
        assert_eq!(replies(after_get(set_step("ID abc"), tried)), context);
    }

    #[test]
    fn set_replaces_only_the_versions_in_its_context() {
        let (plain, w) = put(set_step(""));
        assert!(matches!(plain.basis, Basis::Nothing) && w.is_none() && plain.expiry.is_none() && plain.id.is_none());
        let (given, w) = put(set_step("W 3 context TOKEN px 7"));
        assert!(matches!(given.basis, Basis::Given(context) if *context == seen()));
        assert_eq!((w, given.id, given.expiry), (Some(3), None, Some(NOW_MS + 7)));
        assert_eq!(given.value, Some(Bytes::from("v")));
    }

    #[test]
    fn keepttl_reads_first_and_still_replaces_only_what_the_context_covers() {
        let expiring = object(&[(1, Some("v"), Some(NOW_MS + 5))]);
        let (kept, _) = put(after_get(set_step("KEEPTTL CONTEXT TOKEN"), expiring));
        assert_eq!(kept.expiry, Some(NOW_MS + 5));
        assert!(matches!(kept.basis, Basis::Given(context) if *context == seen()));
        assert_eq!(put(after_get(set_step("KEEPTTL"), one("v"))).0.expiry, None);
    }

    #[test]
    fn del_covers_its_context_or_what_the_coordinator_holds() {
        let (local, _) = put(del_step(""));
        assert!(matches!(local.basis, Basis::Local) && local.value.is_none());
        let (given, w) = put(del_step("w 2 context TOKEN"));
        assert!(matches!(given.basis, Basis::Given(context) if *context == seen()) && given.value.is_none());
        assert_eq!(w, Some(2));
    }

    #[test]
    fn malformed_commands_issue_no_operations() {
        for text in ["context", "w", "id", "nx", "persist", "ex 1 px 1", "keepttl ex 1", "context TOKEN w"] {
            assert_eq!(replies(set_step(text)), syntax_error(), "{text}");
        }
        for text in ["ex 1", "keepttl", "id x", "context", "r 1"] {
            assert_eq!(replies(del_step(text)), syntax_error(), "{text}");
        }
        assert!(
            matches!(replies(set_step("w 4")), Reply::Error(line) if line.starts_with("ERR W must be between 1 and 3"))
        );
        let expired = Reply::error("ERR invalid expire time in 'dyn.set' command");
        assert_eq!(replies(set_step("ex 0")), expired);
        let long = format!("id {}", "x".repeat(ID_BYTES_MAX + 1));
        assert!(matches!(replies(set_step(&long)), Reply::Error(line) if line.contains("1 to 256 bytes")));
    }

    #[test]
    fn a_damaged_context_is_rejected() {
        for step in [set_step("context !damaged!"), del_step("context !damaged!")] {
            let Reply::Error(line) = replies(step) else { panic!("no error") };
            assert!(line.starts_with("ERR invalid context: ") && line.ends_with("; nothing was changed"), "{line}");
        }
        let unsure = Failure::WriteUnsure { acknowledged: 1, needed: 2 };
        assert_eq!(replies(feed(set_step(""), [Outcome::Failed(unsure.clone())])), failure::reply(unsure));
    }
}
