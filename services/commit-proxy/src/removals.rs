//! Gives each commit that may remove a key a second write conflict range, which overwrites do not have.
//!
//! A transaction that only needs a key to keep existing reads that range instead of the key (invariant 16). The proxy
//! derives the range from the mutations, so that no client can omit it.

use plinth_api::contention::{removal_range, tracked_keys};
use plinth_types::{AtomicOp, KeyRange, Mutation};

/// Removals whose bounds have more bytes than this share one range, so that a large commit's request to the resolvers
/// does not double. The keys between them then cause needless conflicts.
const EXACT_BYTES: usize = 256 << 10;

/// Returns the write conflict ranges that a commit gets for the keys that it may remove.
pub(crate) fn conflicts(mutations: &[Mutation]) -> Vec<KeyRange> {
    if !mutations.iter().any(may_remove) {
        return Vec::new();
    }

    let removed: Vec<KeyRange> =
        mutations.iter().filter(|it| may_remove(it)).map(Mutation::range).collect();
    let size = |it: &KeyRange| it.from.0.len() + it.to.as_ref().map_or(0, |to| to.0.len());

    let mut conflicts = Vec::new();
    for tracked in tracked_keys() {
        let parts: Vec<KeyRange> =
            removed.iter().filter_map(|range| range.intersection(&tracked)).collect();
        if parts.iter().map(size).sum::<usize>() <= EXACT_BYTES {
            conflicts.extend(parts.iter().map(removal_range));
        } else {
            conflicts.extend(span(parts.iter()).as_ref().map(removal_range));
        }
    }
    conflicts
}

/// Returns false if an existing key keeps its create version, and its other counters can only grow.
fn may_remove(mutation: &Mutation) -> bool {
    match mutation {
        Mutation::Set { .. } | Mutation::SetLeased { .. } => false,
        Mutation::Atomic { op, .. } => *op == AtomicOp::CompareAndClear,
        Mutation::Clear { .. } | Mutation::ClearLeased { .. } | Mutation::ClearRange(_) => true,
        // A restored row has any header.
        Mutation::Restore { .. } | Mutation::RestoreRow { .. } => true,
    }
}

/// Returns the smallest range that covers all of `ranges`.
pub(crate) fn span<'a>(ranges: impl Iterator<Item = &'a KeyRange> + Clone) -> Option<KeyRange> {
    let from = ranges.clone().map(|range| &range.from).min()?;
    let to = ranges.map(|range| &range.to).max_by_key(|to| (to.is_none(), *to))?;
    Some(KeyRange { from: from.clone(), to: to.clone() })
}

#[cfg(test)]
mod tests {
    use plinth_types::Key;

    use super::*;

    #[test]
    fn only_mutations_that_may_remove_a_tracked_key_conflict() {
        let key = || Key::from("k");
        let atomic = |op| Mutation::Atomic { key: key(), op, operand: "v".into() };
        let others = [
            Mutation::Set { key: key(), value: "v".into() },
            atomic(AtomicOp::Add),
            Mutation::Clear { key: key().lease_row() },
        ];
        assert!(conflicts(&others).is_empty());

        for removal in [
            Mutation::Clear { key: key() },
            Mutation::ClearRange(KeyRange::all()),
            Mutation::Restore { key: key(), value: Some("v".into()), changed: None },
            atomic(AtomicOp::CompareAndClear),
        ] {
            assert!(conflicts(&[removal])[0].covers(&removal_range(&KeyRange::single(&key()))));
        }
    }

    #[test]
    fn many_removals_share_one_range() {
        let key = |byte: u8| Key::from(vec![byte; 5_000]);
        let clears = Vec::from_iter((1..=50).rev().map(|byte| Mutation::Clear { key: key(byte) }));
        let all = KeyRange::new(key(1), key(50).successor());
        assert_eq!(conflicts(&clears), [removal_range(&all)]);
    }
}
