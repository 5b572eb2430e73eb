//! Shares each transaction's [`RowBudget`] among the shards of a storage. Otherwise the deletion of a hundred small shards
//! would copy all their data into the history.

use std::collections::VecDeque;

use plinth_types::{Tag, Version};

use crate::config::Limits;
use crate::shard::window::RowBudget;

/// The number of charges that are remembered. Shards apply a transaction at about the same time.
const CHARGES: usize = 512;
/// Smaller charges are ignored, so that ordinary transactions cost nothing here.
const NEGLIGIBLE: RowBudget =
    RowBudget { cleared_keys: 1_000, cleared_bytes: 256 << 10, value_bytes: 2 << 20 };

pub(super) struct Budgets {
    full: RowBudget,
    /// The amounts that shards have spent on recent large transactions, in the order of versions.
    charges: VecDeque<(Version, Tag, RowBudget)>,
}

impl Budgets {
    pub(super) fn new(limits: &Limits) -> Budgets {
        let Limits {
            clear_keys: cleared_keys,
            clear_bytes: cleared_bytes,
            replaced_bytes: value_bytes,
            ..
        } = *limits;
        Budgets {
            full: RowBudget { cleared_keys, cleared_bytes, value_bytes },
            charges: VecDeque::new(),
        }
    }

    /// Returns the part of a transaction's budget that the other shards have left.
    pub(super) fn available(&self, version: Version, tag: Tag) -> RowBudget {
        let first = self.charges.partition_point(|(it, ..)| *it < version);
        let charges = self.charges.range(first..).take_while(|(it, ..)| *it == version);
        charges
            .filter(|(_, other, _)| *other != tag)
            .fold(self.full, |left, (.., spent)| left.minus(*spent))
    }

    pub(super) fn charge(&mut self, version: Version, tag: Tag, spent: RowBudget) {
        if spent.minus(NEGLIGIBLE) == RowBudget::of(0) {
            return;
        }
        // After a recovery, a shard applies its last transactions again.
        self.charges.retain(|(it, own, _)| (*it, *own) != (version, tag));
        self.charges
            .insert(self.charges.partition_point(|(it, ..)| *it < version), (version, tag, spent));
        if self.charges.len() > CHARGES {
            self.charges.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_share_the_budget_of_one_transaction_and_are_charged_once() {
        let mut budgets = Budgets::new(&Limits { clear_keys: 5_000, ..Limits::default() });
        for _ in 0..2 {
            budgets.charge(Version(7), Tag(1), RowBudget::of(2_000));
        }
        let left = [(7, 2), (7, 1), (8, 2)]
            .map(|(version, tag)| budgets.available(Version(version), Tag(tag)).cleared_keys);
        assert_eq!(left, [3_000, 5_000, 5_000]);
    }
}
