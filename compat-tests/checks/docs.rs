//! Checks README.md and docs/: every link resolves, every path exists, and every command is listed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The directories whose paths are checked when a page mentions them.
const FOLDERS: [&str; 5] = ["src/", "docs/", "config/", "compat-tests/", "benches/"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the path and text of every page.
fn pages() -> Vec<(PathBuf, String)> {
    let docs = std::fs::read_dir(root().join("docs")).expect("docs/ can be listed");
    let mut paths: Vec<PathBuf> = docs.map(|entry| entry.expect("an entry").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    paths.push(root().join("README.md"));
    paths.into_iter().map(|path| (path.clone(), read(&path))).collect()
}

/// Returns each piece of text between `open` and `close` on the same line.
fn between<'a>(text: &'a str, open: &'a str, close: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().flat_map(move |line| line.split(open).skip(1).filter_map(move |rest| Some(rest.split_once(close)?.0)))
}

/// The anchors of a page's headings, as GitHub makes them.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let kept = |letter: &char| letter.is_alphanumeric() || " -_".contains(*letter);
    headings.map(|heading| heading.to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-")).collect()
}

#[test]
fn every_link_resolves() {
    let mut broken = Vec::new();
    for (page, text) in pages() {
        for link in between(&text, "](", ")").filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().expect("a folder").join(file) };
            if !target.exists() || !(anchor.is_empty() || anchors(&read(&target)).contains(anchor)) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "links that lead nowhere:\n{}", broken.join("\n"));
}

#[test]
fn every_path_exists() {
    let mut missing = Vec::new();
    for (page, text) in pages() {
        for code in text.split('`').skip(1).step_by(2) {
            // Command lines and code blocks also contain file names.
            let words = code.split_whitespace().map(|word| word.trim_end_matches([',', ';', '.']));
            let named =
                words.filter(|word| FOLDERS.iter().any(|folder| word.starts_with(folder)) && !word.contains('*'));
            missing.extend(
                named.filter(|path| !root().join(path).exists()).map(|path| format!("{}: {path}", page.display())),
            );
        }
    }
    assert!(missing.is_empty(), "paths that are not there:\n{}", missing.join("\n"));
}

#[test]
fn every_command_is_listed() {
    let text = read(&root().join("docs/commands.md"));
    let named: BTreeSet<&str> = text.split('`').skip(1).step_by(2).collect();
    let commands: BTreeSet<String> =
        dynamis::command::table::table().entries.iter().map(|entry| entry.name.to_uppercase()).collect();
    let is_named = |name: &str| named.iter().any(|code| code.split(' ').next() == Some(name));
    let missing: Vec<_> = commands.iter().filter(|name| !name.contains('|') && !is_named(name)).collect();
    assert!(commands.len() > 100 && missing.is_empty(), "docs/commands.md does not name {missing:?}");
}

/// The numbered list of a page, without its line breaks and the targets of its links.
fn promises(page: &str) -> String {
    let text = read(&root().join(page));
    let list = text[text.find("\n1. **").expect("a numbered list")..].split("\n\n").next().unwrap_or_default();
    let unlinked = list.split("](").enumerate().map(|(at, part)| match part.split_once(')') {
        Some((_, rest)) if at > 0 => rest,
        _ => part,
    });
    unlinked.collect::<String>().split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn the_readme_has_the_promises_and_limits_of_the_manual() {
    assert!(promises("README.md").contains(" 4. **"));
    assert_eq!(promises("README.md"), promises("docs/consistency.md"));
    let [readme, limits] = ["README.md", "docs/limits.md"].map(|page| read(&root().join(page)));
    for (in_readme, in_manual) in [
        ("up to 100 nodes are supported", "Up to 100 are supported"),
        ("256 MiB and 3 million members", "256 MiB and 3,000,000 members"),
        ("more than 65,536 members", "[65,536]"),
    ] {
        assert!(readme.contains(in_readme) && limits.contains(in_manual), "{in_readme}");
    }
}
