//! Writes the `bf-*` settings into the requests that may create a Bloom filter, because an evaluator sees only its
//! arguments.

use crate::command::types::bloom::commands::{DEFAULTS, Options};
use crate::config::Config;
use bytes::Bytes;

/// Adds the settings to a request for the command `name`. The request's own options take precedence.
pub fn add(config: &Config, name: &str, arguments: &mut Vec<Bytes>) {
    let (capacity, error, expansion) =
        (config.bf_initial_size.into(), config.bf_error_rate.0, config.bf_expansion_factor.into());
    if (Options { capacity, error, expansion }) == DEFAULTS {
        return;
    }
    let [capacity, error, expansion] =
        [capacity.to_string(), error.to_string(), expansion.to_string()].map(Bytes::from);
    match name {
        "bf.reserve" if arguments.len() == 4 => arguments.extend(["EXPANSION".into(), expansion]),
        "bf.add" => arguments.extend([capacity, error, expansion]),
        "bf.madd" | "bf.insert" => {
            let options = ["CAPACITY".into(), capacity, "ERROR".into(), error, "EXPANSION".into(), expansion];
            arguments[0] = "BF.INSERT".into();
            arguments.splice(2..2, options.into_iter().chain((name == "bf.madd").then(|| "ITEMS".into())));
        }
        _ => {}
    }
}
