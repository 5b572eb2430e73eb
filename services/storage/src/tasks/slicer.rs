//! Reads the rows of large deletions on another thread, and paces their slices. A storage handles one deletion at a time,
//! which bounds their memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use plinth_service::Exit;
use plinth_store::StoreError;
use plinth_types::{Tag, Version};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::shard::window::{RowBudget, Slices};
use crate::support::background::InFlight;
use crate::support::env::{Env, disk_failed};
use crate::support::shards::Shards;
use crate::tasks::ingest::{Advance, DAMAGE_PAUSE};

/// The number of transactions whose budgets are remembered.
const BUDGETS: usize = 512;

pub(crate) struct Slicer {
    env: Arc<Env>,
    next: InFlight<Box<DueSlice>>,
    /// The budgets that recent transactions have left. All ranges and shards of a transaction share one.
    budgets: BTreeMap<Version, RowBudget>,
    /// No damaged rows are read again before this time. The retries of their tag's pull call [`Slicer::start`].
    retry_at: Instant,
}

/// A deletion whose next slice may be applied.
pub(crate) struct DueSlice {
    tag: Tag,
    slices: Slices,
    /// The failure of the read of its rows.
    error: Option<StoreError>,
}

impl Slicer {
    pub(crate) fn new(env: Arc<Env>) -> Slicer {
        Slicer { env, next: InFlight::new(), budgets: BTreeMap::new(), retry_at: Instant::now() }
    }

    /// Begins to read the rows of the oldest committed deletion, unless another is in progress.
    pub(crate) fn start(&mut self, shards: &mut Shards) {
        if self.next.len() > 0 {
            return;
        }

        // A released tag flushes nothing, and its rows may be swept away.
        let due = shards
            .sharing()
            .filter(|stream| stream.deletion_damage().is_none() || self.retry_at <= Instant::now())
            .filter_map(|stream| Some((stream.due_deletions().next()?.version, stream.tag())));
        let Some((version, tag)) = due.min() else { return };
        let begun = shards.get_mut(tag).and_then(|shard| shard.stream.begin_slices());
        let Some(mut slices) = begun else { return };

        if let Some(left) = self.budgets.get(&version) {
            slices.deletion.budget = *left;
        }
        self.env.mark("storage.slices_deletion");
        self.next.push(self.env.read_disk(move |store| {
            let error = slices.read(store).err();
            Box::new(DueSlice { tag, slices, error })
        }));
    }

    pub(crate) async fn due(&mut self) -> Box<DueSlice> {
        self.next.next().await
    }

    /// Applies a slice. After the last one, returns the tag whose feeds and flushes may continue.
    pub(crate) fn apply(
        &mut self,
        shards: &mut Shards,
        mut due: Box<DueSlice>,
    ) -> Result<Option<Advance>, Exit> {
        let tag = due.tag;
        match due.error.take() {
            // Removing the range as a whole would cancel watches that another replica can serve.
            Some(error @ StoreError::Corrupt { .. }) => {
                if let Some(shard) = shards.get_mut(tag) {
                    shard.fail_slices(&due.slices, error);
                }
                self.retry_at = Instant::now() + DAMAGE_PAUSE;
                self.start(shards);
                return Ok(None);
            }
            Some(error) => return Err(disk_failed(&error)),
            None => {}
        }

        let mut advance = None;
        if let Some(shard) = shards.get_mut(tag) {
            let stream = &mut shard.stream;
            let limits = &self.env.limits;
            if !stream.apply_slice(&mut due.slices, limits.slice_keys) {
                // The next slice is due once the driver has let other tasks run, so waiting requests come first.
                let pause = limits.slice_pause;
                self.next.push(async move {
                    yield_now().await;
                    if !pause.is_zero() {
                        sleep(pause).await;
                    }
                    due
                });
                return Ok(None);
            }
            let committed_before = stream.committed();
            advance = Some(Advance { tag, applied: stream.version(), committed_before });
        }

        if self.budgets.len() >= BUDGETS {
            self.budgets.pop_first();
        }
        self.budgets.insert(due.slices.deletion.version, due.slices.deletion.budget);
        self.start(shards);
        Ok(advance)
    }
}
