//! Writes the lengths, strings and listpacks of a payload ([`payload`](super::payload)).

/// The size and the count at the start of a listpack, and the byte that ends it.
const LISTPACK_FRAME_BYTES: usize = 7;

/// A listpack that is being built; [`containers`](super::containers) describes the format.
#[derive(Default)]
pub(super) struct Listpack {
    entries: Vec<u8>,
    /// The number of entries. It saturates at `u16::MAX`, which tells readers to count the entries themselves.
    count: u16,
}

impl Listpack {
    pub(super) fn put_integers(&mut self, integers: impl IntoIterator<Item = i64>) {
        for integer in integers {
            match integer {
                0..=0x7f => self.put(&[integer as u8], &[]),
                _ => self.put(&[0xf4], &integer.to_le_bytes()),
            }
        }
    }

    pub(super) fn put_string(&mut self, value: &[u8]) {
        match value.len() {
            length @ 0..=0x3f => self.put(&[0x80 | length as u8], value),
            length => self.put(&[&[0xf0][..], &(length as u32).to_le_bytes()].concat(), value),
        }
    }

    fn put(&mut self, head: &[u8], body: &[u8]) {
        self.entries.extend_from_slice(head);
        self.entries.extend_from_slice(body);
        let length = head.len() + body.len();
        let more = [0x80, 0x3fff, 0x1f_ffff, 0xfff_ffff].iter().filter(|least| length >= **least).count();
        self.entries.push((length >> (7 * more)) as u8);
        self.entries.extend((0..more).rev().map(|byte| (length >> (7 * byte)) as u8 | 0x80));
        self.count = self.count.saturating_add(1);
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let size = (self.entries.len() + LISTPACK_FRAME_BYTES) as u32;
        [&size.to_le_bytes()[..], &self.count.to_le_bytes(), &self.entries, &[0xff]].concat()
    }
}

/// Writes a string as its length and its bytes.
pub(super) fn put_raw_string(out: &mut Vec<u8>, value: &[u8]) {
    put_length(out, value.len() as u64);
    out.extend_from_slice(value);
}

pub(super) fn put_length(out: &mut Vec<u8>, length: u64) {
    match length {
        0..=0x3f => out.push(length as u8),
        0x40..=0x3fff => out.extend_from_slice(&(0x4000 | length as u16).to_be_bytes()),
        0x4000..=0xffff_ffff => {
            out.push(0x80);
            out.extend_from_slice(&(length as u32).to_be_bytes());
        }
        _ => {
            out.push(0x81);
            out.extend_from_slice(&length.to_be_bytes());
        }
    }
}
