//! The arguments of a command, as `COMMAND DOCS` describes them and redis-cli shows them in hints.

pub const KEY: Argument = key("key");
pub const CURSOR: Argument = integer("cursor");
pub const MATCH: Argument = pattern("pattern").after("MATCH").optional();
pub const COUNT: Argument = integer("count").after("COUNT").optional();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    String,
    Integer,
    Double,
    Key,
    Pattern,
    UnixTime,
    /// A keyword without a value.
    PureToken,
    /// One of the arguments inside.
    OneOf,
    /// All of the arguments inside.
    Block,
}

impl Kind {
    /// Its name in `COMMAND DOCS`.
    pub fn name(self) -> &'static str {
        match self {
            Kind::String => "string",
            Kind::Integer => "integer",
            Kind::Double => "double",
            Kind::Key => "key",
            Kind::Pattern => "pattern",
            Kind::UnixTime => "unix-time",
            Kind::PureToken => "pure-token",
            Kind::OneOf => "oneof",
            Kind::Block => "block",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Argument {
    pub name: &'static str,
    pub kind: Kind,
    /// The keyword that precedes it.
    pub token: Option<&'static str>,
    /// Whether the argument may be omitted.
    pub optional: bool,
    /// Whether the argument may be repeated.
    pub multiple: bool,
    /// Whether the keyword is repeated with each value.
    pub multiple_token: bool,
    /// For a key, the index of the key specification that describes it.
    pub specification: u8,
    pub inside: &'static [Argument],
}

impl Argument {
    const fn of(name: &'static str, kind: Kind) -> Argument {
        Argument {
            name,
            kind,
            token: None,
            optional: false,
            multiple: false,
            multiple_token: false,
            specification: 0,
            inside: &[],
        }
    }

    pub const fn optional(self) -> Argument {
        Argument { optional: true, ..self }
    }

    /// Marks the argument as repeatable.
    pub const fn multiple(self) -> Argument {
        Argument { multiple: true, ..self }
    }

    /// Marks the argument as repeatable, each time with its keyword.
    pub const fn multiple_with_token(self) -> Argument {
        Argument { multiple: true, multiple_token: true, ..self }
    }

    /// Assigns this key to the command's second key specification.
    pub const fn of_second_keys(self) -> Argument {
        Argument { specification: 1, ..self }
    }

    /// Assigns this key to the command's third key specification.
    pub const fn of_third_keys(self) -> Argument {
        Argument { specification: 2, ..self }
    }

    /// Sets the keyword that precedes the argument.
    pub const fn after(self, token: &'static str) -> Argument {
        Argument { token: Some(token), ..self }
    }
}

/// Any bytes.
pub const fn string(name: &'static str) -> Argument {
    Argument::of(name, Kind::String)
}

/// A whole number.
pub const fn integer(name: &'static str) -> Argument {
    Argument::of(name, Kind::Integer)
}

/// A number with a fraction.
pub const fn double(name: &'static str) -> Argument {
    Argument::of(name, Kind::Double)
}

pub const fn key(name: &'static str) -> Argument {
    Argument::of(name, Kind::Key)
}

pub const fn pattern(name: &'static str) -> Argument {
    Argument::of(name, Kind::Pattern)
}

/// A point in time.
pub const fn unix_time(name: &'static str) -> Argument {
    Argument::of(name, Kind::UnixTime)
}

pub const fn token(name: &'static str, token: &'static str) -> Argument {
    Argument::of(name, Kind::PureToken).after(token)
}

/// A choice among the given arguments.
pub const fn one_of(name: &'static str, inside: &'static [Argument]) -> Argument {
    Argument { inside, ..Argument::of(name, Kind::OneOf) }
}

/// A sequence of all the given arguments.
pub const fn block(name: &'static str, inside: &'static [Argument]) -> Argument {
    Argument { inside, ..Argument::of(name, Kind::Block) }
}
