//! Parses paths in RedisJSON's two syntaxes: JSONPath, which starts with `$`, and the legacy syntax, which omits it.
//!
//! The grammar is that of RFC 9535 without its functions. RedisJSON adds `=~`, a dot before a bracket, and more characters in
//! unquoted names. The parser never backtracks, so it takes linear time.

use super::limits::{Budget, PATH_BYTES_MAX, PATH_NESTING_MAX};
use super::parse::parse;
use super::text::{inside, quote};
use crate::resp::reply::Reply;
use smallvec::SmallVec;
use std::borrow::Cow;

/// The part of a path that an error repeats.
const SHOWN_BYTES_MAX: usize = 128;

pub struct Path<'a> {
    text: &'a [u8],
    /// A legacy path returns one value instead of an array of all matches.
    pub is_legacy: bool,
    pub segments: Vec<Segment<'a>>,
}

pub struct Segment<'a> {
    /// Whether the selectors also apply to all descendants (`..`).
    pub descends: bool,
    pub selectors: SmallVec<[Selector<'a>; 1]>,
}

pub enum Selector<'a> {
    /// A name with normalized escapes, without its quotes.
    Name(Cow<'a, [u8]>),
    Wildcard,
    Index(i64),
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        step: i64,
    },
    Filter(Box<Filter<'a>>),
}

pub enum Filter<'a> {
    Any(Vec<Filter<'a>>),
    All(Vec<Filter<'a>>),
    Not(Box<Filter<'a>>),
    Exists(Operand<'a>),
    Compare(Operand<'a>, Operator, Operand<'a>),
}

pub enum Operand<'a> {
    /// Normalized text.
    Literal(Vec<u8>),
    /// A path from `@`.
    Relative(Vec<Segment<'a>>),
    /// A path from `$`, which is identified by its offset in the whole path.
    Absolute(usize, Vec<Segment<'a>>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    Equal,
    NotEqual,
    LessOrEqual,
    GreaterOrEqual,
    Less,
    Greater,
    Matches,
}

const OPERATORS: [(&str, Operator); 7] = [
    ("==", Operator::Equal),
    ("!=", Operator::NotEqual),
    ("<=", Operator::LessOrEqual),
    (">=", Operator::GreaterOrEqual),
    ("<", Operator::Less),
    (">", Operator::Greater),
    ("=~", Operator::Matches),
];

pub fn is_legacy(text: &[u8]) -> bool {
    !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..])
}

impl<'a> Path<'a> {
    pub fn parse(text: &'a [u8], budget: &Budget<'_>) -> Result<Path<'a>, Reply> {
        if text.len() > PATH_BYTES_MAX {
            return Err(Reply::error(format!(
                "ERR a JSON path cannot exceed {PATH_BYTES_MAX} bytes; nothing was changed; use several shorter paths"
            )));
        }
        budget.reserve(text.len() * size_of::<Segment>())?;
        let is_legacy = is_legacy(text);
        let mut parser = Parser { text, at: usize::from(!is_legacy || text == b"."), nesting: 0, budget };
        if let Err(error) = str::from_utf8(text) {
            parser.at = error.valid_up_to();
            return Err(parser.expected("UTF-8"));
        }
        let mut segments = Vec::new();
        if is_legacy && !text.starts_with(b".") {
            segments.push(parser.segment(false)?);
        }
        let segments = parser.segments(segments)?;
        if parser.at < text.len() { Err(parser.expected("'.' or '['")) } else { Ok(Path { text, is_legacy, segments }) }
    }

    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// The error for a path without a suitable match. `alternative` continues the sentence.
    pub fn not_found(&self, alternative: &str) -> Reply {
        let (prefix, rest) = match self.text {
            text if !self.is_legacy => ("", text),
            b"." => ("$", &[][..]),
            text => ("$.", text.strip_prefix(b".").unwrap_or(text)),
        };
        let rest = String::from_utf8_lossy(&rest[..rest.len().min(SHOWN_BYTES_MAX)]).replace(char::is_control, " ");
        Reply::error(format!("ERR Path '{prefix}{rest}' does not exist{alternative}"))
    }
}

impl Segment<'_> {
    /// Whether the segment is one name or one index.
    pub fn is_singular(&self) -> bool {
        !self.descends && matches!(self.selectors[..], [Selector::Name(_) | Selector::Index(_)])
    }
}

struct Parser<'a, 'b> {
    text: &'a [u8],
    at: usize,
    nesting: usize,
    budget: &'b Budget<'b>,
}

impl<'a> Parser<'a, '_> {
    fn expected(&self, what: &str) -> Reply {
        Reply::error(format!("ERR invalid JSON path: expected {what} at offset {}; nothing was changed", self.at))
    }

    fn take_while(&mut self, is_wanted: impl Fn(u8) -> bool) -> &'a [u8] {
        let start = self.at;
        self.at += self.text[start..].iter().take_while(|byte| is_wanted(**byte)).count();
        &self.text[start..self.at]
    }

    /// Skips whitespace, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.take_while(|byte| byte.is_ascii_whitespace());
        self.text.get(self.at).copied()
    }

    fn accept(&mut self, token: &str) -> bool {
        let is_next = self.peek().is_some() && self.text[self.at..].starts_with(token.as_bytes());
        if is_next {
            self.at += token.len();
        }
        is_next
    }

    fn require(&mut self, token: &str) -> Result<(), Reply> {
        if self.accept(token) { Ok(()) } else { Err(self.expected(&format!("'{token}'"))) }
    }

    fn segments(&mut self, mut segments: Vec<Segment<'a>>) -> Result<Vec<Segment<'a>>, Reply> {
        loop {
            let descends = self.accept("..");
            if !descends && !self.accept(".") && self.peek() != Some(b'[') {
                return Ok(segments);
            }
            segments.push(self.segment(descends)?);
        }
    }

    /// Parses the part of a segment that follows its dots.
    fn segment(&mut self, descends: bool) -> Result<Segment<'a>, Reply> {
        let mut selectors = SmallVec::<[Selector<'a>; 1]>::new();
        if self.accept("[") {
            while selectors.is_empty() || self.accept(",") {
                selectors.push(self.selector()?);
            }
            self.require("]")?;
        } else if self.accept("*") {
            selectors.push(Selector::Wildcard);
        } else {
            let name = self.take_while(|byte| byte > b' ' && !br#".[]()*,'"\=!<>&|"#.contains(&byte));
            if name.is_empty() {
                return Err(self.expected("a name, '*' or '['"));
            }
            selectors.push(Selector::Name(Cow::Borrowed(name)));
        }
        Ok(Segment { descends, selectors })
    }

    fn selector(&mut self) -> Result<Selector<'a>, Reply> {
        if self.accept("*") {
            return Ok(Selector::Wildcard);
        }
        if self.accept("?") {
            return Ok(Selector::Filter(Box::new(self.filter()?)));
        }
        if let Some(name) = self.string()? {
            return Ok(Selector::Name(Cow::Owned(inside(&name).to_vec())));
        }
        let start = self.integer()?;
        if !self.accept(":") {
            return start.map(Selector::Index).ok_or_else(|| self.expected("a quoted name, an index, '*' or '?'"));
        }
        let end = self.integer()?;
        let step = if self.accept(":") { self.integer()? } else { None };
        Ok(Selector::Slice { start, end, step: step.unwrap_or(1) })
    }

    fn integer(&mut self) -> Result<Option<i64>, Reply> {
        if !matches!(self.peek(), Some(b'-' | b'0'..=b'9')) {
            return Ok(None);
        }
        let digits = self.take_while(|byte| byte == b'-' || byte.is_ascii_digit());
        String::from_utf8_lossy(digits).parse().map(Some).map_err(|_| self.expected("a 64-bit integer"))
    }

    /// Parses a string in single or double quotes, if there is one, and returns its normalized text.
    fn string(&mut self) -> Result<Option<Vec<u8>>, Reply> {
        let Some(delimiter @ (b'"' | b'\'')) = self.peek() else { return Ok(None) };
        let mut json = vec![b'"'];
        self.at += 1;
        loop {
            let plain = self.take_while(|byte| byte != delimiter && byte != b'\\');
            json.extend_from_slice(inside(&quote(&String::from_utf8_lossy(plain))));
            let rest = &self.text[self.at..];
            let (escape, length) = match rest {
                [b'\\', b'\'', ..] => (&rest[1..2], 2),
                [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' | b'u', ..] => (&rest[..2], 2),
                // Any other backslash stands for itself, as in the regular expression `\d`.
                [b'\\', ..] => (&br"\\"[..], 1),
                [] => return Err(self.expected("a closing quote")),
                _ => break,
            };
            json.extend_from_slice(escape);
            self.at += length;
        }
        self.at += 1;
        json.push(b'"');
        self.literal(&json, "valid escapes in the string that ends").map(Some)
    }

    fn literal(&self, json: &[u8], what: &str) -> Result<Vec<u8>, Reply> {
        serde_json::from_slice::<serde_json::Value>(json).map_err(|_| self.expected(what))?;
        Ok(parse(json, self.budget)?.text)
    }

    fn filter(&mut self) -> Result<Filter<'a>, Reply> {
        self.nesting += 1;
        if self.nesting > PATH_NESTING_MAX {
            return Err(Reply::error(format!(
                "ERR a JSON path cannot nest more than {PATH_NESTING_MAX} filters and parentheses; nothing was changed; \
                 simplify it"
            )));
        }
        let filter = self.joined("||", Filter::Any, |parser| parser.joined("&&", Filter::All, Self::condition));
        self.nesting -= 1;
        filter
    }

    fn joined(
        &mut self,
        separator: &str,
        join: fn(Vec<Filter<'a>>) -> Filter<'a>,
        part: fn(&mut Self) -> Result<Filter<'a>, Reply>,
    ) -> Result<Filter<'a>, Reply> {
        let mut parts = vec![part(self)?];
        while self.accept(separator) {
            parts.push(part(self)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { join(parts) })
    }

    fn condition(&mut self) -> Result<Filter<'a>, Reply> {
        let is_negated = self.accept("!");
        let condition = if self.accept("(") {
            let inner = self.filter()?;
            self.require(")")?;
            inner
        } else {
            let left = self.operand()?;
            match OPERATORS.iter().find(|(token, _)| self.accept(token)) {
                Some((_, operator)) => Filter::Compare(left, *operator, self.operand()?),
                None => Filter::Exists(left),
            }
        };
        Ok(if is_negated { Filter::Not(Box::new(condition)) } else { condition })
    }

    fn operand(&mut self) -> Result<Operand<'a>, Reply> {
        Ok(if self.accept("@") {
            Operand::Relative(self.segments(Vec::new())?)
        } else if self.accept("$") {
            Operand::Absolute(self.at, self.segments(Vec::new())?)
        } else if let Some(string) = self.string()? {
            Operand::Literal(string)
        } else {
            let word = self.take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
            Operand::Literal(self.literal(word, "'@', '$', a string, a number, true, false or null")?)
        })
    }
}
