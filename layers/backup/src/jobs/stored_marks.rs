//! Keeps time marks in the database while the continuous backup is behind, so that they outlast the gateways' memory.
//!
//! | key below `\xff/backup/` | value, in postcard |
//! |---|---|
//! | `marks/VERSION` | a batch of marks that ends with this version |
//! | `job/marks` | the newest mark in those batches |
//!
//! Any gateway adds a batch when one is due. Two may do so at once, so batches can overlap.

use std::sync::Arc;

use plinth_system_config::backup::Point;
use plinth_types::{BACKUP_KEYS, Key, KeyRange, Mutation, Value, Version};
use tokio::sync::watch;

use super::backup::Backup;
use super::claim::JobKind;
use super::clock::{Clock, push_mark};
use super::env::{Env, WITHIN};
use super::rows::Rows;
use super::timeline::TimelineState;
use crate::Error;

/// The time between two batches, and the lag of the backup from which they are written.
const PERIOD_MS: u64 = 5_000;
/// No batch is added once the backup is this far behind, so that a bucket that never returns cannot fill the disk.
const LONGEST_LAG_MS: u64 = 7 * 86_400_000;
/// The maximum number of marks in a batch.
const BATCH: usize = 1_000;

fn newest_key() -> Key {
    Key::from([BACKUP_KEYS, b"job/marks"].concat())
}

fn batch_key(last: Version) -> Key {
    Key::from([BACKUP_KEYS, format!("marks/{:016x}", last.0).as_bytes()].concat())
}

/// Returns the keys of the batches that end after `after`, and no later than `through`.
fn batches(after: Version, through: Version) -> KeyRange {
    KeyRange { from: batch_key(after.plus(1)), to: Some(batch_key(through.plus(1))) }
}

/// Stores this gateway's marks while the backup is behind, and removes the stored ones afterwards.
pub(super) async fn keep(env: Arc<Env>, mut jobs: watch::Receiver<Option<Rows>>) {
    while jobs.changed().await.is_ok() {
        let Some(rows) = jobs.borrow_and_update().clone() else { continue };
        if let Err(error) = update(&env, &rows).await {
            tracing::debug!(%error, "cannot store the times of the backup's versions");
        }
    }
}

async fn update(env: &Env, rows: &Rows) -> Result<(), Error> {
    let Some(record) = rows.record::<Backup>(JobKind::Continuous) else { return Ok(()) };
    let is_wanted = record.job.needed_version(&env.topology()?.live.recorded.config).is_some();
    let timeline = record.job.timeline.filter(|_| is_wanted);
    let newest: Option<Point> =
        rows.get(&newest_key()).and_then(|value| postcard::from_bytes(value.as_bytes()).ok());

    let mutations = decide(timeline.as_ref(), newest, &mut env.clock());
    if !mutations.is_empty() {
        let version = env.database.read_version(WITHIN).await?;
        let reads = vec![KeyRange::single(&newest_key())];
        env.database.commit_raw(version, reads, mutations, WITHIN).await?;
    }
    Ok(())
}

/// Returns the writes that are due. `timeline` is `None` if the backup is stopped, and `newest` is the newest stored mark.
fn decide(
    timeline: Option<&TimelineState>,
    newest: Option<Point>,
    clock: &mut Clock,
) -> Vec<Mutation> {
    if let Some(newest) = newest {
        // During an outage of the bucket, the timeline's own times are too old to vouch for a new process's clock.
        clock.confirm_after(newest.unix_ms);

        if timeline.is_none_or(|timeline| newest.version <= timeline.mark.version) {
            let all = batches(Version::ZERO, newest.version);
            return vec![Mutation::ClearRange(all), Mutation::Clear { key: newest_key() }];
        }
    }
    let Some(timeline) = timeline else { return Vec::new() };

    let first = newest.unwrap_or(timeline.mark);
    let lag_ms = clock.estimate().saturating_sub(timeline.checked.unix_ms);
    let is_behind = (PERIOD_MS..LONGEST_LAG_MS).contains(&lag_ms);
    if !is_behind || clock.estimate() < first.unix_ms + PERIOD_MS {
        return Vec::new();
    }

    let marks = clock.marks_from(first, Version(u64::MAX));
    let batch: Vec<Point> = marks.into_iter().skip(1).take(BATCH).collect();
    let Some(last) = batch.last() else { return Vec::new() };
    vec![
        Mutation::Set { key: batch_key(last.version), value: encode(&batch) },
        Mutation::Set { key: newest_key(), value: encode(last) },
    ]
}

fn encode(value: &impl serde::Serialize) -> Value {
    // Marks consist of numbers, so this cannot fail.
    postcard::to_vec(value).unwrap_or_default().into()
}

/// Returns `first` and the marks after it up to a version: the stored ones, and then this gateway's own.
pub(super) async fn marks_from(
    env: &Env,
    first: Point,
    through: Version,
) -> Result<Vec<Point>, Error> {
    let mut marks = vec![first];

    let is_remembered = env.clock().reaches_back_to(first.version);
    let mut rest = (!is_remembered).then(|| batches(first.version, through));
    while let Some(range) = rest.filter(|range| !range.is_empty()) {
        // Batches never change, and a long outage has too many of them for one read version.
        let version = env.database.read_version(WITHIN).await?;
        let page = env.database.scan(&range, version, 1_000, WITHIN).await?;
        for row in page.rows {
            push_batch(&mut marks, &row.value);
        }
        rest = page.rest;
    }

    let last = marks.pop().unwrap_or(first);
    marks.extend(env.clock().marks_from(last, through));
    Ok(marks)
}

fn push_batch(marks: &mut Vec<Point>, value: &Value) {
    // A batch that cannot be decoded costs only its times, and must not stop the uploads.
    let batch: Vec<Point> = postcard::from_bytes(value.as_bytes()).unwrap_or_default();
    for mark in batch {
        push_mark(marks, mark);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Version N is marked in second N.
    fn point(second: u64) -> Point {
        Point { version: Version(second), unix_ms: 1_800_000_000_000 + second * 1_000 }
    }

    /// Returns the rows after some seconds in which the backup has uploaded nothing.
    fn outage(timeline: &TimelineState, seconds: u64) -> BTreeMap<Key, Value> {
        let mut rows = BTreeMap::<Key, Value>::new();
        let mut clock = Clock::new(point(0).unix_ms);
        clock.confirm();
        for second in 1..=seconds {
            clock.observe(second * 1_000, point(second).unix_ms);
            clock.mark(Version(second));

            let newest: Option<Point> =
                rows.get(&newest_key()).map(|row| postcard::from_bytes(row.as_bytes()).unwrap());
            for mutation in decide(Some(timeline), newest, &mut clock) {
                let Mutation::Set { key, value } = mutation else { panic!("a removal") };
                rows.insert(key, value);
            }
        }
        rows
    }

    #[test]
    fn the_times_of_an_outage_outlast_the_gateway() {
        let timeline = TimelineState::new(String::new(), point(0));
        assert!(outage(&timeline, 4).is_empty(), "the backup is not behind yet");

        let rows = outage(&timeline, 62);
        let range = batches(Version::ZERO, Version(60));
        let mut marks = vec![point(0)];
        for (_, value) in rows.range(range.from..range.to.unwrap()) {
            // Two gateways may have stored the same marks.
            push_batch(&mut marks, value);
            push_batch(&mut marks, value);
        }
        assert_eq!(marks, (0..=60).map(point).collect::<Vec<_>>());
    }

    #[test]
    fn a_quick_restart_during_an_outage_records_times_at_once() {
        let timeline = TimelineState::new(String::new(), point(0));
        for (second, is_trusted) in [(608, true), (4_200, false)] {
            let mut clock = Clock::new(point(second).unix_ms);
            decide(Some(&timeline), Some(point(600)), &mut clock);
            assert_eq!(clock.trusted().is_some(), is_trusted, "a start in second {second}");
        }
    }

    #[test]
    fn stored_marks_are_removed_once_they_are_uploaded_or_the_backup_is_stopped() {
        let behind = TimelineState::new(String::new(), point(59));
        let uploaded = TimelineState::new(String::new(), point(60));
        for (timeline, removes) in [(Some(&behind), false), (Some(&uploaded), true), (None, true)] {
            let mutations = decide(timeline, Some(point(60)), &mut Clock::new(point(61).unix_ms));
            assert_eq!(matches!(mutations.first(), Some(Mutation::ClearRange(_))), removes);
        }
    }
}
