//! Checks the layering of `src/`: a module imports only modules listed before it in `src/lib.rs`, the same holds inside
//! each group of modules, and the lower layers perform no I/O.
//!
//! The tests read the source text. They strip the comments, then examine every path that begins with `crate::` and
//! every `super::` that leaves its module.

mod cycles;

use std::path::{Path, PathBuf};

/// The first module that may perform I/O. The modules listed before it use no tokio, files or clocks, and do not print.
const FIRST_WITH_IO: &str = "runtime";

/// Pure state machines that live next to their drivers in a higher layer. They must not perform I/O either.
const ALSO_WITHOUT_IO: &[&str] = &["runtime/memory_budget/policy", "runtime/throttle/aimd"];

/// The modules that only group other modules. Each lists its submodules bottom-up, as `src/lib.rs` does.
const GROUPS: &[&str] = &["util", "domain", "dynamo", "runtime"];

/// The files of `src/` that are not modules of the library.
const NOT_MODULES: &[&str] = &["lib", "main", "build"];

/// Source text that indicates I/O.
const IO_MARKERS: &[&str] = &["tokio", "std::fs", "SystemTime", "Instant::now", "println!"];

/// The only I/O allowed in the lower layers: reading and rewriting the configuration's files.
const USE_FILES: [&str; 2] = ["src/config/load.rs", "src/config/text.rs"];

/// A source file without its comments.
struct Source {
    /// Its path from the package's root.
    path: PathBuf,
    /// Its text.
    code: String,
    /// The number of `super::` steps from the file's module to the crate root.
    depth: usize,
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// The top-level modules, bottom-up.
fn modules() -> Vec<String> {
    listed_in("lib")
}

/// The public modules that `src/{file}.rs` declares, in order.
fn listed_in(file: &str) -> Vec<String> {
    let text = std::fs::read_to_string(root().join(format!("src/{file}.rs"))).expect("the file exists");
    let named = |line: &str| Some(line.strip_prefix("pub mod ")?.strip_suffix(';')?.to_string());
    text.lines().filter_map(named).collect()
}

/// The files of a module such as `domain/key`: `src/domain/key.rs` and everything in `src/domain/key/`.
fn sources(module: &str) -> Vec<Source> {
    let mut found = Vec::new();
    let depth = module.split('/').count();
    let single = root().join("src").join(format!("{module}.rs"));
    if single.exists() {
        found.push(source(single, depth));
    }
    collect(&root().join("src").join(module), depth, &mut found);
    assert!(!found.is_empty(), "the module {module} has no file");
    found
}

/// Collects the files of a folder that is `depth` modules deep.
fn collect(folder: &Path, depth: usize, found: &mut Vec<Source>) {
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    for entry in entries {
        let path = entry.expect("the folder can be listed").path();
        if path.is_dir() {
            collect(&path, depth + 1, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let own = usize::from(path.file_name().is_some_and(|name| name != "mod.rs"));
            found.push(source(path, depth + own));
        }
    }
}

fn source(path: PathBuf, depth: usize) -> Source {
    let text = std::fs::read_to_string(&path).expect("a source file is readable");
    let path = path.strip_prefix(root()).expect("the file is in the package").to_path_buf();
    Source { path, code: without_comments(&text), depth }
}

/// Strips the comments. A `//` inside a string, such as a URL, also truncates its line; no import follows one in
/// practice.
fn without_comments(text: &str) -> String {
    let code = |line: &str| line.split("//").next().unwrap_or_default().to_string() + "\n";
    text.lines().map(code).collect()
}

/// The identifiers that follow `prefix` in paths. For `crate::`, the path `crate::{a, b::c}` yields `a` and `b`.
fn named(code: &str, prefix: &str) -> Vec<String> {
    let mut names = Vec::new();
    for (at, _) in code.match_indices(prefix) {
        let before = code[..at].chars().next_back().unwrap_or(' ');
        if before.is_alphanumeric() || before == '_' {
            continue;
        }
        let path = &code[at + prefix.len()..];
        match path.strip_prefix('{') {
            Some(group) => names.extend(heads(group)),
            None => names.push(head(path)),
        }
    }
    names
}

/// The identifier a path begins with.
fn head(path: &str) -> String {
    path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// The identifiers with which the paths of a brace group begin, up to the brace that closes it.
fn heads(group: &str) -> Vec<String> {
    let (mut names, mut nesting, mut start) = (Vec::new(), 0, 0);
    for (at, c) in group.char_indices() {
        match c {
            '{' => nesting += 1,
            '}' if nesting > 0 => nesting -= 1,
            ',' | '}' if nesting == 0 => {
                names.push(head(&group[start..at]));
                start = at + 1;
                if c == '}' {
                    break;
                }
            }
            _ => {}
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

/// For each line, its longest run of `super::`, and 1 if it is inside an inline module (the tests at the end of a
/// file).
fn climbs(code: &str) -> impl Iterator<Item = (usize, usize)> {
    let mut inside = 0;
    code.lines().map(move |line| {
        let words = line.trim_start().trim_start_matches("pub ");
        if words.starts_with("mod ") && words.trim_end().ends_with('{') {
            inside = 1;
        }
        let run = (1..).take_while(|length| line.contains(&"super::".repeat(*length))).count();
        (run, inside)
    })
}

/// The imports that violate the order of `modules`, which are the children of `parent` (empty for the crate root).
fn order_violations(parent: &[&str], modules: &[String]) -> Vec<String> {
    let prefix = format!("{}::", [&["crate"], parent].concat().join("::"));
    let mut faults = Vec::new();
    for (at, module) in modules.iter().enumerate() {
        for source in sources(&[parent, &[module.as_str()]].concat().join("/")) {
            for name in named(&source.code, &prefix) {
                if !modules[..=at].contains(&name) {
                    faults.push(format!("{} imports {prefix}{name}", source.path.display()));
                }
            }
            if climbs(&source.code).any(|(run, inside)| run + parent.len() >= source.depth + inside) {
                faults.push(format!("{} leaves {prefix}{module} through super::", source.path.display()));
            }
        }
    }
    faults
}

#[test]
fn a_module_imports_only_modules_listed_before_it() {
    let mut faults = order_violations(&[], &modules());
    for group in GROUPS {
        faults.extend(order_violations(&[group], &listed_in(group)));
    }
    assert!(faults.is_empty(), "a module may import only the modules listed before it:\n{}", faults.join("\n"));
}

#[test]
fn the_lower_layers_perform_no_io() {
    let modules = modules();
    let first_with_io = modules.iter().position(|module| module == FIRST_WITH_IO).expect("src/lib.rs lists it");
    let without_io = modules[..first_with_io].iter().map(String::as_str).chain(ALSO_WITHOUT_IO.iter().copied());
    let mut faults = Vec::new();
    for source in without_io.flat_map(sources) {
        for marker in IO_MARKERS.iter().filter(|marker| source.code.contains(**marker)) {
            if *marker != "std::fs" || !USE_FILES.iter().any(|file| source.path == Path::new(file)) {
                faults.push(format!("{} uses {marker}", source.path.display()));
            }
        }
    }
    assert!(faults.is_empty(), "these files must not perform I/O:\n{}", faults.join("\n"));
}

/// A task that calls `yield_now` can be resumed only by the same thread, which may be blocked (`src/node/threads.rs`).
#[test]
fn no_task_waits_for_one_particular_thread() {
    let sources: Vec<_> = modules().iter().flat_map(|module| sources(module)).collect();
    let is_test =
        |source: &&Source| source.path.file_stem().is_some_and(|name| name.to_string_lossy().ends_with("tests"));
    let tasks =
        |source: &Source| source.code.split("mod tests {").next().is_some_and(|code| code.contains("task::yield_now"));
    let faults: Vec<_> =
        sources.iter().filter(|source| !is_test(source) && tasks(source)).map(|source| &source.path).collect();
    assert!(faults.is_empty(), "use env::yield_to_ready instead of yield_now: {faults:?}");
}

/// The rows of the command table name a level too, but only as data for the upgrade gate.
#[test]
fn one_file_asks_which_release_a_peer_runs() {
    let sources = ["coordinator", "command"].into_iter().flat_map(sources);
    let asking =
        sources.filter(|source| source.code.contains("Level::V") && !source.path.starts_with("src/command/table"));
    assert_eq!(Vec::from_iter(asking.map(|source| source.path)), [Path::new("src/coordinator/previous_release.rs")]);
}

/// The other tests examine only listed modules, so every file and folder must be listed.
#[test]
fn every_module_is_listed() {
    let groups = GROUPS.iter().map(|group| (format!("src/{group}"), *group, &[][..]));
    for (folder, file, exempt) in groups.chain([("src".to_string(), "lib", NOT_MODULES)]) {
        let listed = listed_in(file);
        for entry in std::fs::read_dir(root().join(folder)).expect("the folder exists") {
            let path = entry.expect("the folder can be listed").path();
            let name = path.file_stem().and_then(|name| name.to_str()).expect("a name in ASCII").to_string();
            assert!(listed.contains(&name) || exempt.contains(&name.as_str()), "src/{file}.rs does not list {name}");
        }
    }
}

#[test]
fn imports_are_found_in_source_text() {
    let code = without_comments(
        "use crate::{ring::{a, b}, key, };\n// crate::no\nlet x = crate::peer::y; mycrate::no; $crate::node!()",
    );
    assert_eq!(named(&code, "crate::"), ["ring", "key", "peer", "node"]);
    assert_eq!(named(&code, "crate::peer::"), ["y"]);
    let climbing: Vec<_> = climbs("use super::a;\nmod tests {\nuse super::super::b;").collect();
    assert_eq!(climbing, [(1, 0), (0, 1), (2, 1)]);
}
