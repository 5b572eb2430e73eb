//! A uniform sample of recent accesses to keys. No I/O.
//!
//! Each period has a reservoir for each kind of access (Vitter's algorithm R). A quiet gateway therefore keeps every
//! access, a busy one needs no more memory, and many reads do not crowd out a few conflicts.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use plinth_api::activity::AccessRates;
use plinth_types::{Key, KeyRange};
use serde::{Deserialize, Serialize};

use crate::viewer::CallerName;

const PERIOD_SECONDS: u32 = 5;
/// The lengths of time that rates can be averaged over.
pub const WINDOW_SECONDS: RangeInclusive<u32> = PERIOD_SECONDS..=60;
/// The longest window, and the period in progress.
const PERIODS: usize = (*WINDOW_SECONDS.end() / PERIOD_SECONDS) as usize + 1;
const RESERVOIR_SAMPLES: usize = 256;
/// The fewest samples that a reservoir is thinned to.
const MIN_SHARE: usize = 8;
const KEY_BYTES: usize = 256;

/// The kind of a sampled access to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The keys were read.
    Read,
    /// The keys were written.
    Write,
    /// A transaction lost a conflict on the keys.
    Conflict,
}

/// A key, or the prefix or start of a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    /// The key, or the prefix or start of the range.
    pub key: Key,
    /// True if more than one key may be meant.
    pub is_range: bool,
}

impl Subject {
    /// Returns the subject of an access to one key.
    pub fn key(key: &Key) -> Subject {
        Subject { key: key.clone(), is_range: false }
    }

    /// Returns the subject of an access to a range. All pages of a prefix have the same one.
    pub fn range(range: &KeyRange) -> Subject {
        if let Some(key) = range.as_single() {
            return Subject::key(key);
        }

        // All pages of a prefix end at the same key, and count for the prefix.
        let (from, to) = (&range.from.0, range.to.as_ref().map_or(&[][..], Key::as_bytes));
        let is_in_prefix = to.split_last().is_some_and(|(last, stem)| {
            from.starts_with(stem)
                && from.get(stem.len()).and_then(|it| it.checked_add(1)) == Some(*last)
        });
        let length = if is_in_prefix { to.len() } else { from.len() };
        Subject { key: Key(from.slice(..length)), is_range: true }
    }

    /// Returns a copy of bounded size. The original may share the memory of a large request.
    pub(super) fn detached(&self) -> Subject {
        let bytes = self.key.as_bytes();
        Subject { key: Key::from(&bytes[..bytes.len().min(KEY_BYTES)]), is_range: self.is_range }
    }
}

/// The load that one user puts on one key or range through one gateway.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyLoad {
    /// The key, or the prefix or start of the range.
    pub(super) key: Key,
    /// True if a range of keys was accessed.
    pub(super) range: bool,
    /// The name of the user who accessed the key.
    pub(super) user: String,
    /// The estimated rates of access.
    pub(super) rates: AccessRates,
    /// The number of samples that the rates are estimated from.
    pub(super) samples: u32,
    /// True if each of these samples stands for only one access.
    pub(super) exact: bool,
}

#[derive(Default)]
struct Reservoir {
    seen: u64,
    samples: Vec<(Subject, CallerName)>,
}

/// Times are measured from the gateway's start.
#[derive(Default)]
pub(super) struct Samples {
    /// The number and the reservoirs of each recent period that had accesses, newest first.
    periods: VecDeque<(u64, [Reservoir; 3])>,
    random: u64,
}

impl Samples {
    pub(super) fn add(
        &mut self,
        now: Duration,
        access: Access,
        subject: &Subject,
        caller: &CallerName,
    ) {
        let period = now.as_secs() / u64::from(PERIOD_SECONDS);
        if self.periods.front().is_none_or(|(newest, _)| *newest < period) {
            self.periods.push_front((period, Default::default()));
            self.periods.truncate(PERIODS);
        }

        let Reservoir { seen, samples } = &mut self.periods[0].1[access as usize];
        *seen += 1;
        if samples.len() < RESERVOIR_SAMPLES {
            return samples.push((subject.detached(), caller.clone()));
        }

        // Knuth's linear congruential generator: this runs for every key, and need not be unpredictable.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let index = usize::try_from((self.random >> 32) % *seen).unwrap_or(usize::MAX);
        if let Some(sample) = samples.get_mut(index) {
            *sample = (subject.detached(), caller.clone());
        }
    }

    /// Copies the samples of the keys with a prefix from the periods that overlap the last `seconds`. If more than three
    /// `gateways` contribute to a report, each thins its samples, so that the report does not grow with the cluster.
    pub(super) fn select(
        &self,
        now: Duration,
        seconds: u32,
        prefix: &Key,
        gateways: usize,
    ) -> Selection {
        let share = (3 * RESERVOIR_SAMPLES / gateways.max(1)).max(MIN_SHARE);
        let period = u64::from(PERIOD_SECONDS);
        let first = now.as_secs().saturating_sub(seconds.into()) / period;
        let window = now.saturating_sub(Duration::from_secs(first * period));

        let mut selected = Vec::new();
        for (_, reservoirs) in self.periods.iter().filter(|(number, _)| *number >= first) {
            let kinds = [Access::Read, Access::Write, Access::Conflict];
            for (Reservoir { seen, samples }, access) in reservoirs.iter().zip(kinds) {
                let matching = samples.iter().filter(|(it, _)| it.key.0.starts_with(&prefix.0));
                let thinning = (matching.clone().count() as f64 / share as f64).max(1.0);
                let weight = thinning * *seen as f64 / samples.len() as f64;
                selected
                    .extend(matching.take(share).map(|sample| (sample.clone(), access, weight)));
            }
        }
        Selection { samples: selected, seconds: window.as_secs_f64().max(1.0) }
    }
}

/// A copy of samples, which is summed without blocking requests.
pub(super) struct Selection {
    /// Each sample with the number of accesses that it stands for.
    samples: Vec<((Subject, CallerName), Access, f64)>,
    seconds: f64,
}

impl Selection {
    pub(super) fn loads(&self) -> Vec<KeyLoad> {
        let mut loads = BTreeMap::new();
        for ((subject, caller), access, weight) in &self.samples {
            let load = loads.entry((subject, caller.as_str())).or_insert_with(|| KeyLoad {
                key: subject.key.clone(),
                range: subject.is_range,
                user: caller.as_str().to_owned(),
                rates: AccessRates::default(),
                samples: 0,
                exact: true,
            });

            load.samples += 1;
            load.exact &= *weight <= 1.0;
            *match access {
                Access::Read => &mut load.rates.reads,
                Access::Write => &mut load.rates.writes,
                Access::Conflict => &mut load.rates.conflicts,
            } += weight / self.seconds;
        }
        loads.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pages_of_a_prefix_count_for_the_prefix() {
        for (from, to, key) in
            [("a/", "a0", "a/"), ("a/7", "a0", "a/"), ("a/7", "c", "a/7"), ("", "c", "")]
        {
            let subject = Subject::range(&KeyRange::new(from.into(), to.into()));
            assert_eq!(subject, Subject { key: key.into(), is_range: true });
        }
    }

    #[test]
    fn samples_are_bounded_and_expire() {
        let mut samples = Samples::default();
        let subject = Subject::key(&vec![b'k'; 10_000].into());
        for ms in (0..200_000).step_by(10) {
            samples.add(Duration::from_millis(ms), Access::Read, &subject, &CallerName::Role("a"));
        }

        let select =
            |now, seconds| samples.select(Duration::from_secs(now), seconds, &Key::default(), 1);
        assert_eq!(select(200, 200).samples.len(), PERIODS * RESERVOIR_SAMPLES);
        let load = &select(200, 60).loads()[0];
        assert_eq!((load.key.0.len(), load.rates.reads.round()), (KEY_BYTES, 100.0));
        assert!(select(260, 60).loads().is_empty());

        let thinned = &samples.select(Duration::from_secs(200), 60, &Key::default(), 48).loads()[0];
        assert_eq!((thinned.samples, thinned.rates.reads.round()), (12 * 16, 100.0));
    }
}
