//! Reads. None of them waits for the disk on the driver's task.
//!
//! | part | reads |
//! |---|---|
//! | [`Reader`] | keys and ranges at a version in the window |
//! | [`PastReader`] | ranges at older versions, from the archive |
//! | [`ShardConfigReader`] | the configuration in the system shard, as it is on disk |
//! | `damage` | the rows of a failed read again, to name the damaged key |

mod current;
pub(crate) mod damage;
mod past;
mod shard_config;

pub(crate) use current::Reader;
pub(crate) use past::PastReader;
pub(crate) use shard_config::ShardConfigReader;
