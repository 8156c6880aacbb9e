//! A request: a command's name and arguments, as the client sent them.

use bytes::Bytes;
use smallvec::SmallVec;

/// A command's name and arguments. Never empty when it comes out of the parser.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The name, followed by the arguments. They are slices of the read buffer, so copy any that you keep.
    pub arguments: SmallVec<[Bytes; 4]>,
}
