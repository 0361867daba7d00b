//! Helpers for the persistent maps and indexes of the sub-states.

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use std::borrow::Borrow;

/// A value before and after a change. None on the side where it does not exist.
pub type Change<'a, V> = (Option<&'a V>, Option<&'a V>);

/// The values that differ between two maps, in no particular order. The cost is proportional to the changes.
pub(crate) fn differences<'a, K: Ord, V: PartialEq>(
    older: &'a OrdMap<K, V>,
    newer: &'a OrdMap<K, V>,
) -> impl Iterator<Item = Change<'a, V>> {
    older.diff(newer).map(|item| match item {
        DiffItem::Add(_, new) => (None, Some(new)),
        DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
        DiffItem::Remove(_, old) => (Some(old), None),
    })
}

/// The entries of `now` that are new or differ from `before`.
pub(crate) fn changed<'a, K: Ord, V: PartialEq>(
    now: &'a OrdMap<K, V>,
    before: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    before.diff(now).filter_map(|difference| match difference {
        DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => Some((key, value)),
        DiffItem::Remove(..) => None,
    })
}

/// Replaces `old` with `new` in an index. Does nothing if they are equal, which is the common case.
pub(crate) fn update_index<T: Ord + Clone>(index: &mut OrdSet<T>, old: Option<T>, new: Option<T>) {
    if old == new {
        return;
    }
    if let Some(old) = old {
        index.remove(&old);
    }
    if let Some(new) = new {
        index.insert(new);
    }
}

/// The number of objects with each key. A key without objects has no entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Counts<K: Ord>(OrdMap<K, usize>);

impl<K: Ord> Default for Counts<K> {
    fn default() -> Counts<K> {
        Counts(OrdMap::new())
    }
}

impl<K: Ord + Clone> Counts<K> {
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        self.0.get(key).copied().unwrap_or_default()
    }

    /// Follows an object whose key changes from `old` to `new`.
    pub(crate) fn update(&mut self, old: Option<K>, new: Option<K>) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            match self.get(&old).saturating_sub(1) {
                0 => self.0.remove(&old),
                count => self.0.insert(old, count),
            };
        }
        if let Some(new) = new {
            *self.0.entry(new).or_default() += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_returns_the_current_values() {
        let before: OrdMap<u8, char> = [(1_u8, 'a'), (2, 'b'), (3, 'c')].into_iter().collect();
        let now = before.without(&1).update(3, 'x').update(4, 'd');
        assert_eq!(changed(&now, &before).collect::<Vec<_>>(), [(&3, &'x'), (&4, &'d')]);
    }
}

/// The total amount of the objects with each key. A total of 0 has no entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sums<K: Ord>(OrdMap<K, u128>);

impl<K: Ord> Default for Sums<K> {
    fn default() -> Sums<K> {
        Sums(OrdMap::new())
    }
}

impl<K: Ord + Clone> Sums<K> {
    pub(crate) fn get(&self, key: &K) -> u64 {
        self.0.get(key).map_or(0, |sum| u64::try_from(*sum).unwrap_or(u64::MAX))
    }

    /// Follows an object whose key and amount change from `old` to `new`.
    pub(crate) fn update(&mut self, old: Option<(K, u64)>, new: Option<(K, u64)>) {
        if old == new {
            return;
        }
        if let Some((key, amount)) = old {
            match self.0.get(&key).map_or(0, |sum| sum.saturating_sub(amount.into())) {
                0 => self.0.remove(&key),
                sum => self.0.insert(key, sum),
            };
        }
        if let Some((key, amount)) = new.filter(|(_, amount)| *amount > 0) {
            *self.0.entry(key).or_default() += u128::from(amount);
        }
    }
}
