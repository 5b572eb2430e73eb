//! Waits for changes, of one key or of ranges.

mod feed;
mod key;
