//! Ends leases whose time is over.
//!
//! A lease has lasted for its time once this process has known for so long, by its own monotonic clock, that its last
//! renewal is committed. So it never ends early, whatever wall clocks do and however versions leap at a recovery. A
//! process that starts anew knows of no past, and lets each lease last once more.
//!
//! Every process that does this does all of it. Where two end the same lease, one of them finds nothing to do.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::leases::{LeaseId, Ttl};
use plinth_runtime::Scope;
use plinth_types::{KeyRange, Version};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::attempts::Deadline;
use crate::transaction::Due;
use crate::{ClientError, Database, Transaction};

/// Between two looks while there are leases: about as late may one end.
const LOOK: Duration = Duration::from_millis(500);
/// Between two looks while there is none. The client that grants the first one looks at once; this is for the others.
const IDLE: Duration = Duration::from_secs(20);
/// How long a step may take.
const WITHIN: Duration = Duration::from_secs(5);
/// Leases that are looked at together.
const ROWS: usize = 100;

/// Tells the expiry that there is a lease. A clone is the same.
#[derive(Clone, Debug, Default)]
pub struct LeaseExpiry(Arc<Notify>);

impl LeaseExpiry {
    /// A lease was granted here.
    pub fn granted(&self) {
        self.0.notify_one();
    }
}

/// Ends leases in their time, for as long as the scope lives.
pub fn expire_leases(scope: &Scope, database: Database) -> LeaseExpiry {
    let expiry = LeaseExpiry::default();
    let (granted, mut past) = (expiry.clone(), Past::default());
    drop(scope.spawn("ending leases", async move {
        loop {
            let pause = match look(&database, &mut past).await {
                Ok(false) => IDLE,
                Ok(true) => LOOK,
                Err(error) => {
                    tracing::debug!(%error, "leases end later");
                    LOOK
                }
            };
            // Processes that do the same must not do it at the same time.
            let pause = pause / 2 + database.jitter(pause / 2);
            let _ = timeout(pause, granted.0.notified()).await;
        }
    }));
    expiry
}

/// Versions that were known to be committed at a time, oldest first.
#[derive(Debug, Default)]
struct Past(VecDeque<(Instant, Version)>);

/// How many moments are remembered, about.
const MOMENTS: usize = 4_096;
/// Of what is long ago only some are remembered: one in each such part of the time since.
const PART: u32 = 128;

impl Past {
    /// The version is committed by now.
    fn note(&mut self, now: Instant, version: Version) {
        self.0.push_back((now, version));
        if self.0.len() > MOMENTS {
            let mut last: Option<Instant> = None;
            self.0.retain(|(at, _)| {
                let age = now.saturating_duration_since(*at);
                let is_kept = last.is_none_or(|last| *at - last >= age / PART);
                last = if is_kept { Some(*at) } else { last };
                is_kept
            });
            // One that is older than any lease is enough.
            let longest = Duration::from_secs(Ttl::LONGEST);
            while self.0.get(1).is_some_and(|(at, _)| now.saturating_duration_since(*at) > longest)
            {
                self.0.pop_front();
            }
        }
    }

    /// The newest version that was committed so long ago.
    fn before(&self, now: Instant, age: Duration) -> Option<Version> {
        let after = self.0.partition_point(|(at, _)| now.saturating_duration_since(*at) >= age);
        after.checked_sub(1).and_then(|last| self.0.get(last)).map(|(_, version)| *version)
    }
}

/// Ends what is over by now. Answers whether there are leases at all.
async fn look(database: &Database, past: &mut Past) -> Result<bool, ClientError> {
    let version = database.read_version(WITHIN).await?;
    let now = Instant::now();
    past.note(now, version);
    let mut lasting = 0;
    let mut is_any = false;
    while let Some(first) = rows(database, &Due::lasting(lasting), 1).await?.first().copied() {
        is_any = true;
        let ttl = first.lease.ttl;
        if let Some(before) = past.before(now, Duration::from_secs(ttl.seconds())) {
            end(database, ttl, before).await?;
        }
        lasting = ttl.seconds() + 1;
    }
    Ok(is_any)
}

/// Ends the leases that last so long and were not renewed after a version.
async fn end(database: &Database, ttl: Ttl, before: Version) -> Result<(), ClientError> {
    loop {
        let over = rows(database, &Due::renewed_up_to(ttl, before), ROWS).await?;
        for due in &over {
            while database
                .run(WITHIN, async |transaction: Transaction| transaction.end_lease(*due).await)
                .await?
            {}
        }
        if over.len() < ROWS {
            return Ok(());
        }
    }
}

impl Database {
    /// Ends a lease before its time, and removes its keys. Answers whether there was one.
    ///
    /// # Errors
    /// As [`Database::run`].
    pub async fn revoke_lease(&self, id: LeaseId, within: Duration) -> Result<bool, ClientError> {
        let deadline = Deadline::after(within);
        let find = async |transaction: Transaction| transaction.lease(id).await;
        let mut was_there = false;
        // Somebody may renew it meanwhile.
        while let Some(lease) = self.run(deadline.left(), find).await? {
            was_there = true;
            let due = Due { id, lease };
            let end = async |transaction: Transaction| transaction.end_lease(due).await;
            while self.run(deadline.left(), end).await? {}
        }
        Ok(was_there)
    }
}

async fn rows(database: &Database, range: &KeyRange, most: usize) -> Result<Vec<Due>, ClientError> {
    let deadline = Deadline::after(WITHIN);
    let version = database.read_version_by(deadline).await?;
    let chunk = database.chunk_at(version, range, most, false, deadline).await?;
    Ok(chunk.items.iter().filter_map(|row| Due::of_key(&row.key)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_over_once_its_time_has_passed_here() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut past = Past::default();
        for (seconds, version) in [(0, 10), (5, 20), (9, 30)] {
            past.note(at(seconds), Version(version));
        }
        let before = |now, age| past.before(at(now), Duration::from_secs(age)).map(|it| it.0);
        assert_eq!(before(9, 10), None, "nobody knows what was before");
        assert_eq!(
            (before(10, 10), before(14, 10), before(15, 10)),
            (Some(10), Some(10), Some(20))
        );
        assert_eq!(before(100, 10), Some(30));
    }

    #[test]
    fn a_day_is_remembered_and_what_is_recent_exactly() {
        let start = Instant::now();
        let mut past = Past::default();
        for second in 0..=Ttl::LONGEST {
            past.note(start + Duration::from_secs(second), Version(second));
        }
        let now = start + Duration::from_secs(Ttl::LONGEST);
        assert!(past.0.len() <= MOMENTS);
        assert_eq!(past.before(now, Duration::from_secs(30)), Some(Version(Ttl::LONGEST - 30)));
        let hour = past.before(now, Duration::from_secs(3_600)).unwrap();
        let late = Ttl::LONGEST - 3_600 - hour.0;
        assert!(late < 360, "{late} s late");
    }
}
