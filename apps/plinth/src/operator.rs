//! Commands that inspect and administer a cluster.

pub(crate) mod backup;
pub(crate) mod certs;
mod change;
pub(crate) mod check;
mod client_certificates;
pub(crate) mod configuration;
pub(crate) mod document;
pub(crate) mod drill;
pub(crate) mod init;
mod issuers;
pub(crate) mod keep;
pub(crate) mod parameters;
pub(crate) mod recover;
pub(crate) mod shards;
pub(crate) mod standby;
pub(crate) mod status;
pub(crate) mod summary;
pub(crate) mod users;
