//! Starts clusters, nodes and services, as processes or as tasks of one process.

mod addresses;
mod certificate_handover;
mod certificate_monitor;
pub(crate) mod dev;
mod etcd;
pub mod gateway_limits;
pub mod in_process;
pub mod join;
mod jwks;
pub mod limits;
mod machine_metrics;
pub(crate) mod node;
mod one_process;
mod own_address;
mod ports;
pub(crate) mod process;
mod resources;
pub mod roster;
pub mod settings;
mod temporary;
pub(crate) mod trace_store;
pub(crate) mod up;
mod worker_logs;
