//! Builder functions for the rows of the command table: start with a command, then add its specific properties.

use super::argument::Argument;
use super::event::{Emits, Event};
use super::execution::{FastPath, MultiKey};
use super::lookups::{self, FindLookups};
use super::place::{Find, Options};
use super::{Command, Group, Keys, flag};
use crate::command::collection::blocking::FindBlock;
use crate::command::collection::in_place::InPlace;
use crate::command::collection::needs::{self, FindAccessPattern};
use crate::command::collection::stream::layout::EvaluateStream;
use crate::command::collection::{Evaluate, FurtherKeys};
use crate::command::update::Updater;
use crate::resp::listed::Shape;

/// A command.
pub const fn command(name: &'static str, arity: i8, flags: u16, group: Group) -> Command {
    blank(name, arity, flags, group)
}

/// A command that is only a container for `subcommands`.
pub const fn container(name: &'static str, group: Group, subcommands: &'static [Command]) -> Command {
    Command { subcommands, complexity: "Depends on the subcommand.", ..blank(name, -2, 0, group) }
}

const fn blank(name: &'static str, arity: i8, flags: u16, group: Group) -> Command {
    Command {
        name,
        arity,
        flags,
        keys: [None, None, None],
        categories: match group {
            Group::String => &["string"],
            Group::Bitmap => &["bitmap"],
            Group::Hyperloglog => &["hyperloglog"],
            Group::Hash => &["hash"],
            Group::Set => &["set"],
            Group::SortedSet => &["sortedset"],
            Group::Geo => &["geo"],
            Group::List => &["list"],
            Group::Stream => &["stream"],
            Group::Generic => &["keyspace"],
            Group::Connection => &["connection"],
            Group::Transactions => &["transaction"],
            Group::Pubsub => &["pubsub"],
            Group::Scripting => &["scripting"],
            Group::Server | Group::Cluster | Group::Dynamis => &[],
        },
        tips: &[],
        summary: "",
        since: "1.0.0",
        deprecated: None,
        group,
        complexity: "O(1)",
        arguments: &[],
        subcommands: &[],
        evaluate: None,
        evaluate_stream: None,
        update: None,
        needs: needs::all,
        counts_omitted: false,
        further_keys: None,
        multi_key: MultiKey::Whole,
        without_members: 0..0,
        streams: None,
        in_place: None,
        fast_path: None,
        blocks: None,
        lookups: if flags & flag::READONLY == 0 { lookups::none } else { lookups::all },
        emits: Emits::Nothing,
        emits_if_unchanged: false,
    }
}

impl Command {
    /// Makes it a collection command with this evaluator.
    pub const fn evaluates(mut self, evaluate: Evaluate) -> Command {
        self.evaluate = Some(evaluate);
        self
    }

    /// Makes it an update with this evaluator.
    pub const fn updates(mut self, update: Updater) -> Command {
        self.update = Some(update);
        self
    }

    /// Makes it a stream command with this evaluator, which also reports its keyspace events.
    pub const fn evaluates_stream(mut self, evaluate: EvaluateStream) -> Command {
        self.evaluate_stream = Some(evaluate);
        self.needs(needs::ordered)
    }

    /// Its evaluator needs only these members of a large collection.
    pub const fn needs(mut self, needs: FindAccessPattern) -> Command {
        self.needs = needs;
        self
    }

    /// Its reply is a count, to which the members that the evaluator did not receive are added.
    pub const fn counts_omitted(mut self) -> Command {
        self.counts_omitted = true;
        self
    }

    /// Its evaluator also needs keys that no argument names.
    pub const fn reads_further_keys(mut self, find: FurtherKeys) -> Command {
        self.further_keys = Some(find);
        self
    }

    /// It combines several keys in this way.
    pub const fn multi_key(mut self, multi_key: MultiKey) -> Command {
        self.multi_key = multi_key;
        self
    }

    /// Its first key is a destination that it overwrites, and the others are sources.
    pub const fn stores_in_first_key(mut self) -> Command {
        self.without_members = 0..1;
        self.lookups = lookups::all_but_first;
        self
    }

    /// Its first key is the source, and an option may name a destination that it overwrites.
    pub const fn stores_in_last_key(mut self) -> Command {
        self.without_members = 1..usize::MAX;
        self.lookups = lookups::first;
        self
    }

    /// Its evaluator works on strings, so it never needs the members of a collection.
    pub const fn reads_strings(mut self) -> Command {
        self.without_members = 0..usize::MAX;
        self
    }

    /// Its reply can be streamed from a large collection. [`Shape::Scores`] applies only with `WITHSCORES`.
    pub const fn streams(mut self, shape: Shape) -> Command {
        self.streams = Some(shape);
        self
    }

    /// Its reply can be built directly from the pages of a large list.
    pub const fn answers_in_place(mut self, answer: InPlace) -> Command {
        self.in_place = Some(answer);
        self
    }

    /// A batch that repeats it takes this fast path. Collection writes with one key take [`FastPath::Edit`] by default.
    pub const fn fast_path(mut self, fast_path: FastPath) -> Command {
        self.fast_path = Some(fast_path);
        self
    }

    /// If it finds nothing, it waits and runs again.
    pub const fn blocks(mut self, find: FindBlock) -> Command {
        self.blocks = Some(find);
        self
    }

    /// It reads these keys for the client.
    pub const fn looks_up(mut self, lookups: FindLookups) -> Command {
        self.lookups = lookups;
        self
    }

    /// It publishes this event for each key that it changes.
    pub const fn emits(self, class: u8, name: &'static str) -> Command {
        self.emits_as(Emits::Fixed(Event::change(class, name)))
    }

    /// It publishes this event for each key from which it removes members.
    pub const fn emits_removal(self, class: u8, name: &'static str) -> Command {
        self.emits_as(Emits::Fixed(Event::removal(class, name)))
    }

    /// It publishes events that are not the same for every request or key.
    pub const fn emits_as(mut self, emits: Emits) -> Command {
        self.emits = emits;
        self
    }

    /// It publishes its event for an existing key even if nothing changed.
    pub const fn even_if_unchanged(mut self) -> Command {
        self.emits_if_unchanged = true;
        self
    }

    /// Sets the version that introduced it, and its one-sentence summary.
    pub const fn help(mut self, since: &'static str, summary: &'static str) -> Command {
        self.since = since;
        self.summary = summary;
        self
    }

    /// Sets its time complexity, which is O(1) by default.
    pub const fn costs(mut self, complexity: &'static str) -> Command {
        self.complexity = complexity;
        self
    }

    /// It takes one key, as its first argument.
    pub const fn one_key(self, access: &'static [&'static str]) -> Command {
        self.keys(1, 1, access)
    }

    /// Every `step`th argument up to `last` is a key.
    pub const fn keys(self, last: i32, step: i32, access: &'static [&'static str]) -> Command {
        self.keys_from(1, last, step, access)
    }

    /// Every `step`th argument from `first` up to `last` is a key. A second call adds another key specification.
    pub const fn keys_from(self, first: i32, last: i32, step: i32, access: &'static [&'static str]) -> Command {
        self.keys_found(Keys { first, find: Find::Range { last, step }, access, note: None })
    }

    /// The argument at `place` is the number of keys that follow it.
    pub const fn counted_keys(self, place: i32, access: &'static [&'static str]) -> Command {
        self.keys_found(Keys { first: place, find: Find::Counted, access, note: None })
    }

    /// Its keys follow `STREAMS`, which proxies look for from position `first` on.
    pub const fn stream_keys(self, first: i32, access: &'static [&'static str]) -> Command {
        self.keys_found(Keys { first, find: Find::Streams, access, note: None })
    }

    /// The argument of the option `keyword` is a key. The command's `options` begin at `first`.
    pub const fn key_behind(
        self,
        keyword: &'static str,
        options: Options,
        first: i32,
        access: &'static [&'static str],
    ) -> Command {
        self.keys_found(Keys { first, find: Find::Behind(keyword, options), access, note: None })
    }

    /// It may use keys that it derives itself, and that are not among its arguments; `note` says why.
    pub const fn hidden_keys(self, access: &'static [&'static str], note: &'static str) -> Command {
        self.keys_found(Keys { first: 0, find: Find::Hidden(None), access, note: Some(note) })
    }

    /// The argument after `keyword` is a key, but proxies are told that they cannot find it; `note` says why.
    pub const fn hidden_key_behind(
        self,
        keyword: &'static str,
        options: Options,
        access: &'static [&'static str],
        note: &'static str,
    ) -> Command {
        self.keys_found(Keys { first: 2, find: Find::Hidden(Some((keyword, options))), access, note: Some(note) })
    }

    const fn keys_found(mut self, keys: Keys) -> Command {
        let mut place = 0;
        while self.keys[place].is_some() {
            place += 1;
        }
        self.keys[place] = Some(keys);
        self
    }

    /// Adds an explanatory note to its first key specification.
    pub const fn note(mut self, note: &'static str) -> Command {
        if let Some(keys) = self.keys[0] {
            self.keys[0] = Some(Keys { note: Some(note), ..keys });
        }
        self
    }

    /// Redis has deprecated it since this version, and recommends `instead`.
    pub const fn deprecated(mut self, since: &'static str, instead: &'static str) -> Command {
        self.deprecated = Some((since, instead));
        self
    }

    /// Its access categories, instead of the group's.
    pub const fn categories(mut self, categories: &'static [&'static str]) -> Command {
        self.categories = categories;
        self
    }

    /// Hints for proxies and clients.
    pub const fn tips(mut self, tips: &'static [&'static str]) -> Command {
        self.tips = tips;
        self
    }

    /// Sets its arguments for `COMMAND DOCS`.
    pub const fn takes_arguments(mut self, arguments: &'static [Argument]) -> Command {
        self.arguments = arguments;
        self
    }

    /// It can also be a container.
    pub const fn with_subcommands(mut self, subcommands: &'static [Command]) -> Command {
        self.subcommands = subcommands;
        self
    }
}
