//! Writes the pages and the manifest of each snapshot that the segment writer begins.

use std::time::Duration;

use plinth_api::{ErrorCode, Problem};
use plinth_client::ClientError;
use plinth_system_config::backup::Point;
use plinth_telemetry::{backup_span, record_error, step_span};
use plinth_types::{Key, KeyRange, KeyRow};
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;

use super::Writer;
use crate::Error;
use crate::format::{Action, END, Entry, Manifest, Object, Page, Run};
use crate::jobs::env::WITHIN;
use crate::jobs::timeline::{Completed, SnapshotState};

const POLL: Duration = Duration::from_millis(100);
/// While an older snapshot exists, the pause after a page is this many times the work for it.
const PAUSE_FACTOR: u32 = 4;
/// A snapshot that was taken over this often is abandoned, or its runs would outgrow the job's row.
const MOST_RUNS: usize = 1_000;
/// The maximum number of lost keys that a one-off backup names after the first.
const NAMED_KEYS: usize = 20;

impl Writer<'_> {
    /// Writes snapshots. Returns only when a one-off backup is complete.
    pub(super) async fn write_snapshots(&self) -> Result<(), Error> {
        loop {
            let state = self.state().await?;
            if state.last_snapshot.is_some() && self.retention_ms().is_none() {
                return Ok(());
            }
            // The first segment comes first, because it shows which cluster the timeline belongs to.
            match state.snapshot.filter(|snapshot| snapshot.number < state.next) {
                Some(snapshot) if snapshot.runs.len() >= MOST_RUNS => {
                    self.save(|state| state.snapshot = None).await?
                }
                Some(snapshot) => {
                    let span = backup_span("snapshot", &self.env.gateway);
                    let result =
                        self.write_snapshot(snapshot, state.last_snapshot.is_some(), &span).await;
                    result.inspect_err(|error| record_error(&span, error))?;
                }
                None => self.until_segment().await,
            }
        }
    }

    /// Waits for the next segment, but briefly, because the state also changes without one.
    async fn until_segment(&self) {
        let _ = timeout(POLL, self.segment_written.notified()).await;
    }

    async fn write_snapshot(
        &self,
        mut snapshot: SnapshotState,
        has_older: bool,
        span: &tracing::Span,
    ) -> Result<(), Error> {
        let step = |name| span.in_scope(|| step_span(name, &self.env.gateway));
        let mut run = Run { id: self.env.runtime.random_u64(), pages: 0 };
        while snapshot.next_key != END {
            let started = Instant::now();
            let page = self.read_page(snapshot.next_key.clone(), has_older).await?;
            let (next_key, rows) = (page.to.clone(), page.rows.len() as u64);
            let object = Object::Page { snapshot: snapshot.number, run: run.id, number: run.pages };
            // Nobody else has this run's id, so an existing page is from a retry of this request.
            let (bytes, _) =
                self.store.create(&self.id, object, page).instrument(step("upload_page")).await?;
            self.env.uploaded.inc_by(bytes);
            run.pages += 1;
            snapshot.runs.pop_if(|last| last.id == run.id);
            snapshot.runs.push(run);
            snapshot = SnapshotState {
                next_key,
                rows: snapshot.rows + rows,
                bytes: snapshot.bytes + bytes,
                ..snapshot
            };
            self.edit(|state| {
                state.snapshot = Some(snapshot.clone());
                state.uploaded_bytes += bytes;
            })
            .await;
            if has_older && snapshot.next_key != END {
                sleep(started.elapsed() * PAUSE_FACTOR).await;
            }
        }
        let point = match snapshot.end {
            Some(end) => end,
            None => self.end_point().await?,
        };
        self.save(|state| {
            state.snapshot = Some(SnapshotState { end: Some(point), ..snapshot.clone() })
        })
        .await?;
        // Once a segment of ours reaches the pages' versions, no copy or rollback of the cluster can share the timeline.
        self.segment_wanted.notify_one();
        while self.state().await?.to < point.version {
            self.until_segment().await;
        }
        let SnapshotState { number, from, runs, rows, bytes, .. } = snapshot;
        let manifest = Manifest { from, point, runs, rows };
        self.store
            .create(&self.id, Object::Manifest(number), manifest)
            .instrument(step("upload_manifest"))
            .await?;
        tracing::info!(timeline = self.id, rows, bytes, "a backup snapshot is complete");
        self.save(|state| {
            (state.snapshot, state.last_snapshot) =
                (None, Some(Completed { number, point, rows, bytes }));
            state.earliest.get_or_insert(point);
        })
        .await
    }

    /// Returns the point at which a snapshot ends. Expiry relies on its time, so it waits for a clock that is in doubt,
    /// unless the timeline is not restorable yet.
    async fn end_point(&self) -> Result<Point, Error> {
        loop {
            let state = self.state().await?;
            if state.last_snapshot.is_none() || self.trusted_time(&state).is_some() {
                let mark = self.env.mark().await?;
                // A time in the future would hide the timeline from restores by time. The last recorded time does no
                // harm, because a plan prefers the log's mark for it.
                let is_usable = self.retention_ms().is_none() || self.env.clock().has_basis();
                let unix_ms = if is_usable { mark.unix_ms } else { 0 };
                return Ok(Point { unix_ms: unix_ms.max(state.mark.unix_ms), ..mark });
            }
            sleep(POLL).await;
        }
    }

    /// Reads the rows from a key on. Each part is read at the latest version, so a snapshot needs no history.
    async fn read_page(&self, from: Key, has_older: bool) -> Result<Page, Error> {
        let (limits, system) = (self.env.limits, KeyRange::backed_up_system_keys());
        let (mut page, mut bytes) = (Page { to: from.clone(), from, rows: Vec::new() }, 0);
        while page.to != END && bytes < limits.object_bytes {
            let (whole, after) = match page.to.is_system() {
                false => (KeyRange::user_keys(), system.from.clone()),
                true => (system.clone(), END),
            };
            let range = KeyRange { from: page.to.clone(), ..whole };
            let version = self.env.database.read_version(WITHIN).await?;
            let part = match self
                .env
                .database
                .scan_rows(&range, version, limits.scan_rows, WITHIN)
                .await
            {
                Err(ClientError::TooOld) => continue,
                Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {
                    sleep(POLL).await;
                    continue;
                }
                // Failing would also stop the segments, which keep the older snapshot current.
                Err(ClientError::Refused(problem))
                    if problem.code == ErrorCode::Damaged && has_older =>
                {
                    tracing::warn!(%problem, "a backup snapshot waits for damaged data");
                    sleep(WITHIN).await;
                    continue;
                }
                Err(ClientError::Refused(problem))
                    if problem.code == ErrorCode::Damaged && self.retention_ms().is_none() =>
                {
                    return Err(Box::pin(self.name_lost_keys(problem)).await);
                }
                result => result?,
            };
            for KeyRow { key, row } in part.rows {
                let row = Entry { key, version: row.changed, action: Action::set(row) };
                bytes += row.size();
                page.rows.push(row);
            }
            page.to = part.rest.filter(|rest| !rest.is_empty()).map_or(after, |rest| rest.from);
        }
        Ok(page)
    }

    /// Adds further lost keys to the error for the first, so that an operator learns of them in one attempt.
    async fn name_lost_keys(&self, mut problem: Box<Problem>) -> Error {
        let mut others = Vec::new();
        let mut is_complete = false;
        if let Some(first) = problem.damaged_key() {
            let search = timeout(WITHIN, self.find_lost_keys(&first, &mut others)).await;
            is_complete = matches!(search, Ok(Ok(()))) && others.len() < NAMED_KEYS;
        }

        if !others.is_empty() {
            problem.detail = format!("{}; also damaged are {others:?}", problem.detail);
        }
        if !is_complete && problem.damaged_key().is_some() {
            problem.detail += "; `plinth check` names any others";
        }
        ClientError::Refused(problem).into()
    }

    /// Collects up to [`NAMED_KEYS`] users' keys after `first` that no replica can read.
    async fn find_lost_keys(&self, first: &Key, keys: &mut Vec<Key>) -> Result<(), ClientError> {
        let database = &self.env.database;
        let mut range = KeyRange { from: first.successor(), ..KeyRange::user_keys() };
        while !range.is_empty() && keys.len() < NAMED_KEYS {
            let version = database.read_version(WITHIN).await?;
            let part = database.scan_rows(&range, version, self.env.limits.scan_rows, WITHIN).await;
            match part {
                Ok(part) => {
                    let Some(rest) = part.rest else { break };
                    range = rest;
                }
                Err(ClientError::Refused(problem)) => {
                    let key = problem.damaged_key().ok_or(ClientError::Refused(problem))?;
                    range.from = key.successor();
                    keys.push(key);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
