//! Reads of whole rows, with their versions, for the replica check and for clients that read at older versions.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::storage::{PastRead, PastRow, PastRows, ReadRequest};
use plinth_service::Failure;
use plinth_store::Direction;
use plinth_types::KeyRange;
use tokio::time::{Instant, sleep};

use crate::driver::Command;
use crate::http::Handle;
use crate::tables::split_after;
use crate::window::RowPage;

/// How long a read waits for a version that has not arrived, and how often it retries meanwhile.
const WAIT: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(5);

/// Reads the request's first range from the window.
pub(crate) async fn rows(handle: &Handle, request: ReadRequest) -> Result<RowPage, Failure> {
    let deadline = Instant::now() + WAIT;
    loop {
        match handle.ask(|reply| Command::Rows(request.clone(), reply)).await {
            Err(Failure(it))
                if it.code == ErrorCode::FutureVersion && Instant::now() < deadline =>
            {
                sleep(RETRY).await;
            }
            result => return result,
        }
    }
}

/// Reads from the archive, or from the window if the version is not durable yet.
///
/// The archive comes first because it expires by the clock. The window is measured in versions, so on a quiet cluster it
/// would keep deleted values readable indefinitely.
pub(crate) async fn past(handle: &Handle, request: PastRead) -> Result<PastRows, Failure> {
    if !KeyRange::user_keys().covers(&request.read.range) {
        return Err(Failure::new(ErrorCode::InvalidRequest, "only users' keys have a history"));
    }
    let archived = || handle.ask(|reply| Command::Past(request.clone(), reply));
    match archived().await {
        Err(Failure(problem)) if problem.code == ErrorCode::FutureVersion => {}
        result => return result,
    }
    match recent(handle, request.clone()).await {
        // It has been flushed and evicted meanwhile.
        Err(Failure(problem)) if problem.code == ErrorCode::TransactionTooOld => archived().await,
        result => result,
    }
}

async fn recent(handle: &Handle, request: PastRead) -> Result<PastRows, Failure> {
    let PastRead { epoch, version, read } = request;
    let direction = if read.reverse { Direction::Reverse } else { Direction::Forward };
    let range = read.range.clone();
    let request =
        ReadRequest { epoch, version, newest: false, keys: Vec::new(), ranges: vec![read] };
    let RowPage { rows, more } = rows(handle, request).await?;
    let rest = rows.last().filter(|_| more).map(|(last, _)| split_after(&range, last, direction).1);
    let rows = rows.into_iter().map(|(key, row)| PastRow {
        key,
        value: row.value,
        mod_version: row.changed,
    });
    Ok(PastRows { rows: rows.collect(), rest })
}
