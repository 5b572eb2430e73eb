//! Movement: how keys arrive at a storage and leave it, other than through the logs.
//!
//! | part | job |
//! |---|---|
//! | [`CopySource`] | reads pages of a tag for a storage that joins its team |
//! | [`SummarySource`] | summarizes the tag's history for that storage |
//! | [`CopyReceiver`] | fetches and writes the pages; [`crate::shard::copy`] explains why they make one consistent copy |
//! | `history_client`, [`serve_history`] | fetch the history from before the copy, and serve it |
//! | [`Reshaper`] | hands rows from parents to children at a split or merge, and deletes shards that have moved away |

mod history_client;
mod history_source;
mod page_client;
mod receiver;
mod reshape;
mod source;
mod summary_source;

pub(crate) use history_client::take_backfill_step;
pub(crate) use history_source::serve_history;
pub(crate) use receiver::CopyReceiver;
pub(crate) use reshape::{Reshaped, Reshaper};
pub(crate) use source::CopySource;
pub(crate) use summary_source::SummarySource;
