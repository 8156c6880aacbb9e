//! An append-only list that is cloned in constant time.

use parking_lot::Mutex;
use std::sync::Arc;

/// A list whose clones share their items. The items are copied only if more than one clone is extended.
#[derive(Clone, Debug)]
pub struct SharedLog<T> {
    items: Arc<Mutex<Vec<T>>>,
    /// The items beyond this length belong to another clone.
    length: usize,
}

impl<T> Default for SharedLog<T> {
    fn default() -> Self {
        SharedLog { items: Arc::default(), length: 0 }
    }
}

impl<T: Clone> SharedLog<T> {
    pub fn extend(&mut self, more: Vec<T>) {
        let mut items = self.items.lock();
        let kept = self.length;
        self.length += more.len();
        if items.len() == kept {
            return items.extend(more);
        }
        let own: Vec<T> = items[..kept].iter().cloned().chain(more).collect();
        drop(items);
        self.items = Arc::new(Mutex::new(own));
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    pub fn into_vec(self) -> Vec<T> {
        let length = self.length;
        let mut items =
            Arc::try_unwrap(self.items).map_or_else(|shared| shared.lock()[..length].to_vec(), Mutex::into_inner);
        items.truncate(length);
        items
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_do_not_see_each_others_later_items() {
        let mut first = SharedLog::default();
        first.extend(vec![1]);
        let (mut second, third) = (first.clone(), first.clone());
        first.extend(vec![2]);
        second.extend(vec![3]);
        assert_eq!([first, second, third].map(SharedLog::into_vec), [vec![1, 2], vec![1, 3], vec![1]]);
    }
}
