//! Ranks prefixes, keys and users by their sampled load. No I/O.

use std::collections::BTreeMap;

use plinth_api::activity::{AccessRates, Top, TopKey, TopOrder, TopUser};
use plinth_types::Key;

use super::samples::KeyLoad;
use crate::viewer::Viewer;

/// Under a uniform load, a key that happens to be sampled would seem to have the rate of thousands of keys.
const SIGNIFICANT_SAMPLES: u32 = 4;

#[derive(Default)]
struct Sum {
    rates: AccessRates,
    samples: u32,
    is_estimate: bool,
}

impl Sum {
    fn add(&mut self, load: &KeyLoad) {
        self.rates.reads += load.rates.reads;
        self.rates.writes += load.rates.writes;
        self.rates.conflicts += load.rates.conflicts;
        self.samples += load.samples;
        self.is_estimate |= !load.exact;
    }

    fn rounded(&self) -> AccessRates {
        let AccessRates { reads, writes, conflicts } = self.rates;
        let [reads, writes, conflicts] =
            [reads, writes, conflicts].map(|it| (it * 100.0).round() / 100.0);
        AccessRates { reads, writes, conflicts }
    }
}

/// Ranks loads whose keys begin with `prefix`. Keys that the viewer may not read count nowhere, or the sums for longer
/// and longer prefixes would spell them out.
pub fn rank(
    loads: &[KeyLoad],
    viewer: &Viewer,
    prefix: &Key,
    order: TopOrder,
    limit: usize,
) -> Top {
    let mut total = Sum::default();
    let mut prefixes: BTreeMap<(&[u8], bool), Sum> = BTreeMap::new();
    let mut keys: BTreeMap<(&[u8], bool), Sum> = BTreeMap::new();
    let mut users: BTreeMap<&str, Sum> = BTreeMap::new();

    for load in loads.iter().filter(|load| viewer.sees_key(&load.key)) {
        total.add(load);
        keys.entry((load.key.as_bytes(), load.range)).or_default().add(load);
        if let Some(folder) = next_folder(load.key.as_bytes(), prefix.0.len()) {
            prefixes.entry((folder, true)).or_default().add(load);
        }
        if viewer.sees_caller(&load.user) {
            users.entry(&load.user).or_default().add(load);
        }
    }

    let [prefixes, keys] = [prefixes, keys].map(|sums| {
        let rows = busiest(sums, order).take(limit);
        rows.map(|((key, range), rates)| TopKey { key: key.into(), range, rates }).collect()
    });
    let users = busiest(users, order).take(limit);
    let users = users.map(|(user, rates)| TopUser { user: user.to_owned(), rates }).collect();
    Top {
        total: total.rounded(),
        prefixes,
        keys,
        users,
        redacted: viewer.is_restricted(),
        ..Top::default()
    }
}

/// Returns `key` up to the first `/` after `skipped` bytes. A leading `/` alone is not a folder.
fn next_folder(key: &[u8], skipped: usize) -> Option<&[u8]> {
    let end = (skipped.max(1)..key.len()).find(|at| key[*at] == b'/')?;
    Some(&key[..=end])
}

fn busiest<K>(sums: BTreeMap<K, Sum>, order: TopOrder) -> impl Iterator<Item = (K, AccessRates)> {
    let rate = |Sum { rates, .. }: &Sum| match order {
        TopOrder::Total => rates.reads + rates.writes,
        TopOrder::Reads => rates.reads,
        TopOrder::Writes => rates.writes,
        TopOrder::Conflicts => rates.conflicts,
    };

    let mut rows = Vec::from_iter(sums);
    rows.retain(|(_, sum)| {
        rate(sum) > 0.0 && (!sum.is_estimate || sum.samples >= SIGNIFICANT_SAMPLES)
    });
    rows.sort_by(|(_, a), (_, b)| rate(b).total_cmp(&rate(a)));
    rows.into_iter().map(|(name, sum)| (name, sum.rounded()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::samples::{Access, Samples, Subject};
    use super::*;
    use crate::viewer::CallerName;

    #[test]
    fn a_hot_key_and_a_single_conflict_stand_out_from_many_cold_keys() {
        let mut samples = Samples::default();
        let mut add = |micros, access, key: &str| {
            let (now, caller) = (Duration::from_micros(micros), CallerName::Role("a"));
            samples.add(now, access, &Subject::key(&key.into()), &caller);
        };
        add(0, Access::Conflict, "lock");
        for number in 0..300_000 {
            let key = if number % 10 == 0 {
                "/app/hot".to_owned()
            } else {
                format!("/app/cold/{number}")
            };
            add(number * 100, Access::Read, &key);
        }
        let top = |prefix: &str, order| {
            let loads = samples.select(Duration::from_secs(30), 30, &prefix.into(), 1).loads();
            rank(&loads, &Viewer::Open, &prefix.into(), order, 10)
        };
        let names = |rows: &[TopKey]| Vec::from_iter(rows.iter().map(|row| row.key.to_string()));

        let all = top("", TopOrder::Total);
        assert!((all.total.reads - 10_000.0).abs() < 1.0, "{all:?}");
        assert_eq!(names(&all.keys), ["/app/hot"]);
        assert!((750.0..1_250.0).contains(&all.keys[0].rates.reads), "{all:?}");
        assert_eq!(names(&all.prefixes), ["/app/"]);
        assert_eq!(names(&top("/app/", TopOrder::Reads).prefixes), ["/app/cold/"]);
        assert_eq!(names(&top("", TopOrder::Conflicts).keys), ["lock"]);
    }
}
