//! The interface that a running etcd and a snapshot share.

use std::ops::RangeInclusive;

use plinth_etcd::KeyValue;
use plinth_etcd_snapshot::{Accounts, PastChange, Producer};

use crate::connection::request::Refused;

/// Receives each item of a source, and may end the pass with an error.
pub(super) type Visitor<'a, T> = &'a mut dyn FnMut(T) -> Result<(), Refused>;

/// A lease with its times in seconds. They are not positive if it has ended.
#[derive(Clone, Copy)]
pub(super) struct SourceLease {
    pub(super) id: i64,
    pub(super) ttl: i64,
    pub(super) remaining: i64,
}

/// The selected keys of an etcd at one revision, and all its leases. Both can be read repeatedly.
pub(super) trait Source {
    /// Returns the revision that is imported.
    fn revision(&self) -> i64;

    /// Visits the keys in order, each with the percentage of the pass that is done.
    fn keys(&mut self, visit: Visitor<'_, (KeyValue, u64)>) -> Result<(), Refused>;

    /// Visits the leases, including every one that a key names. The keys must have been read.
    fn leases(&mut self, visit: Visitor<'_, SourceLease>) -> Result<(), Refused>;

    /// Visits the history of all keys, as [`plinth_etcd_snapshot::history_of`] does. It may go on after the imported revision.
    fn history(
        &mut self,
        visit: &mut dyn FnMut(PastChange),
    ) -> Result<Option<RangeInclusive<i64>>, Refused>;

    /// Makes [`Source::leases`] visit only the leases of the selected keys. Call it before the keys are read.
    fn omit_other_leases(&mut self);

    /// Returns true if clients have written since the imported revision. The keys must have been read.
    fn has_changed(&mut self) -> Result<bool, Refused>;

    /// Returns the highest revision that etcd is known to have reached.
    fn latest_revision(&mut self) -> Result<i64, Refused>;

    /// Returns the server that has saved the snapshot. A running source counts as etcd, since its revision is current.
    fn producer(&self) -> Producer {
        Producer::Etcd
    }

    /// Returns true if etcd's clients need credentials.
    fn is_protected(&self) -> bool;

    /// Returns the users with the hashes of their passwords, the roles and the switch. Returns `None` if etcd has
    /// authentication on, and denies them to this caller.
    fn accounts(&mut self) -> Result<Option<Accounts>, Refused>;
}
