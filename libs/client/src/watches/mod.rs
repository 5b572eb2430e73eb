//! Waits for changes: `key` for the next value of one key, and `feed` for every change of some ranges. `previous` reads the
//! replaced rows that the feed has left out.
//!
//! Both hold a request open at a storage, and must tell a quiet key from a replica that stands still (invariant 15, watches do
//! not stall). A watch's position is the caller's, so nothing is kept here between calls.

pub(crate) mod feed;
mod key;
pub(crate) mod previous;

use std::sync::Arc;

use self::feed::ChangeFeed;
use self::key::KeyWatcher;
use crate::env::Env;
use crate::reads::Reads;
use crate::replicas::Replicas;
use crate::versions::ReadVersions;

/// One client's watches.
pub(crate) struct Watches {
    pub(crate) key: KeyWatcher,
    pub(crate) feed: ChangeFeed,
}

impl Watches {
    pub(crate) fn new(
        env: &Env,
        versions: &ReadVersions,
        replicas: &Arc<Replicas>,
        reads: &Arc<Reads>,
    ) -> Watches {
        Watches {
            key: KeyWatcher::new(env, replicas, reads),
            feed: ChangeFeed::new(env, versions, replicas),
        }
    }
}
