//! The data on disk: its formats, and the reads and writes of them.
//!
//! | module | has |
//! |---|---|
//! | [`tables`] | the store's four tables, and typed reads of them |
//! | [`row`] | a key's current row in the table `user` |
//! | [`large_values`], [`value_files`] | the values that are stored apart from their rows, and the files that hold them |
//! | [`records`] | each tag's position and the kept configuration, in the table `meta`; a start reads them back |
//! | [`history`] | the past changes, in the same table |
//! | [`old_data`], [`value_keys`] | the formats of earlier releases |
//! | [`page`] | collects the rows of a range within a request's limits |
//! | `versioned_key` | a key and a version as one sortable name |

pub mod history;
pub mod large_values;
pub mod old_data;
pub mod page;
pub mod records;
pub mod row;
pub mod tables;
pub mod value_files;
pub mod value_keys;
pub(crate) mod versioned_key;
