//! Copies of tags: pages that this storage gives to newcomers, and pages that it gets.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::Target;
use plinth_api::storage::{Joining, Page, PageRequest};
use plinth_service::{Exit, Failure, Reply};
use plinth_store::{Durability, StoreError};
use plinth_types::{Epoch, Tag, Version};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::disk_reads::DiskRead;
use super::{DISK, Driver, LONGEST_WAIT, Written};
use crate::copy::{Copying, Want};
use crate::copy_client::{self, Fetch, Fetched, NextPage};
use crate::copy_pages;
use crate::refusal::Refusal;

/// Bytes of a page, where a simulation wants many of them.
const SMALL_PAGE: u64 = 500;

/// A page that a newcomer waits for.
pub(super) struct WaitingPage {
    request: PageRequest,
    reply: Reply<Page>,
    deadline: Instant,
}

/// A page that is being written.
pub(super) struct PageWrite {
    tag: Tag,
    /// What was asked for: what has become of the copy since is told by it.
    want: Want,
    next: Copying,
    unchanged_since: Option<Version>,
    taken: oneshot::Sender<NextPage>,
    result: Result<(), StoreError>,
}

impl Driver {
    /// Gives a page, or lets the newcomer wait for it: until this storage has the version on disk,
    /// and no write is under way, so that the page is all of one version.
    pub(super) fn page(&mut self, mut request: PageRequest, reply: Reply<Page>) {
        if self.context.runtime().fault("storage.small_pages") {
            // So that a simulation's little data makes many of them.
            request.limit_bytes = SMALL_PAGE;
        }
        let wait = Duration::from_millis(request.wait_ms).min(LONGEST_WAIT);
        let deadline = Instant::now() + wait;
        self.give_page(WaitingPage { request, reply, deadline });
    }

    fn give_page(&mut self, page: WaitingPage) {
        let result = self.fence.serves(page.request.epoch).map_err(Refusal::from);
        let result = result
            .and_then(|()| copy_pages::page(self.id, &self.streams, &page.request, self.limits));
        match result {
            Err(Refusal::Future { .. }) if Instant::now() < page.deadline => {
                self.want(page.request.tag, page.request.at_least.plus(1));
                if self.pages.len() < self.limits.pages {
                    self.pages.push(page);
                } else {
                    let refusal = Refusal::Waiting(self.pages.len());
                    let _ = page.reply.send(Err(refusal.into()));
                }
            }
            Err(refusal) => drop(page.reply.send(Err(refusal.into()))),
            Ok(read) => {
                self.paging.push(page.request.tag);
                let (runtime, store) = (self.context.runtime().clone(), Arc::clone(&self.store));
                let reading = async move {
                    let result = runtime.unblock(move || read.read(&store)).await;
                    DiskRead::Page(Box::new((page, result)))
                };
                self.disk_reads.push(reading.boxed());
            }
        }
    }

    /// Sends a page that has been read, and lets flushes of its tag continue.
    pub(super) fn page_read(
        &mut self,
        waiting: WaitingPage,
        result: Result<Page, Refusal>,
    ) -> Result<(), Exit> {
        let tag = waiting.request.tag;
        if let Some(index) = self.paging.iter().position(|paging| *paging == tag) {
            self.paging.swap_remove(index);
        }
        // Flushes were held back, but this storage may have begun to take a copy itself.
        let is_unchanged = |page: &Page| {
            let stream = self.streams.get(&tag);
            stream.is_some_and(|it| it.copy().is_none() && it.durable().version == page.version)
        };
        let result =
            result.and_then(|page| is_unchanged(&page).then_some(page).ok_or(Refusal::NoCopy(tag)));
        let _ = waiting.reply.send(result.map_err(Failure::from));
        self.flush()
    }

    /// Looks again at the pages that newcomers wait for.
    pub(super) fn give_pages(&mut self) {
        for page in std::mem::take(&mut self.pages) {
            self.give_page(page);
        }
    }

    /// When the first newcomer is told that its page is not there in time.
    pub(super) fn pages_due(&self) -> Option<Instant> {
        self.pages.iter().map(|page| page.deadline).min()
    }

    /// Returns true unless this storage takes copies as rows of the old format.
    pub(super) fn copies_with_versions(&self) -> bool {
        self.row_headers || !self.store.is_unconverted()
    }

    /// Starts to fetch what is still to come of a copy.
    pub(super) fn fetch(&mut self, tag: Tag, epoch: Epoch, joining: &Joining) {
        let Some(want) = self.streams.get(&tag).and_then(|stream| stream.copy()?.want()) else {
            return;
        };
        let sources = joining.sources.iter();
        let sources: Vec<_> =
            sources.map(|source| (source.store, Target::from(&source.peer.pid))).collect();
        if sources.is_empty() {
            let detail = "no member of its team runs that it could be copied from".to_owned();
            self.stuck.insert(tag, detail);
            return;
        }
        let (newcomer, bytes_per_second) = (self.id, joining.bytes_per_second);
        let fetch =
            Fetch { session: self.session, epoch, tag, newcomer, sources, want, bytes_per_second };
        let task = copy_client::fetch(&self.context, self.limits, fetch, self.sender.clone());
        self.tasks.push(task);
    }

    /// A page has come: it is written together with how far the copy is.
    pub(super) fn fetched(&mut self, fetched: Fetched) -> Result<(), Exit> {
        let Fetched { session, tag, page, taken } = fetched;
        let awaits_parent =
            self.streams.get(&tag).is_some_and(|it| self.has_unfinished_parent(it.ranges()));
        let Some(stream) = self.streams.get_mut(&tag).filter(|_| session == self.session) else {
            return Ok(());
        };
        let Some(copy) = stream.copy() else { return Ok(()) };
        let Some(want) = copy.want() else { return Ok(()) };
        // The first page deletes the tag's keys. In the old format, other shards keep their versions among them.
        let awaits_conversion = stream.is_partial() && !self.store.is_converted();
        if stream.is_writing() || self.conversion.holds(tag) || awaits_conversion || awaits_parent {
            // Something else is still writing these keys: an earlier assignment, the conversion or a retired tag.
            let _ = taken.send(NextPage::Later(want));
            return Ok(());
        }
        let mut next = match copy.with(&page) {
            Ok(next) => next,
            Err(fault) => {
                tracing::error!(%tag, source = %page.source, %fault, "a page of a copy is refused");
                let _ = taken.send(NextPage::Other(want));
                return Ok(());
            }
        };
        if self.context.runtime().fault("storage.whole_too_early") {
            next.pretend_whole();
        }
        let unchanged_since = page.unchanged_since;
        let batch = copy
            .batch(tag, page, &next)
            .map_err(|error| Exit::failure(format!("a record can't be written: {error}")))?;
        stream.begin_page();
        self.sample_write(&batch);
        let store = if want.with_versions { &*self.store } else { self.store.stored() };
        let write = store.write(batch, Durability::Synced);
        let done = write.map(move |result| {
            Written::Page(Box::new(PageWrite { tag, want, next, unchanged_since, taken, result }))
        });
        self.writes.push(done.boxed());
        if self.stuck.remove(&tag).is_some() {
            self.show_streams();
        }
        Ok(())
    }

    /// A page is durable, or could not be made so.
    pub(super) fn page_written(&mut self, write: PageWrite) -> Result<(), Exit> {
        let PageWrite { tag, want, next, unchanged_since, taken, result } = write;
        let Some(stream) = self.streams.get_mut(&tag) else { return Ok(()) };
        if stream.copy().and_then(Copying::want).as_ref() != Some(&want) {
            return Ok(());
        }
        if let Err(error) = result {
            stream.unflushed();
            self.cannot_write(tag, &error)?;
            let _ = taken.send(NextPage::Later(want));
            return Ok(());
        }
        self.context.set_check(DISK, Ok(()));
        let progress = next.status();
        stream.take_copy(next);
        match stream.copy().and_then(Copying::want) {
            Some(want) => drop(taken.send(NextPage::Go(want))),
            None => {
                if let Some(version) = unchanged_since {
                    stream.backdate_history(version);
                }
                let (keys, bytes) = (progress.keys, progress.bytes);
                tracing::info!(%tag, keys, bytes, "a copy has come, and follows the logs now");
                self.follow(tag, self.fence.epoch());
            }
        }
        Ok(())
    }

    /// The logs have dropped what a tag needs: a newcomer begins its copy again, and the task that pulled
    /// for it ends. Any other storage can only ask again, and say what it has lost: the director has it
    /// take a copy.
    pub(super) fn dropped(
        &mut self,
        session: u64,
        tag: Tag,
        detail: String,
        retry: oneshot::Sender<()>,
    ) {
        if session != self.session || !self.streams.contains_key(&tag) {
            return;
        }
        let joining = self.joining.get(&tag).cloned();
        if joining.is_none() && self.lacks.insert(tag) {
            tracing::error!(%tag, detail, "what was durable here is not there any more");
        }
        let with_versions = self.copies_with_versions();
        // A write that is under way would be taken for one of the new copy's.
        let stream = self.streams.get_mut(&tag).filter(|stream| !stream.is_writing());
        let (Some(stream), Some(joining)) = (stream, joining) else {
            self.stuck.insert(tag, detail);
            self.show_streams();
            let _ = retry.send(());
            return;
        };
        tracing::warn!(%tag, detail, "the copy is begun again");
        self.context.runtime().mark("storage.copy_again");
        let ranges = stream.ranges().to_vec();
        stream.begin_copy(ranges, with_versions);
        self.held.remove(&tag);
        self.pulls.forget(tag);
        self.due.remove(&tag);
        self.fetch(tag, self.fence.epoch(), &joining);
        self.show_streams();
    }
}
