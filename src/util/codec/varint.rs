//! Integers of variable length, in LEB128. The functions that take one return `None` for invalid input.

pub fn put(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends a length or an offset.
pub fn put_length(out: &mut Vec<u8>, length: usize) {
    put(out, length as u64);
}

/// Appends bytes after their length.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len());
    out.extend_from_slice(bytes);
}

/// Takes a number from the front.
pub fn take(bytes: &mut &[u8]) -> Option<u64> {
    let (digits, rest) = bytes.split_at(bytes.iter().take(10).position(|byte| *byte < 0x80)? + 1);
    *bytes = rest;
    Some(digits.iter().rev().fold(0, |number, digit| number << 7 | u64::from(digit & 0x7f)))
}

/// Takes a length or an offset, which has at most 32 bits.
pub fn take_length(bytes: &mut &[u8]) -> Option<usize> {
    Some(u32::try_from(take(bytes)?).ok()? as usize)
}

/// Takes the output of [`put_bytes`].
pub fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_length(bytes)?;
    bytes.split_off(..length)
}
