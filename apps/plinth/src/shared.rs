//! The requests, arguments and errors that several commands share.

pub(crate) mod arguments;
pub(crate) mod backup_jobs;
pub(crate) mod change;
pub(crate) mod conditions;
pub(crate) mod document;
pub(crate) mod input_file;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod reports;
pub(crate) mod standby;
pub(crate) mod stop;
pub(crate) mod transaction;
