//! The committed changes of users' keys, for watches, backups and reads at older versions. Once a cluster has had a
//! backup, the feed also has the changes of leases and idempotency records.
//!
//! | module | job |
//! |---|---|
//! | [`archive`] | which changes are on disk; adds to them and expires them with each flush, and carries them to new copies |
//! | `segment`, `chunk` | the rows of the archive |
//! | [`reader`], `replaced_rows`, `chunk_cache` | the change feed and old reads from those rows |
//! | `feed_page` | the responses of that feed, and of the one from a stream's recent changes in memory |
//! | [`summary`], [`summarizer`] | which ranges the expired changes have touched |
//! | [`resumption`] | lets a watch of other ranges resume below the floor |
//! | [`remnants`] | keeps the changes of quiet tenants below the floor, if their segments expire early |
//! | `scrub` | verifies those rows for the replica check |
//! | `kept_garbage` | the garbage in value files that segments keep on disk |
//! | `writer_ranges` | the keys for which inherited segments count |
//!
//! Invariants:
//!
//! 1. Rows, history and the durable position change in one atomic write, at the end of a batch.
//! 2. A read or feed is exact or refused. A floor rises before the write that deletes what is below it, and falls
//!    only once the rows above it are durable.
//! 3. A feed response holds whole transactions, in order, and only committed ones.
//! 4. A summary includes every change up to its own version. It is ignored unless that version reaches the floor.
//! 5. The [large values](crate::format::large_values) that a change above the floor refers to are on disk.
//! 6. A remnant is written before the floor passes its changes, and is not served once its deletion has begun.

pub mod archive;
mod chunk;
mod chunk_cache;
pub(crate) mod feed_page;
mod kept_garbage;
pub mod reader;
pub mod remnants;
mod replaced_rows;
pub mod resumption;
pub(crate) mod scrub;
mod segment;
pub mod summarizer;
pub mod summary;
mod writer_ranges;

pub use kept_garbage::KeptGarbage;
pub(crate) use segment::{ReferredFiles, SegmentPart, referred_files, visit_references};
