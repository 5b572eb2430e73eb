//! Formats and requests of earlier releases. Reads, writes and the history know only whole rows.
//!
//! | module | needed for | until |
//! |---|---|---|
//! | [`row_store`], `version_rows` | data written at format levels up to 8 | such stores need not open any more |
//!
//! The reads of plain values that earlier releases send are translated in `routes::compat`. The driver's part `conversion`
//! decides when [`row_store`] converts its next page.

pub mod row_store;
mod version_rows;
