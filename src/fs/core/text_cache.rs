//! A cache of rendered texts. One read of a file needs its text several times (for the size, then the bytes), and many
//! clients read the same files.

use crate::access::privacy::Clearance;
use blixard_fs_tree::QidPath;
use bytes::Bytes;
use parking_lot::Mutex;

/// Texts of at least this size are long: they are expensive to render, and only a few are cached.
const LONG_BYTES_MIN: usize = 16 << 10;
/// Larger texts are not cached.
const BYTES_MAX: usize = 8 << 20;
/// The number of long texts cached; the newest are kept.
const LONG_SLOTS: usize = 4;
/// Slots in the direct-mapped cache of short texts. Each has its own lock, so different files rarely contend. With
/// texts of a few hundred bytes they total a quarter of a MiB, and at most 8 MiB.
const SHORT_SLOTS: usize = 512;

/// A file and a view of it. Callers with different views never share a text.
pub(super) type TextKey = (QidPath, Clearance);

/// A key, the sequence number of the last change to the file's objects, and the text.
type CachedText = (TextKey, u64, Bytes);

pub(super) struct TextCache {
    long: Mutex<Vec<CachedText>>,
    short: Box<[Mutex<Option<CachedText>>]>,
}

impl Default for TextCache {
    fn default() -> TextCache {
        TextCache { long: Mutex::default(), short: (0..SHORT_SLOTS).map(|_| Mutex::default()).collect() }
    }
}

fn has_key(entry: &CachedText, key: TextKey, seq: u64) -> bool {
    (entry.0, entry.1) == (key, seq)
}

impl TextCache {
    /// The slot for a file's short text. Neighbouring objects and files map to different slots.
    fn short(&self, (file, view): TextKey) -> Option<&Mutex<Option<CachedText>>> {
        // Fibonacci hashing (Knuth, volume 3, 6.4): the upper bits depend on the whole qid path.
        let hash = (file.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) + view as u64;
        self.short.get(usize::try_from(hash).unwrap_or(0) % SHORT_SLOTS)
    }

    /// The cached text of a file at this sequence number.
    pub(super) fn get(&self, key: TextKey, seq: u64) -> Option<Bytes> {
        if let Some(slot) = self.short(key) {
            let cached = slot.lock();
            if let Some((.., text)) = cached.as_ref().filter(|entry| has_key(entry, key, seq)) {
                return Some(text.clone());
            }
        }
        let cached = self.long.lock();
        cached.iter().find(|entry| has_key(entry, key, seq)).map(|(.., text)| text.clone())
    }

    /// Caches a text, unless a newer one of the same file is cached.
    pub(super) fn insert(&self, key: TextKey, seq: u64, text: &Bytes) {
        if text.len() > BYTES_MAX {
            return;
        }
        if text.len() < LONG_BYTES_MIN {
            if let Some(slot) = self.short(key) {
                let mut cached = slot.lock();
                if !cached.as_ref().is_some_and(|(p, s, _)| *p == key && *s > seq) {
                    *cached = Some((key, seq, text.clone()));
                }
            }
            return;
        }
        let mut cached = self.long.lock();
        if cached.iter().any(|(p, s, _)| *p == key && *s > seq) {
            return;
        }
        cached.retain(|(p, ..)| *p != key);
        cached.insert(0, (key, seq, text.clone()));
        cached.truncate(LONG_SLOTS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(file: u64) -> TextKey {
        (QidPath(file), Clearance::User)
    }

    #[test]
    fn the_newest_long_text_of_a_file_is_cached() {
        let cache = TextCache::default();
        let text = |fill: u8| Bytes::from(vec![fill; LONG_BYTES_MIN]);
        cache.insert(key(1), 5, &text(b'a'));
        cache.insert(key(1), 4, &text(b'b'));
        assert_eq!((cache.get(key(1), 5), cache.get(key(1), 4)), (Some(text(b'a')), None));
        cache.insert(key(1), 6, &text(b'c'));
        assert_eq!((cache.get(key(1), 6), cache.get(key(1), 5)), (Some(text(b'c')), None));
        (10..10 + LONG_SLOTS as u64).for_each(|n| cache.insert(key(n), 7, &text(b'd')));
        assert_eq!(cache.get(key(1), 6), None, "the oldest is evicted");
    }

    #[test]
    fn the_short_text_cache_is_bounded_and_keeps_the_newest() {
        let (cache, text) = (TextCache::default(), |n: u64| Bytes::from(format!("text {n}")));
        cache.insert(key(1), 5, &text(5));
        cache.insert(key(1), 4, &text(4));
        assert_eq!((cache.get(key(1), 5), cache.get(key(1), 4)), (Some(text(5)), None));
        let files = 10_000;
        (0..files).for_each(|n| cache.insert(key(n), 7, &text(n)));
        let found: Vec<_> = (0..files).filter_map(|n| cache.get(key(n), 7).map(|found| (n, found))).collect();
        assert!(found.iter().all(|(n, found)| *found == text(*n)));
        assert!((SHORT_SLOTS / 2..=SHORT_SLOTS).contains(&found.len()), "{} are cached", found.len());
    }
}
