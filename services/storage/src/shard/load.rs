//! Counts a shard's reads and writes, and samples their keys while the director looks for a place to split it.

use plinth_api::shards::WRITE_COST;
use plinth_system_config::BOUNDARY_BYTES;
use plinth_types::{Key, Mutation};

/// A sample is halved when it reaches this size.
const SAMPLED_KEYS: usize = 48;

/// The work that this process has done for a tag.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    sample: Option<KeySample>,
}

impl Load {
    /// Records the read of a key, or of a range that begins with it.
    pub(crate) fn record_read(&mut self, key: &Key) {
        self.reads += 1;
        if let Some(sample) = &mut self.sample {
            sample.offer(1, || key.clone());
        }
    }

    pub(crate) fn record_writes(&mut self, mutations: &[Mutation]) {
        self.writes += mutations.len() as u64;
        if let Some(sample) = &mut self.sample {
            mutations.iter().for_each(|it| sample.offer(WRITE_COST, || it.range().from));
        }
    }

    /// Returns the keys sampled since the previous call. Sampling continues only if there is a seed for the next sample.
    pub(crate) fn take_sample(&mut self, seed: Option<u64>) -> Vec<Key> {
        let next = seed.map(|random| KeySample { keys: Vec::new(), stride: 1, gap: 1, random });
        std::mem::replace(&mut self.sample, next).map(|it| it.keys).unwrap_or_default()
    }
}

/// Keys chosen in proportion to their cost. An access that is not chosen takes one subtraction.
#[derive(Clone, Debug)]
struct KeySample {
    keys: Vec<Key>,
    /// The mean cost between two chosen keys.
    stride: u64,
    /// The cost until the next key is chosen.
    gap: u64,
    random: u64,
}

impl KeySample {
    fn offer(&mut self, mut cost: u64, key: impl Fn() -> Key) {
        while cost >= self.gap {
            cost -= self.gap;
            self.add(key().as_bytes());
        }
        self.gap -= cost;
    }

    fn add(&mut self, key: &[u8]) {
        // Copy the key, or it would keep its whole request in memory.
        self.keys.push(Key::from(&key[..key.len().min(BOUNDARY_BYTES)]));
        if self.keys.len() == SAMPLED_KEYS {
            for pair in 0..SAMPLED_KEYS / 2 {
                let kept = 2 * pair + usize::from(self.below(2) == 1);
                self.keys.swap(pair, kept);
            }
            self.keys.truncate(SAMPLED_KEYS / 2);
            self.stride *= 2;
        }

        // With a fixed gap, a repeated transaction could have the same one of its keys chosen every time.
        self.gap = 1 + self.below(2 * self.stride - 1);
    }

    /// Advances a linear congruential generator.
    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 32) % bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_bounded_and_follow_the_cost_of_a_periodic_load() {
        let (mut load, mut sampled) = (Load::default(), Vec::new());
        let (read, write) = (Key::from("read"), [Mutation::Clear { key: "write".into() }]);
        for seed in 0..100 {
            for _ in 0..1_000 {
                load.record_read(&read);
                load.record_writes(&write);
            }
            let sample = load.take_sample(Some(seed));
            assert!(sample.len() < SAMPLED_KEYS);
            assert_eq!(sample.is_empty(), seed == 0, "nothing is sampled before the first request");
            sampled.extend(sample);
        }

        let percent = 100 * sampled.iter().filter(|key| **key == read).count() / sampled.len();
        assert!((20..30).contains(&percent), "{percent} % are reads");
    }
}
