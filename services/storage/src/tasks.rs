//! The jobs that the driver runs. Each owns its waiting requests, background tasks and disk operations.
//!
//! | module | job |
//! |---|---|
//! | `ingest`, `slicer` | pull the logs' entries and apply them, a large deletion in slices |
//! | `flush` | writes committed changes to the disk |
//! | `read`, `feed` | serve reads and watches |
//! | `retention` | expires history |
//! | `file_collector`, [`reclaimer`] | free the space of value files |
//! | `movement` | copies, splits, merges and removes shards |
//! | `statistics` | measures the sizes and loads of shards |
//! | `scrub`, `repair` | find and repair damage |
//! | `kept_config`, `missed_epochs` | keep the configuration for recoveries, and find those that this storage has missed |

pub(crate) mod feed;
pub(crate) mod file_collector;
pub(crate) mod flush;
pub(crate) mod ingest;
pub(crate) mod kept_config;
pub(crate) mod missed_epochs;
pub(crate) mod movement;
pub(crate) mod read;
pub mod reclaimer;
pub(crate) mod repair;
pub(crate) mod retention;
pub(crate) mod scrub;
pub(crate) mod slicer;
pub(crate) mod statistics;
