//! Reads leases from the rows of a backup, and writes them in a restore's commits.

use plinth_api::commit_proxy::{StampPart, StampPlace};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{Key, KeyRange, Mutation, Row, Value, Version, Versionstamp};

use super::rows::{self, ClockRecord, Due, Lease, Mark};
use super::timeline::Timeline;
use crate::RawCommit;

impl Lease {
    /// Returns the key of a lease's record, which exists until the lease ends.
    #[must_use]
    pub fn record_key(id: LeaseId) -> Key {
        rows::record_key(id)
    }

    /// Returns the id in the key of a record, or in the value of a [`Key::lease_row`]. Both end with it.
    #[must_use]
    pub fn id_in(bytes: &[u8]) -> Option<LeaseId> {
        bytes.last_chunk().map(|id| LeaseId(u128::from_be_bytes(*id)))
    }
}

/// The lease clock as it was stored at one version.
#[derive(Debug, Default)]
pub struct StoredClock {
    timeline: Timeline,
    saved_ms: u64,
}

impl StoredClock {
    /// Returns the range of the clock's rows.
    #[must_use]
    pub fn rows() -> KeyRange {
        KeyRange { from: ClockRecord::key(), ..Mark::rows() }
    }

    /// Builds the clock from its rows, which must be in key order.
    #[must_use]
    pub fn from_rows(rows: &[(Key, Value)]) -> StoredClock {
        let mut clock = StoredClock::default();
        for (key, value) in rows {
            match Mark::from_row(key, value) {
                Some(mark) => clock.timeline.advance(mark),
                None => clock.saved_ms = ClockRecord::from_value(value).map_or(0, |it| it.time_ms),
            }
        }
        // A lease that was renewed after the last mark has all of its TTL left.
        clock.timeline.advance(Mark { version: Version(u64::MAX), time_ms: clock.saved_ms });
        clock
    }

    /// Returns the time that the lease with this record had left, rounded up. A lease that was due has one second.
    #[must_use]
    pub fn time_left(&self, record: &Value) -> Ttl {
        let deadline_ms = Lease::from_value(record).map_or(0, |it| self.timeline.deadline_ms(it));
        let left_ms = deadline_ms.saturating_sub(self.timeline.now_ms());
        Ttl::new(left_ms.div_ceil(1_000)).unwrap_or(Ttl::SHORTEST)
    }
}

impl RawCommit {
    /// Grants a lease, which begins with the commit.
    pub fn grant_lease(&mut self, id: LeaseId, ttl: Ttl) {
        let lease = Lease { ttl, renewed: Versionstamp::default() };
        self.mutations.push(rows::lower_least_ttl(ttl));
        for (key, value, part, offset) in [
            (rows::record_key(id), lease.to_value(), StampPart::Value, 0),
            (Due { id, lease }.key(), Value::default(), StampPart::Key, Due::STAMP_OFFSET as u32),
        ] {
            self.stamps.push(StampPlace { mutation: self.mutations.len() as u32, part, offset });
            self.mutations.push(Mutation::Set { key, value });
        }
    }

    /// Sets a key. If it gets a lease, the commit must grant that lease or conflict with its end.
    pub fn set(&mut self, key: Key, value: Value, lease: Option<LeaseId>) {
        self.mutations.push(Mutation::Set { key: key.clone(), value });
        // The lease must follow the value, because setting a key drops its lease.
        self.attach(&key, lease);
    }

    /// Writes a row with its header, as [`Mutation::restore`] does, and makes the key's lease agree with it. If the row
    /// has a lease, the commit must grant that lease or conflict with its end.
    pub fn restore_row(&mut self, key: Key, row: Row) {
        let lease = row.lease;
        self.mutations.push(Mutation::restore(key.clone(), row));
        if lease.is_none() {
            self.mutations.push(Mutation::Clear { key: key.lease_row() });
        }
        self.attach(&key, lease);
    }

    fn attach(&mut self, key: &Key, lease: Option<LeaseId>) {
        if let Some(id) = lease {
            self.mutations.extend([
                Mutation::Set { key: rows::listing_key(id, key), value: Value::default() },
                Mutation::Set { key: key.lease_row(), value: id.to_value() },
            ]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_counts_from_the_saved_reading_of_the_clock() {
        let record = ClockRecord { leader: 1, time_ms: 50_500, lag_ms: 0 };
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
