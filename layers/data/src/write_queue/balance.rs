//! Decides whether some users write far less than others. No I/O.
//!
//! Only users count. Connections without one usually belong to a single program, which gains nothing from shorter commits.

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_access::tenant::TenantId;
use tokio::time::Instant;

/// Users are compared by the work that they send in this time. Their writes in flight would vary too much.
const PERIOD: Duration = Duration::from_secs(1);
/// A user is *light* if another sends so many times its work.
const LIGHT_RATIO: u64 = 8;
/// A light user is expected to write again for this long. An idle Kubernetes renews its leaders every two seconds.
const MEMORY: Duration = Duration::from_secs(10);

pub(super) struct Balance {
    period_start: Instant,
    /// The work of each user that has written in this period.
    work: BTreeMap<TenantId, u64>,
    /// The end of the last period with a light user.
    uneven_at: Option<Instant>,
}

impl Balance {
    pub(super) const fn new(now: Instant) -> Balance {
        Balance { period_start: now, work: BTreeMap::new(), uneven_at: None }
    }

    /// Counts a user's write, whether or not it will be admitted.
    pub(super) fn count(&mut self, now: Instant, user: TenantId, work: u64) {
        if now >= self.period_start + PERIOD {
            let sent = std::mem::take(&mut self.work);
            let most = sent.values().copied().max().unwrap_or(0);
            if sent.values().any(|own| own * LIGHT_RATIO <= most) {
                self.uneven_at = Some(self.period_start + PERIOD);
            }
            self.period_start = now;
        }
        *self.work.entry(user).or_default() += work;
    }

    /// Returns true if a light user has written recently.
    pub(super) fn has_light_users(&self, now: Instant) -> bool {
        self.uneven_at.is_some_and(|at| now < at + MEMORY)
    }
}
