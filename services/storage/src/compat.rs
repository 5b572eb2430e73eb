//! Formats and requests of earlier releases. The rest of the storage knows only whole rows.
//!
//! | module | needed for | until |
//! |---|---|---|
//! | [`row_store`], `version_rows` | data written at format levels up to 8 | such stores need not open any more |
//! | `plain_reads` | clusters below level 13, and clients of releases without that level | these are unsupported |

pub(crate) mod plain_reads;
pub mod row_store;
mod version_rows;
