//! The options of `DYN.GET`, `DYN.SET` and `DYN.DEL`, and the context that a read returns.

use crate::command::arguments::{Lifetime, is, quorum, syntax_error};
use crate::domain::causality::context::is_request;
use crate::domain::causality::token::{self, Token};
use crate::domain::object::Object;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The longest request id, in bytes.
pub const ID_BYTES_MAX: usize = 256;

/// The options of `DYN.GET`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct GetOptions {
    pub(super) field: Option<Bytes>,
    pub(super) r: Option<u8>,
    pub(super) local: bool,
    pub(super) deadlines: bool,
}

impl GetOptions {
    pub(super) fn read(arguments: &[Bytes], copies: u8) -> Result<GetOptions, Reply> {
        let (mut options, mut at) = (GetOptions::default(), 0);
        while let Some(word) = arguments.get(at) {
            if is(word, "LOCAL") {
                options.local = true;
                at += 1;
            } else if is(word, "DEADLINES") {
                options.deadlines = true;
                at += 1;
            } else if is(word, "FIELD") {
                options.field = Some(arguments.get(at + 1).ok_or_else(syntax_error)?.clone());
                at += 2;
            } else if is(word, "R") {
                options.r = Some(quorum(arguments.get(at + 1).ok_or_else(syntax_error)?, "R", copies)?);
                at += 2;
            } else {
                return Err(syntax_error());
            }
        }
        // LOCAL contacts no other replica, so it conflicts with R.
        let conflicts = (options.local && options.r.is_some()) || (options.deadlines && options.field.is_some());
        if conflicts { Err(syntax_error()) } else { Ok(options) }
    }
}

/// The options of `DYN.SET` and `DYN.DEL`.
#[derive(Debug, Default)]
pub(super) struct WriteOptions {
    pub(super) context: Option<Token>,
    /// Whether the context was issued for a JSON document.
    pub(super) is_document: bool,
    pub(super) w: Option<u8>,
    pub(super) lifetime: Lifetime,
    pub(super) id: Option<Bytes>,
    /// The `FIELD` of `DYN.DEL`. That of `DYN.SET` precedes the value.
    pub(super) field: Option<Bytes>,
}

impl WriteOptions {
    pub(super) fn read(arguments: &[Bytes], copies: u8) -> Result<WriteOptions, Reply> {
        let (mut options, mut at) = (WriteOptions::default(), 0);
        while let Some(word) = arguments.get(at) {
            let argument = || arguments.get(at + 1).ok_or_else(syntax_error);
            if is(word, "CONTEXT") {
                options.context = Some(context(argument()?)?);
                options.is_document = token::is_of_document(argument()?);
                at += 2;
            } else if is(word, "W") {
                options.w = Some(quorum(argument()?, "W", copies)?);
                at += 2;
            } else if is(word, "FIELD") {
                options.field = Some(argument()?.clone());
                at += 2;
            } else if is(word, "ID") {
                options.id = Some(request_id(argument()?)?);
                at += 2;
            } else {
                at += options.lifetime.take(arguments, at).ok_or_else(syntax_error)?;
            }
        }
        if options.lifetime == Lifetime::Persist { Err(syntax_error()) } else { Ok(options) }
    }
}

/// Decodes a context. An empty one covers nothing, as suits a client that has read an unknown key.
fn context(word: &[u8]) -> Result<Token, Reply> {
    if word.is_empty() {
        return Ok(Token::default());
    }
    let Token { seen, written } = token::decode(word)
        .map_err(|error| Reply::error(format!("ERR invalid context: {error}; nothing was changed")))?;
    // The server issues no request entries, and forged ones could make it ignore other clients' writes.
    Ok(Token { seen: seen.filtered(|actor, _| !is_request(actor)), written })
}

fn request_id(word: &Bytes) -> Result<Bytes, Reply> {
    if word.is_empty() || word.len() > ID_BYTES_MAX {
        return Err(Reply::error(format!("ERR ID must be 1 to {ID_BYTES_MAX} bytes long; nothing was changed")));
    }
    Ok(word.clone())
}

/// The context that a read of this object returns. It is nil if there is no record of the key.
pub(super) fn context_of(object: &Object) -> Reply {
    if object.context.is_empty() { Reply::Null } else { Reply::text(token::encode(&object.client_context())) }
}
