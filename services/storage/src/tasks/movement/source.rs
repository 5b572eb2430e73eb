//! Serves the pages of a copy to a newcomer.
//!
//! A page is read from the store without a snapshot, yet must be as of one version. It therefore waits until the tag has
//! no write in flight, and holds back the tag's flushes while it is read.

use std::sync::Arc;

use bytes::Bytes;
use plinth_api::storage::{PackedResponse, PageRequest};
use plinth_service::Reply;
use plinth_types::{Tag, Value, Version};
use tokio::time::Instant;

use super::page_client::SMALL_PAGE;
use crate::refusal::Refusal;
use crate::shard::copy_pages;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::env::Env;
use crate::support::shards::{FlushHold, Shard, Shards};
use crate::support::waiters::deadline_after;

pub(crate) struct CopySource {
    env: Arc<Env>,
    /// Requests that wait for a flush, with their deadlines.
    waiting: Vec<(PageRequest, Reply<PackedResponse>, Instant)>,
    reads: InFlight<ReadPage>,
}

/// A page that has been read.
pub(crate) struct ReadPage {
    tag: Tag,
    version: Version,
    result: Result<Bytes, Refusal>,
    reply: Reply<PackedResponse>,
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
        reply: Reply<PackedResponse>,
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
        reply: Reply<PackedResponse>,
        deadline: Instant,
    ) {
        let (env, tag) = (&self.env, request.tag);
        let plan = shards.orders().serves(request.epoch);
        match plan.and_then(|()| copy_pages::page(env.id, shards.stream(tag), &request, env.limits))
        {
            Ok(plan) => {
                let (hold, version) = (shards.get(tag).map(Shard::hold_flushes), plan.version());
                let read = env.read_disk(move |store| plan.read(store));
                self.reads.push(async move {
                    ReadPage { tag, version, result: read.await, reply, hold }
                });
            }
            Err(Refusal::Future { .. }) if Instant::now() < deadline => {
                // A version can be flushed once it is known to be committed, which may take a later batch.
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
    pub(crate) fn finish(&self, shards: &Shards, page: ReadPage) {
        let ReadPage { tag, version, result, reply, hold } = page;

        // The director then starts a replica check, which repairs the value or names its key.
        if let Some(error) = result.as_ref().err().and_then(Refusal::damage) {
            *self.env.store.failed_read() = Some(error.clone());
        }

        // Flushes were held back, but the shard may have been deleted, or have begun a new copy itself.
        let check = |record| {
            let is_unchanged = shards.get(tag).zip(hold).is_some_and(|(shard, hold)| {
                shard.is_held_by(&hold)
                    && shard.stream.copy().is_none()
                    && shard.stream.durable().version == version
            });
            if is_unchanged {
                Ok(PackedResponse { record: Value(record) })
            } else {
                Err(Refusal::NoCopy(tag))
            }
        };
        respond(reply, result.and_then(check));
    }
}
