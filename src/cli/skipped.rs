//! `--skip`: the kinds of data that Dynamis cannot store, or that the operator wants to leave out.

use crate::command::rdb::file_reader::Unsupported;
use crate::command::rdb::record::Record;
use crate::coordinator::request::oversized::SENT_BYTES_MAX;
use crate::domain::collection::{Held, Kind};
use crate::domain::key::KEY_BYTES_MAX;
use crate::domain::object::edit::STEP_BYTES;
use crate::domain::object::encode::member_bytes;
use crate::domain::object::field_expiry::FieldExpiry;
use crate::replica::write::edit::{COLLECTION_BYTES_MAX, COLLECTION_MEMBERS_MAX};
use clap::ArgMatches;

/// The kinds that `--skip` names.
#[derive(Debug, Default)]
pub struct Skipped<'a> {
    kinds: Vec<&'a str>,
    keeps_streams: bool,
}

impl<'a> Skipped<'a> {
    pub fn of(options: &'a ArgMatches) -> Skipped<'a> {
        let kinds = options.get_many::<String>("skip").into_iter().flatten().map(String::as_str).collect();
        Skipped { kinds, keeps_streams: false }
    }

    /// Lets `--skip streams` cover only the streams that a target refuses. Redis loads all but those with newer features.
    pub fn keeping_streams(self, keeps_streams: bool) -> Skipped<'a> {
        Skipped { keeps_streams, ..self }
    }

    pub fn contains(&self, kind: &str) -> bool {
        self.kinds.contains(&kind)
    }

    /// Returns the `--skip` kind that prevents a key from being stored unchanged, if any.
    pub fn obstacle(&self, record: &Record, unsupported: Option<&Unsupported>) -> Option<&'static str> {
        let is_oversized = match &record.held {
            Held::Nothing => false,
            Held::String(value) => value.len() > SENT_BYTES_MAX,
            Held::Collection(all) if all.kind == Kind::Stream && self.contains("streams") && !self.keeps_streams => {
                return Some("streams");
            }
            Held::Collection(all) => {
                let count = all.members.len() + record.rest.members;
                let bytes: usize = all.members.iter().map(|member| member.name.len() + member.value.len()).sum();
                let bytes = bytes + record.field_deadlines() * FieldExpiry::BYTES;
                let overhead = member_bytes(if all.kind == Kind::List { STEP_BYTES } else { 0 }, &[]);
                count > COLLECTION_MEMBERS_MAX || bytes + record.rest.bytes + count * overhead > COLLECTION_BYTES_MAX
            }
        };
        match unsupported {
            _ if is_oversized || record.key.len() > KEY_BYTES_MAX => Some("oversized"),
            Some(Unsupported::Oversized) => Some("oversized"),
            Some(Unsupported::Module | Unsupported::JsonEncoding) => Some("modules"),
            Some(Unsupported::Array) => Some("arrays"),
            None => (self.contains("field-expiry") && record.field_deadlines() > 0).then_some("field-expiry"),
        }
    }
}
