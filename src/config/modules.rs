//! `loadmodule` for the modules whose commands are built in, and the values of their settings.

use super::range::{Range, Refusal};
use super::value::Value;

/// The file names of RedisJSON and RedisBloom, without `.so`.
const BUILT_IN: [&str; 3] = ["rejson", "librejson", "redisbloom"];

/// The settings for new Bloom filters, each with the argument of `loadmodule` that also sets it.
pub const BLOOM_SETTINGS: [(&str, &str); 3] =
    [("bf-error-rate", "ERROR_RATE"), ("bf-initial-size", "INITIAL_SIZE"), ("bf-expansion-factor", "EXPANSION")];

/// Returns the settings and values among the arguments of a `loadmodule`. Fails unless the module is built in.
pub fn load(value: &str) -> Result<Vec<(&'static str, &str)>, &'static str> {
    let is_built_in = |path: &str| path.rsplit('/').next().is_some_and(|name| BUILT_IN.contains(&name));
    let (_, arguments) = value.rsplit_once(".so").filter(|(path, _)| is_built_in(path)).ok_or(
        "only rejson.so and redisbloom.so are built in; remove it if your application uses none of this module's commands",
    )?;
    let (mut words, mut settings) = (arguments.split_whitespace(), Vec::new());
    while let Some(word) = words.next() {
        let is = |name: &str| word.eq_ignore_ascii_case(name);
        match (BLOOM_SETTINGS.into_iter().find(|(name, argument)| is(name) || is(argument)), words.next()) {
            (Some((name, _)), Some(value)) => settings.push((name, value)),
            // Dynamis has no cuckoo filters.
            (None, Some(_)) if word.to_ascii_lowercase().starts_with("cf") => {}
            _ => return Err("an argument of the module is unknown or has no value; correct or remove it"),
        }
    }
    Ok(settings)
}

/// A number between 0 and 1, exclusive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fraction(pub f64);

// The number is never NaN.
impl Eq for Fraction {}

impl Value for Fraction {
    fn parse(text: &str, range: &Range) -> Result<Fraction, Refusal> {
        text.parse().ok().filter(|number| *number > 0.0 && *number < 1.0).map(Fraction).ok_or(Refusal::Not(*range))
    }

    fn show(&self, _: &Range) -> String {
        self.0.to_string()
    }
}
