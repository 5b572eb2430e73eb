//! Turns the change feed into a chain of segments (invariant 3).
//!
//! A segment is written in three steps, and a successor continues from any of them:
//!
//! 1. Commit the intent: its last version and a random token.
//! 2. Create the object, unless it exists.
//! 3. Commit that it exists.
//!
//! An existing object with the intent's token is from an earlier attempt. Its bytes may differ, because replicas can report
//! a range deletion differently. Another token means that the cluster was rolled back, or that a copy of it writes here too.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::storage::KeyChange;
use plinth_client::ClientError;
use plinth_system_config::backup::Point;
use plinth_system_config::encode_stored;
use plinth_types::{KeyRange, Version};
use tokio::time::{Instant, sleep};

use super::Writer;
use super::state::{Intent, TimelineState};
use crate::Error;
use crate::format::{Action, Entry, Object, Segment};
use crate::jobs::env::WITHIN;

/// The feed is read this many times per segment, and each read records a time mark.
const POLLS: u32 = 4;
/// While nothing changes, an empty segment at this interval records the time and shows that the bucket still works.
const IDLE_INTERVAL_MS: u64 = 60_000;

/// Changes that are not uploaded yet.
struct Buffer {
    changes: Vec<Entry>,
    bytes: usize,
    /// The buffer has every change up to this version.
    to: Version,
}

impl Buffer {
    const fn after(version: Version) -> Buffer {
        Buffer { changes: Vec::new(), bytes: 0, to: version }
    }
}

fn entry(KeyChange { version, key, value, to, .. }: KeyChange) -> Entry {
    let action = value.map(Action::Set).or(to.map(Action::ClearUntil)).unwrap_or(Action::Clear);
    Entry { key, version: Some(version), action }
}

impl Writer<'_> {
    /// Writes segments until the backup is stopped or its settings change.
    pub(super) async fn write_segments(&self) -> Result<(), Error> {
        let limits = self.env.limits;
        self.resume().await?;
        let mut buffer = Buffer::after(self.state().await?.to);
        let mut due = Instant::now();
        loop {
            let topology = self.env.topology()?;
            if !self.job.is_configured(topology.backups()) {
                return Ok(());
            }
            let mark = self.env.mark().await?;
            self.read_feed(&mut buffer, mark.version, limits.object_bytes).await?;
            let mut state = self.state().await?;
            if state.is_snapshot_due(
                limits.least_log_bytes,
                self.retention_ms().unwrap_or(u64::MAX),
                mark.unix_ms,
            ) {
                self.edit(TimelineState::begin_snapshot).await;
                state = self.state().await?;
            }
            let stamp = topology.live.recorded.stamp();
            let config = state.config.is_none_or(|(uploaded, _)| uploaded < stamp).then_some(stamp);
            let is_behind = buffer.to < mark.version;
            let awaits_log =
                state.snapshot.is_some_and(|it| it.end.is_some_and(|end| end.version > state.to));
            let is_needed = !buffer.changes.is_empty()
                || mark.unix_ms.abs_diff(state.mark.unix_ms) >= IDLE_INTERVAL_MS;
            let is_urgent = config.is_some() || awaits_log || buffer.bytes >= limits.object_bytes;
            if is_urgent || (is_needed && due <= Instant::now()) {
                due = Instant::now() + limits.segment_interval;
                let intent = Intent { token: self.env.runtime.random_u64(), to: buffer.to, config };
                self.save(|state| state.intent = Some(intent)).await?;
                self.upload(intent, std::mem::replace(&mut buffer, Buffer::after(intent.to)))
                    .await?;
            } else if buffer.changes.is_empty() {
                self.edit(|state| state.checked = mark).await;
            }
            if !is_behind {
                sleep(limits.segment_interval / POLLS).await;
            }
        }
    }

    /// Checks that the bucket has the last segment, and finishes a predecessor's intent.
    async fn resume(&self) -> Result<(), Error> {
        let state = self.state().await?;
        if let Some(last) = state.next.checked_sub(1) {
            // This fails, for example, if a directory is not shared by all gateways.
            self.load_own(last, state.token).await?.ok_or_else(|| {
                Error::Interrupted(self.store.missing(&self.id, Object::Segment(last)).to_string())
            })?;
        }
        let Some(intent) = state.intent else { return Ok(()) };
        self.env.runtime.mark("backup.open_intent");
        if let Some((segment, bytes)) = self.load_own(state.next, intent.token).await? {
            return self
                .end_segment(segment.marks.last().copied().unwrap_or(state.mark), bytes)
                .await;
        }
        let mut buffer = Buffer::after(state.to);
        self.read_feed(&mut buffer, intent.to, usize::MAX).await?;
        buffer.changes.retain(|change| change.version <= Some(intent.to));
        self.upload(intent, buffer).await
    }

    /// Returns a segment and its size if it exists. It must be intact and have this token.
    async fn load_own(&self, number: u64, token: u64) -> Result<Option<(Segment, u64)>, Error> {
        match self.store.load::<Segment>(&self.id, Object::Segment(number)).await {
            Ok((segment, _))
                if segment.token != token && !self.env.runtime.fault("backup.any_token") =>
            {
                let why =
                    "another copy of this cluster writes to it, or the cluster has lost commits";
                Err(Error::Interrupted(why.to_owned()))
            }
            Err(Error::Missing(_)) => Ok(None),
            Err(error) if error.is_damage() => Err(Error::Interrupted(error.to_string())),
            result => result.map(Some),
        }
    }

    /// Adds changes until the buffer reaches `version` or has `limit` bytes.
    async fn read_feed(
        &self,
        buffer: &mut Buffer,
        version: Version,
        limit: usize,
    ) -> Result<(), Error> {
        let ranges = [KeyRange::user_keys(), KeyRange::backed_up_system_keys()];
        while buffer.to < version && buffer.bytes < limit {
            let answer = match self
                .env
                .database
                .changes(&ranges, buffer.to, Duration::ZERO, WITHIN)
                .await
            {
                Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {
                    let why = "the cluster no longer had the changes that were not uploaded yet; see history_ms and history_bytes, unless a shard was abandoned";
                    return Err(Error::Interrupted(why.to_owned()));
                }
                result => result?,
            };
            for change in answer.changes.into_iter().map(entry) {
                buffer.bytes += change.size();
                buffer.changes.push(change);
            }
            buffer.to = buffer.to.max(answer.version);
        }
        Ok(())
    }

    async fn upload(&self, intent: Intent, mut buffer: Buffer) -> Result<(), Error> {
        let (state, topology) = (self.state().await?, self.env.topology()?);
        let config = &topology.live.recorded.config;
        if intent.config > Some(config.stamp()) {
            return Err(Error::Superseded);
        }
        if self.env.runtime.fault("backup.skips_change") {
            buffer.changes.pop();
        }
        let encoded = intent.config.map(|_| encode_stored(config)).transpose();
        let marks = self.env.marks_from(state.mark, intent.to);
        let mut mark = marks.last().copied().unwrap_or(state.mark);
        let segment = Segment {
            cluster: config.cluster_id.0,
            once: self.retention_ms().is_none(),
            token: intent.token,
            previous_token: state.token,
            from: state.to,
            to: intent.to,
            marks,
            snapshot: state.last_snapshot.map(|it| it.number),
            config_segment: state
                .config
                .filter(|_| intent.config.is_none())
                .map_or(state.next, |(_, number)| number),
            config: encoded.map_err(|error| Error::Refused(error.to_string()))?,
            changes: buffer.changes,
        };
        let (bytes, is_new) =
            self.store.create(&self.id, Object::Segment(state.next), segment).await?;
        if !is_new {
            // S3 also refuses a write while another one of the same name is in flight.
            let existing = self.load_own(state.next, intent.token).await?;
            let (segment, _) = existing.ok_or_else(|| {
                Error::Unavailable("two uploads of a segment collided".to_owned())
            })?;
            mark = segment.marks.last().copied().unwrap_or(mark);
        }
        self.env.uploaded.inc_by(bytes);
        self.end_segment(mark, bytes).await
    }

    async fn end_segment(&self, mark: Point, bytes: u64) -> Result<(), Error> {
        self.claim.clear_error().await;
        self.save(|state| state.end_segment(mark, bytes)).await
    }
}
