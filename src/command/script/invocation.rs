//! A valid request to run a script or function.

use super::inline;
use crate::lua::library::Declaration;
use crate::lua::script::Script;
use bytes::Bytes;
use std::sync::Arc;

/// The position of the first key in a request. The other keys and the arguments follow it.
pub const FIRST_KEY: usize = 3;

/// One `EVAL` or `FCALL`.
#[derive(Clone)]
pub struct Invocation {
    /// The script, or the function's library.
    pub script: Arc<Script>,
    pub function: Option<Arc<Declaration>>,
    /// The whole request, whose keys start at [`FIRST_KEY`].
    pub request: Arc<[Bytes]>,
    /// The number of keys.
    pub keys: usize,
    pub is_read_only: bool,
}

impl Invocation {
    /// Whether the script should first be tried [inline].
    pub fn may_run_inline(&self) -> bool {
        let bytes: usize = self.request.iter().map(|argument| argument.len() + size_of::<Bytes>()).sum();
        bytes.max(self.script.body.len()) <= inline::INPUT_BYTES_MAX && !inline::skips(&self.script.sha)
    }
}
