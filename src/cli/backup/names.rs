//! The names of a repository's files. Other programs may use the same folders, so only a file whose whole name has one
//! of these forms belongs to the repository.

/// The folder of the complete backups' manifests.
pub const BACKUPS: &str = "backups";
/// The folder with a second copy of each manifest.
pub const COPIES: &str = "copies";
/// The folder of the progress files.
pub const UNFINISHED: &str = "unfinished";
/// The folder of the files that hold several increments each.
pub const JOURNAL: &str = "journal";
/// The folder of the segments.
pub const DATA: &str = "data";
/// The folder with an empty file for each segment in which `backup verify` has found damage.
pub const DAMAGED: &str = "damaged";

/// A backup's ID is its start time in this format.
pub const ID_FORMAT: &str = "%Y%m%d-%H%M%S-%3f";

pub fn manifest_name(folder: &str, id: &str) -> String {
    format!("{folder}/{id}.toml")
}

/// The ending of a file in [`BACKUPS`] that holds one recent increment.
pub const INCREMENT_ENDING: &str = ".increment.toml";

pub fn increment_name(id: &str) -> String {
    format!("{BACKUPS}/{id}{INCREMENT_ENDING}")
}

pub fn is_id(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 6, 3]) && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
}

pub fn is_hex(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The ID of the backup or the first increment that a file belongs to, or `None` if another program has written the file.
pub fn backup_of(name: &str) -> Option<&str> {
    // A killed run can leave a temporary file behind.
    let temporary = name.strip_suffix(".new").and_then(|rest| rest.rsplit_once('.'));
    let name = temporary.filter(|(_, random)| is_hex(random)).map_or(name, |(name, _)| name);
    let (id, hash) = match name.split_once('/')? {
        (BACKUPS, file) if file.ends_with(INCREMENT_ENDING) => {
            return file.strip_suffix(INCREMENT_ENDING).filter(|id| is_id(id));
        }
        (BACKUPS | COPIES | UNFINISHED | JOURNAL, file) => return file.strip_suffix(".toml").filter(|id| is_id(id)),
        (DATA, file) => file.strip_suffix(".rdb.lz4").or(file.strip_suffix(".index.lz4"))?.split_once('/')?,
        (DAMAGED, file) => file.split_once('.')?,
        _ => return None,
    };
    (is_id(id) && hash.len() == 64 && is_hex(hash)).then_some(id)
}
