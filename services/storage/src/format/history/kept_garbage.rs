//! The garbage in value files that segments keep on disk. The reclaimer measures it, and a storage
//! reports it as the usage of a hold if it is nearer to the hold's limit than the segments' size.

use std::collections::BTreeMap;

use plinth_api::storage::HoldUsage;
use plinth_types::{Tag, Version};

/// The garbage in value files that the history keeps on disk.
#[derive(Debug, Default)]
pub struct KeptGarbage {
    /// For each segment's writer and name, the garbage in its oldest file that has any, and in all newer files.
    pub(crate) by_segment: BTreeMap<(Tag, Version), u64>,
    /// The garbage that the history may keep without a hold.
    pub(crate) allowed_bytes: u64,
}

impl KeptGarbage {
    /// Returns `history`, or the garbage that the `held` segments keep if that is nearer to its limit.
    pub(crate) fn nearer_to_limit(
        &self,
        history: HoldUsage,
        held: impl Iterator<Item = (Tag, Version)>,
    ) -> HoldUsage {
        let kept = held.filter_map(|segment| self.by_segment.get(&segment).copied());
        let garbage = HoldUsage {
            held_bytes: kept.max().unwrap_or(0),
            limit_bytes: history.limit_bytes.max(self.allowed_bytes),
        };

        // Compares the two fractions without a division, since a limit can be zero.
        let is_nearer = u128::from(garbage.held_bytes) * u128::from(history.limit_bytes)
            > u128::from(history.held_bytes) * u128::from(garbage.limit_bytes);
        if is_nearer { garbage } else { history }
    }
}
