//! The files that define a cluster: the cluster file, secrets and certificates.

pub(crate) mod certificates;
pub mod cluster_file;
pub(crate) mod data_dir;
