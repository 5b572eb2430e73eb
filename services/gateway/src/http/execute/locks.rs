//! Acquires, reads and watches locks.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::locks::{AcquiredLock, LOCK_VALUE_LIMIT, LockStatus};
use plinth_client::{ClientError, Transaction};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, Version};
use tokio::time::{Instant, sleep};

use crate::core::engine::Scoped;
use crate::core::locks::claim::{LockClaim, Standing};
use crate::core::locks::follow::Follower;
use crate::core::locks::queue::{LockQueue, PAGE_BYTES, queue_range};
use crate::core::watch::Detail;
use crate::errors::failed;

/// How often a waiter without the watch grant reads the lock.
const POLL: Duration = Duration::from_millis(200);

/// The refusals of a user, and of an anonymous caller, without that grant.
const LACKS_GRANT: [ErrorCode; 2] = [ErrorCode::Forbidden, ErrorCode::Unauthenticated];

/// How far a contender has come.
pub(crate) enum Progress {
    Holds(AcquiredLock),
    Waits(WakeUp),
}

/// The event that a waiter waits for.
#[derive(Default)]
pub(crate) struct WakeUp {
    /// Follows the key ahead. A waiter without one polls.
    follower: Option<Box<Follower>>,
    /// True if the lock's key exists without a lease.
    pub(crate) is_occupied: bool,
}

impl WakeUp {
    /// Returns when the contender may be able to advance.
    pub(crate) async fn wait(self) -> Result<(), Failure> {
        match self.follower {
            Some(follower) => Box::pin((*follower).until_deletion()).await?,
            None => sleep(POLL).await,
        }
        Ok(())
    }
}

/// Advances an authorized contender as far as it can without waiting. Only one that `will_wait` needs a watch.
pub(crate) async fn advance(
    scoped: &Scoped<'_>,
    claim: &LockClaim,
    will_wait: bool,
) -> Result<Progress, Failure> {
    // Giving up a damaged lock, joining the queue and finding the place each take a step.
    for _ in 0..3 {
        let (key, version, is_occupied) = match Box::pin(claim.step(scoped)).await? {
            Standing::Holds(lock) => return Ok(Progress::Holds(lock)),
            Standing::Behind(key, version) => (key, version, false),
            Standing::Occupied(version) => (claim.name.clone(), version, true),
            Standing::Unsettled => continue,
        };

        let mut follower = None;
        if will_wait {
            match follow(scoped, KeyRange::single(&key), version).await {
                Ok(opened) => follower = Some(Box::new(opened)),
                Err(failure) if LACKS_GRANT.contains(&failure.0.code) => {}
                Err(failure) => return Err(failure),
            }
        }
        return Ok(Progress::Waits(WakeUp { follower, is_occupied }));
    }
    Ok(Progress::Waits(WakeUp::default()))
}

async fn follow(scoped: &Scoped<'_>, range: KeyRange, after: Version) -> Result<Follower, Failure> {
    scoped
        .watches()
        .range(scoped.principal(), range, Some(after), Detail::Ranges)
        .await
        .map(Follower)
}

/// Returns the state of a lock at the latest version.
pub(crate) async fn status(scoped: &Scoped<'_>, name: &Key) -> Result<LockStatus, Failure> {
    scoped.authorize_read(&queue_range(name))?;
    scoped.admit_read(&KeyRange::single(name))?;
    let memory = scoped.begin_read(PAGE_BYTES).await?;
    let within = memory.time_left();
    let deadline = Instant::now() + within;

    let database = scoped.database();
    let read = database.run(within, async |transaction: Transaction| {
        let version = transaction.read_version().await?;
        let mut status = LockStatus { held: false, value: None, token: None, version };
        let queue = LockQueue::read(scoped, name, version, deadline).await?;
        let Some(holder) = queue.contenders.into_iter().find(|contender| contender.role.holds)
        else {
            return Ok(status);
        };

        status.held = true;
        let rows = database.rows_at(&holder.keys, version, LOCK_VALUE_LIMIT as u32, within).await?;
        for (key, row) in holder.keys.iter().zip(rows) {
            let Some(row) = row else { continue };
            if key == name {
                status.token = row.changed;
            } else if !row.is_value_omitted() {
                status.value = Some(row.value);
            }
        }
        Ok::<_, ClientError>(status)
    });
    Box::pin(read).await.map_err(failed)
}

/// The state of a lock, with watches of the keys that may change it.
pub(crate) struct LockWatch {
    pub(crate) status: LockStatus,
    lock: Follower,
    queue: Follower,
}

impl LockWatch {
    /// Requires the watch grant, without calling the cluster.
    pub(crate) fn authorize(scoped: &Scoped<'_>, name: &Key) -> Result<(), Failure> {
        scoped.principal().may(Permission::Watch, &KeyRange::single(name))?;
        scoped.principal().may(Permission::Watch, &queue_range(name))
    }

    /// Watches a lock from a state that has just been read.
    pub(crate) async fn after(
        scoped: &Scoped<'_>,
        name: &Key,
        status: LockStatus,
    ) -> Result<LockWatch, Failure> {
        let lock = follow(scoped, KeyRange::single(name), status.version).await?;
        let queue = follow(scoped, queue_range(name), status.version).await?;
        Ok(LockWatch { status, lock, queue })
    }

    /// Returns when the state may have changed.
    pub(crate) async fn until_changed(mut self) -> Result<(), Failure> {
        let changes = tokio::select! {
            biased;
            changes = self.lock.next() => changes,
            changes = self.queue.next() => changes,
        };
        changes?;
        Ok(())
    }
}
