//! The parts of RocksDB's C API that the crate `rocksdb` does not wrap.

#![expect(unsafe_code, reason = "listeners and the relocation of blobs have no safe bindings")]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, ptr, slice};

use librocksdb_sys as sys;
use rocksdb::{
    AsColumnFamilyRef as _, AsRawPtr as _, BottommostLevelCompaction, ColumnFamily, DB, Options,
};

use crate::damage::{Damage, is_damage};
use crate::log_file::mark_manifest;

/// `BackgroundErrorReason::kCompaction`.
const COMPACTION: u32 = 1;
/// `BlobGarbageCollectionPolicy::kForce`.
const FORCE_RELOCATION: c_int = 0;

/// The results of a store's flushes and compactions.
#[derive(Default)]
pub(crate) struct Jobs {
    /// The number that have ended. The store's files change only with it.
    pub(crate) ended: AtomicU64,
    pub(crate) flush_bytes: AtomicU64,
    pub(crate) compaction_bytes: AtomicU64,
    pub(crate) damage: Damage,
}

/// Makes the store that is opened with `options` report to `jobs`, and accept writes after a compaction has met damage.
pub(crate) fn listen(options: &mut Options, jobs: Arc<Jobs>) {
    // SAFETY: the options take over the listener, which holds its reference to `jobs` until it calls `release`.
    unsafe {
        let listener = sys::rocksdb_eventlistener_create(
            Arc::into_raw(jobs).cast_mut().cast(),
            Some(release),
            Some(ignore_job),
            Some(flush_ended),
            Some(ignore_job),
            Some(compaction_ended),
            Some(ignore),
            Some(ignore),
            Some(ignore_job),
            Some(job_failed),
            Some(ignore),
            Some(ignore),
        );
        sys::rocksdb_options_add_eventlistener(options.as_raw_ptr(), listener);
    }
}

// RocksDB calls every callback without testing it for null.
extern "C" fn ignore<Event>(_: *mut c_void, _: *const Event) {}
extern "C" fn ignore_job<Job>(_: *mut c_void, _: *mut sys::rocksdb_t, _: *const Job) {}

unsafe extern "C" fn release(jobs: *mut c_void) {
    // SAFETY: this is the pointer from `listen`, and its last use.
    drop(unsafe { Arc::from_raw(jobs.cast::<Jobs>()) });
}

unsafe extern "C" fn flush_ended(
    jobs: *mut c_void,
    _: *mut sys::rocksdb_t,
    flush: *const sys::rocksdb_flushjobinfo_t,
) {
    // SAFETY: `jobs` is the pointer from `listen`, and `flush` is valid during the call.
    let (jobs, path, blob_bytes) = unsafe {
        let blob_bytes = (0..sys::rocksdb_flushjobinfo_blob_file_addition_infos_count(flush))
            .map(|index| sys::rocksdb_flushjobinfo_blob_file_addition_info_at(flush, index))
            .map(|file| sys::rocksdb_blob_file_addition_info_total_blob_bytes(file));
        let path = text(|size| sys::rocksdb_flushjobinfo_file_path(flush, size));
        (&*jobs.cast::<Jobs>(), path, blob_bytes.sum::<u64>())
    };
    // If this fails, as on a full disk, the previous mark stays true.
    let _ = Path::new(&path).parent().map(mark_manifest);

    let table_bytes = fs::metadata(path).map_or(0, |file| file.len());
    jobs.flush_bytes.fetch_add(table_bytes + blob_bytes, Relaxed);
    jobs.ended.fetch_add(1, Relaxed);
}

unsafe extern "C" fn compaction_ended(
    jobs: *mut c_void,
    _: *mut sys::rocksdb_t,
    job: *const sys::rocksdb_compactionjobinfo_t,
) {
    // SAFETY: `jobs` is the pointer from `listen`, and `job` is valid during the call.
    let (jobs, table, bytes, error) = unsafe {
        let stats = sys::rocksdb_compactionjobinfo_stats(job);
        (
            &*jobs.cast::<Jobs>(),
            text(|size| sys::rocksdb_compactionjobinfo_cf_name(job, size)),
            sys::rocksdb_compactionjobinfo_total_output_bytes(job)
                + sys::rocksdb_compaction_job_stats_total_output_bytes_blob(stats),
            error_text(|error| sys::rocksdb_compactionjobinfo_status(job, error)),
        )
    };
    jobs.compaction_bytes.fetch_add(bytes, Relaxed);
    jobs.ended.fetch_add(1, Relaxed);
    if let Some(error) = error.filter(|error| is_damage(error)) {
        jobs.damage.report(table, error);
    }
}

/// RocksDB refuses all further writes unless the status is reset. That is safe for a compaction that could not read its
/// input, because it has changed nothing.
unsafe extern "C" fn job_failed(
    _: *mut c_void,
    reason: u32,
    status: *mut sys::rocksdb_status_ptr_t,
) {
    // SAFETY: `status` is valid during the call.
    unsafe {
        let error = error_text(|error| sys::rocksdb_status_ptr_get_error(status, error));
        if reason == COMPACTION && error.is_some_and(|error| is_damage(&error)) {
            sys::rocksdb_reset_status(status);
        }
    }
}

/// Copies a string. `get` must return its first byte and store its size.
unsafe fn text(get: impl FnOnce(*mut usize) -> *const c_char) -> String {
    let mut size = 0;
    let first = get(&raw mut size);
    // SAFETY: the caller's promise.
    String::from_utf8_lossy(unsafe { slice::from_raw_parts(first.cast(), size) }).into_owned()
}

/// Takes the message of a status. `get` must store a string that RocksDB has allocated, or nothing.
unsafe fn error_text(get: impl FnOnce(*mut *mut c_char)) -> Option<String> {
    let mut error = ptr::null_mut();
    get(&raw mut error);
    // SAFETY: the caller's promise.
    (!error.is_null()).then(|| unsafe {
        let text = CStr::from_ptr(error).to_string_lossy().into_owned();
        sys::rocksdb_free(error.cast());
        text
    })
}

/// Compacts a whole table, and moves the live values of the oldest `fraction` of its blob files to new ones.
pub(crate) fn relocate_blobs(db: &DB, family: &ColumnFamily, fraction: f64) {
    let last_level = BottommostLevelCompaction::ForceOptimized as u8;
    // SAFETY: both handles are borrowed, null bounds mean the whole table, and the options live until the call returns.
    unsafe {
        let options = sys::rocksdb_compactoptions_create();
        sys::rocksdb_compactoptions_set_bottommost_level_compaction(options, last_level);
        sys::rocksdb_compactoptions_set_blob_garbage_collection_policy(options, FORCE_RELOCATION);
        sys::rocksdb_compactoptions_set_blob_garbage_collection_age_cutoff(options, fraction);
        let (db, family, open) = (db.as_raw_ptr(), family.inner(), ptr::null());
        sys::rocksdb_compact_range_cf_opt(db, family, options, open, 0, open, 0);
        sys::rocksdb_compactoptions_destroy(options);
    }
}
