//! Import rings: files that name each other in a circle cannot be read one after the other.
//!
//! A file names another by a path in its code (tests left out). What a module re-exports (`pub use`) counts as named where it stands, and a
//! module that only declares others names none of them.

use std::collections::{BTreeMap, BTreeSet};

use super::{modules, sources, without_comments};

/// The modules whose files are held to it.
const WITHOUT_RINGS: &[&str] = &["storage", "command"];

/// A module by its path from the crate's root, or a path through it.
type Path = Vec<String>;

/// The code of each file, by its module.
type Files = BTreeMap<Path, String>;

fn path(text: &str) -> Path {
    text.split("::").map(str::to_string).collect()
}

/// The module that a file of `src` is.
fn module_of(file: &std::path::Path) -> Path {
    let file = file.with_extension("");
    file.iter().skip(1).map(|part| part.to_string_lossy().into_owned()).filter(|part| part != "mod").collect()
}

/// The code without its tests, and the names of the modules that are there for tests only.
fn without_tests(code: &str) -> (String, Vec<String>) {
    let (mut kept, mut for_tests) = (String::new(), Vec::new());
    let mut lines = code.lines();
    while let Some(line) = lines.next() {
        if line.trim() != "#[cfg(test)]" {
            kept += &format!("{line}\n");
            continue;
        }
        let item = lines.by_ref().find(|line| !line.trim_start().starts_with("#[")).unwrap_or_default();
        let indent = &item[..item.len() - item.trim_start().len()];
        if let Some((_, name)) = item.split_once("mod ") {
            for_tests.push(name.trim_end_matches([';', '{', ' ']).to_string());
        }
        if !item.trim_end().ends_with([';', ',']) {
            let end = [format!("{indent}}}"), format!("{indent}}};")];
            let _end = lines.by_ref().find(|line| end.contains(&line.to_string()));
        }
    }
    (kept, for_tests)
}

/// The files of a module that are no tests.
fn files_of(module: &str) -> Files {
    let (mut files, mut for_tests) = (Files::new(), BTreeSet::new());
    for source in sources(module) {
        let module = module_of(&source.path);
        let (code, tests) = without_tests(&source.code);
        for_tests.extend(tests.into_iter().map(|name| [&module[..], &[name]].concat()));
        files.insert(module, code);
    }
    files.retain(|module, _| !(1..=module.len()).any(|length| for_tests.contains(&module[..length])));
    files
}

/// Every path of two names or more in the code, those in braces written out.
fn paths(code: &str) -> Vec<Path> {
    let mut found = Vec::new();
    let mut rest = code;
    while let Some(at) = rest.find(|letter: char| letter.is_alphabetic() || letter == '_') {
        let is_member = rest[..at].ends_with(['.', ':', '$', '\'', '"']);
        rest = &rest[at..];
        let before = found.len();
        rest = read_path(rest, &mut Vec::new(), &mut found);
        if is_member {
            found.truncate(before);
        }
    }
    found.retain(|path| path.len() > 1);
    found
}

/// Reads the path at the start of `text`, and returns what follows it.
fn read_path<'a>(text: &'a str, prefix: &mut Path, found: &mut Vec<Path>) -> &'a str {
    let depth = prefix.len();
    let mut rest = text;
    loop {
        let end = rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_').unwrap_or(rest.len());
        prefix.push(rest[..end].to_string());
        rest = &rest[end..];
        match rest.strip_prefix("::") {
            Some(more) if more.starts_with('{') => {
                rest = &more[1..];
                loop {
                    rest = rest.trim_start_matches([',', ' ', '\n']);
                    if let Some(after) = rest.strip_prefix('}') {
                        rest = after;
                        break;
                    }
                    if rest.is_empty() {
                        break;
                    }
                    rest = read_path(rest, prefix, found);
                    // Another name for it, or a star.
                    rest = &rest[rest.find([',', '}']).unwrap_or(rest.len())..];
                }
                break;
            }
            Some(more) if more.starts_with(|letter: char| letter.is_alphanumeric() || letter == '_') => rest = more,
            _ => {
                found.push(prefix.clone());
                break;
            }
        }
    }
    prefix.truncate(depth);
    rest
}

/// The path from the crate's root; `None` if it leads nowhere in `files`.
fn absolute(module: &[String], path: &[String], files: &Files) -> Option<Path> {
    let ups = path.iter().take_while(|name| *name == "super").count();
    let child = || [module, &path[..1]].concat();
    match &path[0][..] {
        "crate" => Some(path[1..].to_vec()),
        "super" => Some([&module[..module.len().checked_sub(ups)?], &path[ups..]].concat()),
        "self" => Some([module, &path[1..]].concat()),
        _ if files.contains_key(&child()) => Some([module, path].concat()),
        _ => None,
    }
}

/// What a statement re-exports, if it does.
fn exported(statement: &str) -> Option<&str> {
    let public = statement.trim_start().strip_prefix("pub")?;
    let restricted = public.strip_prefix('(').and_then(|public| Some(public.split_once(')')?.1));
    restricted.unwrap_or(public).strip_prefix(" use ")
}

/// What modules re-export: the name from outside, and where it leads.
fn exports(files: &Files) -> BTreeMap<Path, Path> {
    let mut exports = BTreeMap::new();
    for (module, code) in files {
        for tree in code.split(';').filter_map(exported) {
            for path in paths(tree) {
                let name = path.last().expect("it has names").clone();
                exports.extend(absolute(module, &path, files).map(|to| ([&module[..], &[name]].concat(), to)));
            }
        }
    }
    exports
}

/// The module whose file a path leads to, and whether the path names something in it.
fn target(path: Path, files: &Files, exports: &BTreeMap<Path, Path>) -> (Path, bool) {
    let mut module = Path::new();
    for at in 0..path.len() {
        let next = [&module[..], &path[at..=at]].concat();
        match exports.get(&next) {
            Some(to) if *to != next => return target([&to[..], &path[at + 1..]].concat(), files, exports),
            _ if files.contains_key(&next) => module = next,
            _ => return (module, true),
        }
    }
    (module, false)
}

/// Which files each file names.
fn imports(files: &Files) -> BTreeMap<Path, BTreeSet<Path>> {
    let exports = exports(files);
    let of = |(module, code): (&Path, &String)| {
        let own: String = code.split_inclusive(';').filter(|statement| exported(statement).is_none()).collect();
        let named = paths(&own).into_iter().filter_map(|path| absolute(module, &path, files));
        let named = named.map(|path| target(path, files, &exports));
        let named = named.filter(|(to, is_inside)| to != module && (*is_inside || to.len() > 1));
        (module.clone(), named.map(|(to, _)| to).filter(|to| files.contains_key(to)).collect())
    };
    files.iter().map(of).collect()
}

/// What is left when files that name none of the others are taken away, again and again: rings, and who leads to them.
fn rings(mut imports: BTreeMap<Path, BTreeSet<Path>>) -> BTreeMap<Path, BTreeSet<Path>> {
    loop {
        let free: Vec<Path> =
            imports.iter().filter(|(_, named)| named.is_empty()).map(|(module, _)| module.clone()).collect();
        if free.is_empty() {
            return imports;
        }
        free.iter().for_each(|module| drop(imports.remove(module)));
        imports.values_mut().for_each(|named| named.retain(|module| !free.contains(module)));
    }
}

#[test]
fn no_files_import_each_other_in_a_ring() {
    let modules = modules();
    let mut faults = Vec::new();
    for module in WITHOUT_RINGS {
        assert!(modules.contains(&module.to_string()), "{module} is a module");
        for (from, to) in rings(imports(&files_of(module))) {
            let to: Vec<String> = to.iter().map(|module| module.join("::")).collect();
            faults.push(format!("{} names {}", from.join("::"), to.join(", ")));
        }
    }
    assert!(faults.is_empty(), "these lie in import rings, or lead to one:\n{}", faults.join("\n"));
}

#[test]
fn a_ring_is_found_through_re_exports_and_not_where_there_is_none() {
    let files = |rows: &[(&str, &str)]| -> Files {
        rows.iter().map(|(module, code)| (path(module), without_tests(&without_comments(code)).0)).collect()
    };
    let rows = [
        ("a", "mod b;\nmod c;\npub use b::{One, Two};\nuse c::Three;"),
        ("a::b", "use super::c;\n#[cfg(test)]\nmod tests {\n    use super::super::Three;\n}\npub struct One;"),
        ("a::c", "// super::One\nfn three() {}"),
    ];
    assert!(rings(imports(&files(&rows))).is_empty());
    let mut ringed = rows;
    ringed[2].1 = "fn three(one: super::One) {}";
    let found = rings(imports(&files(&ringed)));
    assert_eq!(found.keys().cloned().collect::<Vec<_>>(), [path("a"), path("a::b"), path("a::c")]);
}
