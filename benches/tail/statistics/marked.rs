//! Replaces the section of a text between two markers.

/// Replaces the text between the markers with `lines`. Returns `None` if a marker is missing.
pub fn replaced(text: &str, begin: &str, end: &str, lines: &[String]) -> Option<String> {
    let (before, rest) = text.split_once(begin)?;
    let (_, after) = rest.split_once(end)?;
    Some(format!("{before}{begin}\n{}\n{end}{after}", lines.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_between_the_markers_is_replaced() {
        let text = "a\n<b>\nold\nolder\n<e>\nz\n";
        let lines = ["new".to_owned(), "newer".to_owned()];
        let once = replaced(text, "<b>", "<e>", &lines).unwrap();
        assert_eq!(once, "a\n<b>\nnew\nnewer\n<e>\nz\n");
        assert_eq!(replaced(&once, "<b>", "<e>", &lines), Some(once));
    }

    #[test]
    fn nothing_is_replaced_if_a_marker_is_missing() {
        assert_eq!(replaced("a <e> <b>", "<b>", "<e>", &[]), None);
        assert_eq!(replaced("a <b>", "<b>", "<e>", &[]), None);
    }
}
