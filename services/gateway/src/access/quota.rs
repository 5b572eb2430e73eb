//! Measures the storage used by each user with a quota.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plinth_client::{ClientError, Database, Topology};
use plinth_runtime::Scope;
use plinth_service::KnownUser;
use plinth_types::{KeyRange, UserName};
use tokio::time::{Instant, sleep, timeout};

use super::owner::Owner;

/// The interval between measurements.
const EVERY: Duration = Duration::from_secs(10);
/// The time limit for measuring one part of a range.
const WITHIN: Duration = Duration::from_secs(5);
/// The pause after each part, as a multiple of the time that it took. This limits the load on storages.
const REST: u32 = 9;

/// Bytes stored by each user with a storage quota.
#[derive(Default)]
pub(super) struct Usage(Mutex<BTreeMap<UserName, u64>>);

impl Usage {
    /// Measures for as long as the scope lives.
    pub(super) fn start(scope: &Scope, database: Database) -> Arc<Usage> {
        let usage = Arc::new(Usage::default());
        drop(scope.spawn("measuring users' storage", Arc::clone(&usage).measure(database)));
        usage
    }

    pub(super) fn is_full(&self, known: &KnownUser) -> bool {
        let reaches = |limit| self.lock().get(&known.name).is_some_and(|stored| *stored >= limit);
        known.user.storage_bytes.is_some_and(reaches)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<UserName, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn measure(self: Arc<Self>, database: Database) {
        let mut layouts = database.layouts();
        loop {
            let users =
                layouts.borrow_and_update().as_deref().map(charged_ranges).unwrap_or_default();
            if users.is_empty() {
                if layouts.changed().await.is_err() {
                    return;
                }
                continue;
            }
            for (name, ranges) in users {
                match stored(&database, ranges).await {
                    Ok(bytes) => drop(self.lock().insert(name, bytes)),
                    Err(error) => tracing::debug!(%error, user = %name, "cannot measure storage"),
                }
            }
            // A configuration change may have set a new quota.
            let _ = timeout(EVERY, layouts.changed()).await;
        }
    }
}

/// Returns each user with a quota, and the ranges that count towards it.
fn charged_ranges(topology: &Topology) -> Vec<(UserName, Vec<KeyRange>)> {
    let users = topology.live.recorded.config.users.iter();
    let charged = users.filter(|(_, user)| user.storage_bytes.is_some()).map(|(name, user)| {
        let mut ranges = user.writable();
        ranges.extend(Owner(name.as_str()).rows());
        (name.clone(), ranges)
    });
    charged.collect()
}

async fn stored(database: &Database, mut rest: Vec<KeyRange>) -> Result<u64, ClientError> {
    let mut bytes = 0;
    while let Some(range) = rest.pop() {
        let began = Instant::now();
        let part = database.size_from(&range, WITHIN).await?;
        bytes += part.bytes;
        rest.extend(part.rest);
        sleep(began.elapsed() * REST).await;
    }
    Ok(bytes)
}
