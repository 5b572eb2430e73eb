//! A store's [data files](plinth_store::data_files), named like `000007.data`. Only the kernel's page cache holds their bytes.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, ErrorKind, IoSliceMut};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use plinth_os::{read_cached, read_scattered, supports_cached_reads};
use plinth_store::StoreError;
use plinth_store::data_files::Extent;

use crate::files;

const SUFFIX: &str = ".data";
/// Neighbouring appends are written together, up to about this size.
const WRITE_BYTES: usize = 256 << 10;
/// Extents with a gap of up to this size are read together, because copying the gap costs less than a system call.
const GAP_BYTES: u64 = 2 << 10;
/// The maximum number of extents in one read. With their gaps, they stay within the kernel's limit of 1,024 buffers.
const RUN_EXTENTS: usize = 256;

pub(crate) struct DataFiles {
    directory: PathBuf,
    /// The maximum number of files that stay open for reading.
    open_limit: usize,
    /// Whether the file system can read without waiting for the disk. The first read of several extents finds out.
    has_cached_reads: OnceLock<bool>,
    /// Never held during a call to the file system.
    catalog: Mutex<Catalog>,
}

#[derive(Default)]
struct Catalog {
    lengths: BTreeMap<u32, u64>,
    open: HashMap<u32, Arc<File>>,
    /// The keys of `open`, oldest first.
    opened: VecDeque<u32>,
    appended_bytes: u64,
}

/// Appends that are written, and not yet durable.
pub(crate) struct Unsynced(Vec<File>);

impl DataFiles {
    pub(crate) fn open(directory: &Path, open_limit: usize) -> Result<DataFiles, StoreError> {
        let mut catalog = Catalog::default();
        for name in files::list(directory)? {
            let Some(Ok(number)) = name.strip_suffix(SUFFIX).map(str::parse) else { continue };
            let path = directory.join(name);
            let metadata = fs::metadata(&path).map_err(|error| files::failed(&path, &error))?;
            catalog.lengths.insert(number, metadata.len());
        }
        Ok(DataFiles {
            directory: directory.to_owned(),
            open_limit,
            has_cached_reads: OnceLock::new(),
            catalog: Mutex::new(catalog),
        })
    }

    fn path(&self, number: u32) -> PathBuf {
        self.directory.join(format!("{number:06}{SUFFIX}"))
    }

    pub(crate) fn lengths(&self) -> BTreeMap<u32, u64> {
        self.catalog.lock().lengths.clone()
    }

    pub(crate) fn appended_bytes(&self) -> u64 {
        self.catalog.lock().appended_bytes
    }

    /// Reads without waiting for the disk.
    pub(crate) fn read_cached(&self, extent: Extent) -> Result<Bytes, StoreError> {
        let file = self.if_open(extent.file).ok_or(StoreError::NotCached)?;
        read_extent(&file, extent, read_cached).ok_or(StoreError::NotCached)
    }

    /// Reads several extents without waiting for the disk.
    pub(crate) fn read_all_cached(
        &self,
        extents: &[Extent],
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut found = vec![None; extents.len()];
        for of_file in in_file_order(extents).chunk_by(|a, b| a.extent.file == b.extent.file) {
            let file = self.if_open(of_file[0].extent.file).ok_or(StoreError::NotCached)?;
            if !runs(of_file).all(|run| read_run(&file, run, &mut found, read_cached)) {
                return Err(StoreError::NotCached);
            }
        }
        Ok(found)
    }

    /// Reads several extents. Blocks, but only after it has requested all that the page cache lacks.
    pub(crate) fn read_all(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut found = vec![None; extents.len()];
        let wanted = in_file_order(extents);
        let mut uncached = Vec::new();
        for of_file in wanted.chunk_by(|a, b| a.extent.file == b.extent.file) {
            let Ok(file) = self.for_reading(of_file[0].extent.file) else { continue };
            let has_cached_reads =
                *self.has_cached_reads.get_or_init(|| supports_cached_reads(&file));

            for run in runs(of_file) {
                if has_cached_reads && read_run(&file, run, &mut found, read_cached) {
                    continue;
                }
                let offset = u64::from(run[0].extent.offset);
                if let Some(length) = NonZeroU64::new(run[run.len() - 1].extent.end() - offset) {
                    plinth_os::read_ahead(&file, offset, length);
                }
                uncached.push(run);
            }
        }

        // A page may use more files than can stay open, so each is looked up again.
        for run in uncached {
            if let Ok(file) = self.for_reading(run[0].extent.file) {
                read_run(&file, run, &mut found, read_scattered);
            }
        }

        // These reads find out why an extent is still missing.
        for (bytes, extent) in found.iter_mut().zip(extents) {
            if bytes.is_none() {
                *bytes = self.read(*extent)?;
            }
        }
        Ok(found)
    }

    /// Returns `None` if the file does not exist. Blocks.
    pub(crate) fn read(&self, extent: Extent) -> Result<Option<Bytes>, StoreError> {
        let read = self.for_reading(extent.file).and_then(|file| {
            let mut bytes = vec![0; extent.length as usize];
            file.read_exact_at(&mut bytes, extent.offset.into())?;
            Ok(bytes)
        });
        match read {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(StoreError::Corrupt {
                path: self.path(extent.file).display().to_string(),
                detail: format!("it ends before byte {}", extent.end()),
            }),
            Err(error) => Err(files::failed(&self.path(extent.file), &error)),
        }
    }

    fn if_open(&self, number: u32) -> Option<Arc<File>> {
        self.catalog.lock().open.get(&number).cloned()
    }

    fn for_reading(&self, number: u32) -> io::Result<Arc<File>> {
        if let Some(file) = self.if_open(number) {
            return Ok(file);
        }
        let file = Arc::new(File::open(self.path(number))?);

        // If the file was removed meanwhile, a descriptor would keep its space.
        let mut catalog = self.catalog.lock();
        if catalog.lengths.contains_key(&number) && !catalog.open.contains_key(&number) {
            catalog.open.insert(number, Arc::clone(&file));
            catalog.opened.push_back(number);
        }
        let mut evicted = None;
        if catalog.opened.len() > self.open_limit {
            evicted = catalog.opened.pop_front().and_then(|oldest| catalog.open.remove(&oldest));
        }
        drop(catalog);
        drop(evicted);
        Ok(file)
    }

    /// Writes appends, which must be in the order of files and offsets. A failure spoils no earlier bytes.
    pub(crate) fn write(&self, appends: &[(Extent, &Bytes)]) -> Result<Unsynced, StoreError> {
        let mut written = Vec::new();
        for of_file in appends.chunk_by(|(a, _), (b, _)| a.file == b.file) {
            let number = of_file[0].0.file;
            let file = self.write_file(number, of_file);
            written.push(file.map_err(|error| files::failed(&self.path(number), &error))?);
        }
        Ok(Unsynced(written))
    }

    fn write_file(&self, number: u32, appends: &[(Extent, &Bytes)]) -> io::Result<File> {
        let is_new = !self.catalog.lock().lengths.contains_key(&number);
        let file =
            File::options().write(true).create(is_new).truncate(false).open(self.path(number))?;
        if is_new {
            files::sync_directory(&self.directory)?;
        }

        // The length is recorded first, so that the file is listed even if the write fails.
        let mut catalog = self.catalog.lock();
        for (extent, _) in appends {
            let length = catalog.lengths.entry(number).or_default();
            *length = extent.end().max(*length);
            catalog.appended_bytes += u64::from(extent.length);
        }
        drop(catalog);

        let mut buffer = Vec::new();
        for (index, (extent, bytes)) in appends.iter().enumerate() {
            buffer.extend_from_slice(bytes);
            let next_offset = appends.get(index + 1).map(|(next, _)| u64::from(next.offset));
            if next_offset != Some(extent.end()) || buffer.len() >= WRITE_BYTES {
                file.write_all_at(&buffer, extent.end() - buffer.len() as u64)?;
                buffer.clear();
            }
        }
        Ok(file)
    }

    /// Removes a file. If that fails, the file stays listed, so that the store's user finds it and tries again.
    pub(crate) fn remove(&self, number: u32) {
        let path = self.path(number);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove an unused data file");
            return;
        }

        let mut catalog = self.catalog.lock();
        catalog.lengths.remove(&number);
        catalog.opened.retain(|opened| *opened != number);
        let descriptor = catalog.open.remove(&number);
        drop(catalog);
        drop(descriptor);
    }
}

/// An extent, and its index among those that a caller wants.
struct Wanted {
    extent: Extent,
    index: usize,
}

fn in_file_order(extents: &[Extent]) -> Vec<Wanted> {
    let wanted = extents.iter().enumerate().map(|(index, &extent)| Wanted { extent, index });
    let mut wanted: Vec<Wanted> = wanted.collect();
    wanted.sort_unstable_by_key(|wanted| (wanted.extent.file, wanted.extent.offset));
    wanted
}

/// Divides one file's ascending extents into *runs*, each of which is worth one read. Those of a run do not overlap.
fn runs(of_file: &[Wanted]) -> impl Iterator<Item = &[Wanted]> {
    let is_near = |a: &Wanted, b: &Wanted| {
        (a.extent.end()..=a.extent.end() + GAP_BYTES).contains(&b.extent.offset.into())
    };
    of_file.chunk_by(is_near).flat_map(|run| run.chunks(RUN_EXTENTS))
}

/// [`read_cached`] or [`read_scattered`].
type Read = fn(&File, &mut [IoSliceMut<'_>], u64) -> bool;

fn read_extent(file: &File, extent: Extent, read: Read) -> Option<Bytes> {
    let mut bytes = vec![0; extent.length as usize];
    let buffers = &mut [IoSliceMut::new(&mut bytes)];
    read(file, buffers, extent.offset.into()).then(|| bytes.into())
}

/// Reads a run into `found`, or returns false.
///
/// Each extent gets its own buffer, so that a caller who keeps one does not keep the memory of the others.
fn read_run(file: &File, run: &[Wanted], found: &mut [Option<Bytes>], read: Read) -> bool {
    // After random overwrites most runs have one extent, which is not worth the lists below.
    if let [Wanted { extent, index }] = *run {
        found[index] = read_extent(file, extent, read);
        return found[index].is_some();
    }

    let start = u64::from(run[0].extent.offset);
    let mut buffers: Vec<(Option<usize>, Vec<u8>)> = Vec::with_capacity(run.len());
    let mut position = start;
    for Wanted { extent, index } in run {
        let gap = u64::from(extent.offset) - position;
        if gap > 0 {
            buffers.push((None, vec![0; gap as usize]));
        }
        buffers.push((Some(*index), vec![0; extent.length as usize]));
        position = extent.end();
    }

    let mut slices: Vec<_> = buffers.iter_mut().map(|(_, bytes)| IoSliceMut::new(bytes)).collect();
    if !read(file, &mut slices, start) {
        return false;
    }
    for (index, bytes) in buffers {
        if let Some(index) = index {
            found[index] = Some(bytes.into());
        }
    }
    true
}

impl Unsynced {
    pub(crate) fn sync(self) -> io::Result<()> {
        self.0.iter().try_for_each(File::sync_data)
    }
}
