//! Quorum settings for a connection (`DYN.QUORUM`) and for a database (`DYN.DATABASE`).
//!
//! Contract: if two settings conflict, the whole command is rejected and changes nothing. The error names both numbers.

use crate::command::CommandContext;
use crate::command::arguments::{integer, is, parse_integer, quorum, syntax_error};
use crate::command::step::Step;
use crate::config::{BestEffort, Config, Reads};
use crate::coordinator::Coordinator;
use crate::domain::key::DATABASES;
use crate::domain::policy::{Conflict, Policy};
use crate::domain::ring_config::regions::DatabaseKind;
use crate::domain::ring_config::{self, FirstHomes};
use crate::dynamo::gossip::registers::Registers;
use crate::membership::best_effort::register_name;
use crate::membership::ring_request::RingRequest;
use crate::membership::{Membership, NotDone};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// The configured policy of a stored database. A cluster with fewer than N nodes keeps fewer copies until it grows. A
/// client may still request R and W up to N, so that an application for many nodes also runs on one.
pub fn configured(context: &CommandContext, database: u8) -> Policy {
    of(&context.server.coordinator.view().configured, database)
}

/// The policy in force: N, R, W and DW are at most the number of nodes.
pub fn in_force(context: &CommandContext, database: u8) -> Policy {
    of(&context.server.coordinator.view().policies, database)
}

fn of(policies: &[Policy], database: u8) -> Policy {
    policies.get(usize::from(database)).copied().unwrap_or_default()
}

/// `DYN.QUORUM [R r] [W w]`: sets this connection's quorums for its next commands; 0 or DEFAULT restores the
/// database's. Without arguments, it returns the quorums in force.
pub fn quorums(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let database = context.session.stored();
    let now = Quorums { r: context.session.scope.r, w: context.session.scope.w };
    if arguments.len() == 1 {
        return Ok(Step::Reply(now.shown(&in_force(context, database))));
    }
    let next = now.changed(&arguments[1..], configured(context, database).n)?;
    context.session.scope.r = next.r;
    context.session.scope.w = next.w;
    Ok(Step::Reply(Reply::Ok))
}

/// A connection's own quorums. `None` selects the database's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Quorums {
    r: Option<u8>,
    w: Option<u8>,
}

impl Quorums {
    fn shown(self, policy: &Policy) -> Reply {
        let number = |quorum: u8| Reply::Integer(quorum.min(policy.n).into());
        Reply::fields([("R", number(self.r.unwrap_or(policy.r))), ("W", number(self.w.unwrap_or(policy.w)))])
    }

    fn changed(mut self, arguments: &[Bytes], copies: u8) -> Result<Quorums, Reply> {
        for pair in arguments.chunks(2) {
            let [name, value] = pair else { return Err(syntax_error()) };
            let read = |name| match value {
                value if is(value, "DEFAULT") || parse_integer(value) == Some(0) => Ok(None),
                value => quorum(value, name, copies).map(Some),
            };
            match name {
                name if is(name, "R") => self.r = read("R")?,
                name if is(name, "W") => self.w = read("W")?,
                _ => return Err(syntax_error()),
            }
        }
        Ok(self)
    }
}

/// `DYN.DATABASE index [KIND local|regional|exact] [N n] [R r] [W w] [DW d] [SLOPPY yes|no] [CONFLICT siblings|newest]
/// [BEST-EFFORT auto|yes|no] [FIRST-HOMES auto|shared|spread] [READS quorum|leased]`: shows a database's policy, or sets it for the
/// whole cluster.
pub fn database(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let index = index(&arguments[1])?;
    let (stored, coordinator) = (context.session.scope.databases.stored(index), context.server.coordinator.clone());
    let (policy, view) = (configured(context, stored), coordinator.view());
    if arguments.len() == 2 {
        let mut fields = fields_of(&policy, coordinator.membership().best_effort(stored));
        if view.has_regions() {
            fields.push(("kind", Reply::text(view.kind(stored).map_or("other", DatabaseKind::word))));
        }
        let options = view.configuration.ring.quorums[usize::from(stored)];
        let first_homes = Some(options.first_homes).filter(|choice| *choice != FirstHomes::Auto && !view.has_regions());
        fields.extend(first_homes.map(|choice| ("first-homes", Reply::text(choice.word()))));
        fields.extend(options.leases_reads.then(|| ("reads", Reply::text("leased"))));
        return Ok(Step::Reply(Reply::fields(fields)));
    }
    let (kind_quorums, policy, best_effort) = match &arguments[2..] {
        [name, value] if is(name, "FIRST-HOMES") => {
            let choice = one_of(value, FirstHomes::ALL.map(|choice| (choice.word(), choice)))?;
            let set = async move { coordinator.membership().set_first_homes(stored, choice).await };
            return Ok(Step::Wait(Box::pin(async move { set_answer(index, set.await) })));
        }
        [name, value] if is(name, "READS") => {
            let are_leased = one_of(value, [("leased", true), ("quorum", false)])?;
            let set = async move { coordinator.membership().set_reads(stored, are_leased).await };
            return Ok(Step::Wait(Box::pin(async move { set_answer(index, set.await) })));
        }
        [name, kind, rest @ ..] if is(name, "KIND") => of_kind(policy, kind, rest, coordinator.membership())?,
        options => changed(policy, options).map(|(policy, best_effort)| (None, policy, best_effort))?,
    };
    let names_quorums = arguments[2..].iter().step_by(2).any(|name| ["N", "R", "W"].iter().any(|own| is(name, own)));
    Ok(Step::Wait(Box::pin(async move {
        let mut result = match kind_quorums {
            Some(quorums) => coordinator.membership().set_kind(stored, quorums, policy).await,
            None if names_quorums => coordinator.membership().set_quorums_and_policy(stored, policy).await,
            None => coordinator.membership().set_policy(stored, policy).await,
        };
        if let Some(setting) = best_effort.filter(|_| !matches!(result, Err(NotDone::NothingChanged(_)))) {
            let (text, now_ms, me) =
                (Some(setting.word().to_owned()), coordinator.now_ms(), coordinator.view().own().tag);
            let set = coordinator.registers.change(|registers| registers.set(&register_name(stored), text, now_ms, me));
            // The rest of the policy has already been saved, so an error here must not claim that nothing changed.
            result =
                result.and(set.await.map_err(|(NotDone::NothingChanged(why) | NotDone::NotEverywhere(why))| {
                    NotDone::NotEverywhere(why)
                }));
        }
        set_answer(index, result)
    })))
}

/// Gives each database the configured `best-effort` policy, unless the cluster already has one for it.
pub async fn initialize_best_effort(coordinator: &Coordinator, config: &Config) {
    let initialize = |registers: &mut Registers| {
        for database in 0..DATABASES {
            let setting = config.for_database(database).best_effort;
            if setting != BestEffort::Auto {
                registers.found(&register_name(database), setting.word().to_owned(), coordinator.view().own().tag);
            }
        }
    };
    if let Err(NotDone::NothingChanged(why)) = coordinator.registers.change(initialize).await {
        tracing::error!("could not apply best-effort: {why}; set it with DYN.DATABASE");
    }
}

/// Gives read leases to the databases that are configured with them, once this node is part of a cluster.
pub async fn initialize_reads(coordinator: Arc<Coordinator>, config: Config) {
    let membership = coordinator.membership();
    for database in (0..DATABASES).filter(|database| config.for_database(*database).reads == Reads::Leased) {
        while membership.is_alone() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        if let Err(why) = membership.requested_change(RingRequest::InitialLeases(database)).await {
            tracing::warn!("could not apply reads = leased to database {database}, which reads quorums instead: {why}");
        }
    }
}

fn set_answer(index: u8, set: Result<(), NotDone>) -> Reply {
    let line = match set {
        Ok(()) => return Reply::Ok,
        Err(NotDone::NothingChanged(why)) => format!("ERR could not set the policy of database {index}: {why}"),
        Err(NotDone::NotEverywhere(why)) => {
            format!("NOQUORUM the policy of database {index} has not reached every node yet: {why}")
        }
    };
    Reply::Error(line.replace(char::is_control, " "))
}

fn index(argument: &[u8]) -> Result<u8, Reply> {
    let index = u8::try_from(integer(argument)?).ok().filter(|index| *index < DATABASES);
    index.ok_or_else(|| Reply::error("ERR DB index is out of range"))
}

fn fields_of(policy: &Policy, best_effort: BestEffort) -> Vec<(&'static str, Reply)> {
    let conflict = match policy.conflict {
        Conflict::Siblings => "siblings",
        Conflict::Newest => "newest",
    };
    vec![
        ("n", Reply::number(policy.n)),
        ("r", Reply::number(policy.r)),
        ("w", Reply::number(policy.w)),
        ("dw", Reply::number(policy.dw)),
        ("sloppy", Reply::text(if policy.sloppy { "yes" } else { "no" })),
        ("conflict", Reply::text(conflict)),
        ("best-effort", Reply::text(best_effort.word())),
    ]
}

/// The quorums of the kind that was named, if any, and the new settings.
type Change = (Option<ring_config::Quorums>, Policy, Option<BestEffort>);

/// Gives a policy a kind, and then applies the other options.
fn of_kind(policy: Policy, kind: &[u8], options: &[Bytes], membership: &Membership) -> Result<Change, Reply> {
    let kind = one_of(kind, DatabaseKind::ALL.map(|kind| (kind.word(), kind)))?;
    let refusal = |why: &str| Reply::error(format!("ERR {why}; nothing was changed"));
    let quorums = membership.quorums_of(kind).map_err(|why| refusal(&why))?;
    if options.iter().step_by(2).any(|name| !is(name, "DW") && !is(name, "CONFLICT")) {
        return Err(refusal("KIND can be combined only with DW and CONFLICT, because it chooses the other options"));
    }
    let policy = Policy { sloppy: kind.has_local_quorums(), ..quorums.put_into(policy) };
    Ok((Some(quorums), changed(policy, options)?.0, Some(BestEffort::Auto)))
}

fn changed(mut policy: Policy, arguments: &[Bytes]) -> Result<(Policy, Option<BestEffort>), Reply> {
    let mut best_effort = None;
    for pair in arguments.chunks(2) {
        let [name, value] = pair else { return Err(syntax_error()) };
        match name {
            name if is(name, "N") => policy.n = count(value)?,
            name if is(name, "R") => policy.r = count(value)?,
            name if is(name, "W") => policy.w = count(value)?,
            name if is(name, "DW") => policy.dw = count(value)?,
            name if is(name, "SLOPPY") => policy.sloppy = one_of(value, [("yes", true), ("no", false)])?,
            name if is(name, "BEST-EFFORT") => {
                best_effort = Some(one_of(
                    value,
                    [BestEffort::Auto, BestEffort::Yes, BestEffort::No].map(|setting| (setting.word(), setting)),
                )?);
            }
            name if is(name, "CONFLICT") => {
                policy.conflict = one_of(value, [("siblings", Conflict::Siblings), ("newest", Conflict::Newest)])?;
            }
            name if is(name, "READS") => {
                return Err(Reply::error("ERR READS cannot be combined with other options; nothing was changed"));
            }
            name if is(name, "FIRST-HOMES") => {
                return Err(Reply::error("ERR FIRST-HOMES cannot be combined with other options; nothing was changed"));
            }
            _ => return Err(syntax_error()),
        }
    }
    policy.check().map_err(|error| Reply::error(format!("ERR {error}; nothing was changed")))?;
    Ok((policy, best_effort))
}

fn count(argument: &[u8]) -> Result<u8, Reply> {
    u8::try_from(integer(argument)?).map_err(|_| Reply::error("ERR value is not an integer or out of range"))
}

fn one_of<T, const N: usize>(argument: &[u8], choices: [(&str, T); N]) -> Result<T, Reply> {
    choices.into_iter().find(|(name, _)| is(argument, name)).map(|(_, choice)| choice).ok_or_else(syntax_error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;

    #[test]
    fn a_connection_sets_and_resets_its_quorums() {
        let none = Quorums::default();
        let set = none.changed(&arguments("r 1"), 3).unwrap();
        assert_eq!(set, Quorums { r: Some(1), w: None });
        let set = set.changed(&arguments("W 3"), 3).unwrap();
        assert_eq!(set, Quorums { r: Some(1), w: Some(3) });
        assert_eq!(set.changed(&arguments("W 0 R default"), 3), Ok(none));
    }

    #[test]
    fn a_connection_cannot_set_a_quorum_above_n() {
        let none = Quorums::default();
        for text in ["r 4", "w 300", "r -1", "r 1 w 4", "r x"] {
            assert!(
                matches!(none.changed(&arguments(text), 3), Err(Reply::Error(line)) if line.starts_with("ERR ")),
                "{text}"
            );
        }
        for text in ["r", "r 1 w", "n 1", "1 r"] {
            assert_eq!(none.changed(&arguments(text), 3), Err(syntax_error()), "{text}");
        }
    }

    #[test]
    fn the_quorums_in_force_are_shown() {
        let number = |name: &str, value| (Reply::text(name), Reply::Integer(value));
        let shown = Quorums { r: Some(1), w: None }.shown(&Policy::default());
        assert_eq!(shown, Reply::Map(vec![number("R", 1), number("W", 2)]));
        let alone = Quorums { r: Some(3), w: None }.shown(&Policy::default().capped(1));
        assert_eq!(alone, Reply::Map(vec![number("R", 1), number("W", 1)]));
    }

    #[test]
    fn only_the_named_settings_of_a_policy_change() {
        let (next, best_effort) =
            changed(Policy::default(), &arguments("w 3 Sloppy NO conflict newest DW 1 r 1 n 4")).unwrap();
        let expected = Policy { n: 4, r: 1, w: 3, dw: 1, sloppy: false, conflict: Conflict::Newest };
        assert_eq!((next, best_effort), (expected, None));
        assert_eq!(
            changed(next, &arguments("sloppy yes best-effort NO")),
            Ok((Policy { sloppy: true, ..expected }, Some(BestEffort::No)))
        );
    }

    #[test]
    fn a_policy_that_contradicts_itself_is_refused_as_a_whole() {
        let refused = changed(Policy::default(), &arguments("n 1"));
        assert_eq!(refused, Err(Reply::error("ERR r (2) must not exceed n (1); nothing was changed")));
        for text in ["n", "n 1 r", "x 1", "sloppy maybe", "conflict oldest", "best-effort maybe"] {
            assert_eq!(changed(Policy::default(), &arguments(text)), Err(syntax_error()), "{text}");
        }
        for text in ["n 256", "n -1", "w x", "n 0", "dw 3"] {
            assert!(changed(Policy::default(), &arguments(text)).is_err(), "{text}");
        }
    }

    #[test]
    fn database_indexes_are_parsed_as_for_select() {
        assert_eq!(index(b"15"), Ok(15));
        for text in ["16", "-1", "256"] {
            assert_eq!(index(text.as_bytes()), Err(Reply::error("ERR DB index is out of range")), "{text}");
        }
        assert_eq!(index(b"x"), Err(Reply::error("ERR value is not an integer or out of range")));
    }

    #[test]
    fn a_shown_policy_names_every_setting() {
        let names: Vec<&str> = fields_of(&Policy::default(), BestEffort::Auto).iter().map(|(name, _)| *name).collect();
        assert_eq!(names, ["n", "r", "w", "dw", "sloppy", "conflict", "best-effort"]);
    }

    #[test]
    fn the_error_for_a_failed_policy_change_is_one_line() {
        assert_eq!(set_answer(3, Ok(())), Reply::Ok);
        let line = "ERR could not set the policy of database 3: no majority";
        assert_eq!(set_answer(3, Err(NotDone::NothingChanged("no\nmajority".to_owned()))), Reply::error(line));
        let line = "NOQUORUM the policy of database 3 has not reached every node yet: it spreads";
        assert_eq!(set_answer(3, Err(NotDone::NotEverywhere("it spreads".to_owned()))), Reply::error(line));
    }
}
