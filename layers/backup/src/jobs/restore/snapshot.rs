//! Reads key ranges of a restore's snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_system_config::backup::Restore;
use plinth_types::{Key, KeyRange};

use super::merge::Entries;
use crate::catalog::READERS;
use crate::format::{Entry, Manifest, Object, Page};
use crate::{Error, Store};

pub(super) struct Snapshot<'a> {
    pub(super) store: &'a Store,
    timeline: &'a str,
    number: u64,
    pages: Vec<Object>,
    /// The start and the end of the pages that a search has read, by position.
    bounds: BTreeMap<usize, (Key, Key)>,
    /// The page that a search has read last. A small snapshot has no other.
    cached: Option<(usize, Page)>,
    /// The stored size of the pages that were read since [`Snapshot::take_bytes`].
    bytes: Arc<AtomicU64>,
}

impl<'a> Snapshot<'a> {
    pub(super) async fn open(store: &'a Store, restore: &'a Restore) -> Result<Self, Error> {
        let (timeline, number) = (restore.timeline.as_str(), restore.snapshot);
        let (manifest, _) = store.load::<Manifest>(timeline, Object::Manifest(number)).await?;
        let (pages, (bounds, cached, bytes)) =
            (manifest.pages(number).collect(), Default::default());
        Ok(Snapshot { store, timeline, number, pages, bounds, cached, bytes })
    }

    pub(super) fn take_bytes(&self) -> u64 {
        self.bytes.swap(0, Ordering::Relaxed)
    }

    /// Returns the rows of a range, and fails unless its pages cover it without a gap.
    pub(super) async fn rows(&mut self, range: &KeyRange) -> Result<Entries<'a>, Error> {
        let first = self.search(|end| *end > range.from).await?;
        let last = self.search(|end| range.to.as_ref().is_some_and(|to| end >= to)).await?;
        let (store, timeline, bytes) = (self.store, self.timeline, Arc::clone(&self.bytes));
        let start = self.bounds.get(&first).map(|(start, _)| start.clone());
        let (Some(objects), Some(mut next)) =
            (self.pages.get(first..=last), start.filter(|start| *start <= range.from))
        else {
            let why = format!("its pages do not cover the keys from {}", range.from);
            return Err(store.damaged(timeline, Object::Manifest(self.number), why));
        };
        let cached = |position| self.cached.as_ref().filter(|it| it.0 == position);
        let pages: Vec<(Object, Option<Page>)> = (objects.iter().zip(first..))
            .map(|(object, position)| (*object, cached(position).map(|it| it.1.clone())))
            .collect();
        let load = move |(object, cached): (Object, Option<Page>)| async move {
            match cached {
                Some(page) => Ok((object, (page, 0))),
                None => store.load::<Page>(timeline, object).await.map(|page| (object, page)),
            }
        };
        let range = range.clone();
        let check = move |loaded: Result<(Object, (Page, u64)), Error>| {
            let (object, (mut page, size)) = loaded?;
            bytes.fetch_add(size, Ordering::Relaxed);
            if std::mem::replace(&mut next, page.to) != page.from {
                return Err(store.damaged(
                    timeline,
                    object,
                    "it does not continue the page before it",
                ));
            }
            page.rows.retain(|row| range.contains(row.key.as_bytes()));
            Ok(stream::iter(page.rows.into_iter().map(Ok::<Entry, Error>)))
        };
        Ok(stream::iter(pages).map(load).buffered(READERS).map(check).try_flatten().boxed())
    }

    /// Finds by bisection the first page whose end satisfies `is_reached`. Returns the number of pages if there is none.
    async fn search(&mut self, is_reached: impl Fn(&Key) -> bool) -> Result<usize, Error> {
        let (mut low, mut high) = (0, self.pages.len());
        while low < high {
            let middle = low.midpoint(high);
            let end = match self.bounds.get(&middle) {
                Some((_, end)) => end.clone(),
                None => self.load(middle).await?,
            };
            if is_reached(&end) { high = middle } else { low = middle + 1 }
        }
        Ok(low)
    }

    /// Reads a page into the cache, and returns its end.
    async fn load(&mut self, position: usize) -> Result<Key, Error> {
        let (page, size) = self.store.load::<Page>(self.timeline, self.pages[position]).await?;
        let end = page.to.clone();
        self.bytes.fetch_add(size, Ordering::Relaxed);
        self.bounds.insert(position, (page.from.clone(), end.clone()));
        self.cached = Some((position, page));
        Ok(end)
    }
}
