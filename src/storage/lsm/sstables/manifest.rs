//! The manifest: the current version on disk, rewritten at every change.
//!
//! It is a [checksummed file](crate::storage::data_dir::checksummed_file) named `manifest` in the directory of the
//! tables. Its body, in the terms of [`codec`](crate::util::codec), is:
//!
//! ```text
//! u8    format, 2
//! list  compression dictionaries, each a list of pieces: its symbols
//! u64   the id of the next table, or higher
//! list  tables: id u64, checksum 2 × u64 (low half first), offset added to its sequence numbers u64
//! list  partitions, in key order:
//!         piece  the lowest key
//!         list   runs, newest first: bytes, entries and tombstones, each u64;
//!                then a list of the ids of its tables, in key order
//! ```

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use super::policy::RunSize;
use super::table::{Facts, SsTable, TableFolder};
use super::version::{Partition, Run, Version};
use crate::storage::data_dir::checksummed_file::{self, At, FileError};
use crate::storage::error::OpenError;
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_u8, put_u64};

pub(in crate::storage) const MANIFEST: &str = "manifest";
const FORMAT: u8 = 2;
const TABLE_BYTES: usize = 32;
const PARTITION_BYTES_MIN: usize = 8;
const RUN_BYTES_MIN: usize = 28;

/// Whether `folder` holds a tree.
pub(in crate::storage) fn has_manifest(folder: &Path) -> Result<bool, FileError> {
    folder.join(MANIFEST).try_exists().at(folder)
}

/// Makes a version durable.
pub(super) fn write(folder: &TableFolder, version: &Version) -> Result<(), FileError> {
    checksummed_file::write(&folder.path, MANIFEST, &encode(version, folder))
}

/// Reads the version that was written last and opens its tables; `None` if there is no manifest.
pub(super) fn read(folder: &TableFolder) -> Result<Option<Version>, OpenError> {
    let path = folder.path.join(MANIFEST);
    let bytes = match checksummed_file::read(&folder.path, MANIFEST) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(None),
        Err(FileError::Damaged { .. }) => return Err(OpenError::corrupt(&path, "its checksum is wrong")),
        Err(error) => return Err(error.into()),
    };
    let malformed = |error: Damaged| OpenError::corrupt(&path, error);
    let mut reader = Reader::new(&bytes);
    let format = reader.u8().map_err(malformed)?;
    if format != FORMAT {
        return Err(OpenError::NewerFormat { path: path.clone(), found: format.into() });
    }
    folder.dictionaries.read(&mut reader).map_err(malformed)?;
    folder.continue_after(reader.u64().map_err(malformed)?);
    let mut tables = HashMap::new();
    for _ in 0..reader.count(TABLE_BYTES).map_err(malformed)? {
        let facts = read_facts(&mut reader).map_err(malformed)?;
        tables.insert(facts.id, Arc::new(folder.open_or_copy(facts)?));
    }
    let count = reader.count(PARTITION_BYTES_MIN).map_err(malformed)?;
    let partitions = (0..count).map(|_| read_partition(&mut reader, &tables).map(Arc::new));
    let partitions = partitions.collect::<Result<_, _>>().map_err(malformed)?;
    reader.finish().map_err(malformed)?;
    let version = Version { partitions };
    // A table that had to be copied has a new id, and the damaged file is about to be removed.
    if tables.iter().any(|(id, table)| *id != table.facts.id) {
        write(folder, &version)?;
    }
    Ok(Some(version))
}

fn read_facts(reader: &mut Reader<'_>) -> Result<Facts, Damaged> {
    let (id, low, high, sequence_base) = (reader.u64()?, reader.u64()?, reader.u64()?, reader.u64()?);
    Ok(Facts { id, checksum: u128::from(low) | u128::from(high) << 64, sequence_base })
}

fn encode(version: &Version, folder: &TableFolder) -> Vec<u8> {
    let mut out = Vec::new();
    put_u8(&mut out, FORMAT);
    folder.dictionaries.encode(&mut out);
    put_u64(&mut out, folder.next_id());
    let tables = version.tables();
    put_count(&mut out, tables.len());
    for Facts { id, checksum, sequence_base } in tables.values().map(|table| table.facts) {
        [id, checksum as u64, (checksum >> 64) as u64, sequence_base].iter().for_each(|part| put_u64(&mut out, *part));
    }
    put_count(&mut out, version.partitions.len());
    for partition in &version.partitions {
        put_bytes(&mut out, &partition.from);
        put_count(&mut out, partition.runs.len());
        for Run { tables, size } in &partition.runs {
            [size.bytes, size.entries, size.removed].iter().for_each(|part| put_u64(&mut out, *part));
            put_count(&mut out, tables.len());
            tables.iter().for_each(|table| put_u64(&mut out, table.facts.id));
        }
    }
    out
}

fn read_partition(reader: &mut Reader<'_>, tables: &HashMap<u64, Arc<SsTable>>) -> Result<Partition, Damaged> {
    let from = reader.bytes()?.to_vec().into();
    let count = reader.count(RUN_BYTES_MIN)?;
    let runs = (0..count).map(|_| {
        let size = RunSize { bytes: reader.u64()?, entries: reader.u64()?, removed: reader.u64()? };
        let tables = (0..reader.count(8)?).map(|_| {
            let id = reader.u64()?;
            tables.get(&id).cloned().ok_or(Damaged::Malformed("table id in a run"))
        });
        Ok(Run { tables: tables.collect::<Result<_, Damaged>>()?, size })
    });
    Ok(Partition { from, runs: runs.collect::<Result<_, Damaged>>()? })
}
