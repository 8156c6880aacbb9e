//! Keeps most members of a large collection in a temporary file while a subcommand works on the key.
//!
//! A key is checked completely before any of it is written, and may have to be written twice. Both would otherwise need
//! all members in memory. The file has no name, so it disappears with the process.

use crate::domain::collection::{Collection, FieldDeadlines, Held, Kind, MEMBER_BYTES, Member};
use crate::runtime::env::random_u64;
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

/// The memory size of one piece, which is a group of members that are kept in memory or spooled together.
const PIECE_BYTES: usize = 2 << 20;

#[derive(Clone, Debug)]
enum Piece {
    InFile(Arc<File>, Range<u64>),
    /// The temporary directory was read-only or full.
    InMemory(Bytes),
}

/// Some members, and the deadlines of the hash fields among them.
pub type Members = (Vec<Member>, FieldDeadlines);

/// A sequence of members. Clones share the file.
#[derive(Clone, Debug, Default)]
pub struct Spool {
    pieces: Vec<Piece>,
    /// The number of members.
    pub members: usize,
    /// The size of their names and values.
    pub bytes: usize,
    /// The number of hash fields that have a deadline.
    pub deadlines: usize,
}

impl Spool {
    /// Reads the members, one piece at a time.
    pub fn pieces(&self) -> impl Iterator<Item = Result<Members, String>> {
        let decode = |bytes: &[u8]| postcard::from_bytes(bytes).map_err(io::Error::other);
        let read = move |piece: &Piece| match piece {
            Piece::InMemory(bytes) => decode(bytes),
            Piece::InFile(file, range) => {
                let mut bytes = vec![0; (range.end - range.start) as usize];
                file.read_exact_at(&mut bytes, range.start).and_then(|()| decode(&bytes))
            }
        };
        self.pieces
            .iter()
            .map(move |piece| read(piece).map_err(|error| format!("cannot read a temporary file: {error}")))
    }

    fn push(&mut self, (members, deadlines): &Members) {
        let bytes = postcard::to_allocvec(&(members, deadlines)).expect("a slice of byte strings can be encoded");
        self.pieces.push(self.append(&bytes).unwrap_or_else(|| Piece::InMemory(bytes.into())));
        self.members += members.len();
        self.deadlines += deadlines.iter().len();
        self.bytes += members.iter().map(|member| member.name.len() + member.value.len()).sum::<usize>();
    }

    fn append(&self, bytes: &[u8]) -> Option<Piece> {
        let (file, start) = match self.pieces.last() {
            None => (Arc::new(temporary_file().ok()?), 0),
            Some(Piece::InFile(file, last)) => (file.clone(), last.end),
            Some(Piece::InMemory(_)) => return None,
        };
        (&*file).write_all(bytes).ok()?;
        Some(Piece::InFile(file, start..start + bytes.len() as u64))
    }
}

/// Creates a file that disappears when it is closed.
pub fn temporary_file() -> io::Result<File> {
    unnamed_file(&std::env::temp_dir()).or_else(|_| unnamed_file(Path::new(".")))
}

fn unnamed_file(folder: &Path) -> io::Result<File> {
    let path = folder.join(format!("dynamis-{:016x}.spool", random_u64()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    std::fs::remove_file(path).map(|()| file)
}

impl PartialEq for Spool {
    fn eq(&self, other: &Spool) -> bool {
        self.pieces().eq(other.pieces())
    }
}

impl Eq for Spool {}

/// Gathers the members of one collection. It keeps the first piece in memory, and spools the others.
#[derive(Default)]
pub(super) struct Collector {
    first: Option<Members>,
    rest: Spool,
    /// The piece that is being filled, and its memory.
    piece: Vec<Member>,
    deadlines: Vec<(Bytes, u64)>,
    bytes: usize,
}

impl Collector {
    pub(super) fn extend(&mut self, members: Vec<Member>) {
        self.extend_with_deadlines(members, &FieldDeadlines::default());
    }

    pub(super) fn extend_with_deadlines(&mut self, members: Vec<Member>, deadlines: &FieldDeadlines) {
        for member in members {
            if self.bytes >= PIECE_BYTES {
                self.end_piece();
            }
            self.bytes += member.name.len() + member.value.len() + MEMBER_BYTES;
            self.deadlines.extend(deadlines.get(&member.name).map(|at| (member.name.clone(), at)));
            self.piece.push(member);
        }
    }

    /// The size of the spooled members.
    pub(super) fn spooled_bytes(&self) -> usize {
        self.rest.bytes + self.rest.members * MEMBER_BYTES
    }

    fn end_piece(&mut self) {
        let piece: Members = (std::mem::take(&mut self.piece), self.deadlines.drain(..).collect());
        self.bytes = 0;
        match self.first {
            None => self.first = Some(piece),
            Some(_) => self.rest.push(&piece),
        }
    }

    /// Returns the first members and the others, or [`Held::Nothing`] if there are no members.
    pub(super) fn finish(mut self, kind: Kind) -> (Held, Spool) {
        self.end_piece();
        let (mut members, deadlines) = self.first.unwrap_or_default();
        if members.is_empty() {
            return Default::default();
        }
        if kind == Kind::Stream {
            members.sort_by(|one, other| one.name.cmp(&other.name));
        }
        (Held::Collection(Collection { kind, members, deadlines }), self.rest)
    }
}
