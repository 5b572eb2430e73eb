//! Acquires, reads and watches locks.

use std::time::Duration;

use plinth_access::rate::Purpose;
use plinth_api::ErrorCode;
use plinth_api::locks::{AcquiredLock, LockStatus};
use plinth_api::storage::RowChange;
use plinth_data::engine::Scoped;
use plinth_data::locks::claim::{LockClaim, Standing};
use plinth_data::locks::follow::{Follower, WaitError};
use plinth_data::locks::queue::{Contender, queue_range};
use plinth_data::locks::status::LockReading;
use plinth_data::watch::{Contact, Detail};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, Version};
use tokio::time::sleep;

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
    /// True if the contender must pass the ordinary rate limits before it can advance.
    pub(crate) is_throttled: bool,
}

impl WakeUp {
    /// Returns the purpose of the next step. A release wakes only one waiter, which must not be kept
    /// from taking over. Polls could use up the rate that renewals have to themselves.
    pub(crate) fn purpose(&self) -> Purpose {
        if self.follower.is_some() { Purpose::Renewal } else { Purpose::Ordinary }
    }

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
            Standing::Throttled => {
                return Ok(Progress::Waits(WakeUp { is_throttled: true, ..WakeUp::default() }));
            }
        };

        let mut follower = None;
        if will_wait {
            match follow(scoped, KeyRange::single(&key), version).await {
                Ok(opened) => follower = Some(Box::new(opened)),
                Err(failure) if LACKS_GRANT.contains(&failure.0.code) => {}
                Err(failure) => return Err(failure),
            }
        }
        return Ok(Progress::Waits(WakeUp { follower, is_occupied, is_throttled: false }));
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

/// The state of a lock, with watches of the keys that may change it.
pub(crate) struct LockWatch {
    pub(crate) status: LockStatus,
    holder: Option<Contender>,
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
        LockReading { status, holder }: LockReading,
    ) -> Result<LockWatch, Failure> {
        let lock = follow(scoped, KeyRange::single(name), status.version).await?;
        let queue = follow(scoped, queue_range(name), status.version).await?;
        Ok(LockWatch { status, holder, lock, queue })
    }

    /// Returns a signal that outlasts this watch.
    pub(crate) fn contact(&self) -> LockContact {
        LockContact { lock: self.lock.0.contact(), queue: self.queue.0.contact() }
    }

    /// Returns when the state may have changed. Waiters that come and go do not change it.
    pub(crate) async fn until_changed(mut self) -> Result<(), Failure> {
        let holder = self.holder.as_ref();
        let queue = &mut self.queue;
        let until_holder_changed = async {
            while let Some(changes) = queue.next().await? {
                if changes.iter().any(|change| concerns(change, holder)) {
                    break;
                }
            }
            Ok::<_, WaitError>(())
        };
        tokio::select! {
            biased;
            changes = self.lock.next() => drop(changes?),
            changed = until_holder_changed => changed?,
        }
        Ok(())
    }
}

/// Returns true if a change below `NAME/` may alter the holder or its value.
fn concerns(change: &RowChange, holder: Option<&Contender>) -> bool {
    let Some(holder) = holder else { return true };
    let lease = change.row.as_ref().and_then(|row| row.lease);
    change.to.is_some() || lease == Some(holder.lease) || holder.keys().contains(&change.key)
}

/// Reports whether the gateway can read the keys of a lock.
pub(crate) struct LockContact {
    lock: Contact,
    queue: Contact,
}

impl LockContact {
    /// Fails while any of the keys cannot be read.
    pub(crate) fn check(&mut self) -> Result<(), Failure> {
        if self.lock.lost().is_some() || self.queue.lost().is_some() {
            return Err(WaitError::CutOff.into());
        }
        Ok(())
    }

    /// Runs `work`, but fails as soon as any of the keys cannot be read.
    pub(crate) async fn guard<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            () = self.lock.until_lost() => Err(WaitError::CutOff.into()),
            () = self.queue.until_lost() => Err(WaitError::CutOff.into()),
            result = work => result,
        }
    }
}
