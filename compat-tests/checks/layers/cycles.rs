//! No module of `src/` has an import cycle among its files, and neither has any crate in `compat-tests/` or `benches/`.
//! The files can therefore be read one after the other.
//!
//! A file imports another file when its code, without the tests, has a path that leads there. A re-exported item
//! (`pub use`) counts as an import of the file that defines it. Declaring a submodule is not an import.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::{modules, root, sources, without_comments};

/// The only exception. The files of this module may import their parent, whose `Coordinator` holds their timers and
/// queues. Their other imports are checked.
const EXEMPT: [&str; 1] = ["coordinator::request"];

/// The path of a module or an item, starting from the crate root.
type Path = Vec<String>;

/// The code of each file, by its module.
type Files = BTreeMap<Path, String>;

/// The files that each file imports.
type Imports = BTreeMap<Path, BTreeSet<Path>>;

fn path(text: &str) -> Path {
    text.split("::").map(str::to_string).collect()
}

/// The module that a file in `src` defines.
fn module_of(file: &std::path::Path) -> Path {
    let file = file.with_extension("");
    file.iter().skip(1).map(|part| part.to_string_lossy().into_owned()).filter(|part| part != "mod").collect()
}

/// The code without its tests, and the names of the test-only modules.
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

/// Rewrites the paths in inline modules (`mod name { … }`) so that they are relative to the file.
fn flatten_inline_modules(code: &str) -> String {
    let mut is_inline = false;
    let flatten = |line: &str| {
        let opens = !line.starts_with(' ') && line.split(' ').any(|word| word == "mod") && line.ends_with("{\n");
        is_inline = opens || (is_inline && line != "}\n");
        if is_inline { line.replace("super::", "self::").replace("::self::", "::super::") } else { line.to_string() }
    };
    code.split_inclusive('\n').map(flatten).collect()
}

/// The files of a module, except its tests.
fn files_of(module: &str) -> Files {
    let (mut files, mut for_tests) = (Files::new(), BTreeSet::new());
    for source in sources(module) {
        let module = module_of(&source.path);
        let (code, tests) = without_tests(&source.code);
        for_tests.extend(tests.into_iter().map(|name| [&module[..], &[name]].concat()));
        files.insert(module, flatten_inline_modules(&code));
    }
    files.retain(|module, _| !(1..=module.len()).any(|length| for_tests.contains(&module[..length])));
    files
}

fn read(file: &std::path::Path) -> String {
    std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// The root file of each crate in `compat-tests/` and `benches/`, as the manifests name them.
fn crate_roots() -> Vec<PathBuf> {
    let mut roots: Vec<PathBuf> = Vec::new();
    for package in [root(), root().join("compat-tests/clients/rust"), root().join("compat-tests/fuzz/.package")] {
        let manifest = read(&package.join("Cargo.toml"));
        let named = manifest.lines().filter_map(|line| line.strip_prefix("path = \"")?.strip_suffix('"'));
        roots.extend(named.map(|file| package.join(file)));
    }
    roots.retain(|file| !file.starts_with(root().join("src")));
    roots
}

/// The files of a crate, without the code under `#[cfg(test)]`. The root file has the empty path.
fn files_of_crate(root_file: &std::path::Path) -> Files {
    let mut files = Files::new();
    add_file(root_file, &[], root_file.parent().expect("a file is in a folder"), &mut files);
    files
}

/// Adds the file of a module, and the files of its submodules, which are in `folder` by default.
fn add_file(file: &std::path::Path, module: &[String], folder: &std::path::Path, files: &mut Files) {
    let (code, _) = without_tests(&without_comments(&read(file)));
    files.insert(module.to_vec(), flatten_inline_modules(&code));
    add_submodules(&code, module, folder, file.parent().expect("a file is in a folder"), files);
}

/// Adds the files that the code of a module declares. Its `#[path]` attributes are relative to `base`.
fn add_submodules(code: &str, module: &[String], folder: &std::path::Path, base: &std::path::Path, files: &mut Files) {
    let child = |name: &str| [module, &path(name)[..]].concat();
    let mut given: Option<PathBuf> = None;
    let mut lines = code.lines();
    while let Some(line) = lines.next() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["#[path", "=", quoted] => given = Some(base.join(quoted.trim_matches(['"', ']']))),
            ["mod", name, "{"] | [_, "mod", name, "{"] => {
                let inner = given.take().unwrap_or_else(|| folder.join(name));
                let body: Vec<&str> = lines.by_ref().take_while(|line| *line != "}").collect();
                add_submodules(&body.join("\n"), &child(name), &inner, &inner, files);
            }
            ["mod", name] | [_, "mod", name] if name.ends_with(';') => {
                let name = name.trim_end_matches(';');
                let (file, inner) = match (given.take(), folder.join(name)) {
                    (Some(file), _) => (file.clone(), file.parent().expect("a file is in a folder").to_path_buf()),
                    (None, inner) if inner.join("mod.rs").exists() => (inner.join("mod.rs"), inner),
                    (None, inner) => (inner.with_extension("rs"), inner),
                };
                // An inline module has no file, but the paths to its submodules lead through it.
                files.entry(module.to_vec()).or_default();
                add_file(&file, &child(name), &inner, files);
            }
            _ => {}
        }
    }
}

/// Every path of two names or more in the code, with brace groups expanded.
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
                    // Skip an `as` alias or a `*`.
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
        "self" if path.get(1).is_some_and(|name| name == "super") => absolute(module, &path[1..], files),
        "self" => Some([module, &path[1..]].concat()),
        _ if files.contains_key(&child()) => Some([module, path].concat()),
        _ => None,
    }
}

/// The path tree that a statement re-exports, if it is a `pub use`.
fn exported(statement: &str) -> Option<&str> {
    let public = statement.trim_start().strip_prefix("pub")?;
    let restricted = public.strip_prefix('(').and_then(|public| Some(public.split_once(')')?.1));
    restricted.unwrap_or(public).strip_prefix(" use ")
}

/// Maps the path of each re-export to the path that it refers to.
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

/// Finds the files that each file imports.
fn imports(files: &Files) -> Imports {
    let (exports, top) = (exports(files), files.keys().next());
    let of = |(module, code): (&Path, &String)| {
        let own: String = code.split_inclusive(';').filter(|statement| exported(statement).is_none()).collect();
        let named = paths(&own).into_iter().filter_map(|path| absolute(module, &path, files));
        let named = named.map(|path| target(path, files, &exports));
        let named = named.filter(|(to, is_inside)| to != module && (*is_inside || Some(to) != top));
        (module.clone(), named.map(|(to, _)| to).filter(|to| files.contains_key(to)).collect())
    };
    files.iter().map(of).collect()
}

/// The files that `start` imports, directly or through other files.
fn reachable<'a>(start: &Path, imports: &'a Imports) -> BTreeSet<&'a Path> {
    let mut seen = BTreeSet::new();
    let mut pending: Vec<&Path> = imports[start].iter().collect();
    while let Some(module) = pending.pop() {
        if seen.insert(module) {
            pending.extend(&imports[module]);
        }
    }
    seen
}

/// The imports that are part of a cycle.
fn cycles(imports: &Imports) -> Imports {
    let in_cycle = |(from, named): (&Path, &BTreeSet<Path>)| {
        let leads_back: BTreeSet<Path> =
            named.iter().filter(|to| reachable(to, imports).contains(from)).cloned().collect();
        (!leads_back.is_empty()).then(|| (from.clone(), leads_back))
    };
    imports.iter().filter_map(in_cycle).collect()
}

/// One line for each file that is part of a cycle.
fn describe_cycles(imports: &Imports) -> Vec<String> {
    let name = |module: &Path| if module.is_empty() { "crate".to_string() } else { module.join("::") };
    let mut lines = Vec::new();
    for (from, to) in cycles(imports) {
        let to: Vec<String> = to.iter().map(name).collect();
        lines.push(format!("{} imports {}", name(&from), to.join(", ")));
    }
    lines
}

#[test]
fn no_files_import_each_other_in_a_cycle() {
    let mut faults = Vec::new();
    for module in modules() {
        let mut imports = imports(&files_of(&module));
        for (_, named) in
            imports.iter_mut().filter(|(from, _)| EXEMPT.iter().any(|exempt| from.starts_with(&path(exempt))))
        {
            named.retain(|to| *to != path("coordinator"));
        }
        faults.extend(describe_cycles(&imports));
    }
    assert!(faults.is_empty(), "these imports form cycles:\n{}", faults.join("\n"));
}

#[test]
fn no_files_of_tests_or_benchmarks_import_each_other_in_a_cycle() {
    let roots = crate_roots();
    assert!(roots.contains(&root().join("compat-tests/main.rs")), "the crates were not found in Cargo.toml");
    let mut faults = Vec::new();
    for file in roots {
        let lines = describe_cycles(&imports(&files_of_crate(&file)));
        faults.extend(lines.iter().map(|line| format!("{}: {line}", file.display())));
    }
    assert!(faults.is_empty(), "these imports form cycles:\n{}", faults.join("\n"));
}

#[test]
fn the_request_path_imports_only_modules_listed_earlier() {
    let (files, request) = (files_of("coordinator"), path("coordinator::request"));
    let rank = |module: &Path| files[&request].find(&format!("mod {};", module.strip_prefix(&request[..])?.first()?));
    let mut faults = Vec::new();
    for (from, named) in imports(&files).iter().filter(|(from, _)| rank(from).is_some()) {
        let later = named.iter().filter(|to| rank(to) > rank(from));
        faults.extend(later.map(|to| format!("{} imports {}", from.join("::"), to.join("::"))));
    }
    assert!(faults.is_empty(), "src/coordinator/request.rs lists these in the other order:\n{}", faults.join("\n"));
}

#[test]
fn cycles_are_found_through_re_exports_without_false_positives() {
    let prepared = |code: &str| flatten_inline_modules(&without_tests(&without_comments(code)).0);
    let files =
        |rows: &[(&str, &str)]| -> Files { rows.iter().map(|(module, code)| (path(module), prepared(code))).collect() };
    let rows = [
        ("a", "mod b;\nmod c;\npub use b::{One, Two};\nuse c::Three;"),
        ("a::b", "use super::c;\n#[cfg(test)]\nmod tests {\n    use super::super::Three;\n}\npub struct One;"),
        ("a::c", "// super::One\nmod inline {\n    use super::One;\n}\nfn three() {}"),
    ];
    assert!(cycles(&imports(&files(&rows))).is_empty());
    for code in ["fn three(one: super::One) {}", "mod inline {\n    use super::super::One;\n}"] {
        let mut cyclic = rows;
        cyclic[2].1 = code;
        let found = cycles(&imports(&files(&cyclic)));
        assert_eq!(found.keys().cloned().collect::<Vec<_>>(), [path("a::b"), path("a::c")], "{code}");
    }
}

#[test]
fn cycles_are_found_through_path_attributes_and_the_crate_root() {
    let folder = tempfile::tempdir().expect("a temporary directory can be made");
    for (file, code) in [
        ("main.rs", "#[path = \"x\"]\nmod group {\n    pub mod a;\n}\n#[path = \"y/mod.rs\"]\nmod b;\nuse group::a;"),
        ("x/a.rs", "use crate::b;"),
        ("y/mod.rs", "mod c;\nuse c::One;"),
        ("y/c.rs", "use crate::Two;"),
    ] {
        let file = folder.path().join(file);
        std::fs::create_dir_all(file.parent().expect("a file is in a folder")).expect("the folder can be made");
        std::fs::write(file, code).expect("the file can be written");
    }
    let found = describe_cycles(&imports(&files_of_crate(&folder.path().join("main.rs"))));
    assert_eq!(found, ["crate imports group::a", "b imports b::c", "b::c imports crate", "group::a imports b"]);
}
