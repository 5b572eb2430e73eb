//! The stored position of a timeline's writer.

use plinth_system_config::Stamp;
use plinth_system_config::backup::Point;
use plinth_types::{Key, Version};
use serde::{Deserialize, Serialize};

use super::clock::Clock;
use crate::At;
use crate::format::Run;

/// Reading an object takes about as long as reading this many more bytes.
const OBJECT_COST: u64 = 16 << 10;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TimelineState {
    pub(super) id: String,
    /// The number of the next segment.
    pub(super) next: u64,
    /// The token of the last segment.
    pub(super) token: u64,
    /// The version that the uploaded segments reach.
    pub(super) to: Version,
    /// The last mark in them.
    pub(super) mark: Point,
    /// Every change up to this point is uploaded. While nothing changes, its version is above `to`. Lease
    /// clock readings do not count as changes, and the time may be that of a clock in doubt.
    pub(super) checked: Point,
    /// True if the log may have changes from well after `mark`, whose times are not recorded yet.
    #[serde(default)]
    pub(super) is_undated: bool,
    /// The next segment, from the moment at which it may exist in the bucket.
    pub(super) intent: Option<Intent>,
    /// The newest configuration that was uploaded, and its segment. `None` makes the next segment include it.
    pub(super) config: Option<(Stamp, u64)>,
    pub(super) snapshot: Option<SnapshotState>,
    pub(super) last_snapshot: Option<Completed>,
    /// The weight of the segments since the last snapshot began.
    pub(super) log_bytes: u64,
    pub(super) earliest: Option<Point>,
    pub(super) uploaded_bytes: u64,
}

/// Everything that two attempts at a segment must agree on.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Intent {
    pub(super) token: u64,
    pub(super) to: Version,
    /// The segment includes this configuration or a newer one.
    pub(super) config: Option<Stamp>,
}

/// A snapshot in progress.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SnapshotState {
    pub(super) number: u64,
    pub(super) from: Version,
    pub(super) next_key: Key,
    pub(super) runs: Vec<Run>,
    pub(super) rows: u64,
    pub(super) bytes: u64,
    /// Set once all pages are uploaded.
    pub(super) end: Option<Point>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Completed {
    pub(super) number: u64,
    pub(super) point: Point,
    pub(super) rows: u64,
    pub(super) bytes: u64,
}

impl TimelineState {
    pub(super) const fn new(id: String, start: Point) -> TimelineState {
        TimelineState {
            id,
            next: 0,
            token: 0,
            to: start.version,
            mark: start,
            checked: start,
            is_undated: false,
            intent: None,
            config: None,
            snapshot: None,
            last_snapshot: None,
            log_bytes: 0,
            earliest: None,
            uploaded_bytes: 0,
        }
    }

    /// Returns the newest restorable point.
    pub(super) fn latest(&self) -> Option<Point> {
        self.last_snapshot.map(|_| Point { version: self.to, unix_ms: self.checked.unix_ms })
    }

    /// Ends the doubt about a new process's clock, if it continues that of the last holder.
    pub(super) fn confirm(&self, clock: &mut Clock) {
        if !self.is_undated {
            clock.confirm_after(self.checked.unix_ms);
        }
    }

    /// Replaces a point after the last segment by that segment's end, if nothing has changed in between.
    pub(super) fn resolve_idle(&self, at: At) -> At {
        let is_idle = match at {
            At::Latest => false,
            At::Version(version) => (self.to..=self.checked.version).contains(&version),
            At::Time(unix_ms) => {
                !self.is_undated
                    && (self.mark.unix_ms + 1..=self.checked.unix_ms).contains(&unix_ms)
            }
        };
        if is_idle { At::Version(self.to) } else { at }
    }

    /// Returns true if a restore would spend more time on the log than on a new snapshot, or if expiry will need one.
    pub(super) fn is_snapshot_due(
        &self,
        least_log_bytes: u64,
        retention_ms: u64,
        now_ms: u64,
    ) -> bool {
        let is_outgrown = |last: Completed| {
            self.log_bytes > last.bytes.max(least_log_bytes)
                || now_ms.saturating_sub(last.point.unix_ms) > retention_ms / 2
        };
        self.snapshot.is_none()
            && self.intent.is_none()
            && self.last_snapshot.is_none_or(is_outgrown)
    }

    /// The snapshot begins with the next segment, which includes the configuration so that expiry always keeps one.
    pub(super) fn begin_snapshot(&mut self) {
        let (next_key, runs) = Default::default();
        let snapshot = SnapshotState {
            number: self.next,
            from: self.to,
            next_key,
            runs,
            rows: 0,
            bytes: 0,
            end: None,
        };
        (self.snapshot, self.config, self.log_bytes) = (Some(snapshot), None, 0);
    }

    /// Records that the intended segment is in the bucket. `undated_ms` is the estimated time at its end, if its marks
    /// may stop short of that.
    pub(super) fn end_segment(&mut self, mark: Point, undated_ms: Option<u64>, bytes: u64) {
        let Some(Intent { token, to, config }) = self.intent.take() else { return };
        self.config = config.map(|stamp| (stamp, self.next)).or(self.config);
        (self.next, self.token, self.to, self.mark) = (self.next + 1, token, to, mark);
        self.checked = Point { version: to, unix_ms: undated_ms.unwrap_or(mark.unix_ms) };
        self.is_undated = undated_ms.is_some();
        self.log_bytes += bytes + OBJECT_COST;
        self.uploaded_bytes += bytes;
    }
}
