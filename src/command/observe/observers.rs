//! Reports a finished batch to `MONITOR` and the slow log.
//!
//! Contract: individual commands are examined only if a monitor is connected or the whole batch reached the threshold
//! for a slow command.

use super::executed::Executed;
use super::latency::{COMMAND_EVENTS, PART, REPLICA};
use super::phases::Phase;
use super::{monitor, slowlog};
use crate::command::Server;
use crate::command::table::flag;
use crate::config::Config;
use crate::session::Session;

/// The maximum number of slow log entries per batch. Pipelined commands share the duration of their round, so one slow
/// round could otherwise displace the whole log.
const SLOW_PER_BATCH_MAX: usize = 16;

/// Reports a batch that took `took_us` in total to the monitors, the slow log and the latency monitor.
pub fn keep<'a>(
    server: &Server,
    config: &Config,
    session: &Session,
    took_us: u64,
    executed: impl Iterator<Item = Executed<'a>> + Clone,
) {
    if server.clients.is_watched() {
        monitor::show(server, if session.is_script { "lua" } else { &session.client.address }, executed.clone());
    }
    if session.is_script {
        // The slow log shows the script as a whole.
        return;
    }
    if let Ok(slow_us) = u64::try_from(config.slowlog_log_slower_than)
        && took_us >= slow_us
    {
        let mut log = server.slow_log.lock();
        for executed in slow(executed.clone(), slow_us) {
            log.note(slowlog::entry(&executed, session, server.coordinator.now_ms()), config.slowlog_max_len);
        }
    }
    let threshold_ms = config.latency_monitor_threshold;
    if threshold_ms > 0 && took_us / 1000 >= threshold_ms {
        for (event, fast) in COMMAND_EVENTS {
            let max_ms = max_us(executed.clone(), fast) / 1000;
            if max_ms >= threshold_ms {
                server.events.lock().add(event, server.coordinator.now_ms() / 1000, max_ms);
            }
        }
        if let Some(slowest) = executed.max_by_key(|executed| executed.slow_us()) {
            record_slow_phases(server, &slowest, threshold_ms);
        }
    }
}

/// Records a latency event for each phase of the batch's slowest command that reached the threshold.
fn record_slow_phases(server: &Server, slowest: &Executed<'_>, threshold_ms: u64) {
    let (took_us, at_s) = (slowest.slow_us(), server.coordinator.now_ms() / 1000);
    let waits = slowest.waits.within(took_us);
    for phase in Phase::ALL {
        let took_ms = phase.of(&waits, took_us) / 1000;
        if took_ms >= threshold_ms {
            let replica = Some(()).filter(|()| phase == Phase::Peers);
            let replica = replica.and_then(|()| slowlog::slowest(&waits, &server.coordinator.view()));
            let event = replica.map_or(format!("{PART}{}", phase.name()), |replica| format!("{REPLICA}{replica}"));
            server.events.lock().add(event, at_s, took_ms);
        }
    }
}

/// Selects the commands of a batch that belong in the slow log.
fn slow<'a>(executed: impl Iterator<Item = Executed<'a>>, slow_us: u64) -> impl Iterator<Item = Executed<'a>> {
    let slow = executed
        .filter(move |executed| executed.slow_us() >= slow_us && !executed.entry.command.is(flag::SKIP_SLOWLOG));
    slow.take(SLOW_PER_BATCH_MAX)
}

/// The longest duration among the commands whose `FAST` flag equals `fast`, or 0 if there are none.
fn max_us<'a>(executed: impl Iterator<Item = Executed<'a>>, fast: bool) -> u64 {
    executed
        .filter(|executed| executed.entry.command.is(flag::FAST) == fast)
        .map(|executed| executed.slow_us())
        .max()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(all: &[Executed<'static>], slow_us: u64) -> Vec<u64> {
        slow(all.iter().copied(), slow_us).map(|executed| executed.took_us).collect()
    }

    #[test]
    fn slow_commands_are_logged_except_wait_and_exec() {
        let all = [("get", 9), ("get", 10), ("wait", 5000), ("set", 11), ("exec", 20)];
        let all = all.map(|(name, took_us)| Executed::named(name, took_us));
        assert_eq!(shown(&all, 10), [10, 11], "EXEC itself is not logged, only its commands");
        assert_eq!(shown(&all, 0), [9, 10, 5000, 11], "a threshold of 0 also logs WAIT");
    }

    #[test]
    fn one_slow_round_does_not_fill_the_log() {
        assert_eq!(shown(&[Executed::named("get", 10); 100], 10).len(), SLOW_PER_BATCH_MAX);
    }

    #[test]
    fn fast_commands_are_measured_separately_and_wait_is_ignored() {
        let all = [("get", 7), ("get", 9), ("wait", 5000), ("mset", 20)];
        let all = all.map(|(name, took_us)| Executed::named(name, took_us));
        assert_eq!([true, false].map(|fast| max_us(all.iter().copied(), fast)), [9, 20]);
        assert_eq!(max_us(all[2..3].iter().copied(), false), 0);
    }
}
