//! Checks simulated histories against the reference servers, which run in real time.

use super::clients::Pair;
use super::scenario::Sample;
use super::terms::Exception;
use crate::clock::EPOCH_S;
use crate::harness::reference::Reference::{self, OneNode, Redis7, Redis8, Valkey};
use crate::harness::resp::Value;
use crate::linearizable::checker::{Checker, GAVE_UP};
use crate::linearizable::commands::{self, Kind};
use crate::linearizable::history::Operation;
use crate::linearizable::model::{Model, State};
use crate::linearizable::report::{Report, Violation};
use crate::linearizable::workload::now_s;
use crate::linearizable::{redis_8, sizes};
use std::collections::HashMap;

/// Larger values would add little, because a simulated node has much lower thresholds.
const VALUE_BYTES_MAX: usize = 20_000;

/// A search that gives up is a failure unless this many writes are in doubt.
const HARD_IN_DOUBT: usize = 6;

pub struct Judge {
    models: HashMap<Reference, Model>,
    /// The kinds whose model is installed.
    pub kinds: Vec<Sample>,
}

impl Judge {
    pub fn start() -> Judge {
        let start = |reference| Some((reference, Model::start(reference)?));
        let mut models: HashMap<_, _> = [Redis7, Redis8, Valkey, OneNode].into_iter().filter_map(start).collect();
        let mut kinds = [commands::kinds(), redis_8::kinds(), sizes::kinds()].concat();
        kinds.retain(|kind| {
            kind.bytes <= VALUE_BYTES_MAX && kind.name != "many-keys" && models.contains_key(&kind.model)
        });
        let with_dump = |kind: Kind| {
            // Each Redis process dumps the members of a hash table in another order, which would change the history.
            let source =
                if kind.fill.starts_with("HSET") || kind.fill.starts_with("SADD") { OneNode } else { kind.model };
            let dump = models.get_mut(&source).expect("the model is running").dump_after(&kind.fill);
            (kind, dump)
        };
        let kinds = kinds.into_iter().map(with_dump).collect();
        Judge { models, kinds }
    }

    /// Also returns the exception of each pair whose history was not checked to its end.
    pub fn check(&mut self, pairs: Vec<Pair>, orders_pipelines: bool) -> (Report, Vec<Exception>) {
        self.models.values_mut().for_each(Model::reset);
        let (mut report, shift_s) = (Report::default(), now_s() - EPOCH_S as i64);
        let mut exceptions = Vec::new();
        for Pair { workload, mut operations, sequel, exception, .. } in pairs {
            let model = self.models.get_mut(&workload.kind.model).expect("the model is running");
            let second = sequel.map(|(recreation, at)| {
                let recreation = with_shifted_deliveries(recreation, shift_s);
                let start = model.step(&State::default(), &workload.keys, &shifted(recreation, shift_s));
                (start.expect("it has no replies to compare"), operations.split_off(at))
            });
            for (start, operations) in [(State::default(), operations)].into_iter().chain(second) {
                let mut checker = Checker::new(workload.keys.clone(), workload.kind.bytes);
                (checker.start, checker.orders_pipelines) = (start, orders_pipelines);
                checker.record(operations.iter().map(|operation| shifted(operation.clone(), shift_s)).collect());
                let window = checker.check(model).err();
                let violation = window.map(|window| Violation {
                    keys: workload.keys.clone(),
                    in_doubt: checker.in_doubt().count(),
                    window,
                });
                report.operations.extend(operations);
                if let Some(violation) = violation {
                    let is_undecided = violation.in_doubt >= HARD_IN_DOUBT && violation.window.starts_with(GAVE_UP);
                    let list = if is_undecided { &mut report.undecided } else { &mut report.violations };
                    list.push(violation);
                }
            }
            exceptions.extend(exception);
        }
        report.violations.sort_by_key(|violation| (violation.in_doubt, violation.window.len()));
        (report, exceptions)
    }
}

/// Moves the delivery times in the dumps of streams to the model's calendar. Each is eight bytes, and no other content of a
/// dump looks like a millisecond of the simulated day. The model's present is the simulation's start, so they also move
/// back an hour: Redis treats a delivery in the future as idle forever.
fn with_shifted_deliveries(mut operation: Operation, shift_s: i64) -> Operation {
    for command in operation.action.commands.iter_mut().filter(|command| command[0] == b"RESTORE") {
        let (body, checksum) = command[3].split_last_chunk_mut().expect("a dump has a checksum");
        for at in 8..=body.len() {
            let time = body[..at].last_chunk_mut().expect("there are eight bytes");
            let at_ms = i64::from_le_bytes(*time);
            if at_ms.abs_diff(1000 * EPOCH_S as i64) < 86_400_000 {
                *time = (at_ms + 1000 * (shift_s - 3600)).to_le_bytes();
            }
        }
        *checksum = crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(body).to_le_bytes();
    }
    operation
}

/// Moves the Unix times in an operation from the simulation's calendar to the model's.
fn shifted(mut operation: Operation, shift_s: i64) -> Operation {
    for (at, command) in operation.action.commands.iter_mut().enumerate() {
        let name = String::from_utf8_lossy(&command[0]).into_owned();
        let shift = if name.contains("PEXPIRE") { shift_s * 1000 } else { shift_s };
        if name.ends_with("EXPIREAT") {
            let time: i64 = String::from_utf8_lossy(&command[2]).parse().expect("a time is a number");
            command[2] = (time + shift).to_string().into_bytes();
        } else if name.ends_with("EXPIRETIME")
            && let Some(Value::Array(times)) = operation.replies.as_mut().and_then(|replies| replies.get_mut(at))
        {
            times
                .iter_mut()
                .filter(|time| time.integer() > 0)
                .for_each(|time| *time = Value::Integer(time.integer() + shift));
        }
    }
    operation
}
