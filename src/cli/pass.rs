//! A pass: lists the selected keys of a source, and then those that only a target has, one page at a time.

use super::selection::Selection;
use super::side::{Cursor, Side};
use bytes::Bytes;

/// Some keys of one database.
pub struct Page {
    /// The database's index in the source, and in the target.
    pub databases: (u64, u64),
    /// Whether the keys were listed from the target rather than the source.
    pub is_of_target: bool,
    pub keys: Vec<Bytes>,
}

pub struct Pass {
    /// The remaining scans, in reverse order.
    scans: Vec<((u64, u64), bool)>,
    cursor: Cursor,
}

impl Pass {
    pub fn new(source: &mut dyn Side, target: &mut dyn Side, selection: &Selection) -> Result<Pass, String> {
        let (mut all, of_target) = (source.databases()?, target.databases()?);
        all.extend(of_target.iter().copied().chain(selection.named_databases()));
        let pairs = all.into_iter().rev().filter_map(|database| Some((database, selection.target(database)?)));
        let scans = pairs.flat_map(|pair| [(pair, true), (pair, false)]);
        let scans = scans.filter(|(pair, is_of_target)| !is_of_target || of_target.contains(&pair.1)).collect();
        Ok(Pass { scans, cursor: Cursor::default() })
    }

    /// The next keys; `None` at the end.
    pub fn next_page(
        &mut self,
        source: &mut dyn Side,
        target: &mut dyn Side,
        selection: &Selection,
    ) -> Result<Option<Page>, String> {
        while let Some(&(databases, is_of_target)) = self.scans.last() {
            let listed = match is_of_target {
                true => target.page(databases.1, &mut self.cursor)?,
                false => source.page(databases.0, &mut self.cursor)?,
            };
            if let Some(mut keys) = listed {
                keys.retain(|key| selection.matches(key));
                // A scan may return a key twice.
                keys.sort_unstable();
                keys.dedup();
                if is_of_target {
                    keys = source.absent(databases.0, &keys)?;
                }
                return Ok(Some(Page { databases, is_of_target, keys }));
            }
            self.scans.pop();
            self.cursor = Cursor::default();
        }
        Ok(None)
    }
}
