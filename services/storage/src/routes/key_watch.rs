//! The watch of a single key: compares its value, and waits at the change feed until that is worth repeating.
//!
//! Rows that a restore writes have no event in the feed. The comparison at the end of the wait finds them.

use std::time::Duration;

use plinth_api::storage::{RowWatchAnswer, RowWatchRequest};
use plinth_service::Failure;
use tokio::time::Instant;

use crate::support::command::{Command, Handle, KeyWait};
use crate::support::waiters::deadline_after;

/// The feed omits most system keys, so they are compared at this interval.
const SYSTEM_KEY_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn watch(
    handle: &Handle,
    request: RowWatchRequest,
) -> Result<RowWatchAnswer, Failure> {
    let end = deadline_after(request.wait_ms);
    loop {
        let answer = handle.ask(|reply| Command::Compare(request.clone(), reply)).await?;
        let now = Instant::now();
        if answer.changed || now >= end {
            return Ok(answer);
        }
        let RowWatchRequest { epoch, ref key, from, .. } = request;
        let deadline = if key.is_system() { end.min(now + SYSTEM_KEY_INTERVAL) } else { end };
        let wait = KeyWait { epoch, key: key.clone(), compared: answer.version, from, deadline };
        handle.ask(|reply| Command::AwaitKey(wait, reply)).await?;
    }
}
