//! Removes the rows of a restore that a gateway of an earlier release has ended or replaced.
//!
//! Such a gateway knew neither staged nor saved rows, so any data from below format level 12 can have them. Saved rows that
//! stayed would be in every later backup, and a cluster that starts from one would apply them to live keys.

use std::sync::Arc;

use plinth_data::undo::Marker;
use plinth_types::{KeyRange, Mutation};
use tokio::sync::watch;

use super::{Restoring, stage, undo};
use crate::Error;
use crate::jobs::claim::{Job as _, JobKind, Record};
use crate::jobs::env::{Env, WITHIN};
use crate::jobs::rows::Rows;

/// Looks for such rows once after each restore.
pub(in crate::jobs) async fn sweep(env: Arc<Env>, mut rows: watch::Receiver<Option<Rows>>) {
    let mut swept = None;
    while rows.changed().await.is_ok() {
        let record = rows
            .borrow_and_update()
            .as_ref()
            .and_then(|it| it.record::<Restoring>(JobKind::Restore));
        let ended = record.filter(|it| !it.job.is_running()).map(|it| it.job.id());
        if ended.is_some() && ended != swept && remove(&env).await.is_ok() {
            swept = ended;
        }
    }
}

async fn remove(env: &Env) -> Result<(), Error> {
    let (key, version) = (JobKind::Restore.key(), env.database.read_version(WITHIN).await?);
    let row = env.database.get_raw(&key, version, WITHIN).await?;

    // The saved rows of a standby are its primary's.
    let row = row.filter(|_| env.topology().is_ok_and(|it| it.backups().standby().is_none()));
    let job = row.as_ref().and_then(Record::<Restoring>::decode).map(|it| it.job);
    let Some(job) = job.filter(|job| !job.is_running()) else { return Ok(()) };

    // Without its saved rows, a restored cluster or a promoted standby would serve the keys of an unfinished import.
    let marker_key = Marker::key();
    let marker = env.database.get_raw(&marker_key, version, WITHIN).await?;
    let is_importing = marker.as_ref().is_some_and(Marker::is_of_import);
    let mut candidates = vec![stage::clear(&job)];
    if !is_importing {
        candidates.push(undo::clear());
    }

    let mut clears: Vec<Mutation> = Vec::new();
    for clear in candidates {
        let page = env.database.scan(&clear.range(), version, 1, WITHIN).await?;
        clears.extend((!page.rows.is_empty()).then_some(clear));
    }
    if !clears.is_empty() {
        // This conflicts with the start of another restore or of an import, whose rows must stay.
        let reads = vec![KeyRange::single(&key), KeyRange::single(&marker_key)];
        env.database.commit_raw(version, reads, clears, WITHIN).await?;
    }
    Ok(())
}
