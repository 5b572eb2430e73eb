//! One gateway's account of one user's storage, and the rules by which it admits writes. No I/O.
//!
//! Gateways do not tell each other of their writes. Instead, each admits only its *share* of a small *margin* beyond its
//! last measurement, and then measures again. However old a gateway's measurement is, all gateways together therefore
//! exceed the quota by at most the margin, and by one write each.
//!
//! A second margin, the *grace*, lets a full user add a little to existing values. Kubernetes marks an object before it
//! deletes it, and could otherwise never free any space.
//!
//! A full user may also make small writes that end with a lease, each kind up to its *ceiling*. It
//! could otherwise not replace a leader, which may be the one that frees space. The ceiling for
//! locks is above all that its other writes can reach.

use std::time::Duration;

use tokio::time::Instant;

/// The margin is this part of the quota, but no less than the largest request that etcd accepts by default.
const MARGIN_DIVISOR: u64 = 20;
const MIN_MARGIN_BYTES: u64 = 3 << 19;
/// The largest growth of one write that may use the first half of the grace.
const SMALL_BYTES: u64 = 4 << 10;
/// The largest growth that may use the other half. Updates of an object's status thus leave space for marks of deletion.
const TINY_BYTES: u64 = 256;
/// The largest growth by keys that merely have a lease. The key of a leader fits, but an event of
/// Kubernetes does not: a steady stream of those would keep the user at the ceiling.
const LEASED_BYTES: u64 = 512;
/// The largest growth by the keys of a lock, which suffices for the longest value of the HTTP API.
const LOCK_BYTES: u64 = 8 << 10;
/// Between measurements, a gateway admits this part of its share below a ceiling.
const LEASED_DIVISOR: u64 = 8;

/// A measurement is *recent* for this time, and for about ten times as long as reading its rows takes.
const RECENT: Duration = Duration::from_millis(250);
const RECENT_MICROS_PER_ROW: u64 = 10;
/// Measuring more rows takes so long that writers should not wait for it.
const MANY_ROWS: u64 = 200_000;
/// How long a write waits for the first measurement, or for one that might show that a full user has free space again.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// The intervals of the measurements that find the changes of other gateways and of other users.
const WHILE_NEAR: Duration = Duration::from_secs(10);
const WHILE_FULL_AND_IDLE: Duration = Duration::from_secs(30);
const WHILE_FAR: Duration = Duration::from_secs(300);

/// The bytes that count towards a user's quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    pub(crate) keys: u64,
    /// The bytes of the user's leases.
    pub leases: u64,
}

impl Stored {
    /// Returns the bytes that are compared with the quota.
    pub const fn total(self) -> u64 {
        self.keys + self.leases
    }
}

/// The result of reading a user's rows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measurement {
    pub(super) stored: Stored,
    pub(super) rows: u64,
    /// True if a shard was left out, because none of its storages is running.
    pub(super) is_partial: bool,
}

/// The kind of a stored row, which decides its ceiling. A write has the lowest kind among its rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tenure {
    /// A key without a lease.
    #[default]
    Lasting,
    /// A key with a lease, unless it belongs to a lock.
    Leased,
    /// A key of a lock or an election, or a row of a lease itself.
    Lock,
}

/// The most that a write adds to a user's storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Growth {
    pub(crate) bytes: u64,
    /// False if the write changes only keys that exist.
    pub(crate) creates: bool,
    /// The lowest kind among the write's rows.
    pub(crate) tenure: Tenure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The write is charged. Call [`Ledger::end_write`] after its commit.
    Admit,
    /// Ask again after a measurement, or after another write has ended.
    Wait,
    Refuse(Stored),
}

/// The last successful measurement.
#[derive(Clone, Copy)]
struct LastMeasurement {
    stored: Stored,
    rows: u64,
    began: Instant,
    ended: Instant,
}

impl LastMeasurement {
    fn recent_for(&self) -> Duration {
        RECENT + Duration::from_micros(self.rows * RECENT_MICROS_PER_ROW)
    }

    fn is_recent(&self, now: Instant) -> bool {
        now < self.ended + self.recent_for()
    }
}

/// The measurement in progress.
#[derive(Clone, Copy)]
struct Attempt {
    began: Instant,
    /// The part of [`Ledger::ended_bytes`] that its result will include.
    covered_bytes: u64,
}

pub(super) struct Ledger {
    limit: u64,
    last: Option<LastMeasurement>,
    attempt: Option<Attempt>,
    /// The charges of the writes in flight.
    in_flight_bytes: u64,
    /// The charges of the writes that have ended since the last measurement began.
    ended_bytes: u64,
    /// True if the user has tried to write since the last measurement.
    is_active: bool,
    /// The lowest total since the user became full.
    lowest_bytes: u64,
    /// The part of this gateway's share of the grace that is in use.
    grace_bytes: u64,
}

impl Ledger {
    pub(super) const fn new(limit: u64) -> Ledger {
        Ledger {
            limit,
            last: None,
            attempt: None,
            in_flight_bytes: 0,
            ended_bytes: 0,
            is_active: false,
            lowest_bytes: u64::MAX,
            grace_bytes: 0,
        }
    }

    /// Returns the result of the last measurement.
    pub(super) fn stored(&self) -> Option<Stored> {
        self.last.map(|last| last.stored)
    }

    pub(super) fn is_full(&self) -> bool {
        self.stored().is_some_and(|stored| stored.total() >= self.limit)
    }

    pub(super) const fn is_measuring(&self) -> bool {
        self.attempt.is_some()
    }

    fn margin(&self) -> u64 {
        (self.limit / MARGIN_DIVISOR).max(MIN_MARGIN_BYTES)
    }

    /// Returns the free space at the last measurement, or 0 before the first.
    fn free(&self) -> u64 {
        self.stored().map_or(0, |stored| self.limit.saturating_sub(stored.total()))
    }

    /// Returns the bytes that may be charged beyond the last measurement.
    fn allowance(&self, gateways: u64) -> u64 {
        let share = self.margin() / gateways;

        // A bulk load of many small keys outruns its measurements, and would pause for seconds during each. While they
        // follow each other closely, all gateways together may take half of the free space.
        if let (Some(last), Some(attempt)) = (self.last, self.attempt)
            && last.rows > MANY_ROWS
            && attempt.began < last.ended + 2 * last.recent_for()
        {
            return share.max(self.free() / (2 * gateways)).min(self.free());
        }
        share.min(self.free())
    }

    const fn unmeasured(&self) -> u64 {
        self.in_flight_bytes + self.ended_bytes
    }

    /// Charges a write if it fits the allowance. Call [`Ledger::end_write`] after its commit.
    pub(super) fn try_charge(&mut self, bytes: u64, gateways: u64) -> bool {
        self.is_active = true;
        let fits = self.free() > 0 && self.unmeasured() + bytes <= self.allowance(gateways);
        if fits {
            self.in_flight_bytes += bytes;
        }
        fits
    }

    /// Decides on a write that has been waiting since `asked`. Only a measurement is a reason to refuse, because charges
    /// overestimate: they include overwrites and failed attempts.
    pub(super) fn judge(
        &mut self,
        growth: Growth,
        gateways: u64,
        asked: Instant,
        now: Instant,
    ) -> Verdict {
        let bytes = growth.bytes;
        if self.try_charge(bytes, gateways) || bytes == 0 {
            return Verdict::Admit;
        }
        let share = self.margin() / gateways;
        let has_waited = now >= asked + SHORT_WAIT;

        // The first measurement of a large user takes long. Until then, the user is treated as by an outdated one.
        let Some(last) = self.last else {
            let fits = has_waited && self.unmeasured() + bytes <= share;
            return if fits { self.admit(bytes) } else { Verdict::Wait };
        };

        let grace = if bytes <= TINY_BYTES { share } else { share / 2 };
        let is_small = !growth.creates && bytes <= SMALL_BYTES;
        if self.is_full() && is_small && self.grace_bytes + bytes <= grace {
            self.grace_bytes += bytes;
            return self.admit(bytes);
        }

        if self.is_full() && last.stored.total() < self.ceiling(growth) {
            let fits = self.unmeasured() < share / LEASED_DIVISOR;
            return if fits { self.admit(bytes) } else { Verdict::Wait };
        }

        // The user may have deleted keys since an older measurement.
        let is_current = last.began >= asked;
        if self.is_full() || bytes > self.free().saturating_add(self.margin()) {
            let is_certain = is_current || last.is_recent(now) || has_waited;
            return if is_certain { Verdict::Refuse(last.stored) } else { Verdict::Wait };
        }

        // After a measurement of its own, one write may exceed the allowance. A large one could otherwise never pass.
        if is_current && self.unmeasured() < self.allowance(gateways) {
            return self.admit(bytes);
        }
        Verdict::Wait
    }

    /// Returns the total up to which a full user may make a write, or 0 if it may not. A total, unlike
    /// a share, is not used up by the earlier holders of a lock.
    fn ceiling(&self, growth: Growth) -> u64 {
        let margin = self.margin();

        // A user whose quota was lowered may be far above it.
        let base = |excess: u64| self.limit.saturating_add(excess).max(self.lowest_bytes);
        match growth.tenure {
            Tenure::Leased if growth.bytes <= LEASED_BYTES => {
                base(margin).saturating_add(margin / LEASED_DIVISOR)
            }
            // Leased keys reach a margin and a quarter. Gateways with outdated measurements may then
            // add another margin, and the grace a third.
            Tenure::Lock if growth.bytes <= LOCK_BYTES => {
                base(2 * margin).saturating_add(margin + margin / 2)
            }
            Tenure::Lasting | Tenure::Leased | Tenure::Lock => 0,
        }
    }

    const fn admit(&mut self, bytes: u64) -> Verdict {
        self.in_flight_bytes += bytes;
        Verdict::Admit
    }

    /// Records that a charged write has committed, or no longer can.
    pub(super) const fn end_write(&mut self, bytes: u64) {
        self.in_flight_bytes -= bytes;
        self.ended_bytes += bytes;
    }

    /// Returns true if a measurement could change the verdict on a write that has been waiting since `asked`.
    pub(super) fn is_outdated(&self, asked: Instant) -> bool {
        self.ended_bytes > 0 || self.last.is_none_or(|last| last.began < asked)
    }

    /// Returns true if a measurement should begin now, so that later writes need not wait for one.
    pub(super) fn is_running_low(&self, gateways: u64, now: Instant) -> bool {
        let Some(last) = self.last else { return true };
        !self.is_full() && self.ended_bytes > self.allowance(gateways) / 2 && !last.is_recent(now)
    }

    /// Returns true if a periodic measurement is due. It never is for an idle user with free space.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        let Some(last) = self.last else { return true };
        let is_near = last.stored.total() + self.ended_bytes >= self.limit / 2;
        let interval = match self.is_active || self.ended_bytes > 0 {
            true if is_near => WHILE_NEAR,
            true => WHILE_FAR,
            false if self.is_full() => WHILE_FULL_AND_IDLE,
            false => return false,
        };
        now >= last.ended + interval && !last.is_recent(now)
    }

    /// Returns false if a measurement is in progress already. Otherwise the caller must read at a version that it gets
    /// after this call, and then call [`Ledger::end_measurement`].
    pub(super) fn begin_measurement(&mut self, now: Instant) -> bool {
        if self.is_measuring() {
            return false;
        }
        self.attempt = Some(Attempt { began: now, covered_bytes: self.ended_bytes });
        true
    }

    /// Records the result of the measurement in progress, which is `None` if it has failed.
    pub(super) fn end_measurement(&mut self, result: Option<Measurement>, now: Instant) {
        let (Some(attempt), Some(measurement)) = (self.attempt.take(), result) else { return };
        let Measurement { mut stored, rows, is_partial } = measurement;

        // Any of the charged bytes may have gone to the shard that was left out.
        if is_partial {
            let before = self.stored().unwrap_or_default();
            stored.keys = stored.keys.max(before.keys + attempt.covered_bytes);
        }
        self.last = Some(LastMeasurement { stored, rows, began: attempt.began, ended: now });
        self.ended_bytes -= attempt.covered_bytes;
        self.is_active = false;

        // Values that grow and shrink in turn must not use up the grace, so it counts only the growth that has remained.
        if self.is_full() {
            self.lowest_bytes = self.lowest_bytes.min(stored.total());
            let remaining = stored.total() - self.lowest_bytes + self.unmeasured();
            self.grace_bytes = self.grace_bytes.min(remaining);
        } else {
            self.lowest_bytes = u64::MAX;
            self.grace_bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const GATEWAYS: u64 = 3;
    const SECOND: Duration = Duration::from_secs(1);

    fn measurement(keys: u64) -> Measurement {
        Measurement { stored: Stored { keys, ..Stored::default() }, ..Measurement::default() }
    }

    fn measure(ledger: &mut Ledger, keys: u64, now: Instant) {
        assert!(ledger.begin_measurement(now));
        ledger.end_measurement(Some(measurement(keys)), now);
    }

    /// Makes a write as a gateway does, a second after the previous one, and returns true if it was admitted.
    fn write(ledger: &mut Ledger, stored: &mut u64, growth: Growth, now: &mut Instant) -> bool {
        *now += SECOND;
        let mut verdict = ledger.judge(growth, GATEWAYS, *now, *now);
        if verdict == Verdict::Wait {
            assert!(ledger.is_outdated(*now));
            measure(ledger, *stored, *now);
            verdict = ledger.judge(growth, GATEWAYS, *now, *now);
        }

        assert_ne!(verdict, Verdict::Wait);
        if verdict == Verdict::Admit {
            *stored += growth.bytes;
            ledger.end_write(growth.bytes);
        }
        verdict == Verdict::Admit
    }

    #[test]
    fn gateways_with_outdated_measurements_and_small_growth_add_at_most_a_tenth() {
        let mut now = Instant::now();
        let mut ledgers = [0; 3].map(|_| Ledger::new(100 * MB));
        ledgers.iter_mut().for_each(|ledger| measure(ledger, 0, now));

        let mut stored = 0;
        let mut fill = |bytes, creates| {
            for ledger in &mut ledgers {
                while write(
                    ledger,
                    &mut stored,
                    Growth { bytes, creates, tenure: Tenure::Lasting },
                    &mut now,
                ) {}
            }
            stored
        };
        let full = fill(50_000, true);
        assert!((100 * MB..=105 * MB).contains(&full), "{full}");
        assert_eq!(fill(SMALL_BYTES + 1, false), full);
        assert_eq!(fill(1, true), full);

        let after_small = fill(SMALL_BYTES, false);
        let after_tiny = fill(TINY_BYTES, false);
        assert!(full + MB < after_small && after_small + MB < after_tiny, "{after_small}");
        assert!(after_tiny <= 110 * MB, "{after_tiny}");
    }

    #[test]
    fn other_writes_leave_space_for_locks_which_add_at_most_a_fifth() {
        let mut now = Instant::now();
        let mut ledgers = [0; 3].map(|_| Ledger::new(100 * MB));
        ledgers.iter_mut().for_each(|ledger| measure(ledger, 0, now));

        let mut stored = 0;
        let mut fill = |gateways: usize, bytes, creates, tenure| {
            let growth = Growth { bytes, creates, tenure };
            for ledger in &mut ledgers[..gateways] {
                while write(ledger, &mut stored, growth, &mut now) {}
            }
            stored
        };
        let full = fill(1, 50_000, true, Tenure::Lasting);
        assert_eq!(fill(1, LEASED_BYTES + 1, true, Tenure::Leased), full);
        let after_leases = fill(1, LEASED_BYTES, true, Tenure::Leased);
        assert!((105 * MB..106 * MB).contains(&after_leases), "{after_leases}");

        // The other gateways have not noticed yet, and nobody has used the grace.
        fill(3, 50_000, true, Tenure::Lasting);
        fill(3, LEASED_BYTES, true, Tenure::Leased);
        let after_grace = fill(3, TINY_BYTES, false, Tenure::Lasting);
        assert!(after_grace > 113 * MB, "{after_grace}");

        assert_eq!(fill(1, LOCK_BYTES + 1, true, Tenure::Lock), after_grace);
        let after_locks = fill(3, LOCK_BYTES, true, Tenure::Lock);
        assert!(after_grace + MB < after_locks && after_locks <= 120 * MB, "{after_locks}");
    }

    #[test]
    fn a_value_that_grows_and_shrinks_far_above_the_quota_is_never_refused() {
        let mut now = Instant::now();
        let mut ledger = Ledger::new(MB);
        for _ in 0..1_000 {
            let growth = Growth { bytes: SMALL_BYTES, creates: false, tenure: Tenure::Lasting };
            assert!(write(&mut ledger, &mut (50 * MB), growth, &mut now));
        }
    }

    #[test]
    fn a_measurement_covers_only_the_writes_that_ended_before_it_began() {
        let now = Instant::now();
        let mut ledger = Ledger::new(60 * MB);
        measure(&mut ledger, 0, now);
        assert!(ledger.try_charge(MB, GATEWAYS));

        assert!(ledger.begin_measurement(now) && !ledger.begin_measurement(now));
        ledger.end_write(MB);
        ledger.end_measurement(Some(measurement(0)), now);
        assert!(!ledger.try_charge(1, GATEWAYS));

        measure(&mut ledger, MB, now);
        assert!(ledger.try_charge(MB, GATEWAYS));
    }

    #[test]
    fn writes_count_although_their_shard_cannot_be_measured() {
        let now = Instant::now();
        let mut ledger = Ledger::new(1_000);
        measure(&mut ledger, 600, now);
        assert!(ledger.try_charge(400, GATEWAYS));
        ledger.end_write(400);

        assert!(ledger.begin_measurement(now));
        ledger.end_measurement(Some(Measurement { is_partial: true, ..measurement(0) }), now);
        assert!(ledger.is_full());
    }

    #[test]
    fn an_idle_user_is_measured_again_only_while_it_is_full() {
        let now = Instant::now();
        for (stored, is_due) in [(MB - 1, false), (MB, true)] {
            let mut ledger = Ledger::new(MB);
            assert!(ledger.is_due(now));
            measure(&mut ledger, stored, now);
            assert_eq!(ledger.is_due(now + 86_400 * SECOND), is_due);
        }
    }
}
