//! Walks the backup's keys and the target's side by side: once to count them, and once to replace them.

use std::collections::BTreeSet;

use plinth_api::backup::{KeyCounts, TtlKeys};
use plinth_client::{Lease, RawCommit, RowOptions};
use plinth_data::undo::Marker;
use plinth_types::{Key, KeyRange, Mutation, Version};

use super::difference::{Change, Row, compare};
use super::source::{Rows, Source};
use super::stage::{self, Section};
use super::undo;
use super::{Phase, Restoring, occupied, ttl};
use crate::Error;
use crate::jobs::claim::Claim;
use crate::jobs::env::{Env, WITHIN};

/// A batch has at most this many scans' worth of keys on each side. A key with a TTL adds seven parts to a commit, which
/// may have 100,000.
const BATCH_SCANS: usize = 4;

/// A position in the backup's keys and in the target.
struct Walk<'a> {
    env: &'a Env,
    rows: Rows<'a>,
    /// The backup's next rows.
    ahead: Vec<Row>,
    /// True if `ahead` ends with the backup's last row.
    is_exhausted: bool,
    /// The part of the target that is still to be compared.
    rest: KeyRange,
}

/// The target's keys in the first part of [`Walk::rest`].
struct Batch {
    range: KeyRange,
    present: Vec<Row>,
    /// The number of rows of [`Walk::ahead`] in the range.
    taken: usize,
    /// The start of the next batch, unless this is the last.
    next: Option<Key>,
}

impl<'a> Walk<'a> {
    async fn resume(source: &mut Source<'a>, job: &Restoring) -> Result<Walk<'a>, Error> {
        let whole = job.restore.range();
        let rest = KeyRange { from: job.cursor.clone().unwrap_or(whole.from), ..whole };
        let rows = source.rows(job, &rest.from).await?;
        Ok(Walk { env: source.env, rows, ahead: Vec::new(), is_exhausted: false, rest })
    }

    /// Reads ahead in the backup. This may wait for the bucket, so it precedes the choice of a read version.
    async fn fill(&mut self) -> Result<(), Error> {
        let (limits, size) = (self.env.limits, |row: &Row| row.key.0.len() + row.value.0.len());
        let mut bytes: usize = self.ahead.iter().map(size).sum();
        while !self.is_exhausted
            && bytes < limits.commit_bytes
            && self.ahead.len() < BATCH_SCANS * limits.scan_rows
        {
            let row = self.rows.next().await?;
            self.is_exhausted = row.is_none();
            bytes += row.as_ref().map_or(0, size);
            self.ahead.extend(row);
        }
        Ok(())
    }

    /// Reads the target as far as the rows ahead reach, or less if it has many keys there.
    async fn read(&mut self, version: Version) -> Result<Batch, Error> {
        let Env { database, limits, .. } = self.env;
        let last = self.ahead.last().filter(|_| !self.is_exhausted);
        let to = last.map(|row| row.key.successor()).or(self.rest.to.clone());
        let mut range = KeyRange { from: self.rest.from.clone(), to };
        let (limit, limit_bytes) = (BATCH_SCANS * limits.scan_rows, limits.commit_bytes);
        let options = RowOptions { limit, limit_bytes, ..RowOptions::default() };
        let page = database.rows_as_of(&range, version, options, WITHIN).await?;
        range.to = page.rest.filter(|rest| !rest.is_empty()).map(|rest| rest.from).or(range.to);
        let mut present: Vec<Row> = page
            .rows
            .into_iter()
            .map(|it| Row { key: it.key, value: it.row.value, lease: it.row.lease })
            .collect();
        // A key that was leased below format level 13 may have its lease only in its lease row.
        let mut leases = range.rows(Key::lease_row).filter(|_| !present.is_empty());
        while let Some(rows) = leases {
            let page = database.scan(&rows, version, limit, WITHIN).await?;
            for row in page.rows {
                if let Ok(index) = present.binary_search_by_key(&row.key, |it| it.key.lease_row()) {
                    present[index].lease = Lease::id_in(row.value.as_bytes());
                }
            }
            leases = page.rest.filter(|rest| !rest.is_empty());
        }
        let taken = self.ahead.partition_point(|row| range.contains(row.key.as_bytes()));
        let next = range.to.clone().filter(|_| range.to != self.rest.to);
        Ok(Batch { range, present, taken, next })
    }

    /// Compares a batch, and returns its changes and the job's counts after it.
    fn compare<'b>(
        &'b self,
        job: &Restoring,
        batch: &'b Batch,
    ) -> Result<(Vec<Change<'b>>, KeyCounts), Error> {
        if !job.overwrites() && !batch.present.is_empty() {
            return Err(occupied());
        }
        let mut counts = job.progress;
        let changes =
            compare(&self.ahead[..batch.taken], &batch.present, job.ttl_keys, &mut counts);
        if batch.next.is_none() && counts.restored == 0 {
            return Err(nothing(counts));
        }
        Ok((changes, counts))
    }

    /// Moves past a batch. Returns false after the last one.
    fn advance(&mut self, batch: Batch) -> bool {
        self.ahead.drain(..batch.taken);
        batch.next.map(|next| self.rest.from = next).is_some()
    }
}

fn nothing(counts: KeyCounts) -> Error {
    Error::Refused(match counts.left_out {
        0 => "the backup has no key in the selection at that point (choose another with --at)"
            .to_owned(),
        count => format!(
            "all {count} selected keys in the backup have a TTL (restore them with --ttl-keys restore)"
        ),
    })
}

/// Refuses a point at which the original cluster had replaced only some of the selected keys.
async fn check_complete(source: &mut Source<'_>, job: &Restoring) -> Result<(), Error> {
    let row = source.section(job, Section::Marker, Key::default()).await?.next().await?;
    let marker =
        undo::marker_in_backup(row.map(|(_, value)| value), source.snapshot.store, &job.restore)
            .await?;
    match marker.filter(|it| it.target.intersection(&Section::Keys.range(source.target)).is_some())
    {
        Some(Marker { before, .. }) => Err(Error::Refused(format!(
            "at that point a restore had replaced only some of the selected keys (choose --at {before} for the state before it, or a later point)"
        ))),
        None => Ok(()),
    }
}

/// Reads everything that the restore needs, and counts the keys. Writes nothing.
pub(super) async fn check(
    source: &mut Source<'_>,
    claim: &Claim<'_, Restoring>,
) -> Result<KeyCounts, Error> {
    let mut job = claim.job().await;
    check_complete(source, &job).await?;
    let mut walk = Walk::resume(source, &job).await?;
    loop {
        walk.fill().await?;
        let batch = walk.read(source.env.database.read_version(WITHIN).await?).await?;
        (_, job.progress) = walk.compare(&job, &batch)?;
        let (counts, cursor, bytes) =
            (job.progress, batch.next.clone(), source.snapshot.take_bytes());
        if !walk.advance(batch) {
            return Ok(counts);
        }
        claim.edit(|job| job.advance(cursor, counts, bytes)).await;
    }
}

/// Returns true if the replacement may have to grant leases, given the counts of the check.
pub(super) fn may_grant(job: &Restoring, counts: KeyCounts) -> bool {
    // By default the choice depends on the target's keys, which can still change.
    let takes_ttl = job.ttl_keys.map_or(job.overwrites(), |choice| choice == TtlKeys::Restore);
    takes_ttl && counts.with_ttl + counts.left_out > 0
}

/// Replaces the target's keys. Each commit saves what it replaces, and the last one makes the restore final.
pub(super) async fn replace(
    source: &mut Source<'_>,
    claim: &Claim<'_, Restoring>,
) -> Result<(), Error> {
    let (env, job) = (source.env, claim.job().await);
    if job.cursor.is_some() {
        env.runtime.mark("backup.restore_resumed");
    }
    let mut walk = Walk::resume(source, &job).await?;
    loop {
        walk.fill().await?;
        let job = claim.job().await;
        let update = claim.begin().await?;
        let batch = walk.read(update.version).await?;
        let (changes, counts) = walk.compare(&job, &batch)?;
        let mut commit = write(env, &job, &changes, update.version).await?;
        // The fence does not stop expiry or the Rust client, and the saved keys must be exact.
        commit.reads.extend(Some(batch.range.clone()).filter(|range| !range.is_empty()));
        let is_saved = batch.next.is_some() && !changes.is_empty();
        if is_saved {
            let was_empty = batch.present.is_empty();
            commit.mutations.extend(undo::save(env, &job, &changes, was_empty, update.version)?);
        } else if batch.next.is_none() {
            commit.mutations.extend([undo::clear(), stage::clear(&job)]);
        }
        let (cursor, bytes) = (batch.next.clone(), source.snapshot.take_bytes());
        let advance = |job: &mut Restoring| {
            job.batches += u64::from(is_saved);
            let is_last = cursor.is_none();
            job.advance(cursor, counts, bytes);
            if is_last {
                job.finish(Phase::Loaded, counts);
            }
        };
        if update.commit(commit, advance).await? && !walk.advance(batch) {
            return Ok(());
        }
    }
}

/// Returns the commit that applies `changes`.
async fn write(
    env: &Env,
    job: &Restoring,
    changes: &[Change<'_>],
    version: Version,
) -> Result<RawCommit, Error> {
    let (mut commit, mut granted) = (RawCommit::default(), BTreeSet::new());
    for Change { key, before, after } in changes {
        let key = Key::clone(key);
        let Some(Row { value, lease, .. }) = after else {
            commit.mutations.push(Mutation::Clear { key });
            continue;
        };
        // A key that still has the backup's lease keeps it, so that its holder can go on renewing it. If the lease ends
        // meanwhile, the removal of the key conflicts with this commit.
        let is_kept = before.is_some_and(|row| row.lease == *lease);
        granted.extend(lease.filter(|_| !is_kept));
        let lease = lease.map(|id| if is_kept { id } else { ttl::successor(job, id) });
        commit.set(key, value.clone(), lease);
    }
    ttl::grant(env, job, granted, version, &mut commit).await?;
    Ok(commit)
}
