//! Finds the parts of an append-only file, and reads their commands.

use crate::cli::connection::words;
use crate::command::rdb::file_reader::{FileReader, Item, Unreadable, has_magic};
use crate::resp::decode::read_reply;
use crate::util::{config_lines, inline};
use bytes::Bytes;
use std::fs::{self, File};
use std::io::{self, BufRead, ErrorKind, Read};
use std::path::{Path, PathBuf};

/// The largest manifest that is read.
const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// The length of the delimiter that ends a diskless transfer.
const DELIMITER_BYTES: usize = 40;

/// The data of one Redis server.
pub enum RedisFile {
    /// An RDB file. If it turns out to [have a tail](has_tail), it is the preamble of an append-only file.
    Dump(PathBuf),
    /// The parts of an append-only file, in order.
    Log(Vec<PathBuf>),
}

impl RedisFile {
    /// Recognizes an RDB file, an append-only file, or a manifest by its content. A directory stands for its manifest.
    pub fn open(path: &Path) -> Result<RedisFile, String> {
        let failed = |why: &dyn std::fmt::Display| format!("cannot read {}: {why}", path.display());
        let (facts, is_manifest) =
            (path.metadata().map_err(|error| failed(&error))?, |path: &Path| has_extension(path, "manifest"));
        if facts.is_dir() {
            let entries = fs::read_dir(path).map_err(|error| failed(&error))?.flatten().map(|entry| entry.path());
            let is_temporary =
                |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"temp-"));
            return match &entries.filter(|path| is_manifest(path) && !is_temporary(path)).collect::<Vec<_>>()[..] {
                [manifest] if !manifest.is_dir() => RedisFile::open(manifest),
                _ => Err(failed(&"a directory must have exactly one .manifest file; name the file to import instead")),
            };
        } else if !facts.is_file() {
            return Err(format!("{} is not a regular file, and an import has to read its input twice", path.display()));
        }
        let mut start = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MANIFEST_BYTES_MAX).read_to_end(&mut start));
        read.map_err(|error| failed(&error))?;
        if starts_like_manifest(&start) {
            let names = manifest(&start).map_err(|why| failed(&why))?;
            return Ok(RedisFile::Log(names.iter().map(|name| path.with_file_name(name)).collect()));
        }
        // An empty append-only file is valid and an empty dump is truncated, so only the name can tell them apart.
        let is_log = start.first().map_or(has_extension(path, "aof"), |first| b"*#".contains(first));
        Ok(if is_log { RedisFile::Log(vec![path.to_owned()]) } else { RedisFile::Dump(path.to_owned()) })
    }

    /// The files that hold the data.
    pub fn paths(&self) -> &[PathBuf] {
        match self {
            RedisFile::Dump(path) => std::slice::from_ref(path),
            RedisFile::Log(paths) => paths,
        }
    }
}

fn starts_like_manifest(start: &[u8]) -> bool {
    let first_line = config_lines::split(start).next().and_then(|(_, line)| line.ok()).unwrap_or_default();
    !has_magic(start) && first_line.split(|byte| *byte == b' ').any(|word| word == b"file")
}

/// Whether data follows the checksum of an RDB file, given the rest of the file. Padding does not count, and neither
/// does the delimiter of a diskless transfer, which `redis-cli --rdb -` leaves in its output.
pub fn has_tail(rest: impl BufRead) -> io::Result<bool> {
    let data = rest.bytes().filter(|byte| !matches!(byte, Ok(0 | b'\r' | b'\n')));
    let start: Vec<u8> = data.take(DELIMITER_BYTES + 1).collect::<io::Result<_>>()?;
    let is_delimiter = start.len() == DELIMITER_BYTES && start.iter().all(u8::is_ascii_hexdigit);
    Ok(!start.is_empty() && !is_delimiter)
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

/// The names of a manifest's base file and incremental files, in that order.
pub fn manifest(text: &[u8]) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii)) {
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        let words = inline::split(&Bytes::copy_from_slice(line)).unwrap_or_default();
        let field =
            |name| words.chunks_exact(2).find(|pair| pair[0] == name).and_then(|pair| str::from_utf8(&pair[1]).ok());
        match (field("file").filter(|name| !name.contains('/')), field("type")) {
            (Some(name), Some("b")) => names.insert(0, name.to_owned()),
            (Some(name), Some("i")) => names.push(name.to_owned()),
            (Some(_), Some("h")) => {}
            _ => return Err(format!("line {number} does not name a file in the same directory and its type")),
        }
    }
    if names.is_empty() { Err("the manifest names no file".to_owned()) } else { Ok(names) }
}

/// An entry of an append-only file.
pub enum Entry {
    /// An item of its RDB preamble.
    Item(Item),
    /// The major version of the Redis that wrote the preamble.
    Version(u32),
    /// A command. The commands of a transaction are yielded only after its `EXEC` has been read.
    Command(Vec<Bytes>),
}

/// Passes each entry and its offset to `visit`. If the file is truncated, it returns the offset of the incomplete rest.
pub fn read(
    input: &mut dyn BufRead,
    visit: &mut dyn FnMut(Entry, u64) -> Result<(), Unreadable>,
) -> Result<Option<u64>, Unreadable> {
    let (mut input, damaged) =
        (input.take(u64::MAX), |offset, why: &dyn ToString| Unreadable { offset, problem: why.to_string() });
    if has_magic(input.fill_buf().map_err(|error| damaged(0, &error))?) {
        let mut preamble = FileReader::open(&mut input)?;
        while let (offset, Some(item)) = (preamble.offset(), preamble.next_item()?) {
            visit(Entry::Item(item), offset)?;
        }
        if let Some(version) = preamble.redis_version() {
            visit(Entry::Version(version), preamble.offset() - 1)?;
        }
    }
    // The offset of an open `MULTI`, and its commands.
    let (mut transaction, mut line) = (None::<(u64, Vec<(Vec<Bytes>, u64)>)>, Vec::new());
    loop {
        let offset = u64::MAX - input.limit();
        let (open, not_a_command) =
            (transaction.as_ref().map(|(offset, _)| *offset), "this is not a command, so the file is damaged");
        let command = match input.fill_buf().map_err(|error| damaged(offset, &error))?.first() {
            None => return Ok(open),
            Some(b'#') => {
                input.skip_until(b'\n').map_err(|error| damaged(offset, &error))?;
                continue;
            }
            Some(b'*') => match read_reply(&mut input, &mut line) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(open.or(Some(offset))),
                Err(error) if error.kind() != ErrorKind::InvalidData => return Err(damaged(offset, &error)),
                read => read.ok().as_ref().and_then(words),
            },
            Some(_) => None,
        };
        let command = command.ok_or_else(|| damaged(offset, &not_a_command))?;
        match (&command[0].to_ascii_uppercase()[..], &mut transaction) {
            (b"MULTI", None) => transaction = Some((offset, Vec::new())),
            (b"EXEC", Some(_)) => {
                let mut commands = transaction.take().into_iter().flat_map(|(_, commands)| commands);
                commands.try_for_each(|(command, offset)| visit(Entry::Command(command), offset))?;
            }
            (b"MULTI" | b"EXEC", _) => {
                return Err(damaged(offset, &"MULTI and EXEC do not alternate, so the file is damaged"));
            }
            (_, Some((_, commands))) => commands.push((command, offset)),
            (_, None) => visit(Entry::Command(command), offset)?,
        }
    }
}
