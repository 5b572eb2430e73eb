//! One tag's data in memory, and the rules by which it is changed and read. The tasks drive it.
//!
//! | module | job |
//! |---|---|
//! | [`stream`] | owns the tag's state: takes the logs' entries, builds flushes, and decides which versions are readable |
//! | `mutations` | selects the mutations of an entry that concern the tag |
//! | [`window`], `cleared` | apply them, and keep the recent versions of the keys |
//! | `query` | evaluates a read over the windows and the rows from the disk |
//! | `prefetch`, `pins`, `response_memory` | fetch those rows, keep the window from forgetting meanwhile, and bound their memory |
//! | [`copy`], [`copy_pages`] | take a copy of the tag from a member of its team, and give one |
//! | `counts`, `load` | remember the numbers of keys, and sample reads and writes |

pub(crate) mod cleared;
pub mod copy;
pub mod copy_pages;
pub(crate) mod counts;
pub(crate) mod load;
pub(crate) mod mutations;
pub(crate) mod pins;
pub(crate) mod prefetch;
pub(crate) mod query;
pub(crate) mod response_memory;
pub mod stream;
pub mod window;
