//! Finds the keys that divide a shard's load, from a sample of its accesses. Pure.

use plinth_types::Key;

/// Fewer sampled keys would say too little about a piece's load.
const KEYS_PER_PIECE: usize = 16;
/// Two samples are compared in this many ranges.
const COMPARED_PIECES: usize = 8;
/// Two samples are alike if at most this share of the load is in other ranges.
const MAX_SHIFT: f64 = 0.3;
/// A split is not worth a recovery if one piece keeps more than this share of the load.
const MAX_SHARE: f64 = 0.7;

/// Sampled keys in order, with repetitions. Each stands for the same load.
#[derive(Clone, Debug)]
pub(super) struct KeyDistribution(Vec<Key>);

impl KeyDistribution {
    /// Returns `None` if the sample is too small to divide.
    pub(super) fn new(mut keys: Vec<Key>) -> Option<KeyDistribution> {
        keys.sort();
        (keys.len() >= 2 * KEYS_PER_PIECE).then_some(KeyDistribution(keys))
    }

    /// Returns the boundaries of at most `pieces` pieces of about equal load, or none if one key has most of the load.
    pub(super) fn cuts(&self, pieces: usize) -> Vec<Key> {
        let mut cuts = self.quantiles(pieces);
        cuts.retain(|key| !key.is_system());
        if self.shares(&cuts).into_iter().any(|share| share > MAX_SHARE) {
            cuts.clear();
        }
        cuts
    }

    /// Returns true if the boundaries that divide one sample would divide the other likewise. At a queue's tail, all later
    /// keys fall into the last piece.
    pub(super) fn resembles(&self, other: &KeyDistribution) -> bool {
        [self, other].into_iter().all(|sample| {
            let cuts = sample.quantiles(COMPARED_PIECES);
            let shares = self.shares(&cuts).into_iter().zip(other.shares(&cuts));
            shares.map(|(own, other)| (own - other).max(0.0)).sum::<f64>() <= MAX_SHIFT
        })
    }

    fn quantiles(&self, pieces: usize) -> Vec<Key> {
        let keys = &self.0;
        let pieces = pieces.min(keys.len() / KEYS_PER_PIECE);
        let cut_near = |at: usize| {
            // Cut at the nearer end of a run of equal keys, which gives a very hot key a piece of its own.
            let first = keys.partition_point(|key| *key < keys[at]);
            let end = keys.partition_point(|key| *key <= keys[at]);
            let at = if at - first <= end - at { first } else { end };

            // Every configuration contains the boundary, so take the shortest one.
            let (before, key) = (keys.get(at.checked_sub(1)?)?, keys.get(at)?);
            let shared = before.0.iter().zip(&key.0).take_while(|(a, b)| a == b).count();
            Some(Key::from(&key.0[..=shared]))
        };

        let positions = (1..pieces).map(|piece| piece * keys.len() / pieces);
        let mut cuts: Vec<Key> = positions.filter_map(cut_near).collect();
        cuts.dedup();
        cuts
    }

    /// Returns each piece's share of the load.
    fn shares(&self, cuts: &[Key]) -> Vec<f64> {
        let mut shares = vec![0.0; cuts.len() + 1];
        for key in &self.0 {
            shares[cuts.partition_point(|cut| cut <= key)] += 1.0 / self.0.len() as f64;
        }
        shares
    }
}
