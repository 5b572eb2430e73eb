//! Serves the pages of a copy to a newcomer.
//!
//! A page is read from the store without a snapshot, yet must be as of one version. It therefore waits until the tag has
//! no write in flight, and holds back the tag's flushes while it is read.

use std::sync::Arc;

use plinth_api::storage::{Page, PageRequest};
use plinth_service::Reply;
use tokio::time::Instant;

use crate::background::InFlight;
use crate::command::{refuse, respond};
use crate::copy_pages;
use crate::env::Env;
use crate::refusal::Refusal;
use crate::shards::{FlushHold, Shard, Shards};
use crate::waiters::deadline_after;

/// Bytes of a page with the fault `storage.small_pages`, so that a simulation's little data makes many pages.
const SMALL_PAGE: u64 = 500;

pub(crate) struct CopySource {
    env: Arc<Env>,
    /// Requests that wait for a flush, with their deadlines.
    waiting: Vec<(PageRequest, Reply<Page>, Instant)>,
    reads: InFlight<ReadPage>,
}

/// A page that has been read.
pub(crate) struct ReadPage {
    result: Result<Page, Refusal>,
    reply: Reply<Page>,
    hold: Option<FlushHold>,
}

impl CopySource {
    pub(crate) fn new(env: Arc<Env>) -> CopySource {
        CopySource { env, waiting: Vec::new(), reads: InFlight::new() }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiting.iter().map(|(.., deadline)| *deadline).min()
    }

    pub(crate) fn serve(
        &mut self,
        shards: &mut Shards,
        mut request: PageRequest,
        reply: Reply<Page>,
    ) {
        if self.env.fault("storage.small_pages") {
            request.limit_bytes = SMALL_PAGE;
        }
        let deadline = deadline_after(request.wait_ms);
        self.attempt(shards, request, reply, deadline);
    }

    /// Retries the waiting requests. Must be called between two flushes, or a busy tag would never yield a page.
    pub(crate) fn retry(&mut self, shards: &mut Shards) {
        for (request, reply, deadline) in std::mem::take(&mut self.waiting) {
            self.attempt(shards, request, reply, deadline);
        }
    }

    fn attempt(
        &mut self,
        shards: &mut Shards,
        request: PageRequest,
        reply: Reply<Page>,
        deadline: Instant,
    ) {
        let (env, tag) = (&self.env, request.tag);
        let plan = shards.orders().serves(request.epoch);
        match plan.and_then(|()| copy_pages::page(env.id, shards.stream(tag), &request, env.limits))
        {
            Ok(plan) => {
                let hold = shards.get(tag).map(Shard::hold_flushes);
                let read = env.read_disk(move |store| plan.read(store));
                self.reads.push(async { ReadPage { result: read.await, reply, hold } });
            }
            Err(Refusal::Future { .. }) if Instant::now() < deadline => {
                // Only a later batch reports a version as committed, so that it can be flushed.
                shards.want(tag, request.at_least.plus(1));
                if self.waiting.len() < env.limits.pages {
                    self.waiting.push((request, reply, deadline));
                } else {
                    refuse(reply, Refusal::Waiting(self.waiting.len()));
                }
            }
            Err(refusal) => refuse(reply, refusal),
        }
    }

    pub(crate) async fn read(&mut self) -> ReadPage {
        self.reads.next().await
    }

    /// Sends a page, and lets the tag's flushes continue.
    pub(crate) fn finish(&self, shards: &Shards, ReadPage { result, reply, hold }: ReadPage) {
        // Flushes were held back, but the shard may have been deleted, or have begun a new copy itself.
        let check = |page: Page| {
            let is_unchanged = shards.get(page.tag).zip(hold).is_some_and(|(shard, hold)| {
                shard.is_held_by(&hold)
                    && shard.stream.copy().is_none()
                    && shard.stream.durable().version == page.version
            });
            if is_unchanged { Ok(page) } else { Err(Refusal::NoCopy(page.tag)) }
        };
        respond(reply, result.and_then(check));
    }
}
