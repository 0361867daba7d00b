//! A per-user map with least-recently-updated eviction.

use blixard_fs_tree::Caller;
use std::collections::BTreeMap;

/// Holds values for at most `WRITE_BYTES_MAX` users. Anonymous users are distinguished by uid.
#[derive(Debug)]
pub(crate) struct PerUser<T, const MOST: usize> {
    /// A counter that orders the updates.
    tick: u64,
    entries: BTreeMap<(String, Option<u32>), (u64, T)>,
}

impl<T, const MOST: usize> Default for PerUser<T, MOST> {
    fn default() -> Self {
        PerUser { tick: 0, entries: BTreeMap::new() }
    }
}

impl<T: Default, const MOST: usize> PerUser<T, MOST> {
    /// The user's value, created if necessary and marked as the most recently updated.
    pub(crate) fn touch(&mut self, caller: &Caller) -> &mut T {
        let key = (caller.user.clone(), caller.uid);
        if !self.entries.contains_key(&key) && self.entries.len() >= MOST {
            let oldest = self.entries.iter().min_by_key(|(_, (tick, _))| *tick).map(|(key, _)| key.clone());
            oldest.and_then(|oldest| self.entries.remove(&oldest));
        }
        self.tick += 1;
        let stored = self.entries.entry(key).or_default();
        stored.0 = self.tick;
        &mut stored.1
    }

    pub(crate) fn get(&self, caller: &Caller) -> Option<&T> {
        self.entries.get(&(caller.user.clone(), caller.uid)).map(|(_, stored)| stored)
    }

    /// Drops the values of a deleted user, so that a new user with the same name does not see them.
    pub(crate) fn forget(&mut self, user: &str) {
        self.entries.retain(|(name, _), _| name != user);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_updated_user_is_evicted() {
        let mut stored = PerUser::<u32, 3>::default();
        let user = |n: u32| Caller { uid: Some(n), user: "none".into(), ..Caller::default() };
        (0..5).for_each(|n| *stored.touch(&user(n)) = n);
        stored.touch(&user(2));
        *stored.touch(&user(9)) = 9;
        let found: Vec<u32> = (0..10).filter_map(|n| stored.get(&user(n)).copied()).collect();
        assert_eq!(found, [2, 4, 9]);
        stored.forget("none");
        assert_eq!(stored.get(&user(2)), None);
    }
}
