//! Assembles the services into a node. The executable and the simulation both start their services through this crate.
//!
//! A caller reads the [`cluster_file`], describes a service in a [`launch::Launch`], and passes that to the [`roster`]
//! together with a world: a runtime, a disk and the [`limits`]. [`in_process`] does this for whole nodes whose services are
//! tasks. [`keep`] plans the changes that bring a cluster to a given set of nodes.
//!
//! The crate knows neither the command line nor a storage engine, so a change to either does not rebuild the simulation.

pub mod addresses;
mod certificate_monitor;
pub mod cluster_file;
pub mod errors;
pub mod etcd;
pub mod gateway_limits;
pub mod in_process;
mod jwks;
pub mod keep;
pub mod launch;
pub mod limits;
mod machine_metrics;
pub mod roster;
pub mod tls;
