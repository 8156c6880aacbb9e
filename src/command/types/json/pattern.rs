//! The regular expressions of `=~`. Compiling cannot be interrupted, so the budget is charged for its worst case in advance.
//! Matching steps through a lazy DFA, and is charged for each transition that it has to compute.

use super::limits::{Budget, PATTERN_BYTES_MAX, too_expensive};
use crate::resp::reply::Reply;
use regex_automata::Input;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::pikevm::{self, PikeVM};
use regex_automata::nfa::thompson::{NFA, WhichCaptures};
use regex_syntax::ast::ErrorKind;
use regex_syntax::hir::{Class, Hir, HirKind};
use regex_syntax::{Error, ParserBuilder};

/// This bounds the recursion of the compiler.
const NESTING_MAX: u32 = 32;

/// The memory for the states that are built while matching.
const CACHE_BYTES: usize = 512 << 10;

/// The maximum size of a compiled pattern.
const NFA_BYTES_MAX: usize = 10 << 20;

/// The steps for parsing one byte of a pattern. Two bytes can name a class with hundreds of ranges.
const PARSE_STEPS: usize = 4096;

/// The steps for making one class case-insensitive, which may visit every Unicode character.
const FOLD_STEPS: usize = 1 << 20;

/// The steps and the memory for compiling one range of characters.
const RANGE_STEPS: usize = 128;
const RANGE_BYTES: usize = 64;

/// The steps for advancing one state over one byte.
const MATCH_STEPS: usize = 4;

/// The steps for storing a new transition of the DFA.
const TRANSITION_STEPS: usize = 64;

pub struct Pattern {
    dfa: (DFA, Cache),
    /// Takes over where the DFA gives up, which is when a pattern with word boundaries meets text that is not ASCII.
    fallback: (PikeVM, pikevm::Cache),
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
        Pattern::build(&parsed).map(Some).ok_or_else(too_expensive)
    }

    fn build(parsed: &Hir) -> Option<Pattern> {
        let config = NFA::config().utf8(false).which_captures(WhichCaptures::None).nfa_size_limit(Some(NFA_BYTES_MAX));
        let nfa = NFA::compiler().configure(config).build_from_hir(parsed).ok()?;
        let config =
            DFA::config().cache_capacity(CACHE_BYTES).skip_cache_capacity_check(true).unicode_word_boundary(true);
        let dfa = DFA::builder().configure(config).build_from_nfa(nfa.clone()).ok()?;
        let fallback = PikeVM::new_from_nfa(nfa).ok()?;
        let (dfa_cache, fallback_cache) = (dfa.create_cache(), fallback.create_cache());
        Some(Pattern { dfa: (dfa, dfa_cache), fallback: (fallback, fallback_cache), states: size(parsed, |_| 1) })
    }

    pub fn is_match(&mut self, text: &[u8], budget: &Budget<'_>) -> Result<bool, Reply> {
        budget.spend(text.len() * MATCH_STEPS)?;
        if let Some(is_match) = self.run_dfa(text, budget) {
            return Ok(is_match);
        }
        budget.spend((text.len() + 1).saturating_mul(self.states * MATCH_STEPS))?;
        let (fallback, cache) = &mut self.fallback;
        Ok(fallback.is_match(cache, text))
    }

    /// Returns `None` if the DFA gives up or the budget is spent.
    fn run_dfa(&mut self, text: &[u8], budget: &Budget<'_>) -> Option<bool> {
        let (dfa, cache) = &mut self.dfa;
        let mut state = dfa.start_state_forward(cache, &Input::new(text)).ok()?;
        for &byte in text {
            if state.is_tagged() {
                break;
            }
            let mut next = dfa.next_state_untagged(cache, state, byte);
            if next.is_unknown() {
                budget.spend(TRANSITION_STEPS + self.states * MATCH_STEPS).ok()?;
                next = dfa.next_state(cache, state, byte).ok()?;
            }
            state = next;
        }
        // A tagged state has matched, can no longer match, or has given up.
        if !state.is_tagged() {
            state = dfa.next_eoi_state(cache, state).ok()?;
        }
        (!state.is_quit()).then(|| state.is_match())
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
