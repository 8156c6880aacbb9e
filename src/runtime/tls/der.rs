//! Reads the few fields of an X.509 certificate (RFC 5280, section 4.1) that rustls does not expose.
//!
//! Nothing here verifies a certificate. Unlike rustls's parser, it also reads version 1.

/// The fields of a certificate that this node inspects.
pub(super) struct Fields<'a> {
    /// Whether it is an X.509 version 1 certificate.
    pub(super) is_v1: bool,
    /// The content of `validity`.
    pub(super) validity: &'a [u8],
    /// The whole `subjectPublicKeyInfo` element.
    pub(super) public_key: &'a [u8],
}

/// Returns the fields of a certificate, or `None` if it is malformed.
pub(super) fn fields(certificate: &[u8]) -> Option<Fields<'_>> {
    const VERSION: u8 = 0xa0;
    let (_, certificate, _) = element(certificate)?;
    let (_, mut rest, _) = element(certificate)?;
    // Version 1 omits the version. The serial number, the algorithm and the issuer follow.
    let is_v1 = rest.first() != Some(&VERSION);
    for _ in 0..if is_v1 { 3 } else { 4 } {
        rest = element(rest)?.2;
    }
    let (_, validity, rest) = element(rest)?;
    let (_, _subject, rest) = element(rest)?;
    Some(Fields { is_v1, validity, public_key: first_element(rest)? })
}

/// Returns the first element, including its tag and length.
pub(super) fn first_element(bytes: &[u8]) -> Option<&[u8]> {
    let (_, _, rest) = element(bytes)?;
    Some(&bytes[..bytes.len() - rest.len()])
}

/// Returns the first element's tag, its content, and the bytes after it.
pub(super) fn element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, rest) = bytes.split_first()?;
    let (first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(*first), rest),
        0x81..=0x84 => {
            let (length, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
            (length.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)), rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((*tag, content, rest))
}
