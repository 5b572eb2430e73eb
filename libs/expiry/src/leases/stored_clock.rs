//! Computes the time that a lease has left from the stored rows of the lease clock, in a cluster or in a backup.

use std::time::Duration;

use plinth_api::leases::Ttl;
use plinth_types::{Key, KeyRange, Value, Version};
use tokio::time::Instant;

use super::rows::{self, ClockRecord, Lease, Mark};
use super::timeline::Timeline;
use crate::Cluster;

/// The lease clock as one process has counted it. In an idle cluster it is up to minutes ahead of the stored one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    /// The leader from whose record the process has counted.
    pub(super) leader: u64,
    pub(super) now_ms: u64,
    /// The first mark that is not stored yet. Any later one is stored soon.
    pub(super) mark: Option<Mark>,
}

impl Reading {
    /// Discards the reading if another leader has taken over, whose clock and marks may be behind it.
    fn continuing(self, record: ClockRecord) -> Reading {
        if self.leader == record.leader { self } else { Reading::default() }
    }
}

/// The lease clock as it was stored at one version.
#[derive(Debug, Default)]
pub struct StoredClock {
    timeline: Timeline,
}

impl StoredClock {
    /// Returns the range of the clock's rows.
    #[must_use]
    pub fn rows() -> KeyRange {
        KeyRange { from: ClockRecord::key(), ..Mark::rows() }
    }

    /// Returns the keys that [`StoredClock::reading_ms`] needs.
    #[must_use]
    pub fn reading_keys() -> [Key; 2] {
        [ClockRecord::key(), rows::least_ttl_key()]
    }

    /// Returns the stored reading from the values of those keys, or `None` if there are no leases.
    #[must_use]
    pub fn reading_ms(values: &[Option<Value>]) -> Option<u64> {
        let [record, Some(_)] = values else { return None };
        Some(record.as_ref().and_then(ClockRecord::from_value).unwrap_or_default().time_ms)
    }

    /// Builds the clock from its rows, which must be in key order.
    #[must_use]
    pub fn from_rows(rows: &[(Key, Value)]) -> StoredClock {
        StoredClock::with_reading(rows, Reading::default())
    }

    /// Builds the clock of a running cluster from its recent rows and this process's own reading.
    #[must_use]
    pub fn with_reading(rows: &[(Key, Value)], reading: Reading) -> StoredClock {
        let (mut clock, mut record) = (StoredClock::default(), ClockRecord::default());
        for (key, value) in rows {
            match Mark::from_row(key, value) {
                Some(mark) => clock.timeline.advance(mark),
                None => record = ClockRecord::from_value(value).unwrap_or_default(),
            }
        }
        let reading = reading.continuing(record);
        if let Some(mark) = reading.mark {
            clock.timeline.advance(mark);
        }

        // A lease that was renewed after the last mark has all of its TTL left.
        clock.timeline.advance(Mark {
            version: Version(u64::MAX),
            time_ms: record.time_ms.max(reading.now_ms),
        });
        clock
    }

    /// Returns the time that the lease with this record had left, rounded up. A lease that was due has one second.
    #[must_use]
    pub fn time_left(&self, record: &Value) -> Ttl {
        let deadline_ms = Lease::from_value(record).map_or(0, |it| self.timeline.deadline_ms(it));
        let left_ms = deadline_ms.saturating_sub(self.timeline.now_ms());
        // A deadline is rounded up, so a new lease can have more time left than the longest TTL.
        Ttl::new(left_ms.div_ceil(1_000).min(Ttl::LONGEST)).unwrap_or(Ttl::SHORTEST)
    }
}

/// Returns the time until a lease is due, by the lease clock at a recent version and this process's own reading.
///
/// # Errors
/// The clock's rows could not be read.
pub async fn remaining<C: Cluster>(
    cluster: &C,
    reading: Reading,
    lease: Lease,
    version: Version,
    deadline: Instant,
) -> Result<Duration, C::Error> {
    let from = Mark { version: lease.renewed.version, time_ms: 0 }.key();
    let (clock, marks) = ([ClockRecord::key()], KeyRange { from, ..Mark::rows() });
    let (mut clock, marks) = futures::try_join!(
        cluster.values(version, &clock, deadline),
        cluster.chunk(version, &marks, 1, deadline)
    )?;
    let clock =
        clock.pop().flatten().as_ref().and_then(ClockRecord::from_value).unwrap_or_default();
    let reading = reading.continuing(clock);

    // The TTL begins to count at the first mark that covers the renewal.
    let began = marks.items.first().and_then(|row| Mark::from_row(&row.key, &row.value));
    let began = began.or(reading.mark.filter(|mark| mark.version >= lease.renewed.version));
    let used_ms =
        began.map_or(0, |mark| clock.time_ms.max(reading.now_ms).saturating_sub(mark.time_ms));
    Ok(Duration::from_secs(lease.ttl.seconds()).saturating_sub(Duration::from_millis(used_ms)))
}

#[cfg(test)]
mod tests {
    use plinth_types::Versionstamp;

    use super::*;

    #[test]
    fn the_time_left_counts_from_the_saved_reading_of_the_clock() {
        let record = ClockRecord { leader: 1, time_ms: 50_500, ..ClockRecord::default() };
        let mark = Mark { version: Version(100), time_ms: 10_000 };
        let rows = [(ClockRecord::key(), record.to_value()), (mark.key(), mark.to_value())];
        assert!(rows.iter().all(|(key, _)| StoredClock::rows().contains(key.as_bytes())));
        let left = |seconds, version| {
            let renewed = Versionstamp { version: Version(version), index: 0 };
            let lease = Lease { ttl: Ttl::new(seconds).unwrap(), renewed };
            StoredClock::from_rows(&rows).time_left(&lease.to_value()).seconds()
        };
        assert_eq!([left(60, 90), left(60, 101), left(30, 90)], [20, 60, 1]);
    }
}
