//! The task that fetches a copy of a tag from the members of its team, page by page.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::Target;
use plinth_api::storage::{CopySource, Joining, PAGE, PageRequest};
use plinth_types::Epoch;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::background::backoff;
use crate::command::{Command, NextPage, TaskId};
use crate::copy::{self, Want};
use crate::env::Env;

/// The pause between two pages, where a simulation wants something to happen between them.
const SLOW_PAGE: Duration = Duration::from_millis(100);

/// A voluntary move takes small pages, since each holds up the requests at both ends.
const MOVE_PAGE_BYTES: u64 = 128 << 10;
/// A voluntary move pauses this many times as long as its last page took. Pages take longer on busy storages, so the
/// move yields to their users.
const MOVE_PAUSE_FACTOR: u32 = 2;
/// Bounds the pause after a page that was slow for another reason, so that the move does not count as stalled.
const LONGEST_YIELD: Duration = Duration::from_millis(500);

fn move_pause(bytes: usize, bytes_per_second: u64, took: Duration) -> Duration {
    let allowed = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
    allowed.saturating_sub(took).max((took * MOVE_PAUSE_FACTOR).min(LONGEST_YIELD))
}

/// Fetches pages until the driver stops responding. The sources are tried in turn; there must be at least one.
pub(super) async fn fetch(
    env: Arc<Env>,
    epoch: Epoch,
    task: TaskId,
    Joining { sources, bytes_per_second }: Joining,
    mut want: Want,
) {
    let (Env { context, limits, commands, .. }, newcomer, tag) = (&*env, env.id, task.tag);
    let page_bytes = limits.page_bytes as u64;
    let limit_bytes =
        bytes_per_second.map_or(page_bytes, |rate| MOVE_PAGE_BYTES.min(rate).min(page_bytes));
    let wait_ms = u64::try_from(limits.pull_wait.as_millis()).unwrap_or(u64::MAX);
    let time_limit = limits.pull_wait + limits.peer_timeout;
    let mut failures = 0;
    for CopySource { store: source, peer } in sources.iter().cycle() {
        let target = &Target::from(&peer.pid);
        let detail = loop {
            let started = Instant::now();
            let request = PageRequest {
                epoch,
                source: *source,
                newcomer,
                tag,
                range: want.range.clone(),
                at_least: want.at_least,
                limit_bytes,
                wait_ms,
                with_versions: want.with_versions,
                with_rows: want.with_versions,
            };
            let peers = context.peers();
            let page = match peers.call(target, &PAGE, &request, Some(epoch), time_limit).await {
                Ok(page) if page.source == *source && page.newcomer == newcomer => page,
                Ok(page) => break format!("{} answers instead of {source}", page.source),
                Err(error) => break error.to_string(),
            };
            let bytes = copy::size(&page);
            let (taken, next) = oneshot::channel();
            if commands.send(Command::Fetched(task, page, taken)).await.is_err() {
                return;
            }
            match next.await {
                Ok(NextPage::Continue(next)) => {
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
            tracing::warn!(source = target.address, %tag, detail, "no member gives a page");
            if commands.send(Command::Stalled(task, detail)).await.is_err() {
                return;
            }
            sleep(backoff(limits.retry_delay, failures / sources.len())).await;
        }
    }
}
