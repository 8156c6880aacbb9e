//! Decodes the simplest replies. Another node returns a command's reply already encoded for the client, and a few callers
//! must act on its value.

use crate::util::codec::integer::parse_integer;

/// An encoded reply that is null or an integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    /// A null string or a null array, in either protocol.
    Null,
    /// An integer.
    Integer(i64),
}

impl Scalar {
    /// Decodes one whole reply, or returns `None` if it has another type.
    pub fn decode(reply: &[u8]) -> Option<Scalar> {
        match reply.strip_suffix(b"\r\n")? {
            b"$-1" | b"*-1" | b"_" => Some(Scalar::Null),
            [b':', digits @ ..] => parse_integer(digits).map(Scalar::Integer),
            _ => None,
        }
    }
}
