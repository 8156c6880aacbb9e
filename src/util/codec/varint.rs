//! Integers of variable length, in LEB128. The functions that take one return `None` for invalid input.

use integer_encoding::VarInt;

/// The length of the largest number.
const BYTES_MAX: usize = 10;

pub fn put(out: &mut Vec<u8>, number: u64) {
    let mut encoded = [0; BYTES_MAX];
    let length = number.encode_var(&mut encoded);
    // Most numbers have one or two bytes, for which a call of `memcpy` costs more.
    for byte in &encoded[..length] {
        out.push(*byte);
    }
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
    let (number, length) = u64::decode_var(bytes)?;
    *bytes = &bytes[length..];
    Some(number)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored files contain these bytes.
    #[test]
    fn numbers_are_in_leb128() {
        let largest = [&[0xff; 9][..], &[1]].concat();
        let cases: [(u64, &[u8]); 5] =
            [(0, &[0]), (127, &[127]), (128, &[0x80, 1]), (300, &[0xac, 2]), (u64::MAX, &largest[..])];
        for (number, encoded) in cases {
            let mut out = Vec::new();
            put(&mut out, number);
            assert_eq!(out, encoded);
            out.push(7);
            let mut rest = &out[..];
            assert_eq!((take(&mut rest), rest), (Some(number), &[7][..]));
        }
    }

    #[test]
    fn incomplete_and_oversized_numbers_are_refused() {
        for invalid in [vec![], vec![0x80], [&[0xff; 9][..], &[2]].concat(), [&[0x80; 10][..], &[0]].concat()] {
            assert_eq!(take(&mut &invalid[..]), None, "{invalid:?}");
        }
        assert_eq!(take_length(&mut &[0x80, 0x80, 0x80, 0x80, 0x10][..]), None);
    }
}
