//! Chooses the timeline, snapshot and segments from which a point is restored.

use plinth_api::backup::RestorePlan;
use plinth_system_config::backup::{Point, Restore};
use plinth_system_config::bootstrap::VERSION_GAPS;
use plinth_system_config::{SystemConfig, decode_stored};
use plinth_types::{ClusterId, ServiceRef, VERSION_GAP, VERSIONS_PER_SECOND, Version};

use crate::catalog::{self, Timeline};
use crate::format::{Object, Segment};
use crate::{Error, Store, format_point, format_time};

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

/// Plans the restore of a whole cluster, and checks that every object that it needs exists.
///
/// # Errors
/// The point is outside the backup or in several timelines, an object is missing or unreadable, or the bucket fails.
pub async fn plan(store: &Store, timeline: Option<&str>, at: At) -> Result<RestorePlan, Error> {
    plan_among(store, timeline.map_or(Among::All, Among::Timeline), at).await
}

/// The timelines that a restore may use.
#[derive(Clone, Copy)]
pub(crate) enum Among<'a> {
    All,
    Timeline(&'a str),
    Cluster(ClusterId),
}

pub(crate) async fn plan_among(
    store: &Store,
    among: Among<'_>,
    at: At,
) -> Result<RestorePlan, Error> {
    let all = catalog::timelines(store).await?;
    let is_candidate = |it: &&Timeline| match among {
        Among::All => true,
        Among::Timeline(id) => it.id == id,
        Among::Cluster(id) => it.cluster().is_none_or(|writer| writer == id),
    };
    let named: Vec<&Timeline> = all.iter().filter(is_candidate).collect();
    if named.is_empty() {
        let what = match among {
            Among::All => "backup".to_owned(),
            Among::Timeline(id) => format!("timeline {id}"),
            Among::Cluster(_) => "backup of this cluster".to_owned(),
        };
        return Err(Error::Refused(format!("{} contains no {what}", store.location.url)));
    }
    let chosen = choose(&named, at)?;
    let (point, last_segment) = locate(store, chosen, at).await?;
    let (snapshot, sizes) = choose_snapshot(store, chosen, point.version, last_segment)?;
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
        version_floor: version_floor(&all, store.runtime.unix_ms()),
        target: None,
    };
    let snapshot_rows = chosen.manifests.get(&snapshot).map_or(0, |manifest| manifest.rows);
    Ok(RestorePlan {
        restore,
        snapshot_rows,
        objects: sizes.len() as u64,
        bytes: sizes.iter().sum(),
    })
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
    decode_stored(&config).map_err(|error| {
        Error::Refused(format!("cannot read the configuration in {name}: {error}"))
    })
}

/// The original may have gone on after its last upload: in step with the clock, and by a gap at each recovery. The margin
/// is the one that a new founding of the coordinators uses (invariant 5).
fn version_floor(timelines: &[Timeline], now_ms: u64) -> Version {
    let reached = |end: Point| {
        end.version
            .plus(now_ms.saturating_sub(end.unix_ms).saturating_mul(VERSIONS_PER_SECOND / 1_000))
    };
    let newest = timelines.iter().filter_map(Timeline::end).map(reached).max();
    newest.unwrap_or_default().plus(VERSION_GAPS * VERSION_GAP)
}

/// Returns the only timeline that has the point. `timelines` are sorted by their ends.
fn choose<'a>(timelines: &[&'a Timeline], at: At) -> Result<&'a Timeline, Error> {
    let covering =
        || timelines.iter().copied().filter(|it| it.span().is_some_and(|span| at.is_within(span)));
    let chosen = covering().next_back();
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
                 (an idle cluster records the time only once a minute)"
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
        other.id != chosen.id && (overlaps || at != At::Latest) && !agrees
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

fn spans<'a>(timelines: impl Iterator<Item = &'a Timeline>) -> String {
    let describe = |it: &Timeline| {
        let ((first, last), cluster) = (it.span()?, it.cluster()?.to_string());
        let (first, last) = (format_point(first), format_point(last));
        Some(format!("timeline {} of cluster {cluster:.8} from {first} to {last}", it.id))
    };
    timelines.filter_map(describe).collect::<Vec<_>>().join(", ")
}

/// Returns the point to restore, and the segment that reaches it.
async fn locate(store: &Store, timeline: &Timeline, at: At) -> Result<(Point, u64), Error> {
    let (Some((head, _)), Some((first, last))) = (&timeline.head, timeline.span()) else {
        return Err(Error::Refused("the backup has no complete snapshot yet".to_owned()));
    };
    let snapshots = timeline.manifests.values().map(|manifest| manifest.point);
    let point = match at {
        At::Latest => return Ok((last, *head)),
        At::Version(version) => {
            let found = last_segment(store, timeline, |segment| segment.from <= version).await?;
            let marks = found.into_iter().flat_map(|(_, segment)| segment.marks).chain(snapshots);
            let before =
                marks.filter(|mark| mark.version <= version).map(|mark| mark.unix_ms).max();
            Point { version, unix_ms: before.unwrap_or(first.unix_ms) }
        }
        At::Time(unix_ms) => {
            let has_begun = |segment: &Segment| {
                segment.marks.first().is_some_and(|mark| mark.unix_ms <= unix_ms)
            };
            let found = last_segment(store, timeline, has_begun).await?;
            if let Some((number, segment)) = &found
                && number < head
                && segment.end().unix_ms < unix_ms
            {
                // The search skips unreadable segments, and the next one may have had a later mark.
                store.load::<Segment>(&timeline.id, Object::Segment(number + 1)).await?;
            }
            let marks = found.into_iter().flat_map(|(_, segment)| segment.marks).chain(snapshots);
            marks
                .filter(|mark| mark.unix_ms <= unix_ms)
                .max_by_key(|mark| mark.version)
                .unwrap_or(first)
        }
    };
    let before = last_segment(store, timeline, |segment| segment.from < point.version).await?;
    // If the segment ends too early, its successor is unreadable, which the restore will report.
    let number =
        before.map_or(0, |(number, segment)| number + u64::from(segment.to < point.version));
    Ok((point, number))
}

/// Finds by bisection the last readable segment for which `is_before` holds.
async fn last_segment(
    store: &Store,
    timeline: &Timeline,
    is_before: impl Fn(&Segment) -> bool,
) -> Result<Option<(u64, Segment)>, Error> {
    let (mut candidates, mut found): (Vec<u64>, _) = (timeline.segments().collect(), None);
    while let Some(number) = candidates.get(candidates.len() / 2).copied() {
        match store.load::<Segment>(&timeline.id, Object::Segment(number)).await {
            Ok((segment, _)) if is_before(&segment) => {
                candidates.retain(|it| *it > number);
                found = Some((number, Segment { changes: Vec::new(), ..segment }));
            }
            Ok(_) => candidates.retain(|it| *it < number),
            Err(error) if error.is_damage() => candidates.retain(|it| *it != number),
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Returns the newest snapshot before `version` whose pages and segments all exist, and the sizes of those objects.
fn choose_snapshot(
    store: &Store,
    timeline: &Timeline,
    version: Version,
    last_segment: u64,
) -> Result<(u64, Vec<u64>), Error> {
    let mut first_error = None;
    for (number, manifest) in
        timeline.manifests.iter().rev().filter(|(_, it)| it.point.version <= version)
    {
        let required = manifest
            .pages(*number)
            .chain((*number..=last_segment.max(*number)).map(Object::Segment));
        let size = |object| {
            timeline
                .objects
                .get(&object)
                .copied()
                .ok_or_else(|| store.missing(&timeline.id, object))
        };
        match required.map(size).collect() {
            Ok(sizes) => return Ok((*number, sizes)),
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    Err(first_error
        .unwrap_or_else(|| Error::Refused(format!("no snapshot is as old as version {version}"))))
}
