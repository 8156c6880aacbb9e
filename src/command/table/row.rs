//! A row of the command table: the metadata of one command.

use super::argument::Argument;
use super::event::Emits;
use super::execution::MultiKey;
use super::flag;
use super::group::Group;
use super::lookups::FindLookups;
use super::place::{Find, Keys};
use crate::command::arguments::{Form, has_option, is};
use crate::command::types::blocking::FindBlock;
use crate::command::types::in_place::InPlace;
use crate::command::types::needs::FindAccessPattern;
use crate::command::types::stream::layout::EvaluateStream;
use crate::command::types::update::Updater;
use crate::command::types::{Evaluate, EvaluateIndex, FurtherKeys};
use crate::coordinator::transaction::mode::TransactionKind;
use crate::peer::handshake::Level;
use crate::resp::listed::Shape;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use std::ops::Range;

/// Tests the arguments of a request whose arity is valid.
pub type RequestTest = fn(&[Bytes]) -> bool;

/// A command, or a subcommand of one.
#[derive(Debug)]
pub struct Command {
    pub name: &'static str,
    /// The number of arguments, including the command and subcommand names. A negative number is a minimum.
    pub arity: i8,
    /// Bits of [`flag`].
    pub flags: u16,
    pub keys: [Option<Keys>; 3],
    /// The ACL categories in addition to those that the flags imply.
    pub categories: &'static [&'static str],
    /// Hints for proxies and clients.
    pub tips: &'static [&'static str],
    /// One sentence of help.
    pub summary: &'static str,
    /// The version that introduced the command.
    pub since: &'static str,
    /// The Redis version that deprecated it, and its replacement.
    pub deprecated: Option<(&'static str, &'static str)>,
    /// Its group in the documentation.
    pub group: Group,
    pub complexity: &'static str,
    /// Its arguments, for `COMMAND DOCS`.
    pub arguments: &'static [Argument],
    /// Its subcommands, if it is a container.
    pub subcommands: &'static [Command],
    /// The evaluator of a collection command.
    pub evaluate: Option<Evaluate>,
    /// The evaluator that looks up its own members in a large collection.
    pub evaluate_index: Option<EvaluateIndex>,
    pub evaluate_stream: Option<EvaluateStream>,
    /// The evaluator of a command that changes its key as a whole.
    pub update: Option<Updater>,
    /// Which members of a large collection the evaluator needs.
    pub needs: FindAccessPattern,
    /// Whether its integer reply is a count that must include the members that the evaluator did not receive.
    pub counts_omitted: bool,
    /// Finds the keys that the evaluator needs but that no argument names.
    pub further_keys: Option<FurtherKeys>,
    /// How the command combines several keys.
    pub multi_key: MultiKey,
    /// The positions of the keys whose members the command does not need: destinations and strings.
    pub without_members: Range<usize>,
    /// The shape of its reply when that is streamed from a large collection.
    pub streams: Option<Shape>,
    /// Builds its reply from the elements of a large list without copying them first.
    pub in_place: Option<InPlace>,
    /// How the command waits if it finds nothing.
    pub blocks: Option<FindBlock>,
    /// The keys that the command reads for the client.
    pub lookups: FindLookups,
    /// Its keyspace events.
    pub emits: Emits,
    /// Whether it publishes its event for an existing key even if nothing changed.
    pub emits_if_unchanged: bool,
    /// Recognizes the requests that are refused until every node supports this protocol level.
    pub needs_level: Option<(Level, RequestTest)>,
    /// Recognizes the requests that write only if a condition holds. Applications build locks and limits on them, which
    /// cannot be merged afterwards, so a cluster runs them as transactions.
    pub conditional: Option<RequestTest>,
    /// Recognizes the requests that [merge](Command::merges), unless they are conditional.
    pub blind: Option<RequestTest>,
    /// Recognizes the requests that read and write in separate steps, and so need locks even on a single node.
    pub has_steps: Option<RequestTest>,
    /// Whether its evaluator needs random numbers.
    pub is_random: bool,
    /// Whether workers wait for its write, which therefore must not overtake earlier writes in its pipeline.
    pub is_signal: bool,
}

impl Command {
    pub fn is(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    /// Whether it accepts this number of arguments.
    pub fn takes(&self, arguments: usize) -> bool {
        let arity = i64::from(self.arity);
        if arity >= 0 { arguments as i64 == arity } else { arguments as i64 >= -arity }
    }

    /// Whether the command is `EXEC`, which runs the queued commands.
    pub fn runs_queue(&self) -> bool {
        self.is(flag::AT_ONCE) && self.name == "exec"
    }

    /// The transaction that a request needs outside `MULTI`. Without one, a write runs at its key's first home.
    #[inline]
    pub fn transaction_kind(&self, arguments: &[Bytes], is_single_node: impl Fn() -> bool) -> Option<TransactionKind> {
        if (arguments.len() < 3 && self.conditional.is_none() && !self.needs_majority())
            || !self.is(flag::WRITE | flag::READONLY)
            || matches!(self.group, Group::Scripting | Group::Dynamis)
            || !self.takes(arguments.len())
        {
            return None;
        }
        let writes = self.is(flag::WRITE);
        let has_steps = matches!(self.multi_key, MultiKey::MovesElement | MultiKey::MovesMember)
            || self.has_steps.is_some_and(|test| test(arguments))
            || (self.multi_key == MultiKey::OneRound && self.has_condition(arguments));
        // An `XREADGROUP` of one stream is a single edit, unless it may wait.
        let may_pop =
            || self.group != Group::Stream || has_option(arguments, 1, "BLOCK") || self.has_several_keys(arguments);
        if self.needs_majority() && !is_single_node() {
            Some(TransactionKind::StrictCommands)
        } else if has_steps
            || (writes && self.blocks.is_some() && may_pop())
            || (self.has_condition(arguments) && !is_single_node())
        {
            Some(TransactionKind::Commands)
        } else if self.multi_key == MultiKey::OneRound && (!writes || is_single_node()) {
            None
        } else if self.has_several_keys(arguments) {
            Some(TransactionKind::MultiKey)
        } else {
            self.uses_further_keys(arguments).then_some(TransactionKind::MultiKey)
        }
    }

    #[inline]
    pub fn has_condition(&self, arguments: &[Bytes]) -> bool {
        self.conditional.is_some_and(|test| self.takes(arguments.len()) && test(arguments))
    }

    /// Whether a request names more than one key.
    #[inline]
    pub fn has_several_keys(&self, arguments: &[Bytes]) -> bool {
        !self.has_only_first_key() && self.key_places(arguments).nth(1).is_some()
    }

    /// Whether the first argument is always its only key.
    #[inline]
    pub fn has_only_first_key(&self) -> bool {
        matches!(self.keys, [Some(Keys { first: 1, find: Find::Range { last: 1, .. }, .. }), None, _])
    }

    /// Whether it only reads several collections, as `SINTER` does. That takes one round unless one of them is paged.
    pub fn combines_collections(&self) -> bool {
        self.is(flag::READONLY)
            && matches!(self.multi_key, MultiKey::Union | MultiKey::Intersection | MultiKey::Difference)
    }

    /// Whether a request may read keys that it does not name, as `SORT` does with a pattern.
    pub fn uses_further_keys(&self, arguments: &[Bytes]) -> bool {
        self.further_keys.is_some() && ["BY", "GET"].iter().any(|option| has_option(arguments, 2, option))
    }

    /// Whether a write has its intended effect without knowing what its key holds. It then stays available on both sides
    /// of a network partition.
    pub fn merges(&self, arguments: &[Bytes]) -> bool {
        (self.group == Group::Dynamis || self.blind.is_some_and(|test| test(arguments)))
            && !self.has_condition(arguments)
    }

    /// The arguments with a time to live that is at least `extension_ms` longer, if they have one.
    pub fn with_longer_ttl(&self, arguments: &[Bytes], extension_ms: u64) -> Option<Vec<Bytes>> {
        let amount_at = |at: usize| parse_integer(arguments.get(at)?).filter(|amount| *amount > 0);
        let option_from = |first: usize| {
            let mut options = (first..arguments.len()).take_while(|at| !is(&arguments[*at], "FIELDS"));
            options.find_map(|at| {
                Form::of(&arguments[at]).map(|form| (at + 1, form)).filter(|_| amount_at(at + 1).is_some())
            })
        };
        let (at, form) = match self.name {
            "expire" | "setex" | "hexpire" => (2, Form::Ex),
            "pexpire" | "psetex" | "hpexpire" => (2, Form::Px),
            "restore" if !has_option(arguments, 4, "ABSTTL") => (2, Form::Px),
            "getex" | "increx" | "hgetex" | "hsetex" => option_from(2)?,
            "set" => option_from(3)?,
            "dyn.set" if !is(arguments.get(2)?, "FIELD") => option_from(3)?,
            "msetex" => option_from(usize::try_from(amount_at(1)?).ok()?.checked_mul(2)?.checked_add(2)?)?,
            _ => return None,
        };
        let extension = match form {
            Form::Ex => extension_ms.div_ceil(1000),
            Form::Px => extension_ms,
            Form::ExAt | Form::PxAt => return None,
        };
        let mut longer = arguments.to_vec();
        longer[at] = amount_at(at)?.checked_add_unsigned(extension)?.to_string().into();
        Some(longer)
    }

    /// Whether an update or a collection command sets the deadline of a key or a field.
    pub fn sets_deadline(&self, arguments: &[Bytes]) -> bool {
        let has_expiry_from = |first: usize| {
            let mut options = arguments.iter().skip(first).take_while(|argument| !is(argument, "FIELDS"));
            options.any(|option| Form::of(option).is_some())
        };
        match self.name {
            "expire" | "pexpire" | "expireat" | "pexpireat" | "setex" | "psetex" => true,
            "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" => true,
            "getex" | "increx" | "hgetex" | "hsetex" => has_expiry_from(2),
            "set" => has_expiry_from(3),
            _ => false,
        }
    }

    /// Whether a collection command needs no disk space. Removing a part of a JSON document writes the rest again.
    pub fn runs_on_full_disk(&self, arguments: &[Bytes]) -> bool {
        if self.group != Group::Json || !self.is(flag::WRITE) {
            return !self.is(flag::DENYOOM);
        }
        matches!(self.name, "json.del" | "json.forget")
            && arguments.get(2).is_none_or(|path| path == "$" || path == ".")
    }

    /// Whether a cluster refuses the command rather than run it without isolation.
    pub fn needs_majority(&self) -> bool {
        (self.is(flag::WRITE) && self.blocks.is_some()) || self.writes_stream()
    }

    pub fn writes_stream(&self) -> bool {
        self.group == Group::Stream && self.is(flag::WRITE)
    }

    /// Whether it is `EVAL` or one of its variants.
    pub fn runs_script(&self) -> bool {
        self.group == Group::Scripting && self.keys[0].is_some()
    }

    /// Whether it is PUBLISH or SPUBLISH, which reach other nodes without changing data.
    pub fn publishes(&self) -> bool {
        self.is(flag::PUBSUB) && matches!(self.name, "publish" | "spublish")
    }

    /// Whether it changes which stored database an index refers to.
    pub fn swaps_databases(&self) -> bool {
        self.is(flag::WRITE) && self.name == "swapdb"
    }

    /// Whether it is `FUNCTION LOAD`, `DELETE`, `FLUSH` or `RESTORE`.
    pub fn changes_functions(&self) -> bool {
        self.group == Group::Scripting && self.is(flag::WRITE) && !self.runs_script()
    }

    /// Whether it may change the server at once, even inside a transaction.
    pub fn bypasses_commit(&self) -> bool {
        self.is(flag::ADMIN) || self.swaps_databases() || self.changes_functions()
    }

    /// Whether its effect or reply depends on more than its connection and the keys it names.
    pub fn reads_server_state(&self) -> bool {
        self.keys[0].is_none()
            && !matches!(self.group, Group::Connection | Group::Transactions | Group::Pubsub)
            && !matches!(self.name, "asking" | "readonly" | "readwrite" | "dyn.quorum")
    }

    /// Whether it reads or writes keys, or runs commands that may.
    pub fn uses_data(&self) -> bool {
        self.is(flag::WRITE | flag::READONLY) || self.keys[0].is_some() || self.runs_queue()
    }

    /// Whether it is `FLUSHDB` or `FLUSHALL`.
    pub fn flushes(&self) -> bool {
        self.is(flag::WRITE) && matches!(self.name, "flushdb" | "flushall")
    }

    /// Whether it may change the store in ways that a script could not undo.
    pub fn writes_store(&self) -> bool {
        self.group == Group::Dynamis || (self.reads_server_state() && self.is(flag::WRITE))
    }

    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> {
        let moves = self.key_specifications().any(Keys::move_about);
        let names = flag::NAMES.iter().enumerate().filter(|(bit, _)| self.flags & (1 << bit) != 0);
        let is_script = moves && self.group == Group::Scripting;
        names
            .map(|(_, name)| *name)
            .chain(self.blocks.map(|_| "blocking"))
            .chain(is_script.then_some("no_mandatory_keys"))
            .chain(moves.then_some("movablekeys"))
    }

    /// The names of its access categories, those that follow from the flags included.
    pub fn category_names(&self) -> Vec<&'static str> {
        let mut names = self.categories.to_vec();
        let implied = [
            (self.is(flag::WRITE), "write"),
            // As in Redis, permission to read does not include running scripts.
            (self.is(flag::READONLY) && self.group != Group::Scripting, "read"),
            (self.is(flag::ADMIN), "admin"),
            (self.is(flag::ADMIN), "dangerous"),
            (self.blocks.is_some(), "blocking"),
            (self.is(flag::FAST), "fast"),
            (!self.is(flag::FAST), "slow"),
        ];
        for (_, name) in implied.iter().filter(|(holds, _)| *holds) {
            if !names.contains(name) {
                names.push(name);
            }
        }
        names
    }

    pub fn key_specifications(&self) -> impl Iterator<Item = &Keys> {
        self.keys.iter().flatten()
    }

    /// The positions of the keys among a request's arguments.
    pub fn key_places(&self, arguments: &[Bytes]) -> impl Iterator<Item = usize> {
        self.keys.into_iter().flatten().flat_map(move |keys| keys.places(arguments))
    }

    /// The keys among a request's arguments.
    pub fn keys_in<'a>(&self, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        self.key_places(arguments).filter_map(move |place| arguments.get(place))
    }
}
