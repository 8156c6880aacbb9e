//! `import`: checks RDB files and append-only files, and then loads them into a running cluster.
//!
//! Every file is read to its end before anything is written, so that an import neither fails halfway nor loses data
//! silently.

pub mod aof;
mod placeholder;
mod player;
mod replay;
mod translate;

use super::arguments;
use super::loader::{Loader, interrupted, steps};
use super::progress::{Progress, Summary, notice, seconds, shown};
use super::selection::Selection;
use super::skipped::Skipped;
use crate::command::function::check_library;
use crate::command::rdb::file_reader::{FileReader, Item, Unsupported};
use crate::command::script::catalog;
use crate::config::Config;
use crate::domain::collection::Held;
use crate::domain::key::DATABASES;
use crate::runtime::env::wall_ms;
use aof::RedisFile;
use clap::ArgMatches;
use replay::{LogSource, Replayed};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// One input of an import.
enum Input {
    Dump(PathBuf),
    /// A replayed append-only file, with the path of its last part.
    Log(PathBuf, Replayed),
}

/// What is known about a dump once it has been read to its checksum.
#[derive(Default)]
struct Ending {
    unknown_version: Option<u16>,
    has_tail: bool,
}

/// Called with an item and a description of where it is.
type Visit<'a> = &'a mut dyn FnMut(Item, &dyn Fn() -> String) -> Result<(), String>;

impl Input {
    /// Passes each selected item to `visit`, with its target database.
    fn read(&self, selection: &Selection, progress: &Progress, visit: Visit<'_>) -> Result<Ending, String> {
        let mut visit = |mut item: Item, bytes: u64, place: &dyn Fn() -> String| {
            let is_selected = match &mut item {
                Item::Key { database, record, .. } => {
                    selection.target(*database).map(|target| *database = target).is_some()
                        && selection.matches(&record.key)
                }
                Item::Library(_) | Item::ModuleData => selection.is_everything(),
            };
            progress.add(1, bytes, bytes);
            if is_selected { visit(item, place) } else { Ok(()) }
        };
        let path = match self {
            Input::Dump(path) => path,
            Input::Log(path, replayed) => {
                let size =
                    |item: &Item| if let Item::Key { record, .. } = item { steps::bytes(record) as u64 } else { 0 };
                let read = replayed.read(&mut |item| {
                    let bytes = size(&item);
                    visit(item, bytes, &|| format!("in {}", path.display()))
                });
                return read.map(|()| Ending::default());
            }
        };
        let failed = |error: &dyn std::fmt::Display| format!("cannot read {} {error}", path.display());
        let file = File::open(path).map_err(|error| failed(&format!("({error})")))?;
        let mut file = BufReader::with_capacity(256 << 10, file);
        let mut reader = FileReader::open(&mut file).map_err(|error| failed(&error))?;
        while let (offset, Some(item)) = (reader.offset(), reader.next_item().map_err(|error| failed(&error))?) {
            visit(item, reader.offset() - offset, &|| format!("in {} at offset {offset}", path.display()))?;
        }
        let unknown_version = reader.unknown_version();
        Ok(Ending { unknown_version, has_tail: aof::has_tail(file).map_err(|error| failed(&format!("({error})")))? })
    }
}

/// What the first pass has found.
#[derive(Clone, Default)]
pub struct Findings {
    keys: u64,
    skipped: u64,
    libraries: u64,
    library_bytes: usize,
    has_module_data: bool,
    /// For each problem with its remedy, how often it occurs and its first example.
    problems: BTreeMap<String, (u64, String)>,
}

impl Findings {
    fn add(&mut self, item: Item, skipped: &Skipped<'_>, place: &dyn Fn() -> String) {
        let (problem, example) = match item {
            Item::ModuleData => return self.has_module_data = true,
            Item::Library(_) if skipped.contains("functions") => return self.skipped += 1,
            Item::Library(source) => {
                (self.libraries, self.library_bytes) = (self.libraries + 1, self.library_bytes + source.len());
                let checked = if self.library_bytes > catalog::BYTES_MAX {
                    Err("together they exceed 1 MiB".to_owned())
                } else {
                    check_library(&source)
                };
                let Err(line) = checked else { return };
                ("functions (leave them out with --skip functions)".to_owned(), line)
            }
            Item::Key { database, record, .. } if database >= DATABASES.into() => (
                format!("database {database} (name each database to import, for example --db 0 --db {database}:1)"),
                shown(&record.key),
            ),
            Item::Key { record, unsupported, .. } => match skipped.obstacle(&record, unsupported.as_ref()) {
                None => return self.keys += 1,
                Some(kind) if skipped.contains(kind) => return self.skipped += 1,
                Some(kind) if unsupported == Some(Unsupported::JsonEncoding) => (
                    format!(
                        "JSON documents in an unknown encoding (copy them from a running Redis with `migrate`, or \
                         leave them out with --skip {kind})"
                    ),
                    shown(&record.key),
                ),
                Some(kind) => (format!("{kind} (leave them out with --skip {kind})"), shown(&record.key)),
            },
        };
        // A damaged file could name millions of databases.
        if self.problems.len() < 100 || self.problems.contains_key(&problem) {
            self.problems.entry(problem).or_insert_with(|| (0, format!("{example} {}", place()))).0 += 1;
        }
    }
}

/// The inputs of one import.
pub struct Import<'a> {
    inputs: Vec<Input>,
    selection: Selection,
    skipped: Skipped<'a>,
    source: LogSource,
    /// The time from which the relative expiry times in a log count.
    now_ms: u64,
    bytes: u64,
    state_dir: PathBuf,
    /// Identifies the keys and their order, for the checkpoint.
    pub description: String,
}

impl<'a> Import<'a> {
    /// Replays the append-only files among the inputs, below `state_dir`.
    fn new(
        files: Vec<RedisFile>,
        selection: Selection,
        skipped: Skipped<'a>,
        source: LogSource,
        now_ms: u64,
        state_dir: &Path,
    ) -> Result<Import<'a>, String> {
        let (mut description, mut bytes, mut inputs) =
            (format!("import {selection:?} {skipped:?} {source:?}"), 0, Vec::new());
        for path in files.iter().flat_map(RedisFile::paths) {
            let facts = path.metadata().map_err(|error| format!("cannot read {}: {error}", path.display()))?;
            description += &format!("{:?} {} {:?}", path.canonicalize().ok(), facts.len(), facts.modified().ok());
            bytes += facts.len();
        }
        for file in files {
            inputs.push(match file {
                RedisFile::Dump(path) => Input::Dump(path),
                RedisFile::Log(paths) => Input::Log(
                    paths[paths.len() - 1].clone(),
                    Replayed::new(&paths, state_dir, &skipped, &source, now_ms)?,
                ),
            });
        }
        Ok(Import { inputs, selection, skipped, source, now_ms, bytes, state_dir: state_dir.to_owned(), description })
    }

    /// An import that leaves nothing out, from the server whose configuration this is.
    pub fn of_everything(file: RedisFile, config: &Config) -> Result<Import<'a>, String> {
        Import::new(
            vec![file],
            Selection::default(),
            Skipped::default(),
            LogSource::of_config(config),
            wall_ms(),
            &config.dir,
        )
    }

    /// Reads everything, and fails if some of it cannot be stored.
    pub fn check(&mut self) -> Result<Findings, String> {
        let Import { inputs, selection, skipped, source, now_ms, bytes, state_dir, .. } = self;
        let (mut findings, progress) = (Findings::default(), Progress::new("checking", *bytes));
        for input in inputs {
            let earlier = findings.clone();
            let mut examine = |input: &Input| {
                findings = earlier.clone();
                input.read(selection, &progress, &mut |item, place| (findings.add(item, skipped, place), Ok(())).1)
            };
            let ending = examine(input)?;
            let Input::Dump(path) = input else { continue };
            if ending.has_tail {
                *input = Input::Log(
                    path.clone(),
                    Replayed::new(std::slice::from_ref(path), state_dir, skipped, source, *now_ms)?,
                );
                examine(input)?;
            } else if let Some(version) = ending.unknown_version {
                notice(&format!(
                    "{} has the unknown RDB version {version}, but all its types are known",
                    path.display()
                ));
            }
        }
        if findings.has_module_data {
            notice("module data that belongs to no key is skipped");
        }
        let problems = findings
            .problems
            .iter()
            .map(|(problem, (count, example))| format!("\n  {problem}: {count}, such as {example}"));
        if findings.problems.is_empty() {
            Ok(findings)
        } else {
            Err(format!("Dynamis cannot store all of this data:{}", problems.collect::<String>()))
        }
    }

    /// Writes everything.
    pub fn load(&self, mut loader: Loader, started: Instant) -> Result<Summary, String> {
        let (progress, mut selected) = (Progress::new("importing", self.bytes), 0);
        for input in &self.inputs {
            let read = input.read(&self.selection, &progress, &mut |item, _| {
                selected += 1;
                load(&mut loader, item, &self.skipped)
            });
            read.map_err(interrupted)?;
            // The next file may have the same keys.
            loader.settle().map_err(interrupted)?;
        }
        self.selection.warn_if_none(selected, "the files");
        loader.finish(started)
    }
}

fn load(loader: &mut Loader, item: Item, skipped: &Skipped<'_>) -> Result<(), String> {
    let (database, mut record, unsupported) = match item {
        Item::ModuleData => return Ok(()),
        Item::Library(source) if skipped.contains("functions") => {
            return loader.skip(0, source.split(|byte| *byte == b'\n').next().unwrap_or_default(), "functions");
        }
        Item::Library(source) => return loader.add_library(&source),
        Item::Key { database, record, unsupported } => {
            (u8::try_from(database).ok().filter(|index| *index < DATABASES), record, unsupported)
        }
    };
    let database = database.ok_or("the file has changed since it was checked")?;
    match skipped.obstacle(&record, unsupported.as_ref()) {
        Some(kind @ "field-expiry") => {
            loader.skip(database, &record.key, kind)?;
            record.drop_field_deadlines(loader.cluster.clock.now_ms())?;
            // A key that holds nothing counts as expired, and keeps its place in the checkpoint's numbering.
            record.expiry = if record.held == Held::Nothing { Some(0) } else { record.expiry };
            loader.add(database, record)
        }
        Some(kind) => loader.skip(database, &record.key, kind),
        None if record.held == Held::Nothing => Ok(()),
        None => loader.add(database, record),
    }
}

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, selection, skipped) = (Instant::now(), arguments::selection(options)?, Skipped::of(options));
    let paths = options.get_many::<PathBuf>("path").into_iter().flatten();
    let files = paths.map(|path| RedisFile::open(path)).collect::<Result<_, _>>()?;
    // Connect first, so that a wrong address is reported before the long check.
    let cluster = (!options.get_flag("check")).then(|| arguments::cluster(options, "to")).transpose()?;
    let now_ms = cluster.as_ref().map_or_else(wall_ms, |cluster| cluster.clock.now_ms());
    let unwritten = |error| format!("{error}\nNothing was written.");
    let mut import =
        Import::new(files, selection, skipped, LogSource::of_options(options), now_ms, arguments::state_dir(options))
            .map_err(unwritten)?;
    let found = import.check().map_err(unwritten)?;
    let Some(cluster) = cluster else {
        let (Findings { keys, skipped, libraries, .. }, seconds) = (found, seconds(started));
        let text = format!(
            "The input is sound. It has {keys} keys and {libraries} function libraries to import, and {skipped} to skip."
        );
        return Ok(Summary {
            text,
            fields: json!({"keys": keys, "skipped": skipped, "functions": libraries, "seconds": seconds}),
            status: 0,
        });
    };
    import.load(Loader::open(cluster, options, &import.description)?, started)
}
