//! Finds the timelines in a bucket, and reads both ends of each. The cost depends on the number of timelines, and hardly on
//! their length.

mod names;
mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use futures::future::{join_all, try_join, try_join_all};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_api::backup::TimelineSummary;
use plinth_system_config::backup::Point;
use plinth_types::ClusterId;

pub(crate) use self::names::{Kind, NUMBERS, Names, PAGE, Survey};
use crate::format::{Manifest, Object, Segment, is_timeline};
use crate::{Error, Store};

/// Pages and segments that are read at a time.
pub const READERS: usize = 4;
/// The most problems that are reported for a timeline.
pub(crate) const PROBLEMS: usize = 20;
/// Timelines that are read at a time.
const TIMELINES: usize = 24;
/// The manifests that are read at each end of a timeline.
const END_MANIFESTS: usize = 8;
/// How often a timeline is read before a problem is believed.
const ATTEMPTS: usize = 4;

/// One unbroken history in a backup, as far as its ends show it.
pub struct Timeline {
    /// The timeline's name.
    pub id: String,
    pub(crate) names: Names,
    /// The oldest and the newest manifests, as far as they are readable and the log reaches them.
    pub manifests: BTreeMap<u64, Manifest>,
    /// The number of manifests between those. Estimated if the timeline has more than a page of them.
    unread_manifests: u64,
    /// The last readable segment, without its changes. If its configuration is missing, it names the newest one that exists.
    pub head: Option<(u64, Segment)>,
    /// Why the timeline's true end is not restorable, although it once was.
    pub broken_end: Option<Error>,
    /// The segments that the search for that configuration has found missing.
    holes: Vec<u64>,
    pub(crate) problems: Vec<Error>,
}

/// Returns the timelines, oldest first.
///
/// # Errors
/// The bucket fails.
pub async fn timelines(store: &Store) -> Result<Vec<Timeline>, Error> {
    let surveyed = read_all(store, false).await?;
    Ok(surveyed.into_iter().map(|(timeline, _)| timeline).collect())
}

/// Describes the timelines of a backup, oldest first.
///
/// # Errors
/// The bucket fails.
pub async fn list(store: &Store) -> Result<Vec<TimelineSummary>, Error> {
    let mut summaries = Vec::new();
    for (timeline, survey) in read_all(store, true).await? {
        // A snapshot after a hole in the log leads past it, so the newest usable one reaches furthest.
        let mut latest = None;
        for (number, manifest) in timeline.manifests.iter().rev() {
            latest = timeline.reach(store, (*number, manifest), &survey.missing).await?;
            if latest.is_some() {
                break;
            }
        }
        summaries.push(timeline.summary(&survey, latest));
    }
    Ok(summaries)
}

async fn read_all(store: &Store, surveys: bool) -> Result<Vec<(Timeline, Survey)>, Error> {
    let mut ids = store.bucket.folders(String::new()).await?;
    ids.retain(|id| is_timeline(id));
    ids.sort_unstable();
    let reading = stream::iter(ids).map(|id| read(store, id, surveys)).buffered(TIMELINES);
    let mut timelines: Vec<(Timeline, Survey)> = reading.try_collect().await?;
    timelines.retain(|(it, _)| it.names.all().is_none_or(|all| !all.is_empty()));
    timelines.sort_by_key(|(it, _)| it.end().map(|end| end.unix_ms));
    Ok(timelines)
}

async fn read(store: &Store, id: String, surveys: bool) -> Result<(Timeline, Survey), Error> {
    let (mut previous, mut attempts) = (Vec::new(), 0);
    // Listings are not atomic, so a timeline that is being written or expired can look broken for a moment.
    loop {
        let mut timeline = Timeline::load(store, id.clone()).await?;
        let survey = if surveys { timeline.survey(store).await? } else { Survey::default() };
        let problems: Vec<String> = timeline.problems.iter().map(Error::to_string).collect();
        attempts += 1;
        if problems.is_empty() || problems == previous || attempts == ATTEMPTS {
            return Ok((timeline, survey));
        }
        previous = problems;
    }
}

impl Timeline {
    async fn load(store: &Store, id: String) -> Result<Timeline, Error> {
        let names = Names::open(store, &id).await?;
        // Manifests are listed before the log, so the log reaches all of them unless it has lost its end.
        let (manifests, unread_manifests) = end_manifests(&names).await?;
        let from = manifests.last().map_or(0, |last| last.saturating_sub(PROBLEMS as u64));
        let mut segments = names.tail(Kind::Segment, from..NUMBERS).await?;
        if segments.is_empty() && from > 0 {
            segments = names.tail(Kind::Segment, 0..from).await?;
        }
        let mut timeline = Timeline {
            id: id.clone(),
            names,
            manifests: BTreeMap::new(),
            unread_manifests,
            head: None,
            broken_end: None,
            holes: Vec::new(),
            problems: Vec::new(),
        };
        timeline.load_head(store, &segments).await?;

        if timeline.head.is_some() || timeline.broken_end.is_none() {
            // A timeline without manifests may be half expired, and then has no configuration to find.
            let head = timeline.head.as_ref().filter(|_| !manifests.is_empty());
            let named = head.map(|(_, head)| head.config_segment);
            let search = find_config(store, &id, named, &segments);
            let ((found, holes), ()) =
                try_join(search, timeline.load_manifests(store, &manifests)).await?;
            timeline.holes = holes;
            if let (Some(number), Some((_, head))) = (found, &mut timeline.head) {
                head.config_segment = number;
            }

            if timeline.manifests.is_empty() && timeline.broken_end.is_none() {
                let completed = timeline.head.as_ref().and_then(|(_, head)| head.snapshot);
                let missing = completed.map(|it| store.missing(&timeline.id, Object::Manifest(it)));
                timeline.broken_end = timeline.problems.pop().or(missing);
            }
        }
        timeline.problems.extend(timeline.broken_end.clone());
        Ok(timeline)
    }

    /// Reads the manifests between the oldest and the newest ones too.
    pub(crate) async fn load_all_manifests(&mut self, store: &Store) -> Result<(), Error> {
        let (Some(&(mut from)), Some(&end)) =
            (self.manifests.keys().next(), self.manifests.keys().next_back())
        else {
            return Ok(());
        };
        while self.unread_manifests > 0 {
            let (mut numbers, is_full) = self.names.head(Kind::Manifest, from..end).await?;
            from = numbers.last().map_or(end, |last| last + 1);
            numbers.retain(|it| !self.manifests.contains_key(it));
            for numbers in numbers.chunks(2 * END_MANIFESTS) {
                self.load_manifests(store, numbers).await?;
            }
            if !is_full {
                self.unread_manifests = 0;
            }
        }
        Ok(())
    }

    /// Looks for the pages of a snapshot, and for its segments up to `last_segment`.
    pub(crate) async fn survey_snapshot(
        &self,
        (number, manifest): (u64, &Manifest),
        last_segment: u64,
    ) -> Result<Survey, Error> {
        let pages = self.names.survey_pages(manifest.pages(number).collect());
        let log = self.survey_log(number..last_segment.max(number) + 1);
        let (mut survey, log) = try_join(pages, log).await?;
        survey.add(log);
        Ok(survey)
    }

    /// Looks for the log and for the pages of the manifests that were read, and adds what is missing to the problems.
    async fn survey(&mut self, store: &Store) -> Result<Survey, Error> {
        let first = self.manifests.keys().next().copied();
        let log = first.zip(self.head.as_ref()).map_or(0..0, |(first, (last, _))| first..last + 1);
        let pages = self.manifests.iter().map(|(number, it)| it.pages(*number).collect());
        let pages = try_join_all(pages.map(|pages| self.names.survey_pages(pages)));
        let (pages, log) = try_join(pages, self.survey_log(log)).await?;
        let (read, mut survey) = (self.manifests.len() as u64, Survey::default());
        pages.into_iter().for_each(|it| survey.add(it));
        // The unread snapshots are taken to be of average size.
        let whole = |part: u64| part + part / read.max(1) * self.unread_manifests;
        (survey.objects, survey.bytes) = (whole(survey.objects + read), whole(survey.bytes));
        survey.is_sampled |= self.unread_manifests > 0;
        survey.add(log);
        let missing = survey.missing.iter().take(PROBLEMS);
        self.problems.extend(missing.map(|it| store.missing(&self.id, *it)));
        Ok(survey)
    }

    async fn load_head(&mut self, store: &Store, segments: &[u64]) -> Result<(), Error> {
        for &number in segments.iter().rev().take(PROBLEMS) {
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

    /// Looks for a range of segments. The known holes count even if no sample has them.
    async fn survey_log(&self, range: Range<u64>) -> Result<Survey, Error> {
        let mut survey = self.names.survey_log(range.clone()).await?;
        for number in &self.holes {
            let hole = Object::Segment(*number);
            if range.contains(number) && !survey.missing.contains(&hole) {
                survey.missing.push(hole);
            }
        }
        Ok(survey)
    }

    async fn load_manifests(&mut self, store: &Store, numbers: &[u64]) -> Result<(), Error> {
        let id = self.id.as_str();
        let objects = numbers.iter().copied().map(Object::Manifest);
        let loaded = join_all(objects.clone().map(|it| store.load::<Manifest>(id, it))).await;
        for (object, result) in objects.zip(loaded) {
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
        Ok(())
    }

    /// Returns the end of the last readable segment.
    pub fn end(&self) -> Option<Point> {
        self.head.as_ref().map(|(_, head)| head.end())
    }

    /// Returns the oldest and the newest restorable point, assuming that nothing in between is damaged.
    pub fn span(&self) -> Option<(Point, Point)> {
        let (first, last) =
            (self.manifests.values().next()?.point, self.manifests.values().last()?.point);
        let end = self.end()?;
        Some((first, Point { unix_ms: end.unix_ms.max(last.unix_ms), ..end }))
    }

    /// Returns the cluster that has written the last readable segment.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.head.as_ref().map(|(_, head)| ClusterId(head.cluster))
    }

    /// Returns true if this is a one-off backup.
    pub fn is_once(&self) -> bool {
        self.head.as_ref().is_some_and(|(_, head)| head.once)
    }

    fn summary(&self, survey: &Survey, latest: Option<Point>) -> TimelineSummary {
        let all = self.names.all();
        let earliest = latest.and(self.span()).map(|(first, _)| first);
        TimelineSummary {
            id: self.id.clone(),
            cluster: self.cluster(),
            once: self.is_once(),
            earliest,
            latest,
            snapshots: self.manifests.len() as u64 + self.unread_manifests,
            objects: all.map_or(survey.objects, |all| all.len() as u64),
            bytes: all.map_or(survey.bytes, |all| all.values().sum()),
            sampled: survey.is_sampled,
            problems: self.problems.iter().take(PROBLEMS).map(Error::to_string).collect(),
            needs_key: self.problems.iter().any(Error::needs_key),
        }
    }
}

/// Returns the newest existing segment with a configuration, from the `named` one backwards, and the missing segments on the way.
///
/// Every restore reads a configuration, so the points before a missing one need its predecessor. The points after it cannot be
/// restored: each snapshot begins with a configuration, so none leads past the newest.
async fn find_config(
    store: &Store,
    timeline: &str,
    named: Option<u64>,
    listed: &[u64],
) -> Result<(Option<u64>, Vec<u64>), Error> {
    let mut holes = Vec::new();
    let mut next = named;
    while let Some(number) = next
        && holes.len() < PROBLEMS
    {
        // The segment before a hole need not have a configuration, but it names one.
        let precedes_hole = holes.last() == Some(&(number + 1));
        if !precedes_hole && listed.contains(&number) {
            return Ok((Some(number), holes));
        }

        match store.load::<Segment>(timeline, Object::Segment(number)).await {
            Ok((segment, _)) if precedes_hole && segment.config_segment < number => {
                next = Some(segment.config_segment);
            }
            Ok(_) => return Ok((Some(number), holes)),
            Err(Error::Missing(_)) => {
                holes.push(number);
                next = number.checked_sub(1);
            }
            // A restore reports this when it reads the configuration.
            Err(error) if error.needs_operator() => break,
            Err(error) => return Err(error),
        }
    }
    Ok((None, holes))
}

/// Returns the numbers of the oldest and the newest manifests, and how many lie in between.
async fn end_manifests(names: &Names) -> Result<(Vec<u64>, u64), Error> {
    let (mut numbers, is_full) = names.head(Kind::Manifest, 0..NUMBERS).await?;
    let mut count = numbers.len() as u64;
    if is_full {
        let (first, seen) = (numbers[0], numbers[PAGE - 1]);
        let tail = names.tail_after(Kind::Manifest, &numbers, NUMBERS).await?;
        numbers.extend(tail.into_iter().filter(|it| *it > seen));
        let last = numbers[numbers.len() - 1];
        count = (count * (last - first) / (seen - first)).max(numbers.len() as u64);
    }
    if numbers.len() > 2 * END_MANIFESTS {
        numbers.drain(END_MANIFESTS..numbers.len() - END_MANIFESTS);
    }
    let unread = count - numbers.len() as u64;
    Ok((numbers, unread))
}
