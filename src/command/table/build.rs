//! Builder functions for the rows of the command table: start with a command, then add its specific properties.

use super::argument::Argument;
use super::event::{Emits, Event};
use super::execution::MultiKey;
use super::lookups::{self, FindLookups};
use super::place::{Access, Find};
use super::row::RequestTest;
use super::{Command, Group, Keys, flag};
use crate::command::types::blocking::FindBlock;
use crate::command::types::in_place::InPlace;
use crate::command::types::needs::FindAccessPattern;
use crate::command::types::stream::layout::EvaluateStream;
use crate::command::types::update::Updater;
use crate::command::types::{Evaluate, EvaluateIndex, FurtherKeys};
use crate::domain::collection::AccessPattern;
use crate::peer::handshake::Level;
use crate::resp::listed::Shape;

/// A command that is only a container for `subcommands`.
pub const fn container(name: &'static str, group: Group, subcommands: &'static [Command]) -> Command {
    Command { subcommands, complexity: "Depends on the subcommand.", ..command(name, -2, 0, group) }
}

pub const fn command(name: &'static str, arity: i8, flags: u16, group: Group) -> Command {
    Command {
        name,
        arity,
        flags,
        keys: [None, None, None],
        categories: group.categories(),
        tips: &[],
        summary: "",
        since: "1.0.0",
        deprecated: None,
        group,
        complexity: "O(1)",
        arguments: &[],
        subcommands: &[],
        evaluate: None,
        evaluate_index: None,
        evaluate_stream: None,
        update: None,
        needs: |_| AccessPattern::All,
        counts_omitted: false,
        further_keys: None,
        multi_key: MultiKey::Whole,
        without_members: 0..0,
        streams: None,
        in_place: None,
        blocks: None,
        lookups: if flags & flag::READONLY == 0 { lookups::none } else { lookups::all },
        emits: Emits::Nothing,
        emits_if_unchanged: false,
        needs_level: None,
        conditional: None,
        blind: None,
        has_steps: None,
        is_random: false,
        is_signal: false,
    }
}

impl Command {
    /// Defines a collection command with this evaluator.
    pub const fn evaluates(self, evaluate: Evaluate) -> Command {
        Command { evaluate: Some(evaluate), ..self }
    }

    /// Sets the evaluator that runs on the index of a large collection if the access pattern is `Lookups`.
    pub const fn evaluates_index(self, evaluate: EvaluateIndex) -> Command {
        Command { evaluate_index: Some(evaluate), ..self }
    }

    /// Defines an update command with this evaluator.
    pub const fn updates(self, update: Updater) -> Command {
        Command { update: Some(update), ..self }
    }

    /// Defines a stream command with this evaluator, which also reports its keyspace events.
    pub const fn evaluates_stream(self, evaluate: EvaluateStream) -> Command {
        Command { evaluate_stream: Some(evaluate), ..self }.needs(|_| AccessPattern::Ordered)
    }

    /// Sets which members of a large collection the evaluator needs.
    pub const fn needs(self, needs: FindAccessPattern) -> Command {
        Command { needs, ..self }
    }

    /// Marks the reply as a count that must include the members that the evaluator did not receive.
    pub const fn counts_omitted(self) -> Command {
        Command { counts_omitted: true, ..self }
    }

    /// Declares that the evaluator also needs keys that no argument names.
    pub const fn reads_further_keys(self, find: FurtherKeys) -> Command {
        Command { further_keys: Some(find), ..self }
    }

    /// Sets how the command combines several keys.
    pub const fn multi_key(self, multi_key: MultiKey) -> Command {
        Command { multi_key, ..self }
    }

    /// Declares that the first key is a destination to overwrite, and that the others are sources.
    pub const fn stores_in_first_key(self) -> Command {
        Command { without_members: 0..1, lookups: lookups::all_but_first, ..self }
    }

    /// Declares that the first key is the source, and that an option may name a destination to overwrite.
    pub const fn stores_in_last_key(self) -> Command {
        Command { without_members: 1..usize::MAX, lookups: lookups::first, ..self }
    }

    /// Declares that the evaluator works on strings, so it never needs the members of a collection.
    pub const fn reads_strings(self) -> Command {
        Command { without_members: 0..usize::MAX, ..self }
    }

    /// Lets the reply be streamed from a large collection. [`Shape::Scores`] applies only with `WITHSCORES`.
    pub const fn streams(self, shape: Shape) -> Command {
        Command { streams: Some(shape), ..self }
    }

    /// Lets the reply be built directly from the pages of a large list.
    pub const fn answers_in_place(self, answer: InPlace) -> Command {
        Command { in_place: Some(answer), ..self }
    }

    /// Makes the command block and retry if it finds nothing.
    pub const fn blocks(self, find: FindBlock) -> Command {
        Command { blocks: Some(find), ..self }
    }

    /// Sets which keys the command reads for the client.
    pub const fn looks_up(self, lookups: FindLookups) -> Command {
        Command { lookups, ..self }
    }

    /// Sets the event to publish for each key that the command changes.
    pub const fn emits(self, class: u8, name: &'static str) -> Command {
        self.emits_as(Emits::Fixed(Event::change(class, name)))
    }

    /// Sets the event to publish for each key from which the command removes members.
    pub const fn emits_removal(self, class: u8, name: &'static str) -> Command {
        self.emits_as(Emits::Fixed(Event::removal(class, name)))
    }

    /// Sets events that depend on the request or the key.
    pub const fn emits_as(self, emits: Emits) -> Command {
        Command { emits, ..self }
    }

    /// Makes the command publish its event for an existing key even if nothing changed.
    pub const fn even_if_unchanged(self) -> Command {
        Command { emits_if_unchanged: true, ..self }
    }

    /// Refuses the requests that `is_new` recognizes until every node supports a protocol level.
    pub const fn needs_level(self, level: Level, is_new: RequestTest) -> Command {
        Command { needs_level: Some((level, is_new)), ..self }
    }

    /// Makes the command a transaction in a cluster, so that its condition stays exact through a failure.
    pub const fn conditional(self) -> Command {
        self.conditional_if(|_| true)
    }

    /// Makes the requests that have a condition transactions in a cluster.
    pub const fn conditional_if(self, has_condition: RequestTest) -> Command {
        Command { conditional: Some(has_condition), ..self }
    }

    /// Declares that the write [merges](Command::merges).
    pub const fn blind(self) -> Command {
        self.blind_if(|_| true)
    }

    pub const fn blind_if(self, test: RequestTest) -> Command {
        Command { blind: Some(test), ..self }
    }

    pub const fn has_steps_if(self, test: RequestTest) -> Command {
        Command { has_steps: Some(test), ..self }
    }

    pub const fn random(self) -> Command {
        Command { is_random: true, ..self }
    }

    pub const fn signals(self) -> Command {
        Command { is_signal: true, ..self }
    }

    /// Sets the version that introduced the command, and its one-sentence summary.
    pub const fn help(self, since: &'static str, summary: &'static str) -> Command {
        Command { since, summary, ..self }
    }

    /// Sets the command's time complexity, which is O(1) by default.
    pub const fn costs(self, complexity: &'static str) -> Command {
        Command { complexity, ..self }
    }

    /// Declares a single key, which is the first argument.
    pub const fn one_key(self, access: Access) -> Command {
        self.keys(1, 1, access)
    }

    /// Every `step`th argument up to `last` is a key.
    pub const fn keys(self, last: i32, step: i32, access: Access) -> Command {
        self.keys_from(1, last, step, access)
    }

    /// Every `step`th argument from `first` up to `last` is a key. A second call adds another key specification.
    pub const fn keys_from(self, first: i32, last: i32, step: i32, access: Access) -> Command {
        self.keys_found(first, Find::Range { last, step }, access)
    }

    /// The argument at `place` is the number of keys that follow it.
    pub const fn counted_keys(self, place: i32, access: Access) -> Command {
        self.keys_found(place, Find::Counted { step: 1 }, access)
    }

    /// Adds a key specification, whose search starts at the position `first`.
    pub const fn keys_found(mut self, first: i32, find: Find, access: Access) -> Command {
        let mut place = 0;
        while self.keys[place].is_some() {
            place += 1;
        }
        self.keys[place] = Some(Keys { first, find, access, note: None });
        self
    }

    /// Adds an explanatory note to the latest key specification.
    pub const fn note(mut self, note: &'static str) -> Command {
        if let [_, _, Some(keys)] | [_, Some(keys), None] | [Some(keys), None, None] = &mut self.keys {
            keys.note = Some(note);
        }
        self
    }

    /// Marks the command as deprecated since this Redis version, in favour of `instead`.
    pub const fn deprecated(self, since: &'static str, instead: &'static str) -> Command {
        Command { deprecated: Some((since, instead)), ..self }
    }

    /// Sets the command's ACL categories, overriding those of its group.
    pub const fn categories(self, categories: &'static [&'static str]) -> Command {
        Command { categories, ..self }
    }

    /// Hints for proxies and clients.
    pub const fn tips(self, tips: &'static [&'static str]) -> Command {
        Command { tips, ..self }
    }

    /// Sets the command's arguments for `COMMAND DOCS`.
    pub const fn takes_arguments(self, arguments: &'static [Argument]) -> Command {
        Command { arguments, ..self }
    }

    pub const fn with_subcommands(self, subcommands: &'static [Command]) -> Command {
        Command { subcommands, ..self }
    }
}
