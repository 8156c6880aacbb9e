//! Lists the secret settings, and removes secrets from the user's text before an error message quotes it.
//!
//! Errors never quote the value of a secret setting. This module handles secrets that ended up somewhere else by
//! mistake: a URL in `seeds`, a private key where a path belongs, or `--requirepass x` inside another argument.

/// The settings and Redis directives whose values stay out of the process list, errors, logs, `CONFIG GET`, the slow
/// log and `MONITOR`.
pub(super) const SECRETS: [&str; 11] = [
    "requirepass",
    "user",
    "cluster-secret",
    "previous-cluster-secret",
    "sentinel-password",
    "tls-key-file-pass",
    "tls-client-key-file-pass",
    "masterauth",
    "masteruser",
    "primaryauth",
    "primaryuser",
];

/// The text that replaces a secret.
pub const HIDDEN: &str = "(hidden)";

/// Strings that precede a secret, in addition to the names of secret settings.
const MARKERS: [&str; 2] = ["password=", "-----begin"];

/// Returns `text` without the credentials of a URL, and without anything that follows the name of a secret setting.
pub fn redacted(text: &str) -> String {
    let lower = text.to_ascii_lowercase();
    let secret_starts = SECRETS.into_iter().chain(MARKERS).flat_map(|marker| {
        let ends = lower.match_indices(marker).map(move |(at, _)| at + marker.len());
        // `user` is also part of ordinary words and paths, so it counts only with a separator after it.
        ends.filter(move |end| match marker {
            "user" => text[*end..].starts_with([' ', '\t', '=']),
            _ => !text[*end..].starts_with("-file"),
        })
    });
    // Up to two extra characters are treated as a typo (`requirepasss`) rather than a secret.
    let secret_start = secret_starts.filter(|start| text.len() - start > 2).min().unwrap_or(text.len());
    // A password may contain any character, so everything up to the last `@` is removed.
    let credentials_end = text.rfind('@').filter(|at| text[..*at].contains(':'));
    let (prefix, start) = credentials_end.map_or(("", 0), |at| (HIDDEN, at));
    match text.get(start..secret_start) {
        Some(shown) if secret_start == text.len() => format!("{prefix}{shown}"),
        Some(shown) => format!("{prefix}{shown} {HIDDEN}"),
        None => HIDDEN.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::redacted;

    #[test]
    fn secrets_are_removed() {
        for (text, shown) in [
            ("redis://default:ses@me@host:6379", "(hidden)@host:6379"),
            ("redis://host?password=sesame", "redis://host?password= (hidden)"),
            ("7000 --RequirePass sesame", "7000 --RequirePass (hidden)"),
            ("7000 --primaryauth sesame", "7000 --primaryauth (hidden)"),
            ("requirepass:ses@me", "(hidden)"),
            ("user alice on >sesame", "user (hidden)"),
            ("-----BEGIN PRIVATE KEY-----\nsesame", "-----BEGIN (hidden)"),
        ] {
            assert_eq!(redacted(text), shown);
        }
    }

    #[test]
    fn other_text_is_kept() {
        for text in ["", "/home/user/é.toml", "/etc/dynamis@1.toml", "users", "requirepass", "requirepasss", "a:1,b:2"]
        {
            assert_eq!(redacted(text), text);
        }
    }
}
