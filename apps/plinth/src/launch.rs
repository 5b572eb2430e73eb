//! Starts clusters, nodes and services, as processes or as tasks of one process.

pub(crate) mod addresses;
pub(crate) mod certificate_handover;
pub(crate) mod local_cluster;
pub(crate) mod ports;
mod privacy;
pub(crate) mod process;
pub(crate) mod resources;
pub(crate) mod settings;
pub(crate) mod temporary;
mod worker_logs;
