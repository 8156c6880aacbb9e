//! Adds the whitespace that the options of `JSON.GET` ask for.

use super::limits::{Budget, VALUE_STEPS};
use super::text::string_end;
use crate::resp::reply::Reply;

const STEPS_PER_BYTE: usize = 4;

#[derive(Default, PartialEq, Eq)]
pub struct Style<'a> {
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    pub space: &'a [u8],
}

impl Style<'_> {
    pub fn print(&self, text: &[u8], budget: &Budget<'_>) -> Result<Vec<u8>, Reply> {
        budget.spend(text.len() * STEPS_PER_BYTE)?;
        budget.reserve(text.len())?;
        let (mut out, mut at, mut depth) = (Vec::with_capacity(text.len()), 0, 0_usize);
        while at < text.len() {
            let token = match text[at..] {
                [b'"', ..] => &text[at..string_end(text, at)],
                [b'[', b']', ..] | [b'{', b'}', ..] => &text[at..at + 2],
                _ => &text[at..=at],
            };
            at += token.len();
            if matches!(token, b"]" | b"}") {
                depth = depth.saturating_sub(1);
                self.break_line(depth, &mut out, budget)?;
            }
            out.extend_from_slice(token);
            if token == b":" {
                budget.reserve(self.space.len())?;
                out.extend_from_slice(self.space);
            } else if matches!(token, b"[" | b"{" | b",") {
                depth += usize::from(token != b",");
                self.break_line(depth, &mut out, budget)?;
            }
        }
        Ok(out)
    }

    fn break_line(&self, depth: usize, out: &mut Vec<u8>, budget: &Budget<'_>) -> Result<(), Reply> {
        budget.spend(VALUE_STEPS + depth)?;
        budget.reserve(self.newline.len() + depth * self.indent.len())?;
        out.extend_from_slice(self.newline);
        (0..depth).for_each(|_| out.extend_from_slice(self.indent));
        Ok(())
    }
}
