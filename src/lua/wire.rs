//! Decodes a [`Reply::Encoded`], so that it is converted for a script like any other reply.

use crate::resp::reply::Reply;
use bytes::{Buf, Bytes};

/// Removes one RESP2 or RESP3 reply from the front of `input`, which this server has encoded.
pub fn decode(input: &mut Bytes) -> Option<Reply> {
    let end = input.iter().position(|&byte| byte == b'\n')?;
    let line = input.split_to(end + 1);
    let (&kind, text) = line.strip_suffix(b"\r\n")?.split_first()?;
    let text = String::from_utf8_lossy(text);
    Some(match kind {
        b'+' => Reply::Status(text.into_owned()),
        b'-' => Reply::Error(text.into_owned()),
        b':' => Reply::Integer(text.parse().ok()?),
        b',' => Reply::Double(text.parse().ok()?),
        b'(' => Reply::BigNumber(text.into_owned()),
        b'#' => Reply::Boolean(text == "t"),
        b'_' => Reply::Null,
        b'$' | b'*' if text == "-1" => Reply::Null,
        b'$' => Reply::Bulk(bulk(input, text.parse().ok()?)?),
        b'=' => Reply::Verbatim(String::from_utf8_lossy(bulk(input, text.parse().ok()?)?.get(4..)?).into_owned()),
        b'*' | b'>' => Reply::Array(items(input, text.parse().ok()?)?),
        b'~' => Reply::Set(items(input, text.parse().ok()?)?),
        b'%' => Reply::Map(pairs(input, text.parse().ok()?)?),
        b'|' => Reply::Attributed(pairs(input, text.parse().ok()?)?, Box::new(decode(input)?)),
        _ => return None,
    })
}

fn bulk(input: &mut Bytes, length: usize) -> Option<Bytes> {
    input.get(length..)?.starts_with(b"\r\n").then(|| {
        let bytes = input.split_to(length);
        input.advance(2);
        bytes
    })
}

fn items(input: &mut Bytes, count: usize) -> Option<Vec<Reply>> {
    (0..count).map(|_| decode(input)).collect()
}

fn pairs(input: &mut Bytes, count: usize) -> Option<Vec<(Reply, Reply)>> {
    (0..count).map(|_| Some((decode(input)?, decode(input)?))).collect()
}
