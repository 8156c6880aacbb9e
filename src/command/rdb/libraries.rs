//! The payload of `FUNCTION DUMP` and `FUNCTION RESTORE`: for each library the byte 245 and its source as a string,
//! followed by the version and checksum that [`payload`](super::payload) describes.

use super::payload::{put_string, sealed, unsealed};
use super::reader::{Limits, open_string, take};
use crate::domain::allowance::Allowance;
use bytes::Bytes;

/// Redis's `RDB_OPCODE_FUNCTION2`.
pub(super) const LIBRARY: u8 = 245;

/// Packs the sources of some libraries.
pub fn pack<'a>(sources: impl Iterator<Item = &'a Bytes>) -> Vec<u8> {
    let mut out = Vec::new();
    for source in sources {
        out.push(LIBRARY);
        put_string(&mut out, source);
    }
    sealed(out)
}

/// Decodes the library sources, up to `bytes_max` in total. An error is the text of the reply to the client.
pub fn open(payload: &Bytes, bytes_max: usize) -> Result<Vec<Bytes>, String> {
    let (mut bytes, _) = unsealed(payload).map_err(|error| format!("ERR {error}"))?;
    let mut limits = Limits { string_bytes: bytes_max as u64, meter: &mut Allowance::default().meter() };
    let mut sources = Vec::new();
    while let Some([opcode]) = take(&mut bytes) {
        if opcode != LIBRARY {
            return Err("ERR given type is not a function".to_owned());
        }
        let source = open_string(&mut bytes, &mut limits).filter(|source| !source.is_empty()).ok_or_else(|| {
            format!(
                "ERR failed loading the given functions payload: it is damaged, or its libraries exceed {bytes_max} \
                 bytes; nothing was changed"
            )
        })?;
        limits.string_bytes -= source.len() as u64;
        sources.push(source);
    }
    Ok(sources)
}
