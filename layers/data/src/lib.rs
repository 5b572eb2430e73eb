//! The readers of the rows through which higher layers change what a request may see.
//!
//! Backups and standbys are built above the data path, but a read or a watch must sometimes ask
//! about them. The rows that it reads are defined here, and the higher layers write them. This
//! layer has no job of its own.
//!
//! | module | job | key below `\xff/` | written by |
//! |---|---|---|---|
//! | `long_reads` | remembers the versions that exports and snapshots still read | none | |
//! | [`undo`] | marks the keys of an unfinished restore or import | `idempotency/undo/target` | `backup` |
//! | [`view`] | tells which state of its primary a standby serves | `backup/standby/view`, `backup/job/standby` | `standby` |
//! | [`changed_keys`] | lets a quiet watch continue after a planned switch | `backup/changed/` | `standby` |
//!
//! # A stale read at a standby
//!
//! 1. [`standby_view`] reads the view's row and the undo marker at the standby's latest version. It
//!    waits while the keys are between two states of the primary.
//! 2. [`StandbyView::check`] refuses the keys that the primary was restoring in that state.
//! 3. The gateway reads the keys at [`StandbyView::local`], and reports [`StandbyView::primary`] as
//!    their version.

pub mod changed_keys;
mod long_reads;
pub mod undo;
pub mod view;

pub use changed_keys::InheritedWatches;
pub use long_reads::{HeldVersion, LongReads};
pub use view::{StandbyView, standby_view};
