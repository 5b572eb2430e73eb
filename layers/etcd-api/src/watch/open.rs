//! Authorizes the requests of a watch stream, and reads the revisions that they need.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use plinth_access::rate::Purpose;
use plinth_api::ErrorCode;
use plinth_api::storage::ChangeFilter;
use plinth_data::LatestChange;
use plinth_data::engine::Scoped;
use plinth_data::watch::{PreviousRows, RangeWatch, WatchGroup};
use plinth_etcd::{Status, WatchAction, WatchCreateRequest, WatchRequest};
use plinth_service::Failure;
use plinth_types::{KeyRange, Version};
use tokio::time::{Instant, sleep, timeout};

use super::events::Options;
use super::machine::NewWatch;
use crate::call::{Call, Effect};
use crate::convert::etcd_key_range;
use crate::error::Error;
use crate::patience::patiently;

const NO_FLOOR: &str =
    "plinth: cannot read the compacted revision; retry, or watch from the current revision";

/// How long a read version stays recent enough for a new watch to rewind its feed to it. A throttled caller's watches
/// catch up first instead, so that they delay nobody else's events.
const FRESH: Duration = Duration::from_millis(100);
/// The time limit for examining the history before a watch is created. The stream's later requests wait meanwhile.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause between read versions while waiting for the batch that follows a write.
const NEXT_BATCH_POLL: Duration = Duration::from_millis(2);

/// A request with everything that the machine needs to respond.
pub(super) enum Command {
    Create(NewWatch, Box<RangeWatch>),
    /// A watch that begins before this version, which is the oldest available.
    Compacted(NewWatch, Version),
    Refuse(String, Version),
    Cancel(i64),
    Progress(Version),
}

/// Prepares requests that have all arrived, so that they can share one read version.
pub(super) async fn prepare(
    call: Call,
    group: WatchGroup,
    requests: Vec<Result<WatchRequest, Error>>,
) -> Result<Vec<Command>, Error> {
    let mut opener =
        Opener { call: &call, group: &group, latest: None, floor: None, quiet: BTreeMap::new() };
    let ranges = ranges_to_probe(&requests);
    if !ranges.is_empty()
        && let Err(error) = Box::pin(opener.find_quiet_revisions(ranges)).await
        && !refuses_watch(&error)
    {
        return Err(error);
    }

    let mut commands = Vec::new();
    for request in requests {
        commands.push(match request?.request {
            Some(WatchAction::Create(create)) => match opener.create(&create).await {
                // Behind a load balancer, the client's next attempt to resume reaches the new primary.
                Err(error)
                    if error.is_from_standby()
                        && create.start_revision != 0
                        && call.server().is_switching() =>
                {
                    return Err(error);
                }
                Err(error) if refuses_watch(&error) => {
                    call.audit(&error);
                    Command::Refuse(error.status().to_string(), Version(0))
                }
                command => command?,
            },
            Some(WatchAction::Cancel(cancel)) => Command::Cancel(cancel.watch_id),
            Some(WatchAction::Progress(_)) => match opener.latest_for(Purpose::Progress).await {
                // A standby has no watches to report on, and their cancellations must still be sent.
                Err(error) if error.is_from_standby() => continue,
                latest => Command::Progress(latest?.last_change),
            },
            None => continue,
        });
    }
    Ok(commands)
}

/// Returns true if an error cancels a new watch, and leaves its stream open. etcd does so for missing or outdated credentials.
/// A standby does too, because clients reopen a failed stream without telling their program.
pub(super) fn refuses_watch(error: &Error) -> bool {
    error.refusal().is_some() || error.is_from_standby()
}

struct Opener<'a> {
    call: &'a Call,
    group: &'a WatchGroup,
    /// A read version with the current revision, and when they arrived.
    latest: Option<(LatestChange, Instant)>,
    floor: Option<Result<Version, &'static str>>,
    /// The [`quiet_revision`] of each range that was probed in time.
    quiet: BTreeMap<KeyRange, Version>,
}

impl Opener<'_> {
    async fn latest(&mut self) -> Result<LatestChange, Error> {
        self.latest_for(Purpose::Ordinary).await
    }

    async fn latest_for(&mut self, purpose: Purpose) -> Result<LatestChange, Error> {
        if let Some((latest, _)) = self.latest {
            return Ok(latest);
        }
        let call = self.call;
        let read = || async move { Ok(call.admit_read(purpose).await?.latest_change().await?) };
        let latest = patiently(read).await?;
        self.latest = Some((latest, Instant::now()));
        Ok(latest)
    }

    /// Returns the read version if it has only just arrived.
    fn fresh(&self) -> Option<Version> {
        self.latest.filter(|(_, at)| at.elapsed() < FRESH).map(|(latest, _)| latest.version)
    }

    /// Returns the oldest revision at which a watch may start, or the reason to refuse a watch that depends on it. The
    /// feed cannot stand in for it: after an import, it accepts revisions whose events it never had.
    async fn floor(&mut self) -> Result<Result<Version, &'static str>, Error> {
        if let Some(floor) = self.floor {
            return Ok(floor);
        }
        let call = self.call;
        // Each further attempt takes a new read version, because a recovery makes the last one too old.
        let mut unused = self.fresh();
        let mut read = || {
            let known = unused.take();
            async move {
                let scoped = call.admit(Effect::Read).await?;
                let latest = match known {
                    Some(latest) => latest,
                    None => scoped.read_version().await?,
                };
                Ok(scoped.compaction_floor(latest).await?)
            }
        };

        let mut floor = patiently(&mut read).await;
        if floor.is_err() {
            // A gateway that is cut off ends the stream. If only the floor's shard is lost, the other watches continue.
            self.latest = None;
            self.latest().await?;
            // The outage may have just ended.
            floor = read().await;
        }
        Ok(*self.floor.insert(floor.map_err(|_| NO_FLOOR)))
    }

    /// Returns the version after which a watch continues, which may lie beyond a planned switch or an import.
    async fn resume_after(
        &self,
        range: &KeyRange,
        after: Version,
        floor: Version,
    ) -> Result<Version, Error> {
        if after >= floor {
            return Ok(after);
        }
        let call = self.call;
        let resume = || async move {
            Ok(call.admit(Effect::Read).await?.watches().resume_after(range, after).await?)
        };
        Box::pin(patiently(resume)).await
    }

    /// Probes all ranges at once, so that they share their requests and one time limit.
    async fn find_quiet_revisions(&mut self, ranges: BTreeSet<KeyRange>) -> Result<(), Error> {
        let (call, group, latest) = (self.call, self.group, self.latest().await?);
        let admission = patiently(|| call.admit(Effect::Read)).await?;
        let scoped: &Scoped<'_> = &admission;

        // After a failed probe, the watch is created at the read version and meets the cause itself.
        let probes = ranges.into_iter().map(|range| async move {
            let quiet = timeout(PROBE_TIMEOUT, quiet_revision(scoped, group, &range, latest)).await;
            Some((range, quiet.ok()?.ok()?))
        });
        self.quiet = join_all(probes).await.into_iter().flatten().collect();
        Ok(())
    }

    async fn create(&mut self, request: &WatchCreateRequest) -> Result<Command, Error> {
        let LatestChange { version, last_change: revision } = self.latest().await?;
        let range = match watched_range(request) {
            Ok(range) => range,
            Err(reason) => return Ok(Command::Refuse(reason.to_owned(), revision)),
        };
        let created_at = match needs_quiet_revision(request) {
            true => self.quiet.get(&range).map_or(version, |quiet| revision.max(*quiet)),
            false => revision,
        };
        let latest = version.max(created_at);

        let (after, floor) = match u64::try_from(request.start_revision) {
            Ok(0) => (latest, Version(0)),
            Ok(start) if !may_be_compacted(Version(start), revision) => {
                (Version(start - 1), Version(0))
            }
            Ok(start) => match self.floor().await? {
                Ok(floor) => (self.resume_after(&range, Version(start - 1), floor).await?, floor),
                Err(reason) => return Ok(Command::Refuse(reason.to_owned(), revision)),
            },
            Err(_) => return Ok(Command::Refuse(Status::COMPACTED.message.into_owned(), revision)),
        };

        let is_compacted = after.plus(1) < floor;
        let (id, options) = (request.watch_id, Options::of(request));
        let new = NewWatch { id, options, after, latest, revision, created_at };
        let filter = ChangeFilter {
            omits_writes: new.options.omits_puts,
            omits_deletions: new.options.omits_deletes,
        };
        let scoped = patiently(|| self.call.admit(Effect::Read)).await?;
        let fresh = self.fresh();
        let (position, fresh, previous) = match () {
            () if is_compacted => (floor.minus(1), None, PreviousRows::None),
            () if request.prev_kv => (new.position(), fresh, PreviousRows::All),
            () => (new.position(), fresh, PreviousRows::AtHand),
        };
        Ok(
            match scoped.watches().in_group(
                scoped.principal(),
                self.group,
                range,
                position,
                fresh,
                previous,
            ) {
                Ok(watch) if is_compacted => {
                    Command::Compacted(new, Box::pin(oldest_start(watch)).await)
                }
                Ok(watch) => Command::Create(new, Box::new(watch.with_filter(filter))),
                Err(failure) => Command::Refuse(cancel_reason(self.call, failure), revision),
            },
        )
    }
}

fn needs_quiet_revision(request: &WatchCreateRequest) -> bool {
    request.start_revision == 0
}

/// Returns the ranges of the new watches that need a [`quiet_revision`].
fn ranges_to_probe(requests: &[Result<WatchRequest, Error>]) -> BTreeSet<KeyRange> {
    let ranges = requests.iter().flatten().filter_map(|request| match &request.request {
        Some(WatchAction::Create(create)) if needs_quiet_revision(create) => {
            watched_range(create).ok()
        }
        _ => None,
    });
    ranges.collect()
}

/// Returns the current revision if it has no event in `range`. Otherwise returns a later version that is equivalent as the
/// beginning of a watch, if one exists or follows at once.
///
/// Go's client resumes a watch that has had no event *at* the revision of its creation. If that revision has changed
/// its keys, the resumed watch asks for those events, which expire with the history. Replaced rows, large deletions and
/// changes of many keys cannot be rebuilt, so the watch would have to be cancelled as compacted.
async fn quiet_revision(
    scoped: &Scoped<'_>,
    group: &WatchGroup,
    range: &KeyRange,
    LatestChange { version: latest, last_change }: LatestChange,
) -> Result<Version, Failure> {
    if !has_changes(scoped, group, range, last_change.minus(1), last_change).await? {
        return Ok(last_change);
    }
    if last_change < latest {
        return Ok(latest);
    }

    // A commit is always followed by another batch, which is empty if nobody writes.
    scoped.hasten_next_version().await;
    let mut later = scoped.read_version().await?;
    while later <= latest {
        sleep(NEXT_BATCH_POLL).await;
        later = scoped.read_version().await?;
    }

    // A change in between must be delivered, and the client then resumes after it.
    let has_changed = has_changes(scoped, group, range, latest, later).await?;
    Ok(if has_changed { latest } else { later })
}

/// Returns false if a range has no change after `after` and up to `through`, a committed version.
async fn has_changes(
    scoped: &Scoped<'_>,
    group: &WatchGroup,
    range: &KeyRange,
    after: Version,
    through: Version,
) -> Result<bool, Failure> {
    let (watches, principal) = (scoped.watches(), scoped.principal());
    let mut probe =
        watches.in_group(principal, group, range.clone(), after, None, PreviousRows::None)?;
    let has_pending = probe.wait_until(Some(through), PROBE_TIMEOUT).await?;
    Ok(has_pending || probe.version() < through)
}

/// Returns the oldest revision that can be served, given a watch that starts at the floor. History may have expired since.
async fn oldest_start(mut at_floor: RangeWatch) -> Version {
    let floor = at_floor.version().plus(1);
    match timeout(PROBE_TIMEOUT, at_floor.wait(Duration::ZERO)).await {
        Ok(Err(Failure(problem))) if problem.code == ErrorCode::HistoryGone => {
            at_floor.oldest_start(&problem).await
        }
        _ => floor,
    }
}

/// The floor is never above the latest revision, and a watch may start at the floor.
fn may_be_compacted(start: Version, revision: Version) -> bool {
    start < revision
}

/// Returns the text with which a failure cancels one watch, and records a refusal in the audit log.
pub(super) fn cancel_reason(call: &Call, failure: Failure) -> String {
    if failure.0.code != ErrorCode::Forbidden {
        return format!("plinth: {}", failure.0.detail);
    }
    call.audit(&failure.into());
    Status::PERMISSION_DENIED.to_string()
}

fn watched_range(request: &WatchCreateRequest) -> Result<KeyRange, &'static str> {
    let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
    let end: &[u8] = &request.range_end;
    if !matches!(end, [] | [0]) && end <= key {
        return Err("mvcc: watcher range is empty");
    }
    let range = etcd_key_range(key, end);
    if range.is_empty() {
        Err(
            "plinth: no key can exist in this range: keys lie below \\xff and have at most 10,000 bytes",
        )
    } else {
        Ok(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_watch_of_the_past_needs_the_floor() {
        let needs = [9, 10, 11].map(|start| may_be_compacted(Version(start), Version(10)));
        assert_eq!(needs, [true, false, false]);
    }
}
