//! Converts rows to the current format in the background, a page at a time between flushes.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_service::Exit;
use plinth_store::StoreError;
use plinth_types::Tag;
use tokio::time::Instant;

use super::{Driver, Written, disk_failed};
use crate::stream::Stream;

/// The pause after a page could not be converted.
const RETRY: Duration = Duration::from_secs(10);
/// The shortest pause between two pages.
const PAUSE: Duration = Duration::from_millis(10);
/// Bytes of a page, where a simulation wants many of them.
const SMALL_PAGE: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conversion {
    Idle,
    /// A page has been read or written since this time. No flush or copy writes the table meanwhile.
    Running(Instant),
    PausedUntil(Instant),
}

impl Conversion {
    pub(super) fn deadline(self) -> Option<Instant> {
        match self {
            Conversion::PausedUntil(until) => Some(until),
            Conversion::Idle | Conversion::Running(_) => None,
        }
    }

    pub(super) fn wake(&mut self, now: Instant) {
        if self.deadline().is_some_and(|until| until <= now) {
            *self = Conversion::Idle;
        }
    }

    /// Returns true if writes of a tag must wait.
    pub(super) fn holds(self, tag: Tag) -> bool {
        tag != Tag::SYSTEM && matches!(self, Conversion::Running(_))
    }
}

impl Driver {
    /// Begins the next page, unless the table is being written.
    pub(super) fn convert(&mut self) {
        let is_writing = |stream: &Stream| stream.tag() != Tag::SYSTEM && stream.is_writing();
        if !self.row_headers
            || self.store.is_converted()
            || self.conversion != Conversion::Idle
            || self.streams.values().any(is_writing)
        {
            return;
        }
        self.conversion = Conversion::Running(Instant::now());
        let (runtime, store) = (self.context.runtime().clone(), Arc::clone(&self.store));
        let bytes =
            if runtime.fault("storage.small_pages") { SMALL_PAGE } else { self.limits.page_bytes };
        let convert = async move {
            let reader = Arc::clone(&store);
            let page = runtime.unblock(move || reader.read_page(bytes)).await?;
            store.write_page(page).await
        };
        self.writes.push(convert.map(Written::Converted).boxed());
    }

    pub(super) fn page_converted(&mut self, result: Result<(), StoreError>) -> Result<(), Exit> {
        let Conversion::Running(started) = self.conversion else { return Ok(()) };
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
        self.conversion = Conversion::PausedUntil(Instant::now() + pause);
        self.meters.show_conversion(!self.store.is_converted());
        if self.store.is_converted() {
            tracing::info!("all rows have the format of level 9");
        }
        Ok(())
    }
}
