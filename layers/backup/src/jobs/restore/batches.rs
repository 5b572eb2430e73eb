//! Cuts a backup's objects into the commits of a `direct` restore, and reads ahead of them. No I/O of its own.

use futures::future::try_join;
use futures::{FutureExt as _, Stream, StreamExt as _};
use plinth_types::{Key, Mutation};

use super::mapping;
use crate::{Error, Step};

/// The mutations of one commit, and the progress that it records.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) mutations: Vec<Mutation>,
    /// The object and the entry in it that follow the batch. Gateways of every release resume from this.
    pub(super) position: (usize, usize),
    /// The number of the backup's entries that it applies, including overwritten ones.
    pub(super) rows: u64,
    /// The stored size of the objects that have ended since the previous batch.
    pub(super) bytes: u64,
}

/// Collects entries until they fill a commit. Small segments therefore share one.
pub(super) struct Batcher {
    /// The position of the first entry that is not committed yet.
    start: (usize, usize),
    commit_bytes: usize,
    open: Batch,
    /// The size of the entries in `open`.
    size: usize,
}

impl Batcher {
    pub(super) fn new(start: (usize, usize), commit_bytes: usize) -> Self {
        Batcher { start, commit_bytes, open: Batch::default(), size: 0 }
    }

    /// Adds the next object, and returns the batches that it has filled.
    pub(super) fn push(&mut self, step: Step) -> Vec<Batch> {
        let Step { position, bytes, entries } = step;
        let skipped = if position == self.start.0 { self.start.1 } else { 0 };
        let mut full = Vec::new();
        for (index, entry) in entries.into_iter().enumerate().skip(skipped) {
            self.size += entry.size();
            self.open.mutations.push(mapping::exact(entry));
            if self.size >= self.commit_bytes {
                full.push(self.close((position, index + 1)));
            }
        }
        self.open.bytes += bytes;
        full
    }

    /// Returns the last batch, whose position lies after every object.
    pub(super) fn finish(mut self) -> Batch {
        self.close((usize::MAX, 0))
    }

    fn close(&mut self, position: (usize, usize)) -> Batch {
        let Batch { mut mutations, bytes, .. } = std::mem::take(&mut self.open);
        self.size = 0;
        let rows = mutations.len() as u64;
        keep_last_writes(&mut mutations);
        Batch { mutations, position, rows, bytes }
    }
}

/// Returns the key of a mutation whose result depends on no earlier one, and that changes no other key.
const fn restored_key(mutation: &Mutation) -> Option<&Key> {
    match mutation {
        Mutation::Restore { key, .. } | Mutation::RestoreRow { key, .. } => Some(key),
        _ => None,
    }
}

/// Sorts the restored rows of one commit by key, and keeps only the last of each key. The log repeats busy keys, and
/// every service would pay for each repetition. No row moves past another kind of mutation, such as a range clear.
pub fn keep_last_writes(mutations: &mut Vec<Mutation>) {
    // The sort is stable, so a key's rows stay in the order of the log. It is linear for a page, which is sorted already.
    for rows in mutations.split_mut(|it| restored_key(it).is_none()) {
        rows.sort_by(|a, b| restored_key(a).cmp(&restored_key(b)));
    }

    // `dedup_by` drops the later of two, so that one takes the earlier one's place first.
    mutations.dedup_by(|later, earlier| {
        let is_same = restored_key(later).is_some_and(|key| restored_key(earlier) == Some(key));
        if is_same {
            std::mem::swap(later, earlier);
        }
        is_same
    });
}

/// Writes each item in turn, and reads the next one meanwhile. A stream's downloads advance only while it is polled.
///
/// A failed read is reported after the write before it has ended. Dropping that write would leave a commit in doubt, and
/// the job could then not record the failure in its row.
///
/// # Errors
/// The first failure of a read or a write.
pub async fn write_reading_ahead<T, F: Future<Output = Result<(), Error>>>(
    mut items: impl Stream<Item = Result<T, Error>> + Unpin,
    mut write: impl FnMut(T) -> F,
) -> Result<(), Error> {
    let mut next = items.next().await;
    while let Some(item) = next {
        ((), next) = try_join(write(item?), items.next().map(Ok)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;
    use std::time::Duration;

    use futures::stream;
    use plinth_types::{Row, Version};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::format::{Action, Entry, Fields};

    const SECOND: Duration = Duration::from_secs(1);

    fn batches(objects: &[Vec<Entry>], start: (usize, usize), commit_bytes: usize) -> Vec<Batch> {
        let (mut batcher, mut batches) = (Batcher::new(start, commit_bytes), Vec::new());
        for (position, entries) in objects.iter().cloned().enumerate().skip(start.0) {
            batches.extend(batcher.push(Step { position, bytes: 1, entries }));
        }
        batches.push(batcher.finish());
        batches
    }

    fn apply(rows: &mut BTreeMap<Key, Row>, mutation: Mutation) {
        match mutation {
            Mutation::Restore { key, value: Some(value), changed } => {
                rows.insert(key, Row::new(value, changed));
            }
            Mutation::Restore { key, value: None, .. } => drop(rows.remove(&key)),
            Mutation::RestoreRow { key, row } => drop(rows.insert(key, *row)),
            Mutation::ClearRange(range) => rows.retain(|key, _| !range.contains(key.as_bytes())),
            other => panic!("a new cluster got {other:?}"),
        }
    }

    /// Returns a few objects with changes of a few keys. Some objects are empty.
    fn random_objects(mut state: u64) -> Vec<Vec<Entry>> {
        let mut below = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % bound
        };
        let (mut objects, key) = (vec![Vec::new(); 8], |number: u64| Key::from(vec![number as u8]));
        let mut object = 0;
        for version in 1..=60 {
            let (first, value) = (below(6), vec![version].into());
            let action = match below(8) {
                0 => Action::ClearUntil(key(first + 1 + below(3))),
                1 => Action::Clear,
                2 => Action::SetRow(value, Fields { created: None, count: 2, lease: None }),
                _ => Action::Set(value),
            };
            let version = Some(Version(version.into()));
            object = (object + below(20).saturating_sub(17) as usize).min(7);
            objects[object].push(Entry { key: key(first), version, action });
        }
        objects
    }

    #[test]
    fn each_position_names_the_state_that_its_batch_leaves_and_can_be_resumed() {
        for seed in 0..200 {
            let objects = random_objects(seed);
            let replayed = |end: (usize, usize)| {
                let mut rows = BTreeMap::new();
                for (object, entries) in objects.iter().enumerate() {
                    for (_, entry) in (0..).zip(entries).filter(|it| (object, it.0) < end) {
                        apply(&mut rows, mapping::exact(entry.clone()));
                    }
                }
                rows
            };

            let (mut rows, mut counted) = (BTreeMap::new(), 0);
            for batch in batches(&objects, (0, 0), 400) {
                batch.mutations.into_iter().for_each(|it| apply(&mut rows, it));
                assert_eq!(rows, replayed(batch.position), "seed {seed}");
                counted += batch.rows;

                // A successor may cut its commits elsewhere.
                let (mut resumed, mut total) = (rows.clone(), counted);
                for rest in batches(&objects, batch.position, 700) {
                    rest.mutations.into_iter().for_each(|it| apply(&mut resumed, it));
                    total += rest.rows;
                }
                assert_eq!((resumed, total), (replayed((usize::MAX, 0)), 60), "seed {seed}");
            }
        }
    }

    #[test]
    fn a_commit_has_each_key_once_and_in_order() {
        let set =
            |key: &str| Entry { key: key.into(), version: None, action: Action::Set("v".into()) };
        let objects = [vec![set("b"), set("a")], vec![set("b"), set("b")]];
        let batch = batches(&objects, (0, 0), usize::MAX).remove(0);
        let keys: String = batch.mutations.iter().map(|it| it.range().from.to_string()).collect();
        assert_eq!((keys.as_str(), batch.rows, batch.bytes), ("ab", 4, 2));
    }

    /// Writes five items, each of which takes a second to read and two to write. Returns the error, the numbers of items
    /// read and written, and the seconds.
    async fn copy(bad_read: u32, bad_write: u32) -> (Option<String>, u32, u32, u64) {
        let (read, written, started) = (&Cell::new(0), &Cell::new(0), Instant::now());
        let fail_if =
            |is_bad, why: &str| if is_bad { Err(Error::Refused(why.into())) } else { Ok(()) };
        let items = stream::iter(1..=5).then(|item| async move {
            sleep(SECOND).await;
            read.set(item);
            fail_if(item == bad_read, "read").map(|()| item)
        });
        let write = |item| async move {
            fail_if(item == bad_write, "write")?;
            sleep(2 * SECOND).await;
            assert!(read.get() <= item + 1, "more than one item was read ahead");
            assert_eq!(written.replace(item), item - 1);
            Ok(())
        };
        let error = write_reading_ahead(Box::pin(items), write).await.err();
        (error.map(|it| it.to_string()), read.get(), written.get(), started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_read_is_waited_for() {
        assert_eq!(copy(0, 0).await, (None, 5, 5, 11));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_read_lets_the_write_before_it_end() {
        assert_eq!(copy(3, 0).await, (Some("read".into()), 3, 2, 5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_write_does_not_wait_for_the_next_read() {
        assert_eq!(copy(0, 2).await, (Some("write".into()), 2, 1, 3));
    }
}
