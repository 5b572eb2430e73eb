//! Measures the storage used by each user with a quota.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plinth_client::{ClientError, Database, Topology};
use plinth_runtime::Scope;
use plinth_service::KnownUser;
use plinth_system_config::{Permission, Rights, User};
use plinth_types::{KeyRange, UserName};
use tokio::time::{Instant, sleep, timeout};

use super::owner::Owner;

/// The interval between measurements.
const EVERY: Duration = Duration::from_secs(10);
/// The time limit for measuring one part of a range.
const WITHIN: Duration = Duration::from_secs(5);
/// The pause after each part, as a multiple of the time that it took. This limits the load on storages.
const REST: u32 = 9;

/// The bytes that count towards a user's quota.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stored {
    pub(super) keys: u64,
    pub(super) leases: u64,
    pub(super) idempotency_keys: u64,
}

impl Stored {
    pub(super) const fn total(self) -> u64 {
        self.keys + self.leases + self.idempotency_keys
    }
}

/// Bytes stored by each user with a storage quota.
#[derive(Default)]
pub(super) struct Usage(Mutex<BTreeMap<UserName, Stored>>);

impl Usage {
    /// Measures for as long as the scope lives.
    pub(super) fn start(scope: &Scope, database: Database) -> Arc<Usage> {
        let usage = Arc::new(Usage::default());
        drop(scope.spawn("measuring users' storage", Arc::clone(&usage).measure(database)));
        usage
    }

    /// Returns a user's usage if it has reached the quota.
    pub(super) fn exhausted(&self, known: &KnownUser) -> Option<Stored> {
        let limit = known.user.storage_bytes?;
        self.lock().get(&known.name).copied().filter(|stored| stored.total() >= limit)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<UserName, Stored>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn measure(self: Arc<Self>, database: Database) {
        let mut layouts = database.layouts();
        loop {
            let users =
                layouts.borrow_and_update().as_deref().map(charged_users).unwrap_or_default();
            if users.is_empty() {
                if layouts.changed().await.is_err() {
                    return;
                }
                continue;
            }
            for (name, user, writable) in users {
                match stored(&database, &name, &user, writable).await {
                    Ok(bytes) => drop(self.lock().insert(name, bytes)),
                    Err(error) => tracing::debug!(%error, user = %name, "cannot measure storage"),
                }
            }
            // A configuration change may have set a new quota.
            let _ = timeout(EVERY, layouts.changed()).await;
        }
    }
}

/// Returns each user with a quota, and the ranges that it may write.
fn charged_users(topology: &Topology) -> Vec<(UserName, User, Vec<KeyRange>)> {
    let config = &topology.live.recorded.config;
    let writable =
        |user: &User| Vec::from_iter(Rights::of(user, &config.roles).keys(Permission::Write));
    let charged = config.users.iter().filter(|(_, user)| user.storage_bytes.is_some());
    charged.map(|(name, user)| (name.clone(), user.clone(), writable(user))).collect()
}

async fn stored(
    database: &Database,
    name: &UserName,
    user: &User,
    writable: Vec<KeyRange>,
) -> Result<Stored, ClientError> {
    let owner = Owner::of(name, user);
    Ok(Stored {
        keys: size(database, writable).await?,
        leases: size(database, owner.lease_rows()).await?,
        idempotency_keys: size(database, vec![owner.idempotency_rows()]).await?,
    })
}

async fn size(database: &Database, mut rest: Vec<KeyRange>) -> Result<u64, ClientError> {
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
