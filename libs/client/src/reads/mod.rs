//! Reads of keys and ranges.

pub(crate) mod freshness;
mod history;
pub(crate) mod keys;
pub(crate) mod options;
pub(crate) mod ranges;
pub(crate) mod sizes;
mod space;
mod system_ranges;
