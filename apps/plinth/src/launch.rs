//! Starts clusters, nodes and services, as processes or as tasks of one process.

mod addresses;
mod certificate_handover;
pub(crate) mod dev;
mod join;
pub(crate) mod node;
mod one_process;
mod own_address;
mod ports;
mod privacy;
pub(crate) mod process;
mod resources;
mod settings;
mod temporary;
pub(crate) mod trace_store;
pub(crate) mod up;
mod worker_logs;
