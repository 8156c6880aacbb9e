//! An increment of a continuous backup, and the file that holds one or several. Such a file is [sealed](seal) like a
//! manifest.

use super::manifest::{Segment, Settings, UNSOUND, seal, unseal};
use super::names::is_id;
use crate::domain::key::DATABASES;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

const FORMAT: u32 = 1;

/// The keys that may differ between one snapshot and the previous one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Increment {
    /// The time when it began, like the ID of a backup.
    pub id: String,
    /// The backup or increment on which it builds.
    pub previous: String,
    /// When its snapshot was complete, by the cluster's clock.
    pub moment_ms: u64,
    /// These mean the same as in a manifest.
    pub degraded: Option<String>,
    pub point_in_time: bool,
    /// The settings, if they have changed.
    pub settings: Option<Settings>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub runs: Vec<Run>,
}

/// The changed keys of one database.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    pub database: u8,
    pub segments: Vec<Segment>,
}

#[derive(Serialize, Deserialize)]
struct File<'a> {
    format: u32,
    increments: Cow<'a, [Increment]>,
}

impl Increment {
    pub fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.runs.iter().flat_map(|run| &run.segments)
    }

    fn is_sound(&self) -> bool {
        is_id(&self.id)
            && self.runs.iter().all(|run| run.database < DATABASES)
            && self.segments().all(Segment::is_sound)
    }
}

pub fn encode(increments: &[Increment]) -> Result<Vec<u8>, String> {
    seal(&File { format: FORMAT, increments: increments.into() })
}

/// Parses and validates a file, with the errors of [`unseal`].
pub fn decode(bytes: &[u8]) -> Result<Vec<Increment>, String> {
    let increments = unseal::<File<'_>>(bytes, FORMAT)?.increments.into_owned();
    if increments.iter().all(Increment::is_sound) { Ok(increments) } else { Err(UNSOUND.to_owned()) }
}
