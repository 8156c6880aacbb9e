//! Splits a PEM file into its sections, as tolerantly as OpenSSL does.
//!
//! A byte order mark, any line ending or line length, spaces around lines, and text between the sections are all
//! accepted. rustls's own reader skips the labels that it does not know, which include encrypted keys and trusted
//! certificates.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// One section of a PEM file.
pub(super) struct Section {
    /// The text after `BEGIN`, such as `CERTIFICATE`.
    pub(super) label: String,
    /// Whether the section has the `Proc-Type` header of OpenSSL's traditional key encryption.
    pub(super) has_legacy_encryption: bool,
    /// The decoded content; `None` if it is not base64 or its `END` line is missing.
    pub(super) der: Option<Vec<u8>>,
}

/// Returns the sections of a file in order.
pub(super) fn sections(file: &[u8]) -> Vec<Section> {
    let text = String::from_utf8_lossy(file);
    let section = |text: &str| {
        let (label, rest) = text.split_once("-----")?;
        let body = rest.split_once("-----END ").map(|(body, _)| body.split_whitespace().collect::<String>());
        Some(Section {
            label: label.to_owned(),
            has_legacy_encryption: rest.trim_start().starts_with("Proc-Type: 4,ENCRYPTED"),
            der: body.and_then(|body| STANDARD.decode(body).ok()),
        })
    };
    // A marker counts only at the start of a line, so a certificate that is commented out stays unused.
    let lines = text.split(['\n', '\r']).map(|line| line.trim_start_matches('\u{feff}').trim());
    let text: String = lines.flat_map(|line| ["\n", line]).collect();
    text.split("\n-----BEGIN ").skip(1).filter_map(section).collect()
}

#[cfg(test)]
mod tests {
    use super::sections;

    #[test]
    fn sections_are_found_in_untidy_files() {
        let file = "\u{feff}-----BEGIN A----- \r\nYW\r\nJj \r\n-----END A-----\r\nnote\n\
            # -----BEGIN B-----\n# YWJj\n# -----END B-----\n-----BEGIN C-----\nYWJj";
        let found: Vec<_> = sections(file.as_bytes()).into_iter().map(|section| (section.label, section.der)).collect();
        assert_eq!(found, [("A".to_owned(), Some(b"abc".to_vec())), ("C".to_owned(), None)]);
    }
}
