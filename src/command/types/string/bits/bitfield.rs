//! `BITFIELD` and `BITFIELD_RO`. A command with only `GET` subcommands is a read, and any other is an
//! [update](crate::command::types::string::bit_updates).

use crate::command::CommandContext;
use crate::command::arguments::target::{Target, string};
use crate::command::run::update;
use crate::command::step::Step;
use crate::command::types::string::bit_updates::{FieldOperation, last_written, operations};
use crate::command::types::string::substrings::value_bytes_max;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `BITFIELD key [GET kind offset | [OVERFLOW WRAP|SAT|FAIL] SET kind offset value | INCRBY kind offset increment …]`
pub fn bitfield(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let operations = operations(&arguments[2..], value_bytes_max(context))?;
    match last_written(&operations) {
        Some(_) => Ok(update::run(context, arguments)),
        None => Ok(read(Target::named(context, &arguments[1])?, operations)),
    }
}

/// `BITFIELD_RO key [GET kind offset …]`
pub fn bitfield_ro(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    bitfield_ro_at(Target::named(context, &arguments[1])?, operations(&arguments[2..], value_bytes_max(context))?)
}

fn bitfield_ro_at(target: Target, operations: Vec<FieldOperation>) -> Result<Step, Reply> {
    match last_written(&operations) {
        Some(_) => Err(Reply::error("ERR BITFIELD_RO only supports the GET subcommand")),
        None => Ok(read(target, operations)),
    }
}

fn read(target: Target, operations: Vec<FieldOperation>) -> Step {
    target.get_string(move |object, now_ms| {
        let row = string(&object, now_ms)?.unwrap_or_default();
        let replies = operations.iter().map(|operation| operation.get(&row)).collect();
        Ok(Step::Reply(Reply::Array(replies)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::syntax_error;
    use crate::command::arguments::target::or_reply;
    use crate::command::arguments::target::test_support::{after_get, arguments, error_line, one, replies, target};

    const LIMIT: u64 = 512 << 20;

    fn step(text: &str) -> Step {
        or_reply(operations(&arguments(text), LIMIT).and_then(|operations| bitfield_ro_at(target(), operations)))
    }

    #[test]
    fn get_subcommands_write_nothing() {
        let read = |text| replies(after_get(step(text), one("a")));
        assert_eq!(read("GET u8 0 GET i8 #9"), Reply::Array(vec![Reply::Integer(97), Reply::Integer(0)]));
        assert_eq!(read("OVERFLOW FAIL"), Reply::Array(Vec::new()));
    }

    #[test]
    fn invalid_subcommands_issue_no_operations() {
        assert_eq!(replies(step("GET u8")), syntax_error());
        assert_eq!(replies(step("OVERFLOW")), syntax_error());
        assert_eq!(replies(step("OVERFLOW x")), Reply::error("ERR Invalid OVERFLOW type specified"));
        let line = |step: Step| error_line(replies(step));
        assert!(line(step("GET u64 0")).starts_with("ERR Invalid bitfield type."));
        for place in ["-1", "#-1", "x", "#", "4294967296", "#9223372036854775807"] {
            assert!(line(step(&format!("GET u8 {place}"))).starts_with("ERR bit offset "), "{place}");
        }
        assert_eq!(line(step("SET u8 0 x")), "ERR value is not an integer or out of range");
        let operations = operations(&arguments("INCRBY u8 0 1"), LIMIT).unwrap();
        assert!(line(or_reply(bitfield_ro_at(target(), operations))).starts_with("ERR BITFIELD_RO only supports"));
    }
}
