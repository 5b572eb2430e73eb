//! Requests that wait for rows from the disk, and their next attempt.

use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::storage::Page;
use plinth_service::{Exit, Reply};
use plinth_store::Table;
use tokio::time::Instant;

use super::archive::Archived;
use super::copies::WaitingPage;
use super::log_stream::Apply;
use super::measurements::SamplePage;
use super::{Driver, Watch};
use crate::prefetch::Prefetched;
use crate::reads::{Found, Query};
use crate::refusal::Refusal;
use crate::window::Lookup;

/// A request that missed the cache.
pub(super) enum Suspended {
    Read(Query, Reply<Found>, Instant),
    Watch(Watch, Instant),
    Apply(Apply),
}

/// A read from the disk that has finished.
pub(super) enum DiskRead {
    Rows(Box<(Suspended, Prefetched)>),
    Page(Box<(WaitingPage, Result<Page, Refusal>)>),
    Archive(Box<Archived>),
    /// A page for the sample, and the pause that must follow.
    Sample(SamplePage, Duration),
}

impl Driver {
    /// Fetches the row that a request missed, together with the others that it is likely to need.
    pub(super) fn suspend(
        &mut self,
        request: Suspended,
        mut prefetched: Prefetched,
        miss: (Table, Lookup),
        likely: Vec<(Table, Lookup)>,
    ) {
        let waiting = self.disk_reads.len();
        let overloaded = || Refusal::Waiting(waiting).into();
        let request = match request {
            request if waiting < self.limits.waiting => request,
            Suspended::Read(_, reply, _) => return drop(reply.send(Err(overloaded()))),
            Suspended::Watch((_, reply), _) => return drop(reply.send(Err(overloaded()))),
            request @ Suspended::Apply(_) => request,
        };
        prefetched.pin(&mut self.streams);
        let mut lookups = likely;
        lookups.retain(|(table, lookup)| !prefetched.has(table, lookup));
        // The miss goes first, which guarantees progress. Rows before it were in the cache.
        let is_miss =
            |(table, lookup): &(Table, Lookup)| *table == miss.0 && lookup.starts_like(&miss.1);
        match lookups.iter().position(is_miss) {
            Some(index) => drop(lookups.drain(..index)),
            None => lookups.insert(0, miss),
        }
        let fetcher = self.fetcher.clone();
        let fetch = async move {
            fetcher.fetch(&mut prefetched, lookups).await;
            DiskRead::Rows(Box::new((request, prefetched)))
        };
        self.disk_reads.push(fetch.boxed());
    }

    pub(super) fn resume(&mut self, read: DiskRead) -> Result<(), Exit> {
        let (request, mut prefetched) = match read {
            DiskRead::Page(page) => return self.page_read(page.0, page.1),
            DiskRead::Archive(read) => {
                self.archive_read(*read);
                return Ok(());
            }
            DiskRead::Sample(page, pause) => {
                self.sample_pause = pause;
                self.sampled(page);
                return Ok(());
            }
            DiskRead::Rows(rows) => *rows,
        };
        prefetched.revalidate(&self.streams);
        match request {
            Suspended::Read(request, reply, deadline) => {
                self.try_read(request, reply, deadline, prefetched)
            }
            Suspended::Watch(watch, deadline) => self.try_watch(watch, deadline, prefetched),
            Suspended::Apply(apply) => return self.apply(apply, prefetched),
        }
        Ok(())
    }
}
