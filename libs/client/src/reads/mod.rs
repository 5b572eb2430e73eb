//! Reads of keys and ranges, with one reader for each kind.
//!
//! | module | reads | at which version |
//! |---|---|---|
//! | `keys` | single keys, in batches | the caller's, which must be recent |
//! | `ranges` | the rows of a range, or their number | the caller's, recent or from the history |
//! | `system_ranges` | the system's small rows, as plain values | the caller's, which must be recent |
//! | `freshness` | one key outside a transaction | the latest, a cached one, or a storage's newest |
//! | `last_change` | the version of the last change of any user's key | the caller's, or the latest |
//! | `space` | the size of a range or a prefix | another one in each shard |
//!
//! `options` has the types that they share. A reader divides its work by shard, and repeats it on newer layouts until the
//! deadline. It leaves the choice of a storage to `replicas`. A transaction's own writes and conflicts are unknown here.

pub(crate) mod freshness;
mod keys;
pub(crate) mod last_change;
pub(crate) mod options;
pub(crate) mod ranges;
pub(crate) mod space;
mod system_ranges;

use std::sync::Arc;

use self::freshness::FreshReader;
use self::keys::KeyReader;
use self::last_change::LastChangeReader;
use self::ranges::RangeReader;
use self::space::SpaceMeter;
use self::system_ranges::SystemRangeReader;
use crate::env::Env;
use crate::replicas::Replicas;
use crate::versions::ReadVersions;

/// One client's readers.
pub(crate) struct Reads {
    pub(crate) keys: KeyReader,
    pub(crate) ranges: RangeReader,
    pub(crate) system: SystemRangeReader,
    pub(crate) fresh: FreshReader,
    pub(crate) last_change: LastChangeReader,
    pub(crate) space: SpaceMeter,
}

impl Reads {
    pub(crate) fn new(env: &Env, versions: &ReadVersions, replicas: &Arc<Replicas>) -> Reads {
        let keys = KeyReader::new(env, replicas);
        let ranges = RangeReader::new(env, versions, replicas);
        Reads {
            system: SystemRangeReader::new(env, replicas),
            fresh: FreshReader::new(env, versions, &keys),
            last_change: LastChangeReader::new(env, versions, &keys),
            space: SpaceMeter::new(env, versions, replicas, &ranges),
            keys,
            ranges,
        }
    }
}
