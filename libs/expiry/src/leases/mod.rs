//! Expiry and revocation of leases.
//!
//! Wall clocks get set and versions leap at each recovery, so leases use a clock of their own. The *lease clock* is
//! stored in the cluster and runs only while leases can be renewed. A *mark* records its reading once a version was
//! known to be committed, and a lease is due one TTL after the first mark at or above its last renewal. For example:
//!
//! ```text
//! marks:  version 100 at 5.0 s, version 180 at 5.2 s
//! lease:  ttl 3 s, renewed at version 150, so due at 8.2 s
//! ```
//!
//! The clock never runs faster than the monotonic clock of the process that advances it, so no lease expires early.
//!
//! | module | job |
//! |---|---|
//! | `rows` | the stored format |
//! | `renewal_index` | the batch that last renewed each lease, as far as this process has read them |
//! | `batches` | finds the renewals that share a row, and dissolves such rows when they are due |
//! | `shared` | the state that the tasks below share with requests |
//! | `keeper` | advances the clock in one process, the *leader*, and takes over if the leader stops |
//! | `uptime` | measures the time that counts |
//! | `saving` | decides when the clock is saved |
//! | `timeline` | maps versions to readings of the clock |
//! | `schedule` | finds the leases that are due, without reading the others |
//! | `reaper` | runs the leader's scans and removals concurrently |
//! | `removal` | removes leases and their keys |
//! | `closing` | stops the use of a lease whose removal conflicts or takes several transactions |
//! | `entries` | finds which of a lease's listed keys are still attached |
//! | `sweeper` | removes the others from the lists of leases that live on |
//! | `lost_shards` | finds the shards whose leases must wait, so that the others need not |
//! | `stored_clock` | computes the time that a lease has left |
//! | `origin` | the row that says where and when a lease was requested |
//! | `inspection` | reads many leases at once, for listings |
//! | `headers` | puts the leases of keys from earlier format levels into the keys' own rows, and removes their lease rows |

mod batches;
mod closing;
mod entries;
mod headers;
pub mod inspection;
mod keeper;
mod lost_shards;
mod origin;
mod reaper;
mod removal;
pub(crate) mod renewal_index;
pub mod rows;
mod saving;
mod schedule;
mod shared;
mod stored_clock;
mod sweeper;
mod timeline;
mod uptime;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use plinth_api::{ErrorCode, Problem};
use plinth_runtime::Scope;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::shared::Shared;
use crate::Cluster;

pub use batches::last_renewals;
pub use closing::is_any_closed;
pub use origin::LeaseOrigin;
pub use removal::{Leftover, Revocation, remove_keys, revoke};
pub use renewal_index::RenewalIndex;
pub use stored_clock::{Reading, StoredClock, remaining};

/// The lag of expiry at which grants begin to be delayed.
const TOLERATED_LAG: Duration = Duration::from_secs(1);
/// A request that grants this many leases is delayed by the whole excess lag, and others in proportion.
const REFERENCE_GRANTS: u32 = 1_000;
const LONGEST_DELAY: Duration = Duration::from_secs(2);
/// The lag at which a request is refused if the longest delay is too short for it.
const REFUSING_LAG: Duration = Duration::from_secs(10);
/// How long a stopping process waits for the clock to be saved.
const LAST_SAVE: Duration = Duration::from_secs(1);

/// A handle to the task that [`expire_leases`] starts. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct LeaseExpiry(Arc<Shared>);

impl LeaseExpiry {
    /// Reports that a grant has been committed. If it is the cluster's only lease, its TTL begins to count a little
    /// sooner.
    pub fn granted(&self) {
        self.0.wake.notify_one();
    }

    /// Saves the time that an idle cluster has counted only in memory, in case all other processes are stopping too.
    /// Gives up after a second, in which case leases may end late.
    pub async fn save_before_exit(&self) {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        self.0.wake.notify_one();

        let mut saves_rarely = self.0.saves_rarely.subscribe();
        drop(timeout(LAST_SAVE, saves_rarely.wait_for(|rarely| !rarely)).await);
    }

    /// Returns this process's reading of the lease clock, which is zero unless it runs [`expire_leases`].
    #[must_use]
    pub fn reading(&self) -> Reading {
        *self.0.reading.borrow()
    }

    /// Delays a request that is about to grant `grants` leases while expiry is behind. Writers therefore cannot
    /// outrun expiry, and a request for a single lock is hardly affected.
    ///
    /// # Errors
    /// `overloaded` for a large request if expiry is far behind.
    pub async fn admit(&self, grants: usize) -> Result<(), Box<Problem>> {
        let lag = Duration::from_millis(self.0.lag_ms.load(Ordering::Relaxed));
        match admission_delay(lag, grants) {
            Some(Duration::ZERO) => {}
            Some(delay) => Box::pin(sleep(delay)).await,
            None => {
                let detail = format!(
                    "expiry is {} s behind; write fewer than {grants} keys with a ttl at a time",
                    lag.as_secs()
                );
                return Err(Box::new(Problem::new(ErrorCode::Overloaded, detail)));
            }
        }
        Ok(())
    }
}

/// Returns `None` if the request must be refused.
fn admission_delay(lag: Duration, grants: usize) -> Option<Duration> {
    let excess = lag.saturating_sub(TOLERATED_LAG);
    let delay = excess.saturating_mul(u32::try_from(grants).unwrap_or(u32::MAX)) / REFERENCE_GRANTS;
    (delay <= LONGEST_DELAY || lag < REFUSING_LAG).then_some(delay.min(LONGEST_DELAY))
}

/// Takes part in expiring leases for as long as the scope lives. Every gateway calls this.
pub fn expire_leases(scope: &Scope, cluster: impl Cluster, expiry: &LeaseExpiry) {
    let (timeline, timelines) = watch::channel(None);
    let keeper = keeper::Keeper::new(cluster.clone(), Arc::clone(&expiry.0), timeline);
    drop(scope.spawn("keeping the lease clock", keeper.run()));
    drop(scope.spawn("naming leases in rows", headers::run(cluster.clone(), timelines.clone())));
    drop(scope.spawn("sweeping key lists", sweeper::run(cluster.clone(), timelines.clone())));
    drop(scope.spawn("expiring leases", reaper::run(cluster, Arc::clone(&expiry.0), timelines)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_are_delayed_in_proportion_to_their_number_and_the_lag() {
        let delay = |lag_ms, grants| {
            admission_delay(Duration::from_millis(lag_ms), grants).map(|delay| delay.as_millis())
        };
        assert_eq!(delay(1_000, 10_000), Some(0));
        assert_eq!(delay(1_500, 1_000), Some(500));
        assert_eq!(delay(9_000, 1_000), Some(2_000));
        assert_eq!(delay(11_000, 1_000), None);
        assert_eq!(delay(11_000, 1), Some(10));
        assert_eq!(delay(3_600_000, 0), Some(0));
    }
}
