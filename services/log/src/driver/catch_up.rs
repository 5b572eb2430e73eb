//! Fetches pages from other logs while this one is behind, and serves theirs.
//!
//! One page is in memory at a time: the next is requested only after the previous one is on disk.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use plinth_api::log::{CATCH_UP, CatchUpPage, CatchUpRequest, Generation};
use plinth_api::{CallError, Target};
use plinth_types::{Pid, Version};
use tokio::time::sleep;

use super::pulls::Fetched;
use super::{Driver, Reply, answer};
use crate::faults;
use crate::machine::PageSource;
use crate::refusal::Refusal;

/// How long a gap may last before other logs are asked. The pushes of several proxies often arrive out of order.
const GAP_DELAY: Duration = Duration::from_millis(20);
/// The pause after a round without progress doubles from the first of these to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(250));
/// The time limit of a request doubles from the first of these to the second, for slow links and disks.
const TIME_LIMITS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// The progress of catching up within one epoch.
#[derive(Default)]
pub(super) struct CatchingUp {
    pub(super) step: Option<BoxFuture<'static, Step>>,
    /// True from the first request until the log has caught up.
    is_active: bool,
    /// The rounds since the last progress.
    failures: u32,
    /// The rounds with a timeout since the log fell behind.
    timeouts: u32,
}

pub(super) enum Step {
    /// A gap has lasted for [`GAP_DELAY`], unless the log has advanced from this end.
    Waited(Version),
    /// The next page may be requested.
    Due,
    Fetched(Generation, Vec<(Pid, Result<CatchUpPage, CallError>)>),
}

/// The entries for another log's page, read from the disk.
pub(super) struct PageRead {
    request: CatchUpRequest,
    reply: Reply<CatchUpPage>,
    /// This log's generation when the read began. Another one may have rewritten the entries.
    generation: Option<Generation>,
    result: Result<Fetched, Refusal>,
}

fn doubled((least, most): (Duration, Duration), times: u32) -> Duration {
    least.saturating_mul(2_u32.saturating_pow(times)).min(most)
}

impl Driver {
    /// Returns true if storages should pull from another log instead of waiting here.
    pub(super) fn redirects_pulls(&self) -> bool {
        self.catching_up.is_active && self.machine.lacks_commits()
    }

    pub(super) fn begin_catch_up_if_needed(&mut self) {
        if self.catching_up.step.is_some() || !self.machine.is_behind() {
            return;
        }

        // A recovery may be waiting, and no push fills such a gap.
        if self.machine.lacks_recovered() {
            return self.request_page();
        }
        let end = self.machine.end();
        self.catching_up.step = Some(sleep(GAP_DELAY).map(move |()| Step::Waited(end)).boxed());
    }

    pub(super) fn continue_catch_up(&mut self, step: Step) {
        self.catching_up.step = None;
        match step {
            Step::Waited(end) if self.machine.end() > end => {}
            Step::Waited(_) | Step::Due if self.machine.is_behind() => self.request_page(),
            Step::Waited(_) | Step::Due => self.catching_up = CatchingUp::default(),
            Step::Fetched(generation, results) => self.take_pages(generation, results),
        }
    }

    fn request_page(&mut self) {
        self.catching_up.is_active = true;
        if self.redirects_pulls() {
            self.wake_pulls();
        }

        // A full disk would leave the pages in memory.
        let requests = if self.full { Vec::new() } else { self.machine.page_requests() };
        let Some(generation) = requests.first().map(|(_, request)| request.generation) else {
            return self.pause_catch_up();
        };

        // Smaller pages let a log behind a slow link advance before the director gives it up.
        let timeouts = self.catching_up.timeouts;
        let limit = doubled(TIME_LIMITS, timeouts);
        let limit_bytes = self.limits.pull_bytes >> (2 * timeouts.min(3));
        let calls = requests.into_iter().map(|(pid, request)| {
            let request = CatchUpRequest { limit_bytes, ..request };
            let peers = self.context.peers().clone();
            async move {
                let (target, epoch) = (Target::from(&pid), Some(generation.epoch));
                let result = peers.call(&target, &CATCH_UP, &request, epoch, limit).await;
                (pid, result)
            }
        });
        let fetch = join_all(calls).map(move |results| Step::Fetched(generation, results));
        self.catching_up.step = Some(fetch.boxed());
    }

    fn take_pages(
        &mut self,
        generation: Generation,
        results: Vec<(Pid, Result<CatchUpPage, CallError>)>,
    ) {
        let (requested, mut pages) = (results.len(), Vec::new());
        for (source, result) in results {
            match result {
                Ok(page) if page.end > self.machine.end() => pages.push(page),
                Ok(_) => self.machine.demote_source(&source),
                Err(error) => {
                    tracing::debug!(%source, %error, "cannot catch up from a log");
                    self.catching_up.timeouts += u32::from(error.is_late());
                    self.machine.demote_source(&source);
                }
            }
        }
        faults::on_copies(self.context.runtime(), pages.iter_mut().map(|page| &mut page.entries));
        if pages.len() < requested || !self.machine.append_pages(generation, pages) {
            return self.pause_catch_up();
        }

        self.context.runtime().mark("log.caught_up");
        self.catching_up.failures = 0;
        self.catching_up.step = Some(self.when_durable(Ok(())).map(|_| Step::Due).boxed());
    }

    fn pause_catch_up(&mut self) {
        let pause = doubled(PAUSES, self.catching_up.failures);
        self.catching_up.failures = self.catching_up.failures.saturating_add(1);
        self.catching_up.step = Some(sleep(pause).map(|()| Step::Due).boxed());
    }

    /// Responds to another log's request, or begins to read its page from the disk.
    pub(super) fn serve_page(&mut self, request: CatchUpRequest, reply: Reply<CatchUpPage>) {
        match self.machine.page(&request) {
            Ok(PageSource::Memory(page)) => answer(reply, Ok(page)),
            Ok(PageSource::Disk { after, through }) => {
                let generation = self.machine.generation();
                let read =
                    self.fetch((after, through), self.limits.pull_bytes.min(request.limit_bytes));
                let read = read.map(move |result| PageRead { request, reply, generation, result });
                self.page_reads.push(read.boxed());
            }
            Err(refusal) => answer(reply, Err(refusal)),
        }
    }

    pub(super) fn finish_page(&mut self, read: PageRead) {
        let PageRead { request, reply, generation, result } = read;
        self.note_damage(&result);
        match result {
            Ok(read) if generation == self.machine.generation() => {
                answer(reply, self.machine.page_of(&request, &read.entries, read.through));
            }
            Ok(_) => self.serve_page(request, reply),
            Err(refusal) => answer(reply, Err(refusal)),
        }
    }
}
