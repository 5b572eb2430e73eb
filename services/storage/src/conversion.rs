//! Converts rows from before format level 9 in the background, a page at a time between flushes. Needed for as long as
//! such data directories must open.

use std::sync::Arc;
use std::time::Duration;

use plinth_service::Exit;
use plinth_store::StoreError;
use plinth_types::Tag;
use tokio::time::Instant;

use crate::background::InFlight;
use crate::env::{Env, disk_failed};
use crate::shards::Shards;
use crate::tables;

/// The pause after a page could not be converted.
const RETRY: Duration = Duration::from_secs(10);
/// The shortest pause between two pages.
const PAUSE: Duration = Duration::from_millis(10);
/// Bytes of a page with the fault `storage.small_pages`.
const SMALL_PAGE: usize = 16;

pub(crate) struct Converter {
    env: Arc<Env>,
    paused_until: Option<Instant>,
    /// At most one page, which is read and then written.
    page: InFlight<ConvertedPage>,
}

/// A page that has been converted, with the time at which it was begun.
pub(crate) struct ConvertedPage(Instant, Result<(), StoreError>);

impl Converter {
    pub(crate) fn new(env: Arc<Env>) -> Converter {
        Converter { env, paused_until: None, page: InFlight::new() }
    }

    /// Returns true if writes of a tag must wait, because the page in flight would overwrite them.
    pub(crate) fn blocks(&self, tag: Tag) -> bool {
        tag != Tag::SYSTEM && self.page.len() > 0
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.paused_until
    }

    pub(crate) fn on_timer(&mut self, now: Instant) {
        self.paused_until.take_if(|until| *until <= now);
    }

    /// Begins the next page, unless users' keys are being written.
    pub(crate) fn start(&mut self, shards: &Shards) {
        if !shards.orders().row_headers()
            || self.env.store.rows().is_converted()
            || self.paused_until.is_some()
            || self.page.len() > 0
            || shards.streams().any(|it| it.tag() != Tag::SYSTEM && it.is_writing())
        {
            return;
        }
        let is_small = self.env.fault("storage.small_pages");
        let bytes = if is_small { SMALL_PAGE } else { self.env.limits.page_bytes };
        let (started, store) = (Instant::now(), Arc::clone(self.env.store.rows()));
        let read = self.env.read_disk(move |store| store.rows().read_page(bytes));
        let convert =
            async move { store.write_page(read.await.map_err(tables::unreadable)?).await };
        self.page.push(async move { ConvertedPage(started, convert.await) });
    }

    pub(crate) async fn written(&mut self) -> ConvertedPage {
        self.page.next().await
    }

    pub(crate) fn finish(
        &mut self,
        ConvertedPage(started, result): ConvertedPage,
    ) -> Result<(), Exit> {
        let pause = match result {
            // Flushes get at least half of the time.
            Ok(()) => started.elapsed().max(PAUSE),
            // Both formats keep being served. A damaged replica is rebuilt by the replica check.
            Err(error @ (StoreError::Full { .. } | StoreError::Corrupt { .. })) => {
                tracing::warn!(%error, "the conversion of rows to format level 9 is delayed");
                RETRY
            }
            Err(error) => return Err(disk_failed(&error)),
        };
        self.paused_until = Some(Instant::now() + pause);
        let is_converted = self.env.store.rows().is_converted();
        self.env.meters.show_conversion(!is_converted);
        if is_converted {
            tracing::info!("all rows have the format of level 9");
        }
        Ok(())
    }
}
