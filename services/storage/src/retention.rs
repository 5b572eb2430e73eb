//! The expiry of history on disk. A shard's own history expires with its next flush; this module makes that flush
//! due, and deletes the history of former parents, which have no flushes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::storage::HistoryLimits;
use plinth_service::Exit;
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_types::Tag;
use tokio::time::Instant;

use crate::background::InFlight;
use crate::env::Env;
use crate::history::archive::{Archive, Retention};
use crate::records;
use crate::shards::Shards;
use crate::stream::Stream;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the bytes of history that all tags together may keep now. History never takes more space than is still free
/// above the disk's reserve, so it is gone before commits are refused for lack of space.
pub(crate) fn history_bytes(env: &Env, shards: &Shards) -> u64 {
    if env.fault("storage.keeps_no_history") {
        return 0;
    }
    let spare = env.disk_space().map(|disk| disk.free_bytes.saturating_sub(disk.reserve()));
    shards.orders().history().bytes.min(spare.unwrap_or(u64::MAX))
}

/// Returns the limits of one tag's archive.
pub(crate) fn limits(env: &Env, shards: &Shards, tag: Tag, history_bytes: u64) -> Retention {
    let bytes = shards.share(tag, history_bytes, |stream| stream.archive().bytes());
    let limits = HistoryLimits { bytes, ..shards.orders().history() };
    Retention::new(limits, env.context.runtime().unix_ms())
}

pub(crate) struct HistoryExpiry {
    env: Arc<Env>,
    /// The time of the next check. `None` while there is no history, so that an empty storage sleeps.
    due: Option<Instant>,
    /// Former parents whose history is still on disk.
    ancestors: BTreeSet<Tag>,
    deletions: InFlight<Deletion>,
}

/// The finished deletion of an ancestor's history.
pub(crate) struct Deletion(Tag, Result<(), StoreError>);

impl HistoryExpiry {
    pub(crate) fn new(env: Arc<Env>, ancestors: BTreeSet<Tag>) -> HistoryExpiry {
        HistoryExpiry { env, due: None, ancestors, deletions: InFlight::new() }
    }

    pub(crate) fn add_ancestors(&mut self, parents: BTreeSet<Tag>) {
        self.ancestors.extend(parents);
    }

    pub(crate) fn schedule(&mut self, shards: &Shards) {
        let has_history = |it: &Stream| it.generation().is_some() && it.archive().bytes() > 0;
        if self.due.is_none() && (!self.ancestors.is_empty() || shards.streams().any(has_history)) {
            self.due = Some(Instant::now() + CHECK_INTERVAL);
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.due
    }

    pub(crate) fn on_timer(&mut self, shards: &mut Shards, now: Instant) {
        if self.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        let bytes = history_bytes(&self.env, shards);
        let all: Vec<_> =
            shards.iter().map(|it| limits(&self.env, shards, it.tag(), bytes)).collect();
        shards.streams_mut().zip(all).for_each(|(stream, limits)| stream.check_retention(&limits));

        let is_unused = |tag: &Tag| shards.streams().all(|it| !it.archive().refers_to(*tag));
        for tag in self.ancestors.extract_if(.., is_unused) {
            let mut batch = Batch::new();
            Archive::delete_segments(&mut batch, tag);
            batch.delete(records::META, records::ancestor_key(tag));
            // No sync is needed: if the write is lost, the ancestor is found again at the next start.
            let write = self.env.store.write(batch, Durability::Buffered);
            self.deletions.push(async move { Deletion(tag, write.await) });
        }
    }

    pub(crate) async fn written(&mut self) -> Deletion {
        self.deletions.next().await
    }

    pub(crate) fn finish(&mut self, Deletion(tag, result): Deletion) -> Result<(), Exit> {
        result.or_else(|error| {
            self.ancestors.insert(tag);
            self.env.write_failed(tag, &error)
        })
    }
}
