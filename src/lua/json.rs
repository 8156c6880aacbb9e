//! The `cjson` library.

use super::native::{Call, for_each, get, one, register, set, string, type_name, until_nul};
use super::number::{self, starts_with_word};
use super::state::State;
use mlua::{Error, LightUserData, Lua, MultiValue, Result, Table, Value};
use std::cell::Cell;
use std::rc::Rc;

/// The settings of one `cjson` table, which all of its functions share.
pub type SharedSettings = Rc<Cell<Settings>>;

type Function = fn(&Call, &mut Settings) -> Result<MultiValue>;

const FUNCTIONS: [(&str, Function); 11] = [
    ("encode", |call, settings| one(encode(call, only_argument(call)?, settings)?)),
    ("decode", |call, settings| {
        only_argument(call)?;
        one(decode(call.lua, call.state, &call.text(1)?.as_bytes(), settings)?)
    }),
    ("new", |call, _| one(Value::Table(library(call.lua, call.state, &SharedSettings::default())?))),
    ("encode_sparse_array", encode_sparse_array),
    ("encode_max_depth", |call, settings| only_integer(call, &mut settings.encode_depth, INTEGER_MAX)),
    ("decode_max_depth", |call, settings| only_integer(call, &mut settings.decode_depth, INTEGER_MAX)),
    ("encode_number_precision", |call, settings| only_integer(call, &mut settings.precision, 14)),
    ("encode_keep_buffer", |call, settings| only_switch(call, &mut settings.keep_buffer, false)),
    ("encode_invalid_numbers", |call, settings| only_switch(call, &mut settings.encode_invalid, true)),
    ("decode_invalid_numbers", |call, settings| only_switch(call, &mut settings.decode_invalid, false)),
    ("decode_array_with_array_mt", |call, settings| only_switch(call, &mut settings.marks_arrays, false)),
];

pub fn library(lua: &Lua, state: &Rc<State>, shared: &SharedSettings) -> Result<Table> {
    let table = lua.create_table()?;
    for (name, function) in FUNCTIONS {
        let shared = Rc::clone(shared);
        let body = move |call: &Call| {
            let mut settings = shared.get();
            let results = function(call, &mut settings);
            shared.set(settings);
            results
        };
        register(lua, state, &table, name, Box::new(body))?;
    }
    set(&table, "null", Value::LightUserData(LightUserData(std::ptr::null_mut())))?;
    set(&table, "_NAME", string(lua, b"cjson")?)?;
    set(&table, "_VERSION", string(lua, b"2.1.0")?)?;
    Ok(table)
}

fn only_argument<'a>(call: &'a Call) -> Result<&'a Value> {
    match &call.arguments[..] {
        [value] => Ok(value),
        _ => Err(call.bad_argument(1, "expected 1 argument")),
    }
}

/// The deepest nesting that is encoded or decoded, whatever the settings allow. It protects the thread's stack.
const DEPTH_MAX: usize = 2000;

/// The field of a metatable that makes its table encode as an array, even if that table is empty.
const ARRAY_MARK: &str = "__is_cjson_array";

const INTEGER_MAX: usize = i32::MAX as usize;

/// The value of an option. Only `encode_invalid_numbers` can be `Null`.
#[derive(Clone, Copy, PartialEq)]
enum Switch {
    Off,
    On,
    Null,
}

/// The settings of one `cjson` table. The functions that change and return them ignore a nil argument.
#[derive(Clone, Copy)]
pub struct Settings {
    /// Whether an excessively sparse array is encoded as an object instead of being refused.
    sparse_convert: Switch,
    /// An array is excessively sparse if its highest index exceeds both `sparse_safe` and this multiple of its size.
    sparse_ratio: usize,
    sparse_safe: usize,
    encode_depth: usize,
    decode_depth: usize,
    precision: usize,
    encode_invalid: Switch,
    decode_invalid: Switch,
    /// Whether decoded arrays get a metatable with the [`ARRAY_MARK`].
    marks_arrays: Switch,
    /// This has no effect, but scripts can read it back.
    keep_buffer: Switch,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            sparse_convert: Switch::Off,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth: 1000,
            decode_depth: 1000,
            precision: 14,
            encode_invalid: Switch::Off,
            decode_invalid: Switch::On,
            marks_arrays: Switch::Off,
            keep_buffer: Switch::On,
        }
    }
}

fn encode_sparse_array(call: &Call, settings: &mut Settings) -> Result<MultiValue> {
    Ok(MultiValue::from_vec(vec![
        switch(at_most(call, 3)?, &mut settings.sparse_convert, false)?,
        integer(call, 2, &mut settings.sparse_ratio, (0, INTEGER_MAX))?,
        integer(call, 3, &mut settings.sparse_safe, (0, INTEGER_MAX))?,
    ]))
}

/// Changes and returns a setting that is a number from 1 to `high`.
fn only_integer(call: &Call, setting: &mut usize, high: usize) -> Result<MultiValue> {
    one(integer(at_most(call, 1)?, 1, setting, (1, high))?)
}

/// Changes and returns a setting that is a [`Switch`].
fn only_switch(call: &Call, setting: &mut Switch, allows_null: bool) -> Result<MultiValue> {
    one(switch(at_most(call, 1)?, setting, allows_null)?)
}

fn at_most<'a>(call: &'a Call<'a>, count: usize) -> Result<&'a Call<'a>> {
    if call.arguments.len() > count { Err(call.bad_argument(count + 1, "found too many arguments")) } else { Ok(call) }
}

fn integer(call: &Call, at: usize, setting: &mut usize, (low, high): (usize, usize)) -> Result<Value> {
    let value =
        usize::try_from(call.integer_or(at, *setting as i64)?).ok().filter(|value| (low..=high).contains(value));
    *setting = value.ok_or_else(|| call.bad_argument(1, &format!("expected integer between {low} and {high}")))?;
    Ok(Value::Integer(*setting as i64))
}

fn switch(call: &Call, setting: &mut Switch, allows_null: bool) -> Result<Value> {
    *setting = match call.value(1) {
        Value::Nil => *setting,
        Value::Boolean(true) => Switch::On,
        Value::Boolean(false) => Switch::Off,
        _ => match call.text(1)?.to_string_lossy().as_str() {
            "on" => Switch::On,
            "off" => Switch::Off,
            "null" if allows_null => Switch::Null,
            other => return Err(call.bad_argument(1, &format!("invalid option '{other}'"))),
        },
    };
    if *setting == Switch::Null { string(call.lua, b"null") } else { Ok(Value::Boolean(*setting == Switch::On)) }
}

/// Encodes a value as a Lua string.
fn encode(call: &Call, value: &Value, settings: &Settings) -> Result<Value> {
    let mut encoder = Encoder { state: call.state, settings, out: Vec::new() };
    encoder.value(value, 0)?;
    string(call.lua, &encoder.out)
}

struct Encoder<'a> {
    state: &'a State,
    settings: &'a Settings,
    out: Vec<u8>,
}

fn refuse(kind: &str, reason: &str) -> Error {
    Error::RuntimeError(format!("Cannot serialise {kind}: {reason}"))
}

impl Encoder<'_> {
    fn put(&mut self, text: &str) {
        self.out.extend_from_slice(text.as_bytes());
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Nil | Value::LightUserData(_) => self.put("null"),
            Value::Boolean(truth) => self.put(if *truth { "true" } else { "false" }),
            Value::Integer(number) if number.unsigned_abs() < 10_u64.pow(self.settings.precision as u32) => {
                self.put(itoa::Buffer::new().format(*number));
            }
            Value::Integer(number) => self.number(*number as f64)?,
            Value::Number(number) => self.number(*number)?,
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(table) => self.table(table, depth + 1)?,
            other => return Err(refuse(type_name(other), "type not supported")),
        }
        self.state.check_size(self.out.len())
    }

    fn number(&mut self, number: f64) -> Result<()> {
        match self.settings.encode_invalid {
            Switch::Off if !number.is_finite() => return Err(refuse("number", "must not be NaN or Inf")),
            Switch::Null if !number.is_finite() => self.put("null"),
            _ => self.put(&number::format(number, self.settings.precision)),
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.out.push(b'"');
        for &byte in text {
            match byte {
                b'"' | b'\\' | b'/' => self.out.extend_from_slice(&[b'\\', byte]),
                0x08 => self.put("\\b"),
                b'\t' => self.put("\\t"),
                b'\n' => self.put("\\n"),
                0x0c => self.put("\\f"),
                b'\r' => self.put("\\r"),
                ..0x20 | 0x7f => {
                    self.put(&format!("\\u{byte:04x}"));
                    self.state.check_size(self.out.len())?;
                }
                _ => self.out.push(byte),
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.state.check_stack()?;
        if depth > self.settings.encode_depth.min(DEPTH_MAX) {
            return Err(Error::RuntimeError(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        if let Some(length) = self.array_length(table)? {
            self.put("[");
            for index in 1..=length {
                self.put(if index == 1 { "" } else { "," });
                self.value(&table.raw_get(index)?, depth)?;
            }
            self.put("]");
            return Ok(());
        }
        self.put("{");
        let mut separator = "";
        for_each(table, &mut |key, value| {
            self.put(std::mem::replace(&mut separator, ","));
            let quote = match key {
                Value::String(_) => "",
                Value::Integer(_) | Value::Number(_) => "\"",
                _ => return Err(refuse(type_name(&key), "table key must be a number or string")),
            };
            self.put(quote);
            self.value(&key, depth)?;
            self.put(quote);
            self.put(":");
            self.value(&value, depth)
        })?;
        self.put("}");
        Ok(())
    }

    /// The highest index, or `None` if the table is encoded as an object, as an unmarked empty table is.
    fn array_length(&self, table: &Table) -> Result<Option<usize>> {
        if let Some(metatable) = table.metatable()
            && !matches!(get(&metatable, ARRAY_MARK)?, Value::Nil | Value::Boolean(false))
        {
            return Ok(Some(table.raw_len()));
        }
        let (mut count, mut highest) = (0, 0);
        for entry in table.pairs::<Value, Value>() {
            let (Value::Integer(index @ 1..), _) = entry? else { return Ok(None) };
            count += 1;
            highest = highest.max(index as usize);
        }
        let Settings { sparse_convert, sparse_ratio, sparse_safe, .. } = *self.settings;
        let is_sparse = sparse_ratio > 0 && highest > sparse_safe.max(count * sparse_ratio);
        if is_sparse && sparse_convert == Switch::Off {
            return Err(refuse("table", "excessively sparse array"));
        }
        Ok((count > 0 && !is_sparse).then_some(highest))
    }
}

/// Decodes a document. It accepts what Redis accepts, which is more than JSON, and reports errors in the same words.
fn decode(lua: &Lua, state: &State, input: &[u8], settings: &Settings) -> Result<Value> {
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
