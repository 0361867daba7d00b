//! Seeded random numbers, and libc overrides that remove all other randomness and host dependence from the process.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// SplitMix64 (Steele et al., 2014).
#[derive(Debug, Clone)]
pub struct Random(u64);

fn mix(state: u64) -> u64 {
    let mut z = state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(mix(seed.wrapping_add(GOLDEN)))
    }

    pub fn u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN);
        mix(self.0)
    }

    /// A number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.u64() % bound }
    }

    pub fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// A number in the inclusive range.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max - min + 1)
    }

    pub fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }

    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.index(items.len()))
    }

    pub fn shuffle<T>(&mut self, all: &mut [T]) {
        for last in (1..all.len()).rev() {
            all.swap(last, self.index(last + 1));
        }
    }
}

/// The source of the process's own randomness: hash map keys and, through them, tokio's choices in `select!`.
static ENTROPY: AtomicU64 = AtomicU64::new(0);

/// The CPUs of each simulated host.
const PROCESSORS: usize = 4;
/// Set in a process that runs a simulation.
static IS_FIXED: AtomicBool = AtomicBool::new(false);

/// Seeds the process's own randomness. Call this before anything uses it.
pub fn fix_entropy(seed: u64) {
    IS_FIXED.store(true, Ordering::SeqCst);
    ENTROPY.store(mix(seed ^ GOLDEN), Ordering::SeqCst);
}

/// Overrides libc's getrandom(2), which std uses for hash map keys, to make them depend only on the seed.
///
/// # Safety
/// As for getrandom(2): `buffer` is valid for writes of `length` bytes.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    for at in 0..length {
        let number = mix(ENTROPY.fetch_add(GOLDEN, Ordering::SeqCst));
        // SAFETY: the caller guarantees `length` writable bytes, and `at < length`.
        unsafe { buffer.add(at).write(number as u8) };
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}

/// Overrides libc's sched_getaffinity(2), which std uses to count CPUs, so that job capacity does not depend on the
/// real host. The multi-seed driver gets the real count.
///
/// # Safety
/// As for sched_getaffinity(2): `set` is valid for writes of `length` bytes.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn sched_getaffinity(_process: i32, length: usize, set: *mut u8) -> i32 {
    let available = || rustix::thread::sched_getaffinity(None).map_or(1, |available| available.count() as usize);
    let count = if IS_FIXED.load(Ordering::SeqCst) { PROCESSORS } else { available() };
    for at in 0..length {
        let bits = count.saturating_sub(at * 8).min(8);
        // SAFETY: the caller guarantees `length` writable bytes, and `at < length`.
        unsafe { set.add(at).write(((1_u16 << bits) - 1) as u8) };
    }
    0
}
