//! The task that fetches a tag's earlier history for a new copy, and the driver's part of each of its steps.
//!
//! The task begins when the rows are whole, and continues after the storage has become a member, so it never holds up a
//! repair. It takes what each member has below the floor, and gives up on one that keeps failing. A restart ends it, unless
//! the storage is still joining.

use std::collections::VecDeque;
use std::sync::Arc;

use plinth_api::storage::{CopySource, HISTORY_PAGE, HistoryRequest, Joining};
use plinth_api::{ErrorCode, Target};
use plinth_store::{Batch, Durability, Store as _};
use plinth_types::{Tag, Value, Version};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::page_client::{SMALL_PAGE, move_pause, page_bytes};
use crate::format::history::archive::backfill::PeriodWriter;
use crate::format::history::archive::{Archive, Retention};
use crate::support::background::backoff;
use crate::support::command::{BackfillAction, BackfillStep, BackfillTerms, Command};
use crate::support::env::Env;
use crate::support::shards::Shards;
use crate::support::transfer::TransferLimit;
use crate::tasks::retention;

/// The failures in a row after which a member is not asked again. They take longer than a recovery usually does.
const ATTEMPTS: usize = 8;

/// Takes a step on the driver's task. A flush may be due afterwards.
pub(crate) fn take_backfill_step(env: &Env, shards: &mut Shards, step: BackfillStep) {
    let BackfillStep { tag, task, action, reply } = step;
    let mut retention = retention::limits(env, shards, tag, retention::spare_bytes(env));
    let epoch = shards.orders().epoch();

    let Some(stream) = shards.get_mut(tag).map(|shard| &mut shard.stream) else { return };
    let Some(through) = stream.archive().backfill_through(task) else { return };
    if stream.generation().is_none() || stream.is_retired() {
        return stream.history_mut().stop_backfill();
    }
    if !stream.prepare_backfill() {
        let _ = reply.send(None);
        return;
    }

    let batch = match action {
        BackfillAction::Discard => Archive::discard_period(tag, through),
        BackfillAction::Write(batch) => batch,
        BackfillAction::Add(period) => {
            stream.history_mut().add_period(task, *period);
            Batch::new()
        }
        BackfillAction::Stop => return stream.history_mut().stop_backfill(),
        BackfillAction::End => return stream.history_mut().end_backfill(),
    };
    let write = env.store.write(batch, Durability::Buffered);

    retention.index_interval = env.limits.index_interval;
    let through = stream.archive().backfill_through(task).unwrap_or(through);
    let limit = retention.hold_on(through).map_or(retention.limits.bytes, |hold| hold.bytes);
    let progress = BackfillTerms {
        epoch,
        through,
        retention: stream.history().adapted(&retention),
        free_bytes: limit.saturating_sub(stream.archive().bytes_with_periods()),
    };
    let _ = reply.send(Some((progress, write)));
}

/// The reason why a period was not copied.
enum Failure {
    /// This storage takes no more history.
    Ended,
    /// The member will not give any.
    Refused(String),
    /// The member may give it later.
    Transient(String),
}

/// Fetches the history of one tag.
pub(super) struct HistoryClient {
    pub(super) env: Arc<Env>,
    pub(super) tag: Tag,
    pub(super) task: u64,
    pub(super) joining: Joining,
}

impl HistoryClient {
    pub(super) async fn run(self) {
        let result = self.copy_all().await;
        if result.is_err() {
            // The history may be full, with a part of a period written.
            let _ = self.step(BackfillAction::Discard).await;
        }
        // Otherwise each new assignment would fetch the period that does not fit again.
        let is_over = matches!(result, Err(Failure::Ended));
        let _ = self.step(if is_over { BackfillAction::End } else { BackfillAction::Stop }).await;
    }

    async fn copy_all(&self) -> Result<(), Failure> {
        let (env, tag) = (&self.env, self.tag);
        let mut progress = loop {
            match self.step(BackfillAction::Discard).await {
                Err(Failure::Transient(_)) => sleep(env.limits.retry_delay).await,
                result => break result?,
            }
        };

        let mut sources: VecDeque<_> =
            self.joining.sources.iter().map(|it| (it, 0, TransferLimit::default())).collect();
        while progress.through > Version::ZERO
            && let Some((source, failures, mut time_limit)) = sources.pop_front()
        {
            match self.copy_period(source, &mut time_limit, progress).await {
                Ok(None) => continue,
                Ok(Some(next)) => {
                    env.mark("storage.history_copied");
                    progress = next;
                    sources.push_front((source, 0, time_limit));
                    continue;
                }
                Err(Failure::Ended) => return Err(Failure::Ended),
                Err(Failure::Transient(_)) if failures + 1 < ATTEMPTS => {
                    sources.push_back((source, failures + 1, time_limit));
                    sleep(backoff(env.limits.retry_delay, failures)).await;
                }
                Err(Failure::Transient(detail) | Failure::Refused(detail)) => {
                    tracing::info!(%tag, source = %source.store, detail, "a member does not give its history");
                }
            }
            progress = self.step(BackfillAction::Discard).await?;
        }
        Ok(())
    }

    /// Copies the next period from a member. Returns `None` if that has no earlier history.
    async fn copy_period(
        &self,
        source: &CopySource,
        time_limit: &mut TransferLimit,
        mut progress: BackfillTerms,
    ) -> Result<Option<BackfillTerms>, Failure> {
        let (env, tag, rate) = (&self.env, self.tag, self.joining.bytes_per_second);
        let (peers, runtime) = (env.context.peers(), env.context.runtime());
        let target = &Target::from(&source.peer.pid);
        let usual = env.limits.pull_wait + env.limits.peer_timeout;
        let limit_bytes =
            if env.fault("storage.small_pages") { SMALL_PAGE } else { page_bytes(env, rate) };

        let mut writer =
            PeriodWriter::new(tag, Retention { now_ms: runtime.unix_ms(), ..progress.retention });
        let mut cursor = None;
        loop {
            let (started, BackfillTerms { epoch, through, .. }) = (Instant::now(), progress);
            let request = HistoryRequest { epoch, tag, through, cursor, limit_bytes };
            let (endpoint, request) = (&HISTORY_PAGE, &request);
            let call = |limit| peers.call(target, endpoint, request, Some(epoch), limit);
            let response = time_limit.run(usual, call).await;
            let packed = response.map(|it| it.record.0).map_err(|error| match error.code() {
                // The member has left the team.
                Some(ErrorCode::WrongShard) => Failure::Refused(error.to_string()),
                _ => Failure::Transient(error.to_string()),
            })?;

            let bytes = packed.len();
            let added;
            (added, writer) = runtime.unblock(move || (writer.add(&packed), writer)).await;
            let (batch, next) = added.map_err(|error| Failure::Transient(error.to_string()))?;
            if writer.bytes() > progress.free_bytes {
                return Err(Failure::Ended);
            }
            progress = self.step(BackfillAction::Write(batch)).await?;

            if let Some(rate) = rate {
                sleep(move_pause(bytes, rate, started.elapsed())).await;
            }
            cursor = next.map(Value::from);
            if cursor.is_none() {
                break;
            }
        }

        let Some(mut period) = writer.finish().filter(|it| !it.is_empty()) else { return Ok(None) };
        let period = env.read_disk(move |store| {
            period.choose_summary(store, tag);
            Box::new(period)
        });
        self.step(BackfillAction::Add(period.await)).await.map(Some)
    }

    /// Has the driver take a step, and waits for its write. After a failed write, the next flush reports the disk.
    async fn step(&self, action: BackfillAction) -> Result<BackfillTerms, Failure> {
        let (reply, response) = oneshot::channel();
        let step = BackfillStep { tag: self.tag, task: self.task, action, reply };
        self.env.commands.send(Command::Backfill(step)).await.map_err(|_| Failure::Ended)?;

        let response = response.await.map_err(|_| Failure::Ended)?;
        let (progress, write) =
            response.ok_or_else(|| Failure::Transient("the copy is not whole".to_owned()))?;
        write.await.map(|()| progress).map_err(|_| Failure::Ended)
    }
}
