//! Commits entries so that the keys go from one state of the primary to another (invariant 6).
//!
//! A commit normally has whole transactions of the primary. Entries that are too many for that, as those of a reload, are
//! first *staged* in system keys while the earlier state stays untouched. Readers wait while they are applied, and a
//! promotion completes that without the bucket.

use futures::TryStreamExt as _;
use plinth_backup::Error;
use plinth_backup::format::Entry;
use plinth_backup::jobs::{exact_mutation, keep_last_writes, pack, unpack};
use plinth_data::standby;
use plinth_system_config::backup::Point;
use plinth_types::{Key, Mutation};

use crate::faults;
use crate::holder::{Holder, clear_staged, staged_prefix};
use crate::state::{LogPosition, Phase, PrimaryState, Staged};

/// A transaction is staged if it is larger than this many usual commits. The limits on a commit are then far off.
const WHOLE_COMMITS: usize = 4;
/// The packed rows that are read at a time.
const READ_ROWS: usize = 64;

pub(crate) fn size(entries: &[Entry]) -> usize {
    entries.iter().map(Entry::size).sum()
}

fn mutations(entries: Vec<Entry>) -> Vec<Mutation> {
    let mut mutations = entries.into_iter().map(exact_mutation).collect();
    keep_last_writes(&mut mutations);
    mutations
}

fn list_key(number: u64) -> Key {
    [staged_prefix().as_bytes(), &number.to_be_bytes()].concat().into()
}

/// Cuts entries into lists that each fill a commit.
fn cut(entries: Vec<Entry>, commit_bytes: usize) -> Vec<Vec<Entry>> {
    let (mut lists, mut open, mut bytes) = (Vec::new(), Vec::new(), 0);
    for entry in entries {
        bytes += entry.size();
        open.push(entry);
        if bytes >= commit_bytes {
            lists.push(std::mem::take(&mut open));
            bytes = 0;
        }
    }
    lists.extend((!open.is_empty()).then_some(open));
    lists
}

/// Applies the changes that lead from the keys' `state` at `log` to `end` at `end_log`. They must be in version order.
pub(crate) async fn changes(
    holder: &Holder<'_>,
    changes: &[Entry],
    (mut state, log): (PrimaryState, &LogPosition),
    (end, end_log): (Point, LogPosition),
) -> Result<(), Error> {
    assert!(
        state.point.version <= end.version,
        "invariant 6: a standby's version never goes back within a timeline"
    );
    let commit_bytes = holder.env.limits.commit_bytes;
    let is_same = faults::on_same_transaction(&holder.env.runtime, |a, b| a.version == b.version);
    let mut transactions = changes.chunk_by(is_same).peekable();

    loop {
        // The first transaction is taken whatever its size.
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(next) =
            transactions.next_if(|it| bytes == 0 || bytes + size(it) <= commit_bytes)
        {
            bytes += size(next);
            entries.extend_from_slice(next);
        }

        let last_change = entries.iter().rfind(|it| !it.key.is_system()).and_then(|it| it.version);
        state.unchanged_since = last_change.unwrap_or(state.unchanged_since);
        state.point.version =
            entries.last().and_then(|it| it.version).unwrap_or(state.point.version);
        let is_last = transactions.peek().is_none();
        if is_last {
            state.point = end;
        }

        let log = if is_last { end_log.clone() } else { log.clone() };
        if bytes > WHOLE_COMMITS * commit_bytes {
            holder.env.runtime.mark("standby.staged_transaction");
            holder.enter(Phase::Following).await?;
            stage(holder, entries).await?;
            finish_staging(holder, state, log).await?;
        } else {
            let mut mutations = mutations(entries);
            mutations.push(state.show());
            holder.commit(mutations, |job| job.reach(state, log)).await?;
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Stages entries. They are written at once if the keys have no state to preserve.
pub(crate) async fn stage(holder: &Holder<'_>, entries: Vec<Entry>) -> Result<(), Error> {
    for list in cut(entries, holder.env.limits.commit_bytes) {
        let job = holder.claim.job().await;
        if faults::on_served_state(&holder.env.runtime, job.state.is_some()) {
            holder.commit(pack(&list_key(job.staged), list)?, |job| job.staged += 1).await?;
        } else {
            holder.commit(mutations(list), |_| {}).await?;
        }
    }
    Ok(())
}

/// Applies the staged entries, which lead to `state` at `log`.
pub(crate) async fn finish_staging(
    holder: &Holder<'_>,
    state: PrimaryState,
    log: LogPosition,
) -> Result<(), Error> {
    staged(holder, Staged { next: 0, state, log }).await
}

/// Continues to apply the staged entries. The first commit is the point of no return.
pub(crate) async fn staged(holder: &Holder<'_>, mut progress: Staged) -> Result<(), Error> {
    let count = holder.claim.job().await.staged;
    loop {
        let list = unpack::<Entry>(holder.env, &list_key(progress.next), READ_ROWS);
        let mut mutations = mutations(list.try_collect().await?);
        progress.next += 1;

        if progress.next >= count {
            let Staged { state, log, .. } = progress;
            mutations.extend([clear_staged(), state.show()]);
            let finish = holder.commit(mutations, |job| {
                job.reach(state, log);
                job.staged = 0;
            });
            return finish.await;
        }
        mutations.push(standby::hold());
        holder.commit(mutations, |job| job.phase = Phase::Applying(progress.clone())).await?;
    }
}
