//! The task that fetches a copy of a tag from the members of its team, page by page.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join};
use plinth_api::Target;
use plinth_api::storage::{CopySource, Joining, PACKED_PAGE, PageRequest, SUMMARY, SummaryRequest};
use plinth_types::{Epoch, Tag, Version};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::format::history::summary::Summary;
use crate::shard::copy::{PageHeader, StoredPage, Want};
use crate::support::background::backoff;
use crate::support::command::{Command, FetchedPages, NextPage, TaskId};
use crate::support::env::Env;
use crate::support::transfer::TransferLimit;

/// Bytes of a page with the fault `storage.small_pages`, so that a simulation's little data makes many pages.
pub(super) const SMALL_PAGE: u64 = 500;
/// The pause between two pages, where a simulation wants something to happen between them.
const SLOW_PAGE: Duration = Duration::from_millis(100);

/// A voluntary move takes small pages, since each holds up the requests at both ends.
const MOVE_PAGE_BYTES: u64 = 128 << 10;
/// A voluntary move pauses this many times as long as its last page took. Pages take longer on busy storages, so the
/// move yields to their users.
const MOVE_PAUSE_FACTOR: u32 = 2;
/// Bounds the pause after a page that was slow for another reason, so that the move does not count as stalled.
const LONGEST_YIELD: Duration = Duration::from_millis(500);

/// The maximum time for which a repair gathers pages for one write.
const GROUP_TIME: Duration = Duration::from_secs(4);

/// The longest that a copy waits for the summary.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the size of the pages of a copy with or without a speed limit.
pub(super) fn page_bytes(env: &Env, bytes_per_second: Option<u64>) -> u64 {
    let page_bytes = env.limits.page_bytes as u64;
    bytes_per_second.map_or(page_bytes, |rate| MOVE_PAGE_BYTES.min(rate).min(page_bytes))
}

/// Returns the pause of a voluntary move after a page.
pub(super) fn move_pause(bytes: usize, bytes_per_second: u64, took: Duration) -> Duration {
    let allowed = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
    allowed.saturating_sub(took).max((took * MOVE_PAUSE_FACTOR).min(LONGEST_YIELD))
}

/// Requests pages from one member.
struct PageClient<'a> {
    env: &'a Env,
    epoch: Epoch,
    tag: Tag,
    source: &'a CopySource,
    limit_bytes: u64,
    time_limit: TransferLimit,
    /// The maximum time for which pages are gathered.
    group_time: Duration,
    /// The failure that has ended the last group.
    failure: Option<String>,
}

impl<'a> PageClient<'a> {
    fn new(
        env: &'a Env,
        epoch: Epoch,
        tag: Tag,
        source: &'a CopySource,
        limit_bytes: u64,
        copy_timeout_ms: Option<u64>,
    ) -> PageClient<'a> {
        // The director sees no progress while pages are gathered.
        let group_time =
            copy_timeout_ms.map_or(GROUP_TIME, |ms| GROUP_TIME.min(Duration::from_millis(ms) / 4));
        PageClient {
            env,
            epoch,
            tag,
            source,
            limit_bytes,
            time_limit: TransferLimit::default(),
            group_time,
            failure: None,
        }
    }

    /// Returns at least one page, and those that follow it up to about `limit` bytes.
    async fn get_group(&mut self, want: Want, limit: usize) -> Result<Vec<StoredPage>, String> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        let deadline = Instant::now() + self.group_time;
        let (mut page, mut pages, mut bytes) = (self.get(want.clone()).await?, Vec::new(), 0);
        loop {
            // A page of tiny rows counts as full, because each row takes memory beside its bytes.
            bytes += page.bytes.max(self.limit_bytes as usize);
            let following = want.after(&page.header);
            pages.push(page);
            let Some(following) = following.filter(|_| bytes < limit && Instant::now() < deadline)
            else {
                return Ok(pages);
            };

            if self.env.fault("storage.slow_copy") {
                sleep(SLOW_PAGE).await;
            }
            match self.get(following).await {
                Ok(next) => page = next,
                Err(failure) => {
                    self.failure = Some(failure);
                    return Ok(pages);
                }
            }
        }
    }

    /// Returns a page whose rows are checked, or the reason why there is none.
    async fn get(&mut self, want: Want) -> Result<StoredPage, String> {
        let PageClient { env, epoch, tag, source, limit_bytes, .. } = *self;
        let Want { range, at_least } = want;
        let request = PageRequest {
            epoch,
            source: source.store,
            newcomer: env.id,
            tag,
            range,
            at_least,
            limit_bytes,
            wait_ms: u64::try_from(env.limits.pull_wait.as_millis()).unwrap_or(u64::MAX),
            with_versions: true,
            with_rows: true,
        };
        let (peers, runtime) = (env.context.peers(), env.context.runtime());
        let target = &Target::from(&source.peer.pid);
        let usual = env.limits.pull_wait + env.limits.peer_timeout;

        let (endpoint, request) = (&PACKED_PAGE, &request);
        let call = |limit| peers.call(target, endpoint, request, Some(epoch), limit);
        let response = self.time_limit.run(usual, call).await;
        let packed = response.map_err(|error| error.to_string())?.record.0;

        let page = runtime.unblock(move || StoredPage::unpack(&packed)).await;
        let page = page.map_err(|fault| {
            tracing::error!(%tag, source = %source.store, %fault, "a page of a copy is refused");
            fault.to_string()
        })?;
        let header = &page.header;
        if (header.source, header.newcomer, header.tag) != (source.store, env.id, tag) {
            return Err(format!("{} answers instead of {}", header.source, source.store));
        }
        Ok(page)
    }
}

/// Fetches pages until the driver stops responding. The sources are tried in turn; there must be at least one.
///
/// A repair writes groups of pages. They double up to `group_bytes`, so that an interruption wastes less than it has gained.
pub(super) async fn fetch(
    env: Arc<Env>,
    epoch: Epoch,
    task: TaskId,
    Joining { sources, bytes_per_second, timeout_ms }: Joining,
    mut want: Want,
    group_bytes: usize,
) {
    let (env, Env { limits, commands, .. }, tag) = (&*env, &*env, task.tag);
    let limit_bytes = page_bytes(env, bytes_per_second);
    let new_client = |source| PageClient::new(env, epoch, tag, source, limit_bytes, timeout_ms);
    let mut clients = Vec::from_iter(sources.iter().map(new_client));
    let (mut failures, mut is_continuation) = (0, false);
    for index in (0..sources.len()).cycle() {
        let (source, client) = (&sources[index], &mut clients[index]);
        client.failure = None;
        let mut fetched_ahead = None;
        let detail = loop {
            let started = Instant::now();
            let pages = match fetched_ahead.take() {
                Some(result) => result,
                None => client.get_group(want.clone(), 0).await,
            };
            let pages = match pages {
                Ok(pages) => pages,
                Err(detail) => break detail,
            };
            let last = &pages[pages.len() - 1].header;
            let summary = fetch_summary(env, epoch, &sources, last, timeout_ms).await;

            // A repair fetches the next pages while these are written. A voluntary move is in no hurry.
            let following = want.after(last).filter(|_| bytes_per_second.is_none());
            let bytes = pages.iter().map(|page| page.bytes).sum();
            let limit = group_bytes.min((limit_bytes as usize).saturating_mul(2 * pages.len()));
            let pages = Box::new(FetchedPages { pages, is_continuation, summary });
            let (taken, next) = oneshot::channel();
            if commands.send(Command::Fetched(task, pages, taken)).await.is_err() {
                return;
            }
            let ahead = OptionFuture::from(following.clone().map(|it| client.get_group(it, limit)));
            let (next, ahead) = join(next, ahead).await;

            is_continuation = matches!(next, Ok(NextPage::Continue(_)));
            match next {
                Ok(NextPage::Continue(next)) => {
                    fetched_ahead = ahead.filter(|_| following.as_ref() == Some(&next));
                    (want, failures) = (next, 0);
                    if let Some(rate) = bytes_per_second {
                        sleep(move_pause(bytes, rate, started.elapsed())).await;
                    }
                    if env.fault("storage.slow_copy") {
                        sleep(SLOW_PAGE).await;
                    }
                }
                Ok(NextPage::Retry(next)) => {
                    want = next;
                    sleep(limits.retry_delay).await;
                }
                Ok(NextPage::SwitchSource(next)) => {
                    want = next;
                    break "no page that can be taken".to_owned();
                }
                Err(_) => return,
            }
        };
        failures += 1;
        // Each member is tried once before there is a pause.
        if failures >= sources.len() {
            tracing::warn!(source = source.peer.pid.address, %tag, detail, "no member gives a page");
            if commands.send(Command::Stalled(task, detail)).await.is_err() {
                return;
            }
            sleep(backoff(limits.retry_delay, failures / sources.len())).await;
        }
    }
}

/// Returns the summary that belongs to the last page of a copy. Restoring redundancy matters more, so the copy continues
/// without one if no member provides it in time.
async fn fetch_summary(
    env: &Env,
    epoch: Epoch,
    sources: &[CopySource],
    page: &PageHeader,
    copy_timeout_ms: Option<u64>,
) -> Option<Summary> {
    // Only the last page has this field, and the system shard has no history.
    page.unchanged_since.filter(|_| page.tag != Tag::SYSTEM)?;
    let request = SummaryRequest { epoch, tag: page.tag, through: page.position.version };

    // The director sees no progress while the summary is read.
    let timeout = copy_timeout_ms
        .map_or(SUMMARY_TIMEOUT, |ms| SUMMARY_TIMEOUT.min(Duration::from_millis(ms) * 2 / 3));
    let began = Instant::now();
    let deadline = began + timeout;

    // The page's source comes first, because it is known to have the version.
    let mut unasked: VecDeque<&CopySource> = sources.iter().collect();
    unasked.rotate_left(sources.iter().position(|it| it.store == page.source)?);

    // A member whose disk was once full knows less than the others. If a summary has gaps, they are therefore asked too.
    let mut best: Option<Summary> = None;
    while best.as_ref().is_none_or(|it| it.unknown_through() > Version::ZERO)
        && Instant::now() < deadline
        && let Some(source) = unasked.pop_front()
    {
        let target = Target::from(&source.peer.pid);
        let time_limit = deadline.saturating_duration_since(Instant::now()).min(timeout / 4);
        match env.context.peers().call(&target, &SUMMARY, &request, Some(epoch), time_limit).await {
            Ok(response) => {
                let summary = Summary::decode(response.record.as_bytes());
                best = best.into_iter().chain(summary).min_by_key(Summary::unknown_through);
            }
            // A healthy member makes the version durable within a flush or two.
            Err(_) if best.is_some() && began.elapsed() > 4 * env.limits.flush_delay => {}
            Err(_) => {
                unasked.push_back(source);
                sleep(env.limits.retry_delay).await;
            }
        }
    }

    if best.is_none() {
        env.mark("storage.copy_without_summary");
        tracing::warn!(tag = %page.tag, "no member has summarized its history; older watches cannot resume at this replica");
    }
    best
}
