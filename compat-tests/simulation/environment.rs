//! Reads the environment variables that select the seeds, a mutation and the log output. `main.rs` lists them.

use crate::clock::EPOCH_S;
use dynamis::domain::fault_injection::Mutation;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;

pub fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text}")))
}

pub fn mutation() -> Option<Mutation> {
    let name = std::env::var("DYNAMIS_MUTATION").ok().filter(|name| !name.is_empty())?;
    let found = Mutation::ALL.into_iter().find(|mutation| format!("{mutation:?}") == name);
    Some(found.unwrap_or_else(|| panic!("there is no mutation {name}, only {:?}", Mutation::ALL)))
}

/// Runs a history, and prints the nodes' logs if `SIMULATION_LOG` is set. A panic in a node counts as a violation.
pub fn with_logging<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let quiet = || catch_unwind(AssertUnwindSafe(run));
    let result = match std::env::var("SIMULATION_LOG") {
        Ok(filter) => tracing::subscriber::with_default(log(&filter), quiet),
        Err(_) => quiet(),
    };
    result.unwrap_or_else(|_| {
        dynamis::runtime::env::simulation::leave();
        Err("a panic; see above".to_owned())
    })
}

fn log(filter: &str) -> impl tracing::Subscriber {
    struct Simulated;
    impl tracing_subscriber::fmt::time::FormatTime for Simulated {
        fn format_time(&self, out: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
            let own_ms = dynamis::runtime::env::simulation::OWN_RUNTIME_MS.get().map(|ms| ms - 1000 * EPOCH_S);
            write!(
                out,
                "{:>6}",
                own_ms.unwrap_or_else(|| turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64)
            )
        }
    }
    let filter: Targets = filter.parse().expect("SIMULATION_LOG is a filter such as `debug`");
    let lines = tracing_subscriber::fmt::layer().with_timer(Simulated).with_ansi(false).with_writer(std::io::stderr);
    tracing_subscriber::registry().with(filter).with(lines)
}
