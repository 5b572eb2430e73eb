//! Takes the copy of a tag whose team this storage is joining. Pages are taken only when the previous ones are durable.
//!
//! A single page is written together with the copy's progress. A group takes two writes: first its small rows alone, which
//! the store can turn into a table file, and then the rest with the progress. [`crate::shard::copy`] explains a crash in between.

use std::sync::Arc;

use plinth_service::Exit;
use plinth_store::{Batch, Change, Durability, Store, StoreError};
use plinth_types::{Tag, Version};
use tokio::sync::oneshot;

use super::history_client::HistoryClient;
use super::page_client;
use crate::faults;
use crate::format::row;
use crate::format::tables::USER;
use crate::shard::copy::{Copying, Want};
use crate::support::background::{InFlight, Task};
use crate::support::command::{FetchedPages, NextPage, TaskId};
use crate::support::env::Env;
use crate::support::shards::{Shard, Shards};
use crate::tasks::statistics::{ObservedWrite, Statistics};

/// Groups of pages may use as much memory as the window. Two are in flight, and small rows take three times their size.
const GROUP_MEMORY_FACTOR: usize = 6;

pub(crate) struct CopyReceiver {
    env: Arc<Env>,
    /// The fetchers of the current assignment.
    tasks: Vec<Task>,
    writes: InFlight<Box<PageWrite>>,
    /// The number of tasks that were started to fetch history.
    backfills: u64,
}

/// A write of pages that has finished.
pub(crate) struct PageWrite {
    task: TaskId,
    /// The second write of a group, if this is the first.
    rest: Option<Batch>,
    /// Covers `rest` too.
    observed: ObservedWrite,
    /// The page that the copy needed when the write began.
    want: Want,
    /// The copy's progress with these pages.
    progress: Copying,
    unchanged_since: Option<Version>,
    next: oneshot::Sender<NextPage>,
    result: Result<(), StoreError>,
}

impl CopyReceiver {
    pub(crate) fn new(env: Arc<Env>) -> CopyReceiver {
        CopyReceiver { env, tasks: Vec::new(), writes: InFlight::new(), backfills: 0 }
    }

    /// Stops the fetchers of the previous assignment. Progress that is being written still counts.
    pub(crate) fn end_assignment(&mut self) {
        self.tasks.clear();
    }

    /// Starts to fetch the remaining pages of a tag. Returns false if none remain, so that it can follow the logs.
    pub(crate) fn fetch(&mut self, shards: &mut Shards, tag: Tag) -> bool {
        let Some(shard) = shards.get(tag) else { return false };
        let Some(copy) = shard.stream.copy().filter(|it| !it.has_everything()) else {
            self.fetch_history(shards, tag);
            return false;
        };
        let Some((joining, want)) = shard.joining().zip(copy.want()) else { return true };
        if copy.record().keys > 0 {
            self.env.mark("storage.copy_resumed");
        }
        if joining.sources.is_empty() {
            let detail = "no member of its team runs that it could be copied from";
            shards.set_stall(tag, Some(detail.to_owned()));
            return true;
        }
        let (epoch, session) = (shards.orders().epoch(), shards.orders().session());
        let (env, task) = (Arc::clone(&self.env), TaskId { session, tag });
        let copies = shards.streams().filter(|it| it.tag() != Tag::SYSTEM && it.copy().is_some());
        let memory = env.limits.window_bytes / copies.count().max(1);
        let group_bytes = env.limits.flush_bytes.min(memory / GROUP_MEMORY_FACTOR);
        let fetch = page_client::fetch(env, epoch, task, joining.clone(), want, group_bytes);
        self.tasks.push(Task::spawn(&self.env.context, "fetching", fetch));
        true
    }

    /// Starts to fetch a joining tag's earlier history. The task outlives the assignment, and exits when the archive
    /// refuses it.
    fn fetch_history(&mut self, shards: &mut Shards, tag: Tag) {
        let Some(shard) = shards.get_mut(tag).filter(|_| tag != Tag::SYSTEM) else { return };
        let Some(joining) = shard.joining().cloned() else { return };
        self.backfills += 1;
        if !self.env.fault("storage.copies_no_history")
            && shard.stream.history_mut().begin_backfill(self.backfills)
        {
            let client =
                HistoryClient { env: Arc::clone(&self.env), tag, task: self.backfills, joining };
            drop(self.env.context.scope().spawn("fetching history", client.run()));
        }
    }

    /// Checks the pages that have arrived, and begins to write them.
    pub(crate) fn on_fetched(
        &mut self,
        shards: &mut Shards,
        statistics: &mut Statistics,
        task: TaskId,
        FetchedPages { pages, is_continuation, summary }: FetchedPages,
        next: oneshot::Sender<NextPage>,
    ) -> Result<(), Exit> {
        let (env, tag) = (&self.env, task.tag);
        let awaits_parent =
            shards.stream(tag).is_some_and(|it| shards.has_unfinished_parent(it.ranges()));
        let Some(Shard { stream, .. }) = shards.of_task(task) else { return Ok(()) };
        let Some((copy, want)) = stream.copy().and_then(|it| Some((it, it.want()?))) else {
            return Ok(());
        };
        if stream.is_writing() || awaits_parent {
            // Something else still writes these keys: an earlier assignment or a retired tag.
            let _ = next.send(NextPage::Retry(want));
            return Ok(());
        }

        let is_split = is_continuation && pages.len() > 1 && tag != Tag::SYSTEM;
        let (mut batch, mut progress, mut unchanged_since) = (Batch::new(), copy.clone(), None);
        if !is_continuation {
            copy.delete_uncounted(&mut batch, tag);
        }

        let unsealed = |error| Exit::failure(format!("a record can't be written: {error}"));
        for page in pages {
            let mut advanced = match progress.with(&page) {
                Ok(advanced) => advanced,
                Err(fault) => {
                    tracing::error!(%tag, source = %page.header.source, %fault, "a page of a copy is refused");
                    let _ = next.send(NextPage::SwitchSource(want));
                    return Ok(());
                }
            };
            faults::on_page(env.runtime(), &mut advanced);
            unchanged_since = page.header.unchanged_since;
            batch.0.extend(progress.batch(tag, page, &advanced).map_err(unsealed)?.0);
            progress = advanced;
        }
        summary.map_or(Ok(()), |it| it.put(&mut batch, tag)).map_err(unsealed)?;
        stream.begin_page();
        let observed = statistics.observe(&batch);

        // Small rows are written as they are.
        let rest = is_split.then(|| keep_small_rows(&mut batch, env.store.always_inline_bytes()));
        let store: &dyn Store = if is_split { env.store.rows().as_ref() } else { &*env.store };
        let write = store.write(batch, Durability::Synced);
        self.writes.push(async move {
            let result = write.await;
            Box::new(PageWrite {
                task,
                rest,
                observed,
                want,
                progress,
                unchanged_since,
                next,
                result,
            })
        });
        shards.set_stall(tag, None);
        Ok(())
    }

    pub(crate) async fn written(&mut self) -> Box<PageWrite> {
        self.writes.next().await
    }

    /// Asks for the next page. After the last one it returns the tag, which must then follow the logs.
    pub(crate) fn finish(
        &mut self,
        shards: &mut Shards,
        mut write: PageWrite,
    ) -> Result<Option<Tag>, Exit> {
        // Under a later assignment, the keys may belong to another tag.
        if write.rest.is_some()
            && write.result.is_ok()
            && shards.of_task(write.task).is_some()
            && !self.env.fault("storage.interrupted_group")
            && let Some(rest) = write.rest.take()
        {
            let written = self.env.store.write(rest, Durability::Synced);
            self.writes.push(async move { Box::new(PageWrite { result: written.await, ..write }) });
            return Ok(None);
        }

        let PageWrite { task, rest, observed, want, progress, unchanged_since, next, result } =
            write;
        drop(observed);
        let tag = task.tag;
        let Some(Shard { stream, .. }) = shards.get_mut(tag) else { return Ok(None) };
        if stream.copy().and_then(Copying::want).as_ref() != Some(&want) {
            return Ok(None);
        }
        if result.is_err() || rest.is_some() {
            stream.unflushed();
            result.or_else(|error| self.env.write_failed(tag, &error))?;
            let _ = next.send(NextPage::Retry(want));
            return Ok(None);
        }

        self.env.clear_disk_full();
        let (keys, bytes) = (progress.record().keys, progress.record().bytes);
        stream.take_copy(progress);
        if let Some(want) = stream.copy().and_then(Copying::want) {
            let _ = next.send(NextPage::Continue(want));
            return Ok(None);
        }
        if let Some(version) = unchanged_since {
            stream.history_mut().backdate(version);
        }
        tracing::info!(%tag, keys, bytes, "a copy has come, and follows the logs now");
        self.fetch_history(shards, tag);
        Ok(Some(tag))
    }

    /// Handles the report that every log has dropped a tag's next mutations.
    ///
    /// A newcomer copies the tag again, and its puller exits. A member can only report the loss and keep retrying,
    /// until the director assigns it a new copy.
    pub(crate) fn on_dropped(
        &mut self,
        shards: &mut Shards,
        task: TaskId,
        detail: String,
        retry: oneshot::Sender<()>,
    ) {
        let tag = task.tag;
        let Some(shard) = shards.of_task(task) else { return };
        let is_member = shard.joining().is_none();
        if is_member && !std::mem::replace(&mut shard.pull.has_lost_data, true) {
            tracing::error!(%tag, detail, "what was durable here is not there any more");
        }
        // A newcomer with a write in flight restarts at the puller's next report.
        if is_member || shard.stream.is_writing() {
            shards.set_stall(tag, Some(detail));
            let _ = retry.send(());
            return;
        }
        tracing::warn!(%tag, detail, "the copy is begun again");
        self.env.mark("storage.copy_again");
        shard.restart_copy();
        self.fetch(shards, tag);
    }
}

/// Leaves only the rows with inline values in a batch, and returns its other changes.
fn keep_small_rows(batch: &mut Batch, inline_bytes: usize) -> Batch {
    let is_other = |change: &mut Change| match change {
        Change::Put(USER, _, stored) => row::value_bytes(stored) > inline_bytes,
        other => {
            assert_ne!(
                other.table(),
                USER,
                "a deletion would follow the rows that it must precede"
            );
            true
        }
    };
    Batch(batch.0.extract_if(.., is_other).collect())
}
