//! Decodes the reply to `JSON.GET`, which reads a document whose `DUMP` has an encoding that Dynamis does not know.

use crate::cli::progress::shown;
use crate::cli::side::Value;
use crate::command::rdb::file_reader::Unsupported;
use crate::command::rdb::module::format::Problem;
use crate::command::rdb::module::json::members;
use crate::domain::collection::{Collection, Held, Kind};
use crate::resp::reply::Reply;

/// Whether an error of `JSON.GET` says that the key holds another type.
pub fn is_other_type(line: &str) -> bool {
    line.starts_with("WRONGTYPE") || line.contains("wrong Redis type")
}

/// Completes a value with the reply to `JSON.GET`. Returns false if the key no longer holds a document.
pub fn complete(value: &mut Value, replies: &[Reply]) -> Result<bool, String> {
    let [Reply::Bulk(text)] = replies else { return Ok(false) };
    (value.record.held, value.unsupported) = match members(text) {
        Ok(members) => (Held::Collection(Collection::new(Kind::Json, members)), None),
        Err(Problem::Oversized(_)) => (Held::Nothing, Some(Unsupported::Oversized)),
        Err(_) => return Err(format!("the source returns invalid JSON for the key {}", shown(&value.record.key))),
    };
    Ok(true)
}
