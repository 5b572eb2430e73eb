//! Finds a segment or a manifest by its content, which is ordered like its number.

use std::ops::Range;

use futures::future::try_join_all;
use plinth_system_config::backup::Point;
use serde::de::DeserializeOwned;

use super::{Kind, PROBLEMS, READERS, Timeline};
use crate::format::{Manifest, Object, Segment};
use crate::{Error, Store};

impl Timeline {
    /// Returns the newest snapshot that ends by both the time and the version of `cutoff`, or else the oldest one.
    pub(crate) async fn snapshot_before(
        &self,
        store: &Store,
        cutoff: Point,
    ) -> Result<Option<(u64, Manifest)>, Error> {
        let is_old = |Manifest { point, .. }: &Manifest| {
            point.unix_ms <= cutoff.unix_ms && point.version <= cutoff.version
        };
        let Some((number, manifest)) = self.manifests.iter().rfind(|(_, it)| is_old(it)) else {
            return Ok(self.manifests.first_key_value().map(|(number, it)| (*number, it.clone())));
        };
        // It may be among the unread manifests between the two ends.
        let next = self.manifests.range(number + 1..).next().map_or(number + 1, |(next, _)| *next);
        let later = match self.names.next(Kind::Manifest, number + 1..next).await? {
            Some(from) => self.last_before(store, Kind::Manifest, from..next, is_old).await?,
            None => None,
        };
        Ok(later.or_else(|| Some((*number, manifest.clone()))))
    }

    /// Returns the last point that a snapshot can restore without the `missing` objects.
    pub(crate) async fn reach(
        &self,
        store: &Store,
        (number, manifest): (u64, &Manifest),
        missing: &[Object],
    ) -> Result<Option<Point>, Error> {
        let needed = missing.iter().filter_map(|object| match *object {
            Object::Page { snapshot, .. } if snapshot == number => Some(number),
            Object::Segment(segment) if segment >= number => Some(segment),
            _ => None,
        });
        let first_hole = needed.min();

        match first_hole {
            None => Ok(self.span().map(|(_, last)| last)),
            Some(hole) if hole == number => Ok(None),
            Some(hole) => match store.load::<Segment>(&self.id, Object::Segment(hole - 1)).await {
                Ok((segment, _)) if segment.to >= manifest.point.version => Ok(Some(segment.end())),
                Err(error) if !error.is_damage() => Err(error),
                _ => Ok(None),
            },
        }
    }

    /// Returns the last readable object in a range for which `is_before` holds. Each round of concurrent reads leaves a
    /// fifth of the range.
    pub(crate) async fn last_before<T: DeserializeOwned + Send + 'static>(
        &self,
        store: &Store,
        kind: Kind,
        range: Range<u64>,
        is_before: impl Fn(&T) -> bool,
    ) -> Result<Option<(u64, T)>, Error> {
        let (mut low, mut high, mut last) = (range.start, range.end, None);
        while low < high {
            let count = (high - low).min(READERS as u64);
            let starts: Vec<u64> =
                (1..=count).map(|index| low + (high - low) * index / (count + 1)).collect();
            let probes = starts.iter().map(|start| self.first_readable(store, kind, *start..high));
            let probes: Vec<Option<(u64, T)>> = try_join_all(probes).await?;
            for (start, probe) in starts.into_iter().zip(probes) {
                let Some((number, content)) = probe.filter(|(_, it)| is_before(it)) else {
                    high = start;
                    break;
                };
                (low, last) = (number + 1, Some((number, content)));
            }
        }
        Ok(last)
    }

    async fn first_readable<T: DeserializeOwned + Send + 'static>(
        &self,
        store: &Store,
        kind: Kind,
        mut range: Range<u64>,
    ) -> Result<Option<(u64, T)>, Error> {
        let mut failures = 0;
        loop {
            // Every number should have a segment, so the first attempt needs no listing.
            let next = match kind == Kind::Segment && failures == 0 {
                true => Some(range.start),
                false => self.names.next(kind, range.clone()).await?,
            };
            let Some(number) = next else { return Ok(None) };
            match store.load(&self.id, kind.first(number)).await {
                Err(error) if error.is_damage() && failures < PROBLEMS => failures += 1,
                result => return result.map(|(content, _)| Some((number, content))),
            }
            range.start = number + 1;
        }
    }
}
