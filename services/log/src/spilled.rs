//! The entries that have left memory and are only on disk.

use std::collections::BTreeMap;

use plinth_api::log::Entry;
use plinth_types::Version;

use crate::refusal::Refusal;

/// The entries on disk.
pub trait Spilled {
    /// The first entry above `after` and up to `through`. One at a time: each may be as large as a batch.
    ///
    /// # Errors
    /// It can't be read.
    fn next(&self, after: Version, through: Version) -> Result<Option<Entry>, Refusal>;

    /// Whether [`Spilled::next`] can answer for this range now. If not, the pull ends before it.
    fn has(&self, _after: Version, _through: Version) -> bool {
        true
    }
}

/// The sizes of the entries that are on disk alone.
#[derive(Clone, Debug, Default)]
pub struct SpilledSizes {
    by_version: BTreeMap<Version, u64>,
    total: u64,
}

impl SpilledSizes {
    pub(crate) const fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn insert(&mut self, version: Version, bytes: u64) {
        self.total += bytes;
        self.total -= self.by_version.insert(version, bytes).unwrap_or(0);
    }

    pub(crate) fn remove(&mut self, version: Version) {
        self.total -= self.by_version.remove(&version).unwrap_or(0);
    }

    pub(crate) fn drop_through(&mut self, through: Version) {
        while let Some(first) = self.by_version.first_entry()
            && *first.key() <= through
        {
            self.total -= first.remove();
        }
    }
}
