//! The `struct` library: packs values into binary records. Sizes and the default byte order are those of x86-64.

use super::native::{Call, Native, VALUES_MAX, one, string, until_nul};
use super::number;
use mlua::{Error, MultiValue, Result, Value};

pub const FUNCTIONS: &[(&str, Native)] = &[("pack", pack), ("unpack", unpack), ("size", size)];

const INTEGER_BYTES_MAX: usize = 32;
const DEFAULT_ALIGNMENT: usize = 8;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Double,
    Padding,
    /// `cN`, where a size of 0 means that the length varies.
    Characters,
    /// `s`, a string that ends with a NUL byte.
    Terminated,
}

/// Reads the fields of a format string, and tracks its byte order and alignment.
struct Format<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(call: &'a Call<'a>, text: &'a [u8]) -> Format<'a> {
        Format { call, rest: until_nul(text), is_big_endian: false, alignment: 1 }
    }

    fn next_field(&mut self) -> Result<Option<(Kind, usize)>> {
        while let Some(&option) = self.rest.split_off_first() {
            let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            return Ok(Some(match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.count(4)? {
                    size @ ..=INTEGER_BYTES_MAX => (integer, size),
                    size => {
                        let problem = format!("integral size {size} is larger than limit of {INTEGER_BYTES_MAX}");
                        return Err(Error::RuntimeError(problem));
                    }
                },
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Double, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Characters, self.count(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.configure(option)?;
                    continue;
                }
            }));
        }
        Ok(None)
    }

    fn configure(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => match self.count(DEFAULT_ALIGNMENT)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => return Err(Error::RuntimeError(format!("alignment {other} is not a power of 2"))),
            },
            _ => return Err(self.call.bad_argument(1, &format!("invalid format option '{}'", char::from(option)))),
        }
        Ok(())
    }

    fn count(&mut self, default: usize) -> Result<usize> {
        let digits;
        (digits, self.rest) = self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        if digits.is_empty() {
            return Ok(default);
        }
        let count = String::from_utf8_lossy(digits).parse::<i32>();
        count.map(|count| count as usize).map_err(|_| Error::runtime("integral size overflow"))
    }

    /// The padding before a field. It uses masks, as Redis does, which matters for sizes that are not powers of two.
    fn padding(&self, offset: usize, kind: Kind, size: usize) -> usize {
        if size == 0 || kind == Kind::Characters {
            return 0;
        }
        let unit = size.min(self.alignment);
        (unit - (offset & (unit - 1))) & (unit - 1)
    }

    fn put(&self, bits: u64, size: usize, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend(bits.to_le_bytes().into_iter().chain([0; INTEGER_BYTES_MAX]).take(size));
        if self.is_big_endian {
            out[start..].reverse();
        }
    }

    /// The low 64 bits of a field.
    fn bits(&self, field: &[u8]) -> u64 {
        let push = |bits: u64, &byte: &u8| bits << 8 | u64::from(byte);
        if self.is_big_endian { field.iter().fold(0, push) } else { field.iter().rfold(0, push) }
    }
}

fn pack(call: &Call) -> Result<MultiValue> {
    let text = call.text(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let (mut out, mut at) = (Vec::new(), 1);
    while let Some((kind, size)) = format.next_field()? {
        out.resize(out.len() + format.padding(out.len(), kind, size), 0);
        at += usize::from(kind != Kind::Padding);
        match kind {
            Kind::Padding => out.push(0),
            Kind::Signed | Kind::Unsigned => format.put(integer_bits(call.number(at)?), size, &mut out),
            Kind::Float => format.put((call.number(at)? as f32).to_bits().into(), size, &mut out),
            Kind::Double => format.put(call.number(at)?.to_bits(), size, &mut out),
            Kind::Characters | Kind::Terminated => {
                let text = call.text(at)?.as_bytes();
                let field = if size == 0 { Some(&*text) } else { text.get(..size) };
                // Redis names the following argument in this error.
                out.extend_from_slice(field.ok_or_else(|| call.bad_argument(at + 1, "string too short"))?);
                out.extend((kind == Kind::Terminated).then_some(0));
            }
        }
        call.state.check_size(out.len())?;
    }
    one(string(call.lua, &out)?)
}

/// Converts a double to 64 bits as C does on x86-64, where a number that is too large becomes 0.
fn integer_bits(number: f64) -> u64 {
    match number {
        _ if number >= u64::MAX as f64 => 0,
        0.0.. => number as u64,
        _ => number::truncate(number) as u64,
    }
}

fn unpack(call: &Call) -> Result<MultiValue> {
    let (text, data) = (call.text(1)?.as_bytes(), call.text(2)?.as_bytes());
    let mut format = Format::new(call, &text);
    let too_short = || call.bad_argument(2, "data string too short");
    let mut offset = match call.integer_or(3, 1)? {
        0 => return Err(call.bad_argument(3, "offset must be 1 or greater")),
        start => usize::try_from(start).map_err(|_| too_short())? - 1,
    };
    let mut values = Vec::new();
    while let Some((kind, mut size)) = format.next_field()? {
        offset += format.padding(offset, kind, size);
        let rest = data.get(offset..).ok_or_else(too_short)?;
        if kind == Kind::Characters && size == 0 {
            let length = call.lua.coerce_number(values.pop().unwrap_or(Value::Nil))?;
            let length = length.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?;
            size = usize::try_from(number::truncate(length)).map_err(|_| too_short())?;
        } else if kind == Kind::Terminated {
            let end = rest.iter().position(|&byte| byte == 0);
            size = end.ok_or_else(|| Error::runtime("unfinished string in data"))? + 1;
        }
        let field = rest.get(..size).ok_or_else(too_short)?;
        offset += size;
        values.push(match kind {
            Kind::Padding => continue,
            Kind::Unsigned => Value::Number(format.bits(field) as f64),
            Kind::Signed => {
                let unused = 64 - 8 * size.clamp(1, 8);
                Value::Number(((format.bits(field) << unused) as i64 >> unused) as f64)
            }
            Kind::Float => Value::Number(f32::from_bits(format.bits(field) as u32).into()),
            Kind::Double => Value::Number(f64::from_bits(format.bits(field))),
            Kind::Characters => string(call.lua, field)?,
            Kind::Terminated => string(call.lua, &field[..size - 1])?,
        });
        if values.len() >= VALUES_MAX {
            return Err(Error::runtime("stack overflow (too many results)"));
        }
    }
    values.push(Value::Number(offset as f64 + 1.0));
    Ok(MultiValue::from_vec(values))
}

fn size(call: &Call) -> Result<MultiValue> {
    let text = call.text(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut total = 0;
    while let Some((kind, size)) = format.next_field()? {
        match (kind, size) {
            (Kind::Terminated, _) => return Err(call.bad_argument(1, "option 's' has no fixed size")),
            (Kind::Characters, 0) => return Err(call.bad_argument(1, "option 'c0' has no fixed size")),
            _ => total += format.padding(total, kind, size) + size,
        }
    }
    one(Value::Number(total as f64))
}
