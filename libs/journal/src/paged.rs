//! Files in memory, with a disk below them that may lose whatever was not synced, sector by sector.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::files::{File, Files};

const PAGE: usize = 4096;
/// What a disk writes wholly or not at all.
const SECTOR: usize = 512;
/// Earlier contents of a page that are remembered between two syncs.
const VERSIONS: usize = 4;

#[derive(Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    /// What the pages held since the last sync, the synced content first.
    unsynced: BTreeMap<usize, Vec<Vec<u8>>>,
    /// The disk's content of pages that a failed sync left clean in the cache without writing them.
    stale: BTreeMap<usize, Vec<u8>>,
    fails_next_sync: bool,
    /// Writes fail from this offset on.
    full_from: Option<usize>,
    traffic: Traffic,
}

/// The bytes that were passed to and from files.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// Bytes read.
    pub read: u64,
    /// Bytes written.
    pub written: u64,
}

impl Traffic {
    fn plus(self, other: Traffic) -> Traffic {
        Traffic { read: self.read + other.read, written: self.written + other.written }
    }
}

#[derive(Default)]
struct PagedFile(Mutex<Content>);

#[derive(Default)]
struct Directory {
    files: BTreeMap<String, Arc<PagedFile>>,
    /// Removed since the directory was synced last: the loss of power may bring them back.
    removed: BTreeMap<String, Arc<PagedFile>>,
    is_full: bool,
    /// The traffic of the files that were removed.
    past_traffic: Traffic,
}

/// A directory in memory. A clone is the same one.
#[derive(Clone, Default)]
pub struct PagedFiles(Arc<Mutex<Directory>>);

/// What a directory has on the disk at one moment.
#[derive(Clone, Debug, Default)]
pub struct Saved(BTreeMap<String, Vec<u8>>);

impl std::fmt::Debug for PagedFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.lock().files.keys()).finish()
    }
}

impl PagedFiles {
    /// Puts a directory back as it was saved.
    #[must_use]
    pub fn restore(saved: &Saved) -> PagedFiles {
        let file = |bytes: &Vec<u8>| {
            Arc::new(PagedFile(Mutex::new(Content { bytes: bytes.clone(), ..Content::default() })))
        };
        let files = saved.0.iter().map(|(name, bytes)| (name.clone(), file(bytes))).collect();
        PagedFiles(Arc::new(Mutex::new(Directory { files, ..Directory::default() })))
    }

    /// What would be left if nothing that was not synced reached the disk.
    #[must_use]
    pub fn save(&self) -> Saved {
        let synced = |file: &Arc<PagedFile>| {
            let content = file.lock();
            let mut bytes = content.bytes.clone();
            for (page, on_disk) in &content.stale {
                put_page(&mut bytes, *page, on_disk);
            }
            for (page, versions) in &content.unsynced {
                if let Some(synced) = versions.first() {
                    put_page(&mut bytes, *page, synced);
                }
            }
            bytes
        };
        Saved(self.lock().files.iter().map(|(name, file)| (name.clone(), synced(file))).collect())
    }

    /// The loss of power: each sector that was written since the last sync is as it was written last, or as it
    /// was at any time since that sync. Files that were removed may be there again.
    pub fn lose_power(&self, random: &mut dyn FnMut() -> u64) {
        let mut directory = self.lock();
        for (name, file) in std::mem::take(&mut directory.removed) {
            if random().is_multiple_of(2) {
                directory.files.entry(name).or_insert(file);
            }
        }
        for file in directory.files.values() {
            let mut content = file.lock();
            for (page, on_disk) in std::mem::take(&mut content.stale) {
                put_page(&mut content.bytes, page, &on_disk);
            }
            for (page, versions) in std::mem::take(&mut content.unsynced) {
                let newest = page_of(&content.bytes, page).to_vec();
                // Mostly a page is written as a whole.
                let by_sector = random().is_multiple_of(4);
                let whole = pick(&newest, &versions, random);
                let sectors = newest.len().div_ceil(SECTOR);
                for sector in 0..sectors {
                    let kept = if by_sector { pick(&newest, &versions, random) } else { whole };
                    let range = sector * SECTOR..newest.len().min((sector + 1) * SECTOR);
                    let at = page * PAGE + range.start;
                    content.bytes[at..at + range.len()].copy_from_slice(&kept[range]);
                }
            }
        }
    }

    /// Turns bits of a byte on the disk. Answers whether there is such a byte.
    #[must_use]
    pub fn flip(&self, name: &str, offset: usize, bits: u8) -> bool {
        let file = self.lock().files.get(name).cloned();
        file.is_some_and(|file| {
            file.lock().bytes.get_mut(offset).map(|byte| *byte ^= bits).is_some()
        })
    }

    /// Makes the next sync of each file fail as it does on Linux: the unsynced pages stay readable, but later syncs
    /// skip them unless they are written again.
    pub fn fail_next_sync(&self) {
        self.lock().files.values().for_each(|file| file.lock().fails_next_sync = true);
    }

    /// Whether no more room can be had for new files.
    pub fn set_full(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    /// Makes the writes to each existing file stop at an offset, as on a full file system that does not reserve space.
    /// `None` lifts the limit.
    pub fn set_full_from(&self, offset: Option<usize>) {
        self.lock().files.values().for_each(|file| file.lock().full_from = offset);
    }

    /// The traffic of all files so far, including removed ones.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        let directory = self.lock();
        let files = directory.files.values().map(|file| file.lock().traffic);
        files.fold(directory.past_traffic, Traffic::plus)
    }

    fn lock(&self) -> MutexGuard<'_, Directory> {
        self.0.lock()
    }
}

impl Files for PagedFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().files.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<(Arc<dyn File>, u64)> {
        let file = self.lock().files.get(name).cloned().ok_or(ErrorKind::NotFound)?;
        let size = file.lock().bytes.len() as u64;
        Ok((file, size))
    }

    fn create(&self, name: &str, size: u32) -> io::Result<Arc<dyn File>> {
        let mut directory = self.lock();
        if directory.is_full {
            return Err(ErrorKind::StorageFull.into());
        }
        let file = Arc::new(PagedFile::default());
        file.lock().bytes = vec![0; size as usize];
        directory.files.insert(name.to_owned(), Arc::clone(&file));
        Ok(file)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut directory = self.lock();
        let file = directory.files.remove(from).ok_or(ErrorKind::NotFound)?;
        directory.files.insert(to.to_owned(), file);
        directory.removed.clear();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut directory = self.lock();
        let file = directory.files.remove(name).ok_or(ErrorKind::NotFound)?;
        let traffic = std::mem::take(&mut file.lock().traffic);
        directory.past_traffic = directory.past_traffic.plus(traffic);
        directory.removed.insert(name.to_owned(), file);
        Ok(())
    }
}

impl PagedFile {
    fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock()
    }
}

impl File for PagedFile {
    fn read_at(&self, offset: u32, length: u32) -> io::Result<Vec<u8>> {
        let mut content = self.lock();
        content.traffic.read += u64::from(length);
        let rest = content.bytes.get(offset as usize..);
        let bytes = rest.and_then(|rest| rest.get(..length as usize));
        Ok(bytes.ok_or(ErrorKind::UnexpectedEof)?.to_vec())
    }

    fn write_at(&self, offset: u32, written: &[u8]) -> io::Result<()> {
        let mut content = self.lock();
        let begin = offset as usize;
        let free = content.full_from.map_or(usize::MAX, |from| from.saturating_sub(begin));
        let (written, result) = match written.get(..free) {
            Some(part) if free < written.len() => (part, Err(ErrorKind::StorageFull.into())),
            _ => (written, Ok(())),
        };
        content.traffic.written += written.len() as u64;

        let end = begin + written.len();
        let Content { bytes, unsynced, stale, .. } = &mut *content;
        let target = bytes.get(begin..end).ok_or(ErrorKind::StorageFull)?;
        if target == written && stale.is_empty() {
            return result;
        }
        for page in begin / PAGE..end.div_ceil(PAGE) {
            let versions = unsynced.entry(page).or_default();
            versions.extend(stale.remove(&page));
            if versions.len() < VERSIONS {
                versions.push(page_of(bytes, page).to_vec());
            }
        }
        bytes[begin..end].copy_from_slice(written);
        result
    }

    fn sync(&self) -> io::Result<()> {
        let mut content = self.lock();
        let unsynced = std::mem::take(&mut content.unsynced);
        if !std::mem::take(&mut content.fails_next_sync) {
            return Ok(());
        }
        for (page, versions) in unsynced {
            content.stale.extend(versions.into_iter().next().map(|on_disk| (page, on_disk)));
        }
        Err(io::Error::other("the sync failed"))
    }
}

fn page_of(bytes: &[u8], page: usize) -> &[u8] {
    &bytes[page * PAGE..bytes.len().min((page + 1) * PAGE)]
}

fn put_page(bytes: &mut [u8], page: usize, content: &[u8]) {
    bytes[page * PAGE..page * PAGE + content.len()].copy_from_slice(content);
}

fn pick<'a>(
    newest: &'a Vec<u8>,
    versions: &'a [Vec<u8>],
    random: &mut dyn FnMut() -> u64,
) -> &'a Vec<u8> {
    // As often the newest as any older one.
    let drawn = random();
    if drawn.is_multiple_of(2) {
        return newest;
    }
    let index = usize::try_from(drawn >> 1).unwrap_or(0) % versions.len().max(1);
    versions.get(index).unwrap_or(newest)
}
