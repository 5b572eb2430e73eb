//! Formats and requests of earlier releases. The rest of the storage knows only whole rows.
//!
//! | module | needed for | until |
//! |---|---|---|
//! | [`row_store`], `version_rows` | data written at format levels up to 8 | such stores need not open any more |
//!
//! The reads of plain values that earlier releases send are translated in `routes::compat`.

pub mod row_store;
mod version_rows;
