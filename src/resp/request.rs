//! A request: a command's name and arguments, as the client sent them.

use bytes::Bytes;
use smallvec::SmallVec;

/// A command's name and arguments. Never empty when it comes out of the parser.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// Name first. Slices of the read buffer: copy what is to be kept.
    pub arguments: SmallVec<[Bytes; 4]>,
}
