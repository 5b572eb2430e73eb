//! The versions of the transactions in a batch.

use plinth_types::{Version, Versionstamp};

/// Numbers the transactions of one batch. Three transactions in the batch of version 50 get 48, 49 and 50. Each member of
/// a group counts as a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Numbering {
    pub(crate) batch: Version,
    /// The version of the last transaction that [`Numbering::advance`] has passed.
    passed: Version,
}

impl Numbering {
    pub(crate) fn new(batch: Version, transactions: usize) -> Numbering {
        Numbering { batch, passed: batch.minus(Numbering::versions_needed(transactions)) }
    }

    /// Returns how far above the previous batch's version a batch must be.
    pub(crate) fn versions_needed(transactions: usize) -> u64 {
        transactions.max(1) as u64
    }

    /// Passes the next `members` transactions, at least one, and returns the last one's versionstamp.
    pub(crate) fn advance(&mut self, members: u16) -> Versionstamp {
        self.passed = self.passed.plus(members.into());
        debug_assert!(self.passed <= self.batch, "a batch has a version for each transaction");
        Versionstamp { version: self.passed, index: 0 }
    }
}
