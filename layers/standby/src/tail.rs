//! Applies the next segments of the timeline that the standby follows.

use futures::future::join_all;
use plinth_backup::format::{Object, Segment};
use plinth_backup::{Error, READERS, Store, decode_config};
use plinth_system_config::backup::Point;

use crate::holder::Holder;
use crate::state::LogPosition;
use crate::{apply, settings};

/// Reads the end of a log.
#[derive(Default)]
pub(crate) struct Tail {
    /// When the next segment was last found missing, unless one has been applied since.
    missed_ms: Option<u64>,
    /// True if the last segments were found without a wait.
    is_catching_up: bool,
}

impl Tail {
    pub(crate) const fn is_catching_up(&self) -> bool {
        self.is_catching_up
    }

    /// Applies the segments that have appeared. Returns false if there is none.
    pub(crate) async fn advance(
        &mut self,
        holder: &Holder<'_>,
        store: &Store,
    ) -> Result<bool, Error> {
        let segments = self.fetch(holder, store).await?;
        self.apply(holder, store, segments).await
    }

    /// Returns the next few segments.
    pub(crate) async fn fetch(
        &mut self,
        holder: &Holder<'_>,
        store: &Store,
    ) -> Result<Vec<Segment>, Error> {
        let Some(log) = holder.claim.job().await.log else { return Ok(Vec::new()) };
        let count = if self.is_catching_up { READERS as u64 } else { 1 };
        let began_ms = holder.env.runtime.unix_ms();
        let load = |number| store.load::<Segment>(&log.timeline, Object::Segment(number));

        let mut segments = Vec::new();
        for loaded in join_all((log.next..log.next + count).map(load)).await {
            match loaded {
                Ok((segment, _)) => segments.push(segment),
                Err(_) if !segments.is_empty() => break,
                Err(Error::Missing(_)) => {
                    (self.missed_ms, self.is_catching_up) = (Some(began_ms), false);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(segments)
    }

    /// Applies the result of [`Tail::fetch`]. Returns false if that is empty.
    pub(crate) async fn apply(
        &mut self,
        holder: &Holder<'_>,
        store: &Store,
        segments: Vec<Segment>,
    ) -> Result<bool, Error> {
        let job = holder.claim.job().await;
        let (Some(before), Some(log), Some(last)) = (job.state, job.log, segments.last()) else {
            return Ok(false);
        };
        // An interrupted attempt may have applied more segments than these.
        let end = if last.to < before.point.version {
            before.point
        } else {
            Point { version: last.to, unix_ms: self.current_at(holder, last) }
        };
        holder.claim.edit(|job| job.note(last.end())).await;
        self.is_catching_up = self.missed_ms.take().is_none();

        let (mut next, mut changes, mut configs) = (log.clone(), Vec::new(), Vec::new());
        for segment in segments {
            let object = Object::Segment(next.next);
            let fits = match next.previous {
                Some(previous) => segment.follows(previous),
                None => segment.from <= before.point.version,
            };
            if !fits || !segment.changes.is_sorted_by_key(|it| it.version) {
                return Err(store.damaged(
                    &log.timeline,
                    object,
                    "it does not continue the object before it",
                ));
            }

            if let Some(stored) = segment.config.filter(|_| next.next > next.config_segment) {
                configs.push(decode_config(&object.name(&log.timeline), &stored)?);
                next.config_segment = next.next;
            }
            let is_new = |version| version > Some(before.point.version);
            changes.extend(segment.changes.into_iter().filter(|it| is_new(it.version)));
            next = LogPosition {
                next: next.next + 1,
                previous: Some((segment.token, segment.to)),
                ..next
            };
        }

        // The users come first, so that no key is served to a user who had lost its grant before it was written.
        for config in configs {
            settings::adopt(holder, store, &config).await?;
        }

        apply::changes(holder, &changes, (before, &log), (end, next)).await.map(|()| true)
    }

    /// Returns a time at which the end of a segment was the primary's current state.
    ///
    /// A segment that was missing a moment ago has just been uploaded. Unless it is full, and so part of a backlog, it was current
    /// then. The lag then depends on no clock but this gateway's, while the primary's may be wrong or in doubt.
    fn current_at(&self, holder: &Holder<'_>, segment: &Segment) -> u64 {
        let is_full = apply::size(&segment.changes) >= holder.env.limits.object_bytes;
        let recorded_ms = || segment.end().unix_ms.min(holder.env.runtime.unix_ms());
        self.missed_ms.filter(|_| !is_full).unwrap_or_else(recorded_ms)
    }
}
