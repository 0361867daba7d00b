//! Modification times for the texts that change without a log entry for their object, such as a VM's `log`.
//!
//! Nothing records when such a text changes. So a stat compares the text's hash with that of the previous stat, and
//! dates a new text to the present. An unchanged text keeps its time, as make, tar and editors expect.

use blixard_fs_tree::QidPath;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

/// The size of each of the two generations. Together they take about 3 MiB.
const TEXTS_MAX: usize = 28_000;

#[derive(Default)]
pub(super) struct ContentTimes {
    generations: Mutex<Generations>,
    user_hasher: RandomState,
}

/// A file, and the hash of a user's name. Users may see different texts.
type Key = (QidPath, u64);

/// A cache that forgets the texts of a whole generation, unless they have been used since.
#[derive(Default)]
struct Generations {
    newer: HashMap<Key, Seen>,
    older: HashMap<Key, Seen>,
}

#[derive(Clone, Copy)]
struct Seen {
    hash: u64,
    modified_ms: u64,
}

impl ContentTimes {
    /// The time of the text with this hash.
    pub(super) fn modified_ms(&self, file: QidPath, user: &str, hash: u64, now_ms: u64) -> u64 {
        let key = (file, self.user_hasher.hash_one(user));
        let mut generations = self.generations.lock();
        let modified_ms = match generations.newer.get(&key).or(generations.older.get(&key)) {
            Some(seen) if seen.hash == hash => seen.modified_ms,
            Some(seen) => now_ms.max(seen.modified_ms.saturating_add(1)),
            // It may have changed just now.
            None => now_ms,
        };
        generations.newer.insert(key, Seen { hash, modified_ms });
        if generations.newer.len() >= TEXTS_MAX {
            generations.older = std::mem::take(&mut generations.newer);
        }
        modified_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(times: &ContentTimes, file: u64, user: &str, hash: u64, now_ms: u64) -> u64 {
        times.modified_ms(QidPath(file), user, hash, now_ms)
    }

    #[test]
    fn a_time_moves_exactly_when_the_text_changes() {
        let times = ContentTimes::default();
        assert_eq!(stat(&times, 1, "ann", 7, 100), 100);
        assert_eq!(stat(&times, 1, "bob", 8, 150), 150);
        assert_eq!(stat(&times, 1, "ann", 7, 200), 100);
        assert_eq!(stat(&times, 1, "ann", 8, 300), 300);
        assert_eq!(stat(&times, 1, "ann", 7, 300), 301, "a change within a millisecond, back to an earlier text");
    }

    #[test]
    fn a_forgotten_text_is_never_dated_back() {
        let times = ContentTimes::default();
        stat(&times, 1, "ann", 7, 100);
        assert_eq!(stat(&times, 1, "ann", 8, 200), 200);
        for file in 2..2 + 2 * TEXTS_MAX as u64 {
            stat(&times, file, "ann", 0, 300);
        }
        assert_eq!(stat(&times, 1, "ann", 9, 400), 400);
    }
}
