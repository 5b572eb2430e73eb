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
use plinth_api::storage::RowChange;
use plinth_client::{ClientError, LEASE_CLOCK_KEYS};
use plinth_system_config::backup::Point;
use plinth_system_config::encode_stored;
use plinth_types::{KeyRange, Version};
use tokio::time::{Instant, timeout};

use super::Writer;
use crate::format::{Action, Entry, Object, Segment};
use crate::jobs::claim::Config;
use crate::jobs::env::WITHIN;
use crate::jobs::flush;
use crate::jobs::stored_marks;
use crate::jobs::timeline::{Intent, TimelineState};
use crate::{Error, faults, format_time};

/// The feed is read this many times per default interval, and each read records a time mark.
const POLLS: u32 = 4;
/// While nothing changes, a segment at this interval records the time and shows that the bucket still works.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// If the clock stays further behind the timeline than this, a new timeline begins. Until then no times are recorded.
const REWIND_MS: u64 = 600_000;

/// Changes that are not uploaded yet.
struct Buffer {
    changes: Vec<Entry>,
    bytes: usize,
    /// False if all changes are readings of the lease clock, which ticks for as long as any lease exists. Without them
    /// a restored lease only lasts a little longer, so they wait for the next segment.
    has_data: bool,
    /// The buffer has every change up to this version.
    to: Version,
}

impl Buffer {
    const fn after(version: Version) -> Buffer {
        Buffer { changes: Vec::new(), bytes: 0, has_data: false, to: version }
    }
}

fn entry(RowChange { version, key, row, to, .. }: RowChange) -> Entry {
    let action = row.map(Action::set).or(to.map(Action::ClearUntil)).unwrap_or(Action::Clear);
    Entry { key, version: Some(version), action }
}

impl Writer<'_> {
    /// Writes segments until the backup is stopped or its settings change.
    pub(super) async fn write_segments(&self) -> Result<(), Error> {
        let limits = self.env.limits;
        // A one-off timeline has only this gateway's own times, which prove nothing.
        if self.retention_ms().is_some() {
            self.state().await?.confirm(&mut self.env.clock());
        }
        self.resume().await?;
        let mut buffer = Buffer::after(self.state().await?.to);
        let (started, mut uploaded) = (Instant::now(), None::<Instant>);
        loop {
            let topology = self.env.topology()?;
            if !self.job.is_configured(topology.backups()) {
                return Ok(());
            }
            let mark = self.env.mark().await?;
            self.read_feed(&mut buffer, mark.version, limits.object_bytes).await?;
            let mut state = self.state().await?;
            self.check_rewind(&state)?;
            let now_ms = self.trusted_time(&state);
            let retention_ms = self.retention_ms().unwrap_or(u64::MAX);
            if state.is_snapshot_due(limits.least_log_bytes, retention_ms, now_ms.unwrap_or(0)) {
                self.edit(TimelineState::begin_snapshot).await;
                state = self.state().await?;
            }
            let stamp = topology.live.recorded.stamp();
            let config = state.config.is_none_or(|(uploaded, _)| uploaded < stamp).then_some(stamp);
            let is_behind = buffer.to < mark.version;
            let is_awaited =
                flush::requested(self.env, mark.version).await? > state.checked.version;
            let awaits_log =
                state.snapshot.is_some_and(|it| it.end.is_some_and(|end| end.version > state.to));
            let lacks_time = now_ms.is_some_and(|now_ms| {
                state.is_undated || now_ms >= state.mark.unix_ms + IDLE_INTERVAL.as_millis() as u64
            });
            let (interval, idle_interval) = self.intervals(&topology.live.recorded.config, &buffer);
            let is_due =
                match buffer.has_data || lacks_time || (is_awaited && !buffer.changes.is_empty()) {
                    true => is_awaited || uploaded.is_none_or(|at| at.elapsed() >= interval),
                    false => uploaded.unwrap_or(started).elapsed() >= idle_interval,
                };
            if is_due || config.is_some() || awaits_log || buffer.bytes >= limits.object_bytes {
                uploaded = Some(Instant::now());
                let intent = Intent { token: self.env.runtime.random_u64(), to: buffer.to, config };
                self.save(|state| state.intent = Some(intent)).await?;
                let buffer = std::mem::replace(&mut buffer, Buffer::after(intent.to));
                let end_ms = if is_behind { state.checked.unix_ms } else { mark.unix_ms };
                self.upload(intent, buffer, now_ms.is_none().then_some(end_ms)).await?;
                self.segment_written.notify_one();
            } else if !buffer.has_data {
                let check = |state: &mut TimelineState| {
                    state.checked = mark;
                    state.is_undated |= now_ms.is_none();
                };
                if is_awaited { self.save(check).await? } else { self.edit(check).await }
            }
            if !is_behind {
                let _ =
                    timeout(limits.segment_interval / POLLS, self.segment_wanted.notified()).await;
            }
        }
    }

    /// Returns the interval between segments while data changes, and while it does not.
    fn intervals(&self, config: &Config, buffer: &Buffer) -> (Duration, Duration) {
        let default = self.env.limits.segment_interval;
        let setting = config.backups.continuous.as_ref().and_then(|it| it.interval_ms);
        // A successor must still find the buffered changes in the history, even if holds are off.
        let longest = Duration::from_millis(config.parameters.history_ms / 2).max(default);
        let busy = setting.map_or(default, Duration::from_millis).min(longest);

        // A standby could not otherwise tell an idle primary from one that is down.
        if config.backups.has_standby {
            return (busy, busy);
        }
        (busy, if buffer.changes.is_empty() { IDLE_INTERVAL } else { IDLE_INTERVAL.min(longest) })
    }

    /// Ends a timeline whose times lie far in the future, because its times cannot go back.
    fn check_rewind(&self, state: &TimelineState) -> Result<(), Error> {
        let (clock, last_ms) = (self.env.clock(), state.mark.unix_ms);
        match clock.trusted().filter(|now_ms| clock.is_settled() && now_ms + REWIND_MS < last_ms) {
            None => Ok(()),
            Some(now_ms) => Err(Error::Interrupted(format!(
                "it has reached {}, but the clock of {} says {}",
                format_time(last_ms),
                self.env.gateway,
                format_time(now_ms)
            ))),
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
        // The predecessor's marks may be lost.
        let undated_ms = Some(state.checked.unix_ms);
        if let Some((segment, bytes)) = self.load_own(state.next, intent.token).await? {
            let mark = segment.marks.last().copied().unwrap_or(state.mark);
            return self.end_segment(mark, undated_ms, bytes).await;
        }
        let mut buffer = Buffer::after(state.to);
        self.read_feed(&mut buffer, intent.to, usize::MAX).await?;
        buffer.changes.retain(|change| change.version <= Some(intent.to));
        self.upload(intent, buffer, undated_ms).await
    }

    /// Returns a segment and its size if it exists. It must be intact and have this token.
    async fn load_own(&self, number: u64, token: u64) -> Result<Option<(Segment, u64)>, Error> {
        match self.store.load::<Segment>(&self.id, Object::Segment(number)).await {
            Ok((segment, _))
                if faults::on_foreign_segment(&self.env.runtime, segment.token != token) =>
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
                .recorded_changes(&ranges, buffer.to, Duration::ZERO, WITHIN)
                .await
            {
                Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {
                    let why = "the cluster no longer had the changes that were not uploaded yet; they exceeded history_hold_bytes or the free disk space, unless a shard was abandoned or `plinth recover` gave up data";
                    return Err(Error::Interrupted(why.to_owned()));
                }
                // Only a new snapshot leads past changes that no replica can read.
                Err(ClientError::Refused(problem)) if problem.code == ErrorCode::Damaged => {
                    let why = "the changes that were not uploaded yet are damaged on every replica";
                    return Err(Error::Interrupted(why.to_owned()));
                }
                result => result?,
            };
            for change in answer.changes.into_iter().map(entry) {
                buffer.bytes += change.size();
                buffer.has_data |= !change.key.as_bytes().starts_with(LEASE_CLOCK_KEYS);
                buffer.changes.push(change);
            }
            buffer.to = buffer.to.max(answer.version);
        }
        Ok(())
    }

    async fn upload(
        &self,
        intent: Intent,
        mut buffer: Buffer,
        undated_ms: Option<u64>,
    ) -> Result<(), Error> {
        let (state, topology) = (self.state().await?, self.env.topology()?);
        let config = &topology.live.recorded.config;
        if intent.config > Some(config.stamp()) {
            return Err(Error::Superseded);
        }
        faults::on_segment(&self.env.runtime, &mut buffer.changes);
        let marks = stored_marks::marks_from(self.env, state.mark, intent.to).await?;
        let encoded = intent.config.map(|_| encode_stored(config)).transpose();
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
        self.end_segment(mark, undated_ms, bytes).await
    }

    async fn end_segment(
        &self,
        mark: Point,
        undated_ms: Option<u64>,
        bytes: u64,
    ) -> Result<(), Error> {
        self.claim.clear_error().await;
        self.save(|state| state.end_segment(mark, undated_ms, bytes)).await
    }
}
