//! Chooses the timeline, snapshot and segments from which a point is restored.

use plinth_api::backup::RestorePlan;
use plinth_system_config::backup::{Point, Restore};
use plinth_system_config::bootstrap::VERSION_GAPS;
use plinth_system_config::{SystemConfig, decode_stored};
use plinth_types::{ClusterId, ServiceRef, VERSION_GAP, VERSIONS_PER_SECOND, Version};

use crate::catalog::{self, Kind, PROBLEMS, Survey, Timeline};
use crate::format::{Manifest, Object, Segment};
use crate::{Error, Store, format_point, format_time, lineage};

/// A time is refused if the last state before it was recorded longer ago than this. States are recorded every second.
const LONGEST_GAP_MS: u64 = 3_000;

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// The newest one in the backup.
    Latest,
    /// The state at a version.
    Version(Version),
    /// The last recorded state at or before a time, in milliseconds since 1970.
    Time(u64),
}

impl std::fmt::Display for At {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            At::Latest => f.write_str("the newest state"),
            At::Version(version) => write!(f, "version {version}"),
            At::Time(unix_ms) => f.write_str(&format_time(*unix_ms)),
        }
    }
}

impl At {
    fn is_within(self, (first, last): (Point, Point)) -> bool {
        match self {
            At::Latest => true,
            At::Version(version) => (first.version..=last.version).contains(&version),
            At::Time(unix_ms) => (first.unix_ms..=last.unix_ms).contains(&unix_ms),
        }
    }
}

/// Plans the restore of a whole cluster, and checks that its objects exist. Of a very long log, only samples are checked.
///
/// # Errors
/// The point is outside the backup or in several timelines, unrelated clusters have written the backup, an object is missing
/// or unreadable, or the bucket fails.
pub async fn plan(store: &Store, timeline: Option<&str>, at: At) -> Result<RestorePlan, Error> {
    plan_among(store, timeline.map_or(Among::All, Among::Timeline), at).await
}

/// The timelines that a restore may use.
#[derive(Clone, Copy)]
pub enum Among<'a> {
    /// Every timeline.
    All,
    /// The timelines of continuous backups.
    Continuous,
    /// The timeline with this name.
    Timeline(&'a str),
    /// The timelines that this cluster has written.
    Cluster(ClusterId),
}

/// As [`plan`], with a choice of the timelines.
///
/// # Errors
/// As [`plan`].
pub async fn plan_among(store: &Store, among: Among<'_>, at: At) -> Result<RestorePlan, Error> {
    let all = catalog::timelines(store).await?;
    let is_candidate = |it: &&Timeline| match among {
        Among::All => true,
        Among::Continuous => !it.is_once(),
        Among::Timeline(id) => it.id == id,
        Among::Cluster(id) => it.cluster().is_none_or(|writer| writer == id),
    };
    let mut named: Vec<&Timeline> = all.iter().filter(is_candidate).collect();
    if named.is_empty() {
        let what = match among {
            Among::All => "backup".to_owned(),
            Among::Continuous => "continuous backup".to_owned(),
            Among::Timeline(id) => format!("timeline {id}"),
            Among::Cluster(_) => "backup of this cluster".to_owned(),
        };
        return Err(Error::Refused(format!("{} contains no {what}", store.location.url)));
    }
    if !lineage::is_single(store, &all, &named).await? {
        return Err(Error::Refused(format!(
            "several clusters have backed up to {}, and the last is not a successor of all others; choose with --timeline \
             among {}",
            store.location.url,
            spans(named.iter().copied())
        )));
    }

    // `plinth recover` prints the version below a boundary for the newest state before a loss. No timeline spans a loss,
    // so a version that lies within one is meant literally.
    let at = match at {
        At::Version(last)
            if last.precedes_loss_boundary()
                && !named.iter().any(|it| it.span().is_some_and(|span| at.is_within(span)))
                && named.iter().any(|it| it.end().is_some_and(|end| end.version <= last)) =>
        {
            named.retain(|it| it.end().is_none_or(|end| end.version <= last));
            At::Latest
        }
        at => at,
    };
    let chosen = choose(&named, at)?;
    let position = locate(store, chosen, at).await?;
    let (snapshot, manifest, survey) = choose_snapshot(store, chosen, &position).await?;
    let Position { point, last_segment, .. } = position;
    // Users come from the newest configuration, or a restore would revive revoked tokens.
    let newest = all.iter().rfind(|it| it.cluster() == chosen.cluster()).unwrap_or(chosen);
    let config_segment = newest.head.as_ref().map_or(0, |(_, head)| head.config_segment);
    let restore = Restore {
        id: format!("{:016x}", store.runtime.random_u64()),
        location: store.location.clone(),
        timeline: chosen.id.clone(),
        snapshot,
        last_segment,
        point,
        config_object: Object::Segment(config_segment).name(&newest.id),
        version_floor: version_floor(all.iter().filter_map(Timeline::end), store.runtime.unix_ms()),
        target: None,
    };
    let (snapshot_rows, objects, bytes) = (manifest.rows, survey.objects, survey.bytes);
    Ok(RestorePlan { restore, snapshot_rows, objects, bytes })
}

/// Returns the newest configuration of the cluster that a restore is from.
///
/// # Errors
/// Its object is unreadable, or was written by a newer release.
pub async fn original_config(
    store: &Store,
    restore: &Restore,
) -> Result<SystemConfig<ServiceRef>, Error> {
    let name = &restore.config_object;
    let (timeline, object) = Object::parse(name).ok_or_else(|| Error::Missing(name.clone()))?;
    let (segment, _) = store.load::<Segment>(timeline, object).await?;
    let config = segment
        .config
        .ok_or_else(|| store.damaged(timeline, object, "it lacks the configuration"))?;
    decode_config(name, &config)
}

/// Decodes the configuration in the object with this name.
///
/// # Errors
/// It is malformed, or was written by a newer release.
pub fn decode_config(name: &str, stored: &[u8]) -> Result<SystemConfig<ServiceRef>, Error> {
    decode_stored(stored).map_err(|error| {
        Error::Refused(format!("cannot read the configuration in {name}: {error}"))
    })
}

/// Returns a version that no cluster with these last points has reached.
///
/// The original may have gone on after its last upload: in step with the clock, and by a gap at each recovery. The margin
/// is the one that a new founding of the coordinators uses (invariant 5).
pub fn version_floor(ends: impl Iterator<Item = Point>, now_ms: u64) -> Version {
    let reached = |end: Point| {
        end.version
            .plus(now_ms.saturating_sub(end.unix_ms).saturating_mul(VERSIONS_PER_SECOND / 1_000))
    };
    let newest = ends.map(reached).max();
    newest.unwrap_or_default().plus(VERSION_GAPS * VERSION_GAP)
}

/// Returns the only timeline that has the point. `timelines` are sorted by their ends.
fn choose<'a>(timelines: &[&'a Timeline], at: At) -> Result<&'a Timeline, Error> {
    let covering =
        || timelines.iter().copied().filter(|it| it.span().is_some_and(|span| at.is_within(span)));
    // The time at a timeline's end stands still while the clock is in doubt, so versions rank those of one cluster.
    let highest = |newest: &'a Timeline| {
        let same = covering().filter(|it| at == At::Latest && it.cluster() == newest.cluster());
        let ranked = same.filter(|it| newest.is_once() || !contradicts(it, newest));
        ranked.max_by_key(|it| it.end().map(|end| end.version)).unwrap_or(newest)
    };
    let chosen = covering().next_back().map(highest);
    // Never fall back to an older state silently: a timeline with a broken end may have had the one that is wanted.
    let may_be_wanted = |it: &&&Timeline| match (chosen, it.end()) {
        (None, _) => true,
        (Some(chosen), end) => {
            at == At::Latest
                && end.is_none_or(|end| Some(end.unix_ms) >= chosen.end().map(|it| it.unix_ms))
        }
    };
    if let Some(error) =
        timelines.iter().filter(may_be_wanted).find_map(|it| it.broken_end.as_ref())
    {
        return Err(match timelines.iter().any(|it| it.span().is_some()) {
            true => Error::Refused(format!(
                "{error}; choose with --at and --timeline among {}",
                spans(timelines.iter().copied())
            )),
            false => error.clone(),
        });
    }
    let Some(chosen) = chosen else {
        return Err(Error::Refused(match spans(timelines.iter().copied()) {
            spans if spans.is_empty() => "the backup has no complete snapshot yet".to_owned(),
            spans => format!(
                "{at} is outside the backup, which has {spans}; leave out --at for the newest state \
                 (times are recorded up to two minutes late after a restart, and once a minute in an idle cluster)"
            ),
        }));
    };
    let is_rival = |other: &&Timeline| {
        let overlaps = other
            .span()
            .zip(chosen.span())
            .is_some_and(|((_, end), (start, _))| end.unix_ms > start.unix_ms);
        // A one-off backup records the same history as its cluster's other timelines.
        let agrees = other.cluster() == chosen.cluster() && (other.is_once() || chosen.is_once());
        let may_be_newer =
            at == At::Latest && other.cluster() == chosen.cluster() && contradicts(other, chosen);
        other.id != chosen.id && (may_be_newer || (overlaps || at != At::Latest) && !agrees)
    };
    let rivals: Vec<&Timeline> = covering().filter(is_rival).collect();
    if !rivals.is_empty() {
        let spans = spans(rivals.into_iter().chain([chosen]));
        return Err(Error::Refused(format!(
            "timelines overlap, so choose one with --timeline: {spans}"
        )));
    }
    Ok(chosen)
}

/// Returns true if `other` ends at a higher version but clearly earlier: a clock was wrong, or the cluster was rolled back.
fn contradicts(other: &Timeline, chosen: &Timeline) -> bool {
    other.end().zip(chosen.end()).is_some_and(|(other, chosen)| {
        other.version > chosen.version && other.unix_ms + lineage::SKEW_MS < chosen.unix_ms
    })
}

fn spans<'a>(timelines: impl Iterator<Item = &'a Timeline>) -> String {
    let describe = |it: &Timeline| {
        let ((first, last), cluster) = (it.span()?, it.cluster()?.to_string());
        let (first, last) = (format_point(first), format_point(last));
        Some(format!("timeline {} of cluster {cluster:.8} from {first} to {last}", it.id))
    };
    timelines.filter_map(describe).collect::<Vec<_>>().join(", ")
}

/// The place of a point in a timeline's log.
struct Position {
    point: Point,
    /// The segment that reaches the point.
    last_segment: u64,
    /// A snapshot that was complete shortly before, where the search for the best one begins.
    snapshot: Option<u64>,
}

async fn locate(store: &Store, timeline: &Timeline, at: At) -> Result<Position, Error> {
    let (Some((head, newest)), Some((first, last)), Some(&oldest)) =
        (&timeline.head, timeline.span(), timeline.manifests.keys().next())
    else {
        return Err(Error::Refused("the backup has no complete snapshot yet".to_owned()));
    };
    let log = oldest..head + 1;
    let before = |range, version| {
        timeline.last_before(store, Kind::Segment, range, move |it: &Segment| it.from < version)
    };
    let (point, found) = match at {
        At::Latest => {
            return Ok(Position { point: last, last_segment: *head, snapshot: newest.snapshot });
        }
        At::Version(version) => {
            let found = before(log, version).await?;
            let marks = found.iter().flat_map(|(_, it)| &it.marks);
            let times = marks.filter(|mark| mark.version <= version).map(|mark| mark.unix_ms);
            (Point { version, unix_ms: times.fold(first.unix_ms, u64::max) }, found)
        }
        At::Time(unix_ms) => {
            let has_begun = |it: &Segment| it.marks.first().is_some_and(|it| it.unix_ms <= unix_ms);
            let found = timeline.last_before(store, Kind::Segment, log, has_begun).await?;
            if let Some((number, segment)) = &found
                && number < head
                && segment.end().unix_ms < unix_ms
            {
                // The search skips unreadable segments, and the next one may have had a later mark.
                store.load::<Segment>(&timeline.id, Object::Segment(number + 1)).await?;
            }
            let marks = found.as_ref().map_or(&[][..], |(_, it)| &it.marks);
            let point = mark_at(marks, timeline.manifests.values().map(|it| it.point), unix_ms)?;
            match found {
                // A segment repeats its predecessor's last mark, and has older ones if a clock was in doubt.
                Some((number, segment)) if point.version <= segment.from => {
                    let near = number.saturating_sub(1).max(oldest);
                    match before(near..number, point.version).await? {
                        None => (point, before(oldest..near, point.version).await?),
                        found => (point, found),
                    }
                }
                // Only a manifest has recorded the time.
                Some((number, segment)) if point.version > segment.to => {
                    (point, before(number..head + 1, point.version).await?)
                }
                found => (point, found),
            }
        }
    };
    // If the segment ends too early, its successor is unreadable, which the restore will report.
    let last_segment =
        found.as_ref().map_or(oldest, |(number, it)| number + u64::from(it.to < point.version));
    Ok(Position { point, last_segment, snapshot: found.and_then(|(_, it)| it.snapshot) })
}

/// Returns the last mark at or before a time, unless it is so old that the state may have been quite another by then.
fn mark_at(
    marks: &[Point],
    snapshots: impl Iterator<Item = Point>,
    unix_ms: u64,
) -> Result<Point, Error> {
    // A snapshot that has ended while the clock was in doubt repeats the time of an earlier version.
    let is_dated =
        |end: &Point| !marks.iter().any(|it| it.version < end.version && it.unix_ms >= end.unix_ms);
    let points = marks.iter().copied().chain(snapshots.filter(is_dated));
    let (earlier, later): (Vec<Point>, Vec<Point>) = points.partition(|it| it.unix_ms <= unix_ms);
    let before = earlier.into_iter().max_by_key(|it| (it.version, it.unix_ms));
    if let Some(mark) = before.filter(|it| unix_ms - it.unix_ms <= LONGEST_GAP_MS) {
        return Ok(mark);
    }
    let after = later.into_iter().min_by_key(|it| it.version);
    let nearest: Vec<String> = before.into_iter().chain(after).map(format_point).collect();
    Err(Error::Refused(format!(
        "no state was recorded for {}, because the cluster was down, or the backup or a clock was failing; \
         the nearest states are {}; choose one with --at VERSION",
        format_time(unix_ms),
        nearest.join(" and ")
    )))
}

/// Returns the newest snapshot before a point whose pages and segments exist. If there is none, the error names the nearest
/// points that can be restored.
async fn choose_snapshot(
    store: &Store,
    timeline: &Timeline,
    &Position { point, last_segment, snapshot }: &Position,
) -> Result<(u64, Manifest, Survey), Error> {
    let (likely, mut first_error) = (snapshot.unwrap_or(0), None);
    let mut nearest = None;
    // A snapshot of an idle cluster can end at the version at which its first segment begins.
    for range in [likely..last_segment + 2, 0..likely] {
        let numbers = timeline.names.tail(Kind::Manifest, range).await?;
        for number in numbers.into_iter().rev().take(PROBLEMS) {
            let manifest =
                match store.load::<Manifest>(&timeline.id, Object::Manifest(number)).await {
                    Ok((manifest, _)) if manifest.point.version <= point.version => manifest,
                    Ok(_) => continue,
                    Err(error) if error.is_damage() => {
                        first_error.get_or_insert(error);
                        continue;
                    }
                    Err(error) => return Err(error),
                };
            let survey = timeline.survey_snapshot((number, &manifest), last_segment).await?;
            let Some(object) = survey.missing.first() else {
                return Ok((number, manifest, survey));
            };
            first_error.get_or_insert(store.missing(&timeline.id, *object));
            if nearest.is_none() {
                let last = timeline.reach(store, (number, &manifest), &survey.missing).await?;
                nearest = last.map(|last| (manifest.point, last));
            }
        }
    }

    Err(match (first_error, nearest) {
        (Some(cause), Some((first, last))) => Error::Hole { cause: Box::new(cause), first, last },
        (Some(error), None) => error,
        (None, _) => Error::Refused(format!("no snapshot is as old as version {}", point.version)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_gives_a_recent_mark_and_never_an_undated_snapshot() {
        let point = |version, unix_ms| Point { version: Version(version), unix_ms };
        let marks = [point(10, 1_000), point(50, 60_000)];
        let at = |snapshot, unix_ms| mark_at(&marks, [snapshot].into_iter(), unix_ms).ok();
        assert_eq!(at(point(20, 1_200), 4_200), Some(point(20, 1_200)));
        assert_eq!(at(point(20, 1_200), 4_201), None);
        assert_eq!(at(point(20, 1_000), 2_000), Some(marks[0]));
    }
}
