//! A seeded random generator: SplitMix64 (Steele, Lea and Flood, 2014).

const DEFAULT_SEED: u64 = 1;

/// `Random(n)` always yields the same sequence. Use it for fixed test data, and [`Random::seeded`] for exploration.
pub struct Random(pub u64);

/// The seed of this run: `BLIXARD_TEST_SEED`, or a fixed default. It is printed so that a failure can be reproduced.
pub fn seed() -> u64 {
    let given = std::env::var("BLIXARD_TEST_SEED").ok();
    let seed = given.map_or(DEFAULT_SEED, |seed| seed.parse().expect("BLIXARD_TEST_SEED is a number"));
    eprintln!("BLIXARD_TEST_SEED={seed}");
    seed
}

impl Random {
    pub fn seeded() -> Random {
        Random(seed())
    }

    pub fn u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn u32(&mut self) -> u32 {
        self.u64() as u32
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.u64() % bound
    }

    pub fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    pub fn text(&mut self) -> String {
        let length = self.below(40);
        (0..length).filter_map(|_| char::from_u32(self.below(0x3000) as u32)).collect()
    }

    /// Fewer than `bound` bytes.
    pub fn bytes(&mut self, bound: u64) -> Vec<u8> {
        let length = self.index(bound as usize);
        self.exact_bytes(length)
    }

    pub fn exact_bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| self.u64() as u8).collect()
    }
}
