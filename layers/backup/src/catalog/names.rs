//! Searches the names of a timeline's objects.
//!
//! A timeline can have millions of objects, and S3 lists 1,000 per request. But names sort by number, and a listing can
//! begin anywhere. Everything here therefore takes a bounded or logarithmic number of requests, most of them concurrent.

use std::collections::BTreeMap;
use std::ops::Range;

use futures::future::try_join_all;

use crate::format::Object;
use crate::{Error, Store};

/// The most names that one request returns.
pub(crate) const PAGE: usize = 1_000;
/// Listings that are requested at a time.
const LISTINGS: u64 = 16;
/// Names have 12 digits, so every number is below this one.
pub(crate) const NUMBERS: u64 = 1_000_000_000_000;

/// Objects of one timeline, with their sizes.
pub(crate) type Objects = BTreeMap<Object, u64>;

/// The three folders of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Manifest,
    Page,
    Segment,
}

impl Kind {
    /// Returns the lowest object of this kind with a number.
    pub(crate) const fn first(self, number: u64) -> Object {
        match self {
            Kind::Manifest => Object::Manifest(number),
            Kind::Page => Object::Page { snapshot: number, run: 0, number: 0 },
            Kind::Segment => Object::Segment(number),
        }
    }

    const fn of(object: Object) -> Kind {
        match object {
            Object::Manifest(_) => Kind::Manifest,
            Object::Page { .. } => Kind::Page,
            Object::Segment(_) => Kind::Segment,
        }
    }

    const fn folder(self) -> &'static str {
        match self {
            Kind::Manifest => "manifest",
            Kind::Page => "snapshot",
            Kind::Segment => "log",
        }
    }
}

/// The result of looking for objects that should exist.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(crate) objects: u64,
    pub(crate) bytes: u64,
    pub(crate) missing: Vec<Object>,
    /// True if only a sample was listed, from which `bytes` is extrapolated.
    pub(crate) is_sampled: bool,
}

impl Survey {
    pub(crate) fn add(&mut self, other: Survey) {
        self.objects += other.objects;
        self.bytes += other.bytes;
        self.missing.extend(other.missing);
        self.is_sampled |= other.is_sampled;
    }
}

pub(crate) struct Names {
    store: Store,
    timeline: String,
    /// All objects, if one request has listed them. No further listing is then needed.
    all: Option<Objects>,
}

impl Names {
    pub(crate) async fn open(store: &Store, timeline: &str) -> Result<Names, Error> {
        let listed = store.bucket.list_after(format!("{timeline}/"), None, PAGE).await?;
        let all = (listed.len() < PAGE).then(|| parse(&listed).collect());
        Ok(Names { store: store.clone(), timeline: timeline.to_owned(), all })
    }

    /// Returns all objects of a small timeline.
    pub(crate) const fn all(&self) -> Option<&Objects> {
        self.all.as_ref()
    }

    /// Returns the first `limit` objects of one kind from `first` on. Fewer means that there are no more.
    pub(crate) async fn from(&self, first: Object, limit: usize) -> Result<Objects, Error> {
        let kind = Kind::of(first);
        if let Some(all) = &self.all {
            let same = all.range(first..).take_while(|(it, _)| Kind::of(**it) == kind);
            return Ok(same.take(limit).map(|(object, size)| (*object, *size)).collect());
        }
        let folder = format!("{}/{}/", self.timeline, kind.folder());
        let (mut after, mut objects) = (preceding(first.name(&self.timeline)), Objects::new());
        let mut wanted = limit;
        loop {
            let mut listed =
                self.store.bucket.list_after(folder.clone(), Some(after), wanted).await?;
            objects.extend(parse(&listed).take(limit - objects.len()));
            let is_done = objects.len() == limit || listed.len() < wanted;
            match listed.pop() {
                // Foreign names have used up a part of the page.
                Some((last, _)) if !is_done => (after, wanted) = (last, PAGE),
                _ => return Ok(objects),
            }
        }
    }

    /// Returns the lowest number of a kind in a range.
    pub(crate) async fn next(&self, kind: Kind, range: Range<u64>) -> Result<Option<u64>, Error> {
        if range.is_empty() {
            return Ok(None);
        }
        let found = self.from(kind.first(range.start), 1).await?;
        Ok(found.keys().map(|it| it.number()).find(|it| range.contains(it)))
    }

    /// Returns the first page of the numbers of manifests or segments in a range, and true if there may be more.
    pub(crate) async fn head(
        &self,
        kind: Kind,
        range: Range<u64>,
    ) -> Result<(Vec<u64>, bool), Error> {
        let found = self.from(kind.first(range.start), PAGE).await?;
        let numbers = found.keys().map(|it| it.number()).filter(|it| range.contains(it));
        let numbers: Vec<u64> = numbers.collect();
        let is_full = numbers.len() == PAGE;
        Ok((numbers, is_full))
    }

    /// Returns the highest numbers of manifests or segments in a range, ascending. Empty only if the range has none.
    pub(crate) async fn tail(&self, kind: Kind, range: Range<u64>) -> Result<Vec<u64>, Error> {
        let (numbers, is_full) = self.head(kind, range.clone()).await?;
        if is_full { self.tail_after(kind, &numbers, range.end).await } else { Ok(numbers) }
    }

    /// Continues [`Names::tail`] after a full first page.
    pub(crate) async fn tail_after(
        &self,
        kind: Kind,
        page: &[u64],
        end: u64,
    ) -> Result<Vec<u64>, Error> {
        let (Some(&first), Some(&last)) = (page.first(), page.last()) else {
            return Ok(Vec::new());
        };
        // One page covers about this range of numbers. Manifests are sparse, so theirs is wide.
        let width = last - first + 1;
        // `low` exists, and nothing from `high` on does.
        let (mut low, mut high) = (last, end);
        while high - low > width / 2 {
            // Double the distance until an end is known, and then divide evenly.
            let start = |index: u64| match high == end && end == NUMBERS {
                true => low + (width << index),
                false => low + 1 + (high - low - 1) * (index + 1) / (LISTINGS + 1),
            };
            let starts: Vec<u64> = (0..LISTINGS).map(start).map(|it| it.min(high - 1)).collect();
            let found = try_join_all(starts.iter().map(|it| self.next(kind, *it..high))).await?;
            for (start, found) in starts.into_iter().zip(found) {
                match found {
                    Some(number) => low = low.max(number),
                    None => high = high.min(start),
                }
            }
            // The writer may have added an object between two probes.
            high = high.max(low + 1);
        }
        // The density of manifests varies, so the rest can take more than one page.
        let (mut numbers, mut from) = (Vec::new(), low.saturating_sub(width / 4).max(first));
        loop {
            let (more, is_full) = self.head(kind, from..end).await?;
            numbers.extend(more);
            match numbers.last() {
                Some(last) if is_full => from = last + 1,
                _ => return Ok(numbers),
            }
        }
    }

    /// Looks for a range of segments.
    pub(crate) async fn survey_log(&self, range: Range<u64>) -> Result<Survey, Error> {
        let count = range.end.saturating_sub(range.start);
        self.survey(count, |index| Object::Segment(range.start + index)).await
    }

    /// Looks for the pages of a snapshot.
    pub(crate) async fn survey_pages(&self, mut pages: Vec<Object>) -> Result<Survey, Error> {
        pages.sort_unstable();
        self.survey(pages.len() as u64, |index| pages[index as usize]).await
    }

    /// Looks for `count` ascending objects. Of more than 16,000 it takes evenly spread samples, which include both ends.
    async fn survey(&self, count: u64, object: impl Fn(u64) -> Object) -> Result<Survey, Error> {
        let page = PAGE as u64;
        let is_sampled = count > LISTINGS * page;
        let start = |index| match is_sampled {
            true => (count - page) * index / (LISTINGS - 1),
            false => index * page,
        };
        let parts = (0..count.div_ceil(page).min(LISTINGS)).map(start);
        let parts: Vec<Vec<Object>> =
            parts.map(|start| (start..count.min(start + page)).map(&object).collect()).collect();
        let sizes = try_join_all(parts.iter().map(|part| self.sizes(part))).await?;
        let (mut survey, mut seen) =
            (Survey { objects: count, is_sampled, ..Survey::default() }, 0);
        for (object, size) in parts.into_iter().flatten().zip(sizes.into_iter().flatten()) {
            seen += 1;
            match size {
                Some(size) => survey.bytes += size,
                None => survey.missing.push(object),
            }
        }
        if is_sampled {
            survey.bytes = (survey.bytes / seen).saturating_mul(count);
        }
        Ok(survey)
    }

    /// Returns the size of each of a page of ascending objects, if it exists.
    async fn sizes(&self, objects: &[Object]) -> Result<Vec<Option<u64>>, Error> {
        let mut sizes = Vec::with_capacity(objects.len());
        // Pages of abandoned runs can lie in between, so one listing may not reach the end.
        while let rest @ [first, ..] = &objects[sizes.len()..] {
            let found = self.from(*first, rest.len()).await?;
            let last = found.keys().next_back().filter(|_| found.len() == rest.len());
            let covered = rest.iter().take_while(|it| last.is_none_or(|last| *it <= last));
            sizes.extend(covered.map(|it| found.get(it).copied()));
        }
        Ok(sizes)
    }
}

fn parse(listed: &[(String, u64)]) -> impl Iterator<Item = (Object, u64)> {
    listed.iter().filter_map(|(name, size)| Some((Object::parse(name)?.1, *size)))
}

/// Returns a name that sorts before an object's, with no other object in between.
fn preceding(mut name: String) -> String {
    if let Some(digit @ '1'..='9') = name.pop() {
        name.push(char::from(digit as u8 - 1));
    }
    name
}
