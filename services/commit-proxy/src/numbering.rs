//! The versions of the transactions in a batch.

use plinth_api::commit_proxy::Assignment;
use plinth_types::{Version, Versionstamp};

/// Numbers the transactions of one batch. With unique versions, three transactions in the batch of version 50 get 48, 49
/// and 50. Otherwise all get 50, with the indexes 0, 1 and 2. Each member of a group counts as a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Numbering {
    pub(crate) batch: Version,
    /// The first transaction's version, if versions are unique.
    first: Option<Version>,
    /// The number of transactions that [`Numbering::advance`] has passed.
    passed: u16,
}

impl Numbering {
    pub(crate) fn new(epoch: &Assignment, batch: Version, transactions: usize) -> Numbering {
        let earlier = Numbering::versions_needed(epoch, transactions) - 1;
        Numbering { batch, first: epoch.unique_versions.then(|| batch.minus(earlier)), passed: 0 }
    }

    /// Returns how far above the previous batch's version a batch must be.
    pub(crate) fn versions_needed(epoch: &Assignment, transactions: usize) -> u64 {
        if epoch.unique_versions { transactions.max(1) as u64 } else { 1 }
    }

    /// Passes the next `members` transactions, at least one, and returns the last one's versionstamp.
    pub(crate) fn advance(&mut self, members: u16) -> Versionstamp {
        self.passed += members;
        self.stamp(self.passed - 1)
    }

    pub(crate) fn stamp(self, index: u16) -> Versionstamp {
        match self.first {
            Some(first) => Versionstamp { version: first.plus(index.into()), index: 0 },
            None => Versionstamp { version: self.batch, index },
        }
    }

    #[cfg(test)]
    pub(crate) fn from_first(first: Option<Version>, batch: Version) -> Numbering {
        Numbering { batch, first, passed: 0 }
    }
}
