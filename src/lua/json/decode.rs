//! `cjson.decode`. It accepts what Redis accepts, which is more than JSON, and reports errors in the same words.

use super::settings::{ARRAY_MARK, DEPTH_MAX, Settings, Switch};
use crate::lua::native::{set, string, until_nul};
use crate::lua::number::{self, starts_with_word};
use crate::lua::state::State;
use mlua::{Error, LightUserData, Lua, Result, Value};

/// Decodes a whole document.
pub fn decode(lua: &Lua, state: &State, input: &[u8], settings: &Settings) -> Result<Value> {
    if let [0, _, ..] | [_, 0, ..] = input {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder { lua, state, settings, input: until_nul(input), at: 0, token_at: 0, text: Vec::new() };
    let first = decoder.token();
    let value = decoder.value(first, 0)?;
    match decoder.token() {
        Token::End => Ok(value),
        other => Err(decoder.unexpected("the end", other)),
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Token {
    Punctuation(u8),
    /// A string, whose contents are in [`Decoder::text`].
    String,
    Number(f64),
    Boolean(bool),
    Null,
    End,
    Invalid(&'static str),
}

struct Decoder<'a> {
    lua: &'a Lua,
    state: &'a State,
    settings: &'a Settings,
    input: &'a [u8],
    at: usize,
    /// The offset that an error about the latest token reports.
    token_at: usize,
    text: Vec<u8>,
}

impl Decoder<'_> {
    fn value(&mut self, token: Token, depth: usize) -> Result<Value> {
        match token {
            Token::String => string(self.lua, &self.text),
            Token::Number(number) => Ok(Value::Number(number)),
            Token::Boolean(truth) => Ok(Value::Boolean(truth)),
            Token::Null => Ok(Value::LightUserData(LightUserData(std::ptr::null_mut()))),
            Token::Punctuation(b'[') => self.table(b']', depth + 1),
            Token::Punctuation(b'{') => self.table(b'}', depth + 1),
            other => Err(self.unexpected("value", other)),
        }
    }

    /// Decodes the rest of an array or an object.
    fn table(&mut self, closer: u8, depth: usize) -> Result<Value> {
        self.state.check_stack()?;
        if depth > self.settings.decode_depth.min(DEPTH_MAX) {
            let problem = format!("Found too many nested data structures ({depth}) at character {}", self.at);
            return Err(Error::RuntimeError(problem));
        }
        let table = self.lua.create_table()?;
        if closer == b']' && self.settings.marks_arrays == Switch::On {
            let metatable = self.lua.create_table()?;
            set(&metatable, ARRAY_MARK, Value::Boolean(true))?;
            table.set_metatable(Some(metatable))?;
        }
        let mut token = self.token();
        if token == Token::Punctuation(closer) {
            return Ok(Value::Table(table));
        }
        for index in 1.. {
            let mut key = Value::Integer(index);
            if closer == b'}' {
                key = self.key(token)?;
                token = self.token();
            }
            table.raw_set(key, self.value(token, depth)?)?;
            token = match self.token() {
                Token::Punctuation(b',') => self.token(),
                Token::Punctuation(mark) if mark == closer => break,
                other if closer == b'}' => return Err(self.unexpected("comma or object end", other)),
                other => return Err(self.unexpected("comma or array end", other)),
            };
        }
        Ok(Value::Table(table))
    }

    /// Decodes an object's key and consumes the colon after it.
    fn key(&mut self, token: Token) -> Result<Value> {
        if token != Token::String {
            return Err(self.unexpected("object key string", token));
        }
        let key = string(self.lua, &self.text)?;
        match self.token() {
            Token::Punctuation(b':') => Ok(key),
            other => Err(self.unexpected("colon", other)),
        }
    }

    fn unexpected(&self, expected: &str, token: Token) -> Error {
        let found = match token {
            Token::Punctuation(b'{') => "T_OBJ_BEGIN",
            Token::Punctuation(b'}') => "T_OBJ_END",
            Token::Punctuation(b'[') => "T_ARR_BEGIN",
            Token::Punctuation(b']') => "T_ARR_END",
            Token::Punctuation(b':') => "T_COLON",
            Token::Punctuation(_) => "T_COMMA",
            Token::String => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(problem) => problem,
        };
        Error::RuntimeError(format!("Expected {expected} but found {found} at character {}", self.token_at + 1))
    }

    fn token(&mut self) -> Token {
        self.at += self.input[self.at..].iter().take_while(|byte| b" \t\n\r".contains(byte)).count();
        self.token_at = self.at;
        let rest = &self.input[self.at..];
        let allows_extensions = self.settings.decode_invalid == Switch::On;
        let number = || match number::parse_prefix(rest) {
            Some((number, length)) if allows_extensions || !is_extension(rest) => (Token::Number(number), length),
            _ => (Token::Invalid("invalid number"), 0),
        };
        let (token, length) = match rest {
            [] => (Token::End, 0),
            [b'"', ..] => return self.string(),
            [mark @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => (Token::Punctuation(*mark), 1),
            [b'-' | b'0'..=b'9', ..] => number(),
            _ if rest.starts_with(b"true") => (Token::Boolean(true), 4),
            _ if rest.starts_with(b"false") => (Token::Boolean(false), 5),
            _ if rest.starts_with(b"null") => (Token::Null, 4),
            _ if allows_extensions && is_extension(rest) => number(),
            _ => (Token::Invalid("invalid token"), 0),
        };
        self.at += length;
        token
    }

    fn string(&mut self) -> Token {
        self.text.clear();
        self.at += 1;
        let problem = loop {
            let rest = &self.input[self.at..];
            let (plain, rest) = rest.split_at(rest.iter().take_while(|&&byte| byte != b'"' && byte != b'\\').count());
            self.text.extend_from_slice(plain);
            self.at += plain.len();
            let (character, length) = match rest {
                [] => break "unexpected end of string",
                [b'"', ..] => {
                    self.at += 1;
                    return Token::String;
                }
                [_, b'u', ..] => match unicode_escape(rest) {
                    Some(escape) => escape,
                    None => break "invalid unicode escape code",
                },
                [_, byte @ (b'"' | b'\\' | b'/'), ..] => (char::from(*byte), 2),
                [_, b'b', ..] => ('\x08', 2),
                [_, b't', ..] => ('\t', 2),
                [_, b'n', ..] => ('\n', 2),
                [_, b'f', ..] => ('\x0c', 2),
                [_, b'r', ..] => ('\r', 2),
                _ => break "invalid escape code",
            };
            self.text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += length;
        };
        self.token_at = self.at;
        Token::Invalid(problem)
    }
}

/// Whether `text` starts with a number that C accepts and JSON does not.
fn is_extension(text: &[u8]) -> bool {
    let unsigned = text.strip_prefix(b"-").unwrap_or(text);
    text.starts_with(b"+")
        || matches!(unsigned, [b'0', b'x' | b'X' | b'0'..=b'9', ..])
        || starts_with_word(unsigned, "inf")
        || starts_with_word(unsigned, "nan")
}

/// Decodes `\uXXXX`, or a surrogate pair of them. Returns the character and the length of the escape.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit, &digit| Some(unit << 4 | char::from(digit).to_digit(16)? as u16))
    };
    let character = char::decode_utf16([0, 6].into_iter().map_while(unit)).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}
