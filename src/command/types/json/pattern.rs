//! The regular expressions of `=~`. Neither compiling nor matching can be interrupted, so the budget is charged for their worst
//! case in advance.

use super::limits::{Budget, PATTERN_BYTES_MAX, too_expensive};
use crate::resp::reply::Reply;
use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ast::ErrorKind;
use regex_syntax::hir::{Class, Hir, HirKind};
use regex_syntax::{Error, ParserBuilder};

/// This bounds the recursion of the compiler.
const NESTING_MAX: u32 = 32;

/// The memory for the states that are built while matching.
const CACHE_BYTES: usize = 128 << 10;

/// The steps for parsing one byte of a pattern. Two bytes can name a class with hundreds of ranges.
const PARSE_STEPS: usize = 4096;

/// The steps for making one class case-insensitive, which may visit every Unicode character.
const FOLD_STEPS: usize = 1 << 20;

/// The steps and the memory for compiling one range of characters.
const RANGE_STEPS: usize = 128;
const RANGE_BYTES: usize = 64;

/// The steps for advancing one state over one byte.
const MATCH_STEPS: usize = 4;

pub struct Pattern {
    regex: Regex,
    /// How many states can be active at once.
    states: usize,
}

impl Pattern {
    /// Returns `None` for an invalid pattern, which matches nothing, as in RedisJSON.
    pub fn compile(text: &str, budget: &Budget<'_>) -> Result<Option<Pattern>, Reply> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(Reply::error(format!(
                "ERR a regular expression cannot exceed {PATTERN_BYTES_MAX} bytes; nothing was changed; shorten it"
            )));
        }
        budget.spend(text.len() * PARSE_STEPS + folded_classes(text) * FOLD_STEPS)?;
        let parsed = match ParserBuilder::new().nest_limit(NESTING_MAX).build().parse(text) {
            Ok(parsed) => parsed,
            Err(Error::Parse(error)) if matches!(error.kind(), ErrorKind::NestLimitExceeded(_)) => {
                return Err(too_expensive());
            }
            Err(_) => return Ok(None),
        };
        let ranges = size(&parsed, |class| if let Class::Unicode(class) = class { class.ranges().len() } else { 1 });
        budget.spend(ranges.saturating_mul(RANGE_STEPS))?;
        budget.reserve(ranges * RANGE_BYTES + CACHE_BYTES)?;
        let regex = RegexBuilder::new(text).dfa_size_limit(CACHE_BYTES).build().map_err(|_| too_expensive())?;
        // Plain text is found by a substring search, without an automaton.
        let states = if parsed.properties().is_literal() { 1 } else { size(&parsed, |_| 1) };
        Ok(Some(Pattern { regex, states }))
    }

    pub fn is_match(&self, text: &[u8], budget: &Budget<'_>) -> Result<bool, Reply> {
        budget.spend((text.len() + 1).saturating_mul(self.states * MATCH_STEPS))?;
        Ok(self.regex.is_match(text))
    }
}

/// An upper bound on the number of classes that the flag `i` applies to.
fn folded_classes(text: &str) -> usize {
    let sets_flag = |group: &str| group.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'i');
    if !text.split('?').skip(1).any(sets_flag) {
        return 0;
    }
    ["[", r"\p", r"\P", "&&", "--", "~~"].into_iter().map(|token| text.matches(token).count()).sum()
}

/// The size of a pattern once its counted repetitions are expanded.
fn size(pattern: &Hir, of_class: fn(&Class) -> usize) -> usize {
    match pattern.kind() {
        HirKind::Empty | HirKind::Look(_) => 1,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(class) => of_class(class).max(1),
        HirKind::Capture(group) => size(&group.sub, of_class).saturating_add(1),
        HirKind::Repetition(repeated) => {
            size(&repeated.sub, of_class).saturating_mul(repeated.max.unwrap_or(repeated.min).max(1) as usize)
        }
        HirKind::Concat(parts) | HirKind::Alternation(parts) => {
            parts.iter().map(|part| size(part, of_class)).fold(0, usize::saturating_add)
        }
    }
}
