//! Finds the timelines in a bucket, from its listing, the manifests and the last segment of each.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use plinth_api::backup::TimelineSummary;
use plinth_system_config::backup::Point;
use plinth_types::ClusterId;

use crate::format::{Manifest, Object, Segment};
use crate::{Error, Store};

/// Objects that are read at a time.
pub(crate) const READERS: usize = 4;
/// The most problems that are reported for a timeline.
pub(crate) const PROBLEMS: usize = 20;
/// How often the bucket is listed before a problem is believed.
const ATTEMPTS: usize = 4;

/// The objects of one timeline, with their sizes.
pub(crate) type Objects = BTreeMap<Object, u64>;

pub(crate) struct Timeline {
    pub(crate) id: String,
    pub(crate) objects: Objects,
    /// The readable manifests that the log reaches.
    pub(crate) manifests: BTreeMap<u64, Manifest>,
    /// The last readable segment, without its changes.
    pub(crate) head: Option<(u64, Segment)>,
    /// Why the timeline's true end is not restorable, although it once was.
    pub(crate) broken_end: Option<Error>,
    pub(crate) problems: Vec<Error>,
}

/// Returns the objects of each timeline.
pub(crate) async fn objects(store: &Store) -> Result<BTreeMap<String, Objects>, Error> {
    let mut timelines = BTreeMap::<String, Objects>::new();
    for (name, size) in store.bucket.list().await? {
        if let Some((timeline, object)) = Object::parse(&name) {
            timelines.entry(timeline.to_owned()).or_default().insert(object, size);
        }
    }
    Ok(timelines)
}

/// Returns the timelines, oldest first.
pub(crate) async fn timelines(store: &Store) -> Result<Vec<Timeline>, Error> {
    let (mut timelines, mut previous) = (Vec::new(), Vec::new());
    // A listing is not atomic, so a backup that is being written or expired can look broken for a moment.
    for _ in 0..ATTEMPTS {
        timelines.clear();
        for (id, objects) in objects(store).await? {
            timelines.push(Timeline::load(store, id, objects).await?);
        }
        let problems: Vec<String> =
            timelines.iter().flat_map(|it| &it.problems).map(Error::to_string).collect();
        if problems == std::mem::replace(&mut previous, problems.clone()) {
            break;
        }
    }
    timelines.sort_by_key(|timeline| timeline.end().map(|end| end.unix_ms));
    Ok(timelines)
}

/// Describes the timelines of a backup, oldest first.
///
/// # Errors
/// The bucket fails.
pub async fn list(store: &Store) -> Result<Vec<TimelineSummary>, Error> {
    Ok(timelines(store).await?.iter().map(Timeline::summary).collect())
}

impl Timeline {
    pub(crate) async fn load(
        store: &Store,
        id: String,
        objects: Objects,
    ) -> Result<Timeline, Error> {
        let (manifests, problems) = Default::default();
        let mut timeline =
            Timeline { id, objects, manifests, head: None, broken_end: None, problems };
        timeline.load_head(store).await?;
        timeline.load_manifests(store).await?;
        timeline.problems.extend(timeline.broken_end.clone());
        if let Some(first) = timeline.manifests.keys().next().copied() {
            let missing = timeline.missing_from(first).take(PROBLEMS);
            let missing: Vec<Error> = missing.map(|it| store.missing(&timeline.id, it)).collect();
            timeline.problems.extend(missing);
        }
        Ok(timeline)
    }

    /// Returns the absent pages and segments of the snapshots from `first` on.
    pub(crate) fn missing_from(&self, first: u64) -> impl Iterator<Item = Object> {
        let pages = self.manifests.range(first..).flat_map(|(number, it)| it.pages(*number));
        let last = self.head.as_ref().map_or(first, |(number, _)| *number);
        let required = pages.chain((first..=last).map(Object::Segment));
        required.filter(|object| !self.objects.contains_key(object))
    }

    /// Returns the numbers of the segments that exist.
    pub(crate) fn segments(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.objects.range(Object::Segment(0)..).map(|(segment, _)| segment.number())
    }

    async fn load_head(&mut self, store: &Store) -> Result<(), Error> {
        let last: Vec<u64> = self.segments().rev().take(PROBLEMS).collect();
        for number in last {
            match store.load::<Segment>(&self.id, Object::Segment(number)).await {
                Ok((segment, _)) => {
                    self.head = Some((number, Segment { changes: Vec::new(), ..segment }));
                    break;
                }
                Err(error) if error.is_damage() => drop(self.broken_end.get_or_insert(error)),
                Err(error) if error.needs_operator() => {
                    self.broken_end = Some(error);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn load_manifests(&mut self, store: &Store) -> Result<(), Error> {
        if self.head.is_none() && self.broken_end.is_some() {
            return Ok(());
        }
        let id = self.id.as_str();
        let listed =
            self.objects.keys().copied().filter(|object| matches!(object, Object::Manifest(_)));
        let listed: Vec<Object> = listed.collect();
        let load = |object| async move { (object, store.load::<Manifest>(id, object).await) };
        let mut loaded = stream::iter(listed).map(load).buffered(READERS);
        while let Some((object, result)) = loaded.next().await {
            match (result, &self.head) {
                (Ok((manifest, _)), Some((_, head))) if manifest.point.version <= head.to => {
                    self.manifests.insert(object.number(), manifest);
                }
                // A manifest is written after the segment that reaches it, so the log has lost its end.
                (Ok(_), head) => {
                    let next = head.as_ref().map_or(object.number(), |(number, _)| number + 1);
                    self.broken_end.get_or_insert(store.missing(id, Object::Segment(next)));
                }
                (Err(error), _) if error.needs_operator() => self.problems.push(error),
                (Err(error), _) => return Err(error),
            }
        }
        if self.manifests.is_empty() && self.broken_end.is_none() {
            let completed = self.head.as_ref().and_then(|(_, head)| head.snapshot);
            self.broken_end =
                self.problems.pop().or(completed.map(|it| store.missing(id, Object::Manifest(it))));
        }
        Ok(())
    }

    /// Returns the end of the last readable segment.
    pub(crate) fn end(&self) -> Option<Point> {
        self.head.as_ref().map(|(_, head)| head.end())
    }

    /// Returns the oldest and the newest restorable point, assuming that nothing in between is damaged.
    pub(crate) fn span(&self) -> Option<(Point, Point)> {
        let (first, last) =
            (self.manifests.values().next()?.point, self.manifests.values().last()?.point);
        let end = self.end()?;
        Some((first, Point { unix_ms: end.unix_ms.max(last.unix_ms), ..end }))
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.head.as_ref().map(|(_, head)| ClusterId(head.cluster))
    }

    pub(crate) fn is_once(&self) -> bool {
        self.head.as_ref().is_some_and(|(_, head)| head.once)
    }

    fn summary(&self) -> TimelineSummary {
        let (earliest, latest) = self.span().unzip();
        TimelineSummary {
            id: self.id.clone(),
            cluster: self.cluster(),
            once: self.is_once(),
            earliest,
            latest,
            snapshots: self.manifests.len() as u64,
            objects: self.objects.len() as u64,
            bytes: self.objects.values().sum(),
            problems: self.problems.iter().take(PROBLEMS).map(Error::to_string).collect(),
        }
    }
}
