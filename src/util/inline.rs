//! Splits a line into arguments, as Redis does for an inline request and for its configuration file.
//!
//! Quoting works much as in a shell: an argument that contains a space goes between `"` or `'`. Double quotes support
//! the escapes `\n \r \t \b \a`, `\xHH` and `\` before any other byte. Single quotes support only `\'`. A quote may
//! open in the middle of an argument, but the closing quote must end the argument. Nothing else is expanded.
//!
//! Unquoted arguments are slices of the line; only quoted ones are copied.

use bytes::Bytes;
use smallvec::SmallVec;

/// Splits a line, without its line ending, into arguments. A blank line has none.
///
/// Returns `None` when a quote is never closed, or is closed in the middle of a word.
pub fn split(line: &Bytes) -> Option<SmallVec<[Bytes; 4]>> {
    let mut arguments = SmallVec::new();
    let mut at = 0;
    loop {
        at += line[at..].iter().take_while(|byte| is_blank(**byte)).count();
        if at == line.len() {
            return Some(arguments);
        }
        let plain = line[at..].iter().take_while(|byte| !ends_word(**byte) && !is_quote(**byte)).count();
        match line.get(at + plain) {
            Some(&quote) if is_quote(quote) => {
                let (argument, used) = quoted(&line[at..], plain)?;
                arguments.push(argument);
                at += used;
            }
            _ => {
                arguments.push(line.slice(at..at + plain));
                at += plain;
            }
        }
    }
}

/// Reads an argument whose opening quote is at index `plain`. Returns it and the number of bytes consumed.
fn quoted(text: &[u8], plain: usize) -> Option<(Bytes, usize)> {
    let mut argument = Vec::with_capacity(text.len().min(256));
    argument.extend_from_slice(&text[..plain]);
    let quote = text[plain];
    let mut at = plain + 1;
    loop {
        let byte = *text.get(at)?;
        if byte == quote {
            let next = text.get(at + 1);
            return next.is_none_or(|byte| is_blank(*byte)).then(|| (Bytes::from(argument), at + 1));
        }
        let (value, used) = escape(&text[at..], quote).unwrap_or((byte, 1));
        argument.push(value);
        at += used;
    }
}

/// Decodes the escape sequence at the start of `text`, if there is one that `quote` supports. Returns its byte and its
/// length. A trailing `\` is literal.
fn escape(text: &[u8], quote: u8) -> Option<(u8, usize)> {
    if quote == b'\'' {
        return text.starts_with(br"\'").then_some((quote, 2));
    }
    Some(match *text.strip_prefix(b"\\")? {
        [b'x', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
            (hex_digit(high) << 4 | hex_digit(low), 4)
        }
        [b'n', ..] => (b'\n', 2),
        [b'r', ..] => (b'\r', 2),
        [b't', ..] => (b'\t', 2),
        [b'b', ..] => (0x08, 2),
        [b'a', ..] => (0x07, 2),
        [other, ..] => (other, 2),
        [] => return None,
    })
}

/// The value of a hexadecimal digit.
fn hex_digit(digit: u8) -> u8 {
    char::from(digit).to_digit(16).unwrap_or_default() as u8
}

/// Whether a byte is skipped between arguments. Matches C's `isspace`.
fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | 0x0b | 0x0c | b'\r')
}

/// Whether a byte ends an argument. As in Redis, vertical tabs and form feeds are kept inside an argument.
fn ends_word(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

fn is_quote(byte: u8) -> bool {
    matches!(byte, b'"' | b'\'')
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn arguments(line: &[u8]) -> Option<Vec<Vec<u8>>> {
        split(&Bytes::copy_from_slice(line))
            .map(|arguments| arguments.iter().map(|argument| argument.to_vec()).collect())
    }

    #[test]
    fn lines_are_split_as_in_redis() {
        let cases: [(&[u8], &[&[u8]]); 13] = [
            (b"", &[]),
            (b" \t \x0b\x0c\r ", &[]),
            (b"PING", &[b"PING"]),
            (b"  set  a\tb \r", &[b"set", b"a", b"b"]),
            (b"a\x0bb \x0bc", &[b"a\x0bb", b"c"]),
            (br#"set k "a b""#, &[b"set", b"k", b"a b"]),
            (br#"foo"bar baz" x"#, &[b"foobar baz", b"x"]),
            (br#""" ''"#, &[b"", b""]),
            (br#""\x00\xfF\n\r\t\b\a\q\\\"""#, &[b"\x00\xff\n\r\t\x08\x07q\\\""]),
            (br#""\xg0\x1""#, &[b"xg0x1"]),
            (br"'it\'s \n'", &[b"it's \\n"]),
            (br#"'"' "'""#, &[b"\"", b"'"]),
            (b"a\0b \0", &[b"a\0b", b"\0"]),
        ];
        for (line, expected) in cases {
            assert_eq!(arguments(line).expect("balanced"), expected, "{}", line.escape_ascii());
        }
    }

    #[test]
    fn unbalanced_quotes_are_refused() {
        for line in [r#"""#, "'", r#"set "a"#, r#"set 'a"#, r#""a"b"#, r#"'a'b"#, r#""a\""#, r"'a\'", r#""\"#] {
            assert_eq!(arguments(line.as_bytes()), None, "{line}");
        }
        assert_eq!(arguments(b"set \"\"\"test-key\"\"\" test-value"), None);
    }

    /// Encodes an argument without quotes, in single quotes or in double quotes.
    fn spell(argument: &[u8], way: u8) -> Vec<u8> {
        let plain = !argument.is_empty() && argument.iter().all(|byte| !is_blank(*byte) && !is_quote(*byte));
        match way % 3 {
            0 if plain => argument.to_vec(),
            1 if !argument.ends_with(b"\\") => {
                let escape = |byte: &u8| if *byte == b'\'' { vec![b'\\', b'\''] } else { vec![*byte] };
                let escaped: Vec<u8> = argument.iter().flat_map(escape).collect();
                [b"'", escaped.as_slice(), b"'"].concat()
            }
            _ => {
                let escaped: String = argument.iter().map(|byte| format!("\\x{byte:02x}")).collect();
                format!("\"{escaped}\"").into_bytes()
            }
        }
    }

    proptest! {
        #[test]
        fn quoted_arguments_round_trip(
            list in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..12), any::<u8>()), 0..6),
        ) {
            let spelled: Vec<Vec<u8>> = list.iter().map(|(argument, way)| spell(argument, *way)).collect();
            let expected: Vec<Vec<u8>> = list.into_iter().map(|(argument, _)| argument).collect();
            prop_assert_eq!(arguments(&spelled.join(&b' ')), Some(expected));
        }

        #[test]
        fn any_line_is_split_or_refused(line in "[ '\"\\\\xabn0-9\t\r\u{b}]{0,40}") {
            if let Some(arguments) = arguments(line.as_bytes()) {
                prop_assert!(arguments.iter().map(Vec::len).sum::<usize>() <= line.len());
            }
        }
    }
}
