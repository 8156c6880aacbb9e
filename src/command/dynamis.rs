//! The `DYN.*` commands, which Redis does not have: siblings and their causal context, quorums, policies and
//! introspection.
//!
//! For example, suppose two clients update a shopping cart concurrently. `DYN.GET` returns both versions (the
//! *siblings*) and a *context* that identifies them (§4.4 of the Dynamo paper). A client merges the versions and passes
//! the context to `DYN.SET`, which replaces exactly those two. A third version that was written in the meantime remains
//! as a sibling.
//!
//! # Contract
//! - A context covers only what its client has read or written; see [`write`](mod@write). Without one, `DYN.SET` adds a
//!   sibling, and `DYN.DEL` removes what a read quorum holds, or else what its coordinator holds.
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
pub mod siblings;
mod write;

use crate::command::arguments::target::{Target, got_one, reply_or_error, string};
use crate::command::arguments::{Lifetime, syntax_error};
use crate::command::step::{Outcomes, Step, Then};
use crate::command::types::json::normalize;
use crate::command::{CommandContext, failure};
use crate::domain::collection::Kind;
use crate::domain::object::Object;
use crate::dynamo::message::operation::OperationKind;
use crate::resp::reply::Reply;
use bytes::Bytes;
pub use options::ID_BYTES_MAX;
use options::{GetOptions, WriteOptions, context_of};
use smallvec::smallvec;
use write::{Change, Write};

/// `DYN.GET key [FIELD name] [R n] [LOCAL] [DEADLINES]`: returns the context and every live value, ordered by dot. LOCAL reads
/// only this node's copy. The context is nil only if there is no record of the key.
pub fn get(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let mut target = dynamo_target(context, &arguments[1])?;
    let copies = policy::configured(context, target.key().database()).n;
    let options = GetOptions::read(&arguments[2..], copies)?;
    if options.local {
        // The scheduler does not order a local read by its key, so the read has to wait for all earlier commands.
        let (coordinator, key) = (context.server.coordinator.clone(), target.key().clone());
        let allowance = context.allowance();
        return Ok(Step::try_wait(async move {
            let _claim = allowance.claim(coordinator.replica().decoded_bytes(&key))?;
            let held = coordinator.local(&key).map_err(failure::reply_to_read)?;
            match &options.field {
                Some(name) => field::context_and_values(&held, name, coordinator.now_ms()),
                None if options.deadlines => Ok(with_deadlines(&held, coordinator.now_ms())),
                None => Ok(context_and_values(&held, coordinator.now_ms())),
            }
        }));
    }
    target.r = options.r.or(target.r);
    Ok(match options.field {
        Some(name) => field::get(&context.server.coordinator, target, name),
        None if options.deadlines => {
            let answer = |outcomes, now_ms| Ok(with_deadlines(&got_one(outcomes)?, now_ms));
            Step::Ask(smallvec![target.operation(OperationKind::Get)], Then::try_answer(answer))
        }
        None => Step::Ask(smallvec![target.operation(OperationKind::Get)], Then::Plain(got_siblings)),
    })
}

/// Adds to the reply of `DYN.GET` the Unix millisecond at which each value expires, or -1 as in `PEXPIRETIME`.
fn with_deadlines(object: &Object, now_ms: u64) -> Reply {
    let mut reply = context_and_values(object, now_ms);
    if let Reply::Array(parts) = &mut reply {
        let deadlines = match document::is_shown(object, now_ms) {
            true => vec![object.expiry(now_ms); object.siblings_of(Kind::Json, b"", now_ms).len()],
            false => object.shown_siblings(now_ms).map(|(sibling, _)| sibling.expiry.1).collect(),
        };
        parts.push(Reply::Array(
            deadlines.into_iter().map(|at_ms| at_ms.map_or(Reply::Integer(-1), Reply::number)).collect(),
        ));
    }
    reply
}

/// `DYN.SET key [FIELD name] value [CONTEXT c] [W n] [EX s|PX ms|EXAT s|PXAT ms|KEEPTTL] [ID id]`: the context of the write.
pub fn set(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    Ok(Setting::of(context, &arguments[1])?.set(&arguments[2..])?.start())
}

/// `DYN.DEL key [FIELD name] [CONTEXT c] [W n] [ID id]`: the context of the write.
pub fn del(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    Ok(Setting::of(context, &arguments[1])?.del(&arguments[2..])?.start())
}

/// Resolves the key of a `DYN.*` command. Its reads accept any sloppy quorum, which is safe because a later write
/// replaces only the versions that the read has seen.
fn dynamo_target(context: &mut CommandContext, key: &Bytes) -> Result<Target, Reply> {
    let mut target = Target::named(context, key)?;
    (target.allows_fallbacks, context.session.scope.uses_dynamo) = (true, true);
    Ok(target)
}

/// What is needed to read the arguments that follow the key of a write.
struct Setting {
    target: Target,
    copies: u8,
    now_ms: u64,
}

impl Setting {
    fn of(context: &mut CommandContext, key: &Bytes) -> Result<Setting, Reply> {
        let target = dynamo_target(context, key)?;
        let copies = policy::configured(context, target.key().database()).n;
        Ok(Setting { target, copies, now_ms: context.now_ms })
    }

    fn write(&self, change: Change, options: WriteOptions) -> Write {
        Write { target: self.target.clone(), change, options, instead: None }
    }

    fn set(&self, arguments: &[Bytes]) -> Result<Write, Reply> {
        let Some((name, [value, options @ ..])) = field::named(arguments) else { return self.set_key(arguments) };
        // These arguments may also mean the string value `FIELD` followed by options, as they did before `DYN.SET`
        // supported fields.
        let (options, instead) = match (WriteOptions::read(options, self.copies), self.set_key(arguments).ok()) {
            (Err(_), Some(instead)) => return Ok(instead),
            (options, instead) => (options?, instead.map(Box::new)),
        };
        if options.lifetime != Lifetime::Unstated || options.field.is_some() {
            return Err(syntax_error());
        }
        Ok(Write { instead, ..self.write(Change::Member(name.clone(), Some(value.clone())), options) })
    }

    fn set_key(&self, arguments: &[Bytes]) -> Result<Write, Reply> {
        let options = WriteOptions::read(&arguments[1..], self.copies)?;
        let change = match options.lifetime {
            _ if options.field.is_some() => return Err(syntax_error()),
            Lifetime::Unstated | Lifetime::Keep if options.is_document => Change::Document(normalize(&arguments[0])?),
            _ if options.is_document => {
                return Err(Reply::error(
                    "ERR DYN.SET takes no expiry for a JSON document; nothing was changed; use EXPIRE instead",
                ));
            }
            _ => Change::Key(Some(arguments[0].clone()), options.lifetime.moment(self.now_ms, "dyn.set")?),
        };
        Ok(self.write(change, options))
    }

    fn del(&self, arguments: &[Bytes]) -> Result<Write, Reply> {
        let mut options = WriteOptions::read(arguments, self.copies)?;
        if options.lifetime != Lifetime::Unstated {
            return Err(syntax_error());
        }
        let change = options.field.take().map_or(Change::Key(None, None), |name| Change::Member(name, None));
        Ok(self.write(change, options))
    }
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
    let values = object.shown_values(now_ms).map(Reply::Bulk).collect();
    Reply::Array(vec![context_of(object), Reply::Array(values)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::or_reply;
    use crate::command::arguments::target::test_support::{
        NOW_MS, arguments, asks, dot, feed, object, replies, target,
    };
    use crate::domain::causality::Context;
    use crate::domain::causality::token::{self, Token};
    use crate::domain::object::edit::Effect;
    use crate::domain::object::request_ids::{entry_for, request_actor};
    use crate::dynamo::message::operation::{Basis, Failure, Outcome, Put, Work};

    fn seen() -> Context {
        [dot(1, 5), dot(2, 7)].iter().map(|dot| (dot.actor, dot.hlc)).collect()
    }

    fn setting() -> Setting {
        Setting { target: target(), copies: 3, now_ms: NOW_MS }
    }

    fn with_token(text: &str) -> Vec<Bytes> {
        arguments(&text.trim_end().replace("TOKEN", &token::encode(&seen())))
    }

    fn set_step(text: &str) -> Step {
        or_reply(setting().set(&with_token(&format!("v {text}"))).map(Write::start))
    }

    fn del_step(text: &str) -> Step {
        or_reply(setting().del(&with_token(&format!("k {text}"))[1..]).map(Write::start))
    }

    /// Answers the read of a key, and that of its archive if there is one.
    fn after_read(step: Step, found: Object) -> Step {
        let Step::Ask(reads, then) = step else { panic!("the command does not read") };
        let copies = [found, Object::default()].into_iter().take(reads.len());
        then.run(copies.map(|copy| Outcome::GotMetadata(Box::new(copy.into_metadata()))).collect(), NOW_MS)
    }

    fn put(step: Step) -> (Put, Option<u8>) {
        match asks(step).0 {
            crate::dynamo::message::operation::Operation { kind: OperationKind::Put(put), w, .. } => (put, w),
            operation => panic!("{operation:?}"),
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
    fn a_retried_request_only_replicates_its_first_attempt() {
        let mut tried = object(&[(1, Some("a"), None)]);
        let fresh = put(after_read(set_step("ID abc"), tried.clone())).0;
        assert_eq!(fresh.id.as_deref(), Some(&Bytes::from("abc")));
        let first = tried.siblings[0].dot;
        tried.context.add(entry_for(request_actor(target().key(), b"abc"), first));
        let (operation, then) = asks(after_read(set_step("ID abc W 3"), tried));
        let OperationKind::Edit(edit) = operation.kind else { panic!("{operation:?}") };
        assert!(matches!(edit.work, Work::Resolve { settlement, .. } if settlement.effect == Effect::Replicate));
        assert_eq!(operation.w, Some(3));
        let token = Token { seen: Context::new(), written: Some(first) };
        assert_eq!(replies(then.run(smallvec![Outcome::Written(seen())], NOW_MS)), Reply::text(token.encode()));
    }

    #[test]
    fn a_write_returns_the_given_context_and_its_own_dot() {
        let mut whole = seen();
        [dot(3, 8), dot(1, 9)].into_iter().for_each(|dot| whole.add(dot));
        let token = Token { seen: seen(), written: Some(dot(1, 9)) };
        let written = || [Outcome::Written(whole.clone())];
        assert_eq!(replies(feed(set_step("CONTEXT TOKEN"), written())), Reply::text(token.encode()));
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
        let (kept, _) = put(after_read(set_step("KEEPTTL CONTEXT TOKEN"), expiring));
        assert_eq!(kept.expiry, Some(NOW_MS + 5));
        assert!(matches!(kept.basis, Basis::Given(context) if *context == seen()));
        assert_eq!(put(after_read(set_step("KEEPTTL"), object(&[(1, Some("v"), None)]))).0.expiry, None);
    }

    #[test]
    fn del_covers_its_context_or_what_it_finds() {
        let found = object(&[(1, Some("a"), None)]);
        let (read, _) = put(after_read(del_step(""), found.clone()));
        assert!(matches!(read.basis, Basis::Given(context) if *context == found.context));
        let short = Failure::ReadShort { answered: 1, needed: 2 };
        assert_eq!(replies(feed(del_step(""), [Outcome::Failed(short.clone())])), failure::reply_to_read(short));
        let (given, w) = put(del_step("w 2 context TOKEN"));
        assert!(matches!(given.basis, Basis::Given(context) if *context == seen()) && given.value.is_none());
        assert_eq!(w, Some(2));
    }

    #[test]
    fn malformed_commands_issue_no_operations() {
        for text in ["context", "w", "id", "nx", "persist", "ex 1 px 1", "keepttl ex 1", "context TOKEN w", "field f"] {
            assert_eq!(replies(set_step(text)), syntax_error(), "{text}");
        }
        for text in ["ex 1", "keepttl", "id", "field", "context", "r 1"] {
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
