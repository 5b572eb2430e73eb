//! The owner of a range of keys that clients may not use.
//!
//! A restore, an import and a standby each write keys in many commits, so the keys pass through
//! states that nobody may see. For that time the configuration has a *fence*, at most one. Gateways
//! check it when they admit a request, and again at each attempt at a commit.
//!
//! | owner | unavailable | ends with |
//! |---|---|---|
//! | the restore of a prefix | its target | its last commit |
//! | the import of a prefix | that prefix | the importer's last request |
//! | the import of a whole etcd | all keys and leases | the same |
//! | the restore of a cluster | everything, because the users are unknown | its last commit |
//! | a standby | everything but stale reads | a promotion |

use plinth_types::{Key, KeyRange};

use super::restore::{Point, Restore};
use super::standby::Standby;

/// Begins the name of an import. The names of restores are hexadecimal.
const IMPORT_PREFIX: &str = "import-";

/// A range of keys that only its owner may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fence {
    /// A gateway's job restores a backup.
    Restore(Restore),
    /// A client imports the keys of an etcd.
    Import(Import),
    /// A gateway's job follows a primary.
    Standby {
        /// The backup to follow, the state with which the standby was founded, and the version
        /// above which it continues.
        restore: Restore,
        /// The primary, and the operator's requests.
        standby: Box<Standby>,
    },
}

/// An import of etcd that is running or was interrupted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    /// The fence's random name, which [`Import::new`] gives it.
    pub(crate) id: String,
    /// The imported revision, and the time at which the import began.
    pub point: Point,
    /// Present if only this prefix is imported, beside other keys. Never empty.
    pub prefix: Option<Key>,
}

impl Import {
    /// Creates an import whose name is made from `random`. An empty prefix counts as none.
    #[must_use]
    pub fn new(random: u64, point: Point, prefix: Option<Key>) -> Import {
        let prefix = prefix.filter(|prefix| !prefix.as_bytes().is_empty());
        Import { id: format!("{IMPORT_PREFIX}{random:016x}"), point, prefix }
    }

    /// Returns true if the fence with this name is that of an import.
    pub(crate) fn is_name(id: &str) -> bool {
        id.starts_with(IMPORT_PREFIX)
    }

    /// Returns the fence's name.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the keys that are unavailable until the import ends.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        self.prefix.as_ref().map_or_else(KeyRange::user_keys, KeyRange::of_prefix)
    }
}

impl Fence {
    /// Returns the name by which an order refers to this fence, so that a late one cannot change
    /// the next.
    #[must_use]
    pub fn id(&self) -> &str {
        match self {
            Fence::Restore(restore) | Fence::Standby { restore, .. } => &restore.id,
            Fence::Import(import) => &import.id,
        }
    }

    /// Returns the users' keys that are unavailable.
    #[must_use]
    pub fn keys(&self) -> KeyRange {
        match self {
            Fence::Restore(restore) | Fence::Standby { restore, .. } => restore.range(),
            Fence::Import(import) => import.range(),
        }
    }

    /// Returns true if the owner writes the leases too, and not only a range of keys.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        match self {
            Fence::Restore(restore) | Fence::Standby { restore, .. } => restore.target.is_none(),
            Fence::Import(import) => import.prefix.is_none(),
        }
    }

    /// Returns the plan by which the whole cluster is copied from a backup, as a standby always is.
    #[must_use]
    pub const fn whole_restore(&self) -> Option<&Restore> {
        match self {
            Fence::Restore(restore) | Fence::Standby { restore, .. } if self.is_whole() => {
                Some(restore)
            }
            _ => None,
        }
    }

    /// Returns the standby's settings, if the owner is one.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        match self {
            Fence::Standby { standby, .. } => Some(standby),
            Fence::Restore(_) | Fence::Import(_) => None,
        }
    }

    /// Returns true until a restored cluster or a standby has the users of its original. Such a
    /// cluster has no users, but is not open.
    #[must_use]
    pub fn lacks_users(&self) -> bool {
        match self {
            Fence::Restore(restore) => restore.target.is_none(),
            Fence::Standby { standby, .. } => standby.users_at.is_none(),
            Fence::Import(_) => false,
        }
    }
}
