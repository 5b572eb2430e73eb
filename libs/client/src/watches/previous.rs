//! Reads the previous rows that the feed has left out, at the version before their change.
//!
//! A transaction of a few bytes can replace gigabytes of values, so a storage's response has only the first of them.

use std::time::Duration;

use plinth_api::storage::{RowChange, RowChanges};
use plinth_api::{ErrorCode, Problem};
use plinth_types::KeyRange;

use crate::error::ClientError;
use crate::reads::options::RowOptions;
use crate::reads::ranges::RangeReader;

const PAGE_BYTES: usize = 2 << 20;
/// The maximum bytes of previous values that [`complete`] reads for one transaction.
const COMPLETED_BYTES: usize = 256 << 20;

/// As [`Database::read_previous`](crate::Database::read_previous).
pub(crate) async fn read(
    reader: &RangeReader,
    changes: &mut [RowChange],
    value_limit: u32,
    within: Duration,
) -> Result<(), ClientError> {
    let is_wanted = |change: &RowChange| {
        change.lacks_previous() || (1..=value_limit as usize).contains(&change.omitted_bytes())
    };
    for transaction in changes.chunk_by_mut(|a, b| a.version == b.version) {
        let mut wanted: Vec<&mut RowChange> = Vec::new();
        wanted.extend(transaction.iter_mut().filter(|change| is_wanted(change)));
        read_transaction(reader, &mut wanted, value_limit, within).await?;
    }
    Ok(())
}

/// `changes` are of one version, and in key order.
async fn read_transaction(
    reader: &RangeReader,
    changes: &mut [&mut RowChange],
    value_limit: u32,
    within: Duration,
) -> Result<(), ClientError> {
    let (mut next, mut limit, mut span) = (0, changes.len(), changes.len());
    while next < changes.len() {
        let end = changes.len().min(next + span);
        let part = &mut changes[next..end];
        let range = KeyRange::new(part[0].key.clone(), part[part.len() - 1].key.successor());
        let options =
            RowOptions { limit, limit_bytes: PAGE_BYTES, value_limit, ..RowOptions::default() };
        let before = part[0].version.minus(1);
        let page = match reader.past_page(&range, before, options, within).await {
            // A large deletion or damage may concern only other keys between these.
            Err(ClientError::Refused(problem))
                if matches!(problem.code, ErrorCode::HistoryGone | ErrorCode::Damaged)
                    && part.len() > 1 =>
            {
                span = part.len() / 2;
                continue;
            }
            Err(ClientError::Refused(problem)) if problem.code == ErrorCode::Damaged => {
                return Err(lost_previous(*problem, part[0]));
            }
            page => page?,
        };

        let count = match &page.rest {
            Some(rest) => part.partition_point(|change| change.key < rest.from),
            None => part.len(),
        };
        for change in &mut part[..count] {
            let found = page.rows.binary_search_by(|row| row.key.cmp(&change.key));
            change.previous = found.ok().map(|index| page.rows[index].row.clone());
            change.is_previous_lost = false;
        }

        // Pages grow while the keys are adjacent, and stay short if they are scattered.
        (next, limit) = (next + count, (2 * count).max(1));
        span = changes.len().min(2 * span);
    }
    Ok(())
}

/// Returns the error for a change whose previous value is lost. The usual advice, to write the key
/// again, would not bring that value back.
fn lost_previous(problem: Problem, change: &RowChange) -> ClientError {
    let RowChange { key, version, .. } = change;
    let detail = format!(
        "the value of {key:?} before version {version} is damaged on every replica: watch without \
         previous values, or from a later version"
    );
    ClientError::Refused(Box::new(Problem { detail, ..problem }.with("key", key)))
}

/// Returns the first versions of some net changes, with a change for each key and all previous values.
pub(crate) async fn complete(
    reader: &RangeReader,
    mut answer: RowChanges,
    within: Duration,
) -> Result<RowChanges, ClientError> {
    let is_incomplete = |change: &&RowChange| change.to.is_some() || change.lacks_previous();
    let Some(version) = answer.changes.iter().find(is_incomplete).map(|it| it.version) else {
        return Ok(answer);
    };

    // The earlier changes are returned first, so that an error loses none of them.
    if answer.changes[0].version < version {
        answer.end_at(version.minus(1));
        return Ok(answer);
    }
    answer.end_at(version);

    let gone = |change: &RowChange| {
        ClientError::Refused(Box::new(change.history_gone("use `Database::row_changes`")))
    };
    if let Some(removal) = answer.changes.iter().find(|change| change.to.is_some()) {
        return Err(gone(removal));
    }
    match read(reader, &mut answer.changes, 0, within).await {
        Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {
            let lacking = answer.changes.iter().find(|change| change.lacks_previous());
            return Err(lacking.map_or(ClientError::Refused(problem), gone));
        }
        result => result?,
    }

    let bytes: usize = answer.changes.iter().map(RowChange::omitted_bytes).sum();
    if bytes > COMPLETED_BYTES {
        let detail = format!(
            "version {version} replaced {bytes} bytes of values, and `Database::changes` reads at most {COMPLETED_BYTES}: \
             use `Database::row_changes`, and `Database::read_previous` for a part at a time"
        );
        return Err(ClientError::Refused(Box::new(Problem::new(ErrorCode::LimitExceeded, detail))));
    }
    read(reader, &mut answer.changes, u32::MAX, within).await?;
    answer.changes.retain(RowChange::has_effect);
    Ok(answer)
}
