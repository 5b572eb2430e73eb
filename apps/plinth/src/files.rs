//! The files that define a cluster: its directory, secrets and certificates.

pub(crate) mod certificates;
pub(crate) mod data_dir;
pub(crate) mod token;
pub(crate) mod users_file;
