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
    /// A text that is in neither generation may have been shown with other contents until this time.
    forgotten_ms: Option<u64>,
}

#[derive(Clone, Copy)]
struct Seen {
    hash: u64,
    modified_ms: u64,
}

/// A text, as one stat has found it.
pub(super) struct Observation {
    pub(super) hash: u64,
    /// When its object last changed.
    pub(super) object_ms: u64,
    pub(super) now_ms: u64,
}

impl ContentTimes {
    pub(super) fn modified_ms(&self, file: QidPath, user: &str, text: Observation) -> u64 {
        let key = (file, self.user_hasher.hash_one(user));
        let mut generations = self.generations.lock();
        // This process knows nothing of what its predecessor has shown.
        let forgotten_ms = *generations.forgotten_ms.get_or_insert(text.now_ms);
        let modified_ms = match generations.newer.get(&key).or(generations.older.get(&key)) {
            Some(seen) if seen.hash == text.hash => seen.modified_ms,
            Some(seen) => text.now_ms.max(seen.modified_ms.saturating_add(1)),
            None => text.object_ms.max(forgotten_ms),
        };
        generations.newer.insert(key, Seen { hash: text.hash, modified_ms });
        if generations.newer.len() >= TEXTS_MAX {
            generations.older = std::mem::take(&mut generations.newer);
            generations.forgotten_ms = Some(text.now_ms);
        }
        modified_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(times: &ContentTimes, file: u64, user: &str, hash: u64, now_ms: u64) -> u64 {
        times.modified_ms(QidPath(file), user, Observation { hash, object_ms: 10, now_ms })
    }

    #[test]
    fn a_time_moves_exactly_when_the_text_changes() {
        let times = ContentTimes::default();
        assert_eq!(stat(&times, 1, "ann", 7, 100), 100);
        assert_eq!(stat(&times, 1, "bob", 8, 150), 100);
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
        assert_eq!(stat(&times, 1, "ann", 9, 400), 300);
    }
}
