//! What is kept of each user, and of no more users than that.

use crate::fs::core::tree::Caller;
use std::collections::BTreeMap;

/// Of so many users at most; beyond it that goes which was renewed longest ago. The nameless are told by uid.
#[derive(Debug)]
pub(crate) struct OfUsers<T, const MOST: usize> {
    /// Counts how often one was renewed.
    last: u64,
    of: BTreeMap<(String, Option<u32>), (u64, T)>,
}

impl<T, const MOST: usize> Default for OfUsers<T, MOST> {
    fn default() -> Self {
        OfUsers { last: 0, of: BTreeMap::new() }
    }
}

impl<T: Default, const MOST: usize> OfUsers<T, MOST> {
    /// What is kept of this user, to be changed: it is the newest then.
    pub(crate) fn renew(&mut self, who: &Caller) -> &mut T {
        let whose = (who.user.clone(), who.uid);
        if !self.of.contains_key(&whose) && self.of.len() >= MOST {
            let oldest = self.of.iter().min_by_key(|(_, (nth, _))| *nth).map(|(whose, _)| whose.clone());
            oldest.and_then(|oldest| self.of.remove(&oldest));
        }
        self.last += 1;
        let kept = self.of.entry(whose).or_default();
        kept.0 = self.last;
        &mut kept.1
    }

    /// None: nothing is kept of this user.
    pub(crate) fn get(&self, who: &Caller) -> Option<&T> {
        self.of.get(&(who.user.clone(), who.uid)).map(|(_, kept)| kept)
    }

    /// A user is no more; the next one of this name is somebody else.
    pub(crate) fn forget(&mut self, user: &str) {
        self.of.retain(|(name, _), _| name != user);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_are_kept() {
        let mut kept = OfUsers::<u32, 3>::default();
        let user = |n: u32| Caller { uid: Some(n), user: "none".into(), ..Caller::default() };
        (0..5).for_each(|n| *kept.renew(&user(n)) = n);
        kept.renew(&user(2));
        *kept.renew(&user(9)) = 9;
        let found: Vec<u32> = (0..10).filter_map(|n| kept.get(&user(n)).copied()).collect();
        assert_eq!(found, [2, 4, 9]);
        kept.forget("none");
        assert_eq!(kept.get(&user(2)), None);
    }
}
