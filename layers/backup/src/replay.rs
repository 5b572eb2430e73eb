//! Reads the objects of a restore in order, and checks that they fit together (invariant 1).

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_system_config::backup::Restore;
use plinth_types::{Key, Version};

use crate::catalog::READERS;
use crate::format::{END, Entry, Manifest, Object, Page, Segment};
use crate::{Error, Store, faults};

/// A page or a segment.
pub(crate) enum Content {
    Page(Page),
    Segment(Segment),
}

impl Content {
    pub(crate) async fn load(
        store: &Store,
        timeline: &str,
        object: Object,
    ) -> Result<(Content, u64), Error> {
        Ok(match object {
            Object::Segment(_) => {
                store.load(timeline, object).await.map(|(it, size)| (Content::Segment(it), size))?
            }
            _ => store.load(timeline, object).await.map(|(it, size)| (Content::Page(it), size))?,
        })
    }
}

/// Checks each object against the one before it.
#[derive(Default)]
pub(crate) struct Chain {
    /// The key at which the next page must begin, if known.
    pub(crate) key: Option<Key>,
    /// The previous segment's token and end, if known.
    pub(crate) segment: Option<(u64, Version)>,
}

impl Chain {
    pub(crate) fn check(&mut self, content: &Content) -> Result<(), &'static str> {
        let fits = match content {
            Content::Page(page) => {
                self.key.replace(page.to.clone()).is_none_or(|key| key == page.from)
            }
            Content::Segment(it) => {
                self.segment.replace((it.token, it.to)).is_none_or(|before| it.follows(before))
            }
        };
        if fits { Ok(()) } else { Err("it does not continue the object before it") }
    }
}

/// The entries of one object, which are to be applied in order.
#[derive(Debug)]
pub struct Step {
    /// The object's position in the restore.
    pub position: usize,
    /// Its stored size.
    pub bytes: u64,
    /// Its rows, or its changes up to the restored version.
    pub entries: Vec<Entry>,
}

/// The pages and segments of one restore.
pub struct Replay<'a> {
    store: &'a Store,
    restore: &'a Restore,
    manifest: Manifest,
    objects: Vec<Object>,
    pages: usize,
    /// The position of the first object that is read.
    first: usize,
}

impl<'a> Replay<'a> {
    /// Prepares to read all pages and segments.
    ///
    /// # Errors
    /// The snapshot cannot restore the point, or an object is unreadable.
    pub async fn new(store: &'a Store, restore: &'a Restore) -> Result<Replay<'a>, Error> {
        let (manifest, _): (Manifest, _) =
            store.load(&restore.timeline, Object::Manifest(restore.snapshot)).await?;
        let (version, end) = (restore.point.version, manifest.point.version);
        if faults::on_inside_snapshot(&store.runtime, version < end) {
            return Err(Error::Refused(format!(
                "the snapshot ends at version {end}, so it cannot restore version {version}"
            )));
        }
        let mut objects: Vec<Object> = manifest.pages(restore.snapshot).collect();
        let pages = objects.len();
        objects.extend(
            (restore.snapshot..=restore.last_segment.max(restore.snapshot)).map(Object::Segment),
        );
        Ok(Replay { store, restore, manifest, objects, pages, first: 0 })
    }

    /// Leaves out the snapshot's pages.
    pub(crate) fn without_pages(self) -> Replay<'a> {
        Replay { first: self.pages, ..self }
    }

    /// Returns true if the object at a position is a page of the snapshot.
    pub const fn is_page(&self, position: usize) -> bool {
        position < self.pages
    }

    /// Returns the part of the objects that precede a position.
    #[must_use]
    pub fn percent(&self, position: usize) -> u32 {
        let end = self.objects.len();
        (100 * (position.clamp(self.first, end) - self.first) / (end - self.first)) as u32
    }

    /// Returns the objects from a position on. The restore is complete only if the stream ends without an error.
    pub fn steps(&self, from: usize) -> BoxStream<'_, Result<Step, Error>> {
        // One more object is read, so that the first one can be checked against it.
        let first = from.min(self.objects.len()).saturating_sub(1).max(self.first);
        let load = move |position: usize| async move {
            Content::load(self.store, &self.restore.timeline, self.objects[position])
                .await
                .map(|it| (position, it))
        };
        let mut chain = Chain { key: (first == 0).then(Key::default), segment: None };
        let check = move |loaded: Result<(usize, (Content, u64)), Error>| {
            let (position, (content, bytes)) = loaded?;
            let entries = chain.check(&content).and_then(|()| self.entries(position, content));
            let damaged =
                |why| self.store.damaged(&self.restore.timeline, self.objects[position], why);
            Ok(Step { position, bytes, entries: entries.map_err(damaged)? })
        };
        let loaded = stream::iter(first..self.objects.len()).map(load).buffered(READERS);
        loaded.map(check).try_filter(move |step| std::future::ready(step.position >= from)).boxed()
    }

    fn entries(&self, position: usize, content: Content) -> Result<Vec<Entry>, &'static str> {
        let version = self.restore.point.version;
        match content {
            Content::Page(page) if position + 1 == self.pages && page.to != END => {
                Err("it does not end the snapshot")
            }
            Content::Page(page) => Ok(page.rows),
            Content::Segment(it) if position == self.pages && it.from != self.manifest.from => {
                Err("it does not begin where the snapshot does")
            }
            Content::Segment(it) if position + 1 == self.objects.len() && it.to < version => {
                Err("it does not reach the restored version")
            }
            Content::Segment(mut segment) => {
                segment.changes.retain(|change| change.version <= Some(version));
                Ok(segment.changes)
            }
        }
    }
}
