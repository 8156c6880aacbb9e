//! A row of the command tables: a command, its request templates, and how its replies are compared.

/// The part of a reply that is deterministic, and is therefore compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The whole reply.
    Exactly,
    /// The items of an array, in any order.
    AnyOrder,
    /// The second part of a SCAN reply, in any order.
    Scan,
    /// An approximate number of seconds.
    Seconds,
    /// An approximate number of milliseconds.
    Milliseconds,
    /// The values of a DYN.GET reply, without their context.
    Values,
    /// Only the reply's type.
    Type,
}

/// A command and its request templates.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The command's whole name, as in `COMMAND LIST`.
    pub name: &'static str,
    /// The request templates.
    pub forms: &'static [&'static str],
    /// The part of the command's reply that is compared.
    pub comparison: Comparison,
    /// The command reports one node's own data, which is unpredictable in a cluster.
    pub one_node: bool,
    /// Why the command is not compared with Redis 7.0, if it is not.
    pub not_redis: Option<&'static str>,
}

pub(super) const fn row(name: &'static str, forms: &'static [&'static str]) -> Row {
    Row { name, forms, comparison: Comparison::Exactly, one_node: false, not_redis: None }
}

impl Row {
    pub(super) const fn comparison(mut self, comparison: Comparison) -> Row {
        self.comparison = comparison;
        self
    }

    pub(super) const fn of_one_node(mut self) -> Row {
        self.one_node = true;
        self
    }

    pub(super) const fn not_redis(mut self, why: &'static str) -> Row {
        self.not_redis = Some(why);
        self
    }

    /// Whether the command uses keys. Such commands are sent most often.
    pub fn has_keys(&self) -> bool {
        let is_key = |word: &str| {
            matches!(
                word,
                "$key" | "$keys" | "$pairs" | "$hash" | "$set" | "$scored" | "$list" | "places" | "estimate" | "other"
            ) || matches!(word, "$json" | "$bloom" | "stream")
        };
        self.forms.iter().any(|form| form.split([' ', '|']).any(is_key))
    }
}
