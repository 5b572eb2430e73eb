//! The whole cluster in a simulation: the nodes of `plinth dev`, their services and machines as they
//! are in production, on a network, a clock and disks that one seed decides.
//!
//! A node is a host of the simulated network with one disk. Its foreman starts the node's services as
//! tasks of that host, so a node can lose its power or be cut off as a whole, and a service can be
//! killed alone.
//!
//! [`run`] is one history: the cluster starts, users work on it ([`workloads`]) while the [`nemesis`]
//! does what can befall machines and networks; then everything is healed, the cluster must converge,
//! serve, and have kept every promise ([`invariants`]). In some seeds it must first serve while faults last. A history belongs in a process of its own; the
//! `simulate` executable runs one, or a campaign of many.

mod backup;
pub mod campaign;
mod cluster;
pub mod etcd_model;
mod false_start;
mod findings;
mod finite_disk;
pub mod harness;
mod history;
mod inspector;
pub mod invariants;
pub mod knobs;
mod liveness;
mod log;
mod log_disks;
pub mod marks;
pub mod nemesis;
mod operator;
pub mod record;
mod recording;
mod reordering;
mod report;
mod run;
pub mod scale;
mod scenario;
mod scene;
mod setup;
mod standby;
mod user;
mod variant;
pub mod workloads;

pub use cluster::{Cluster, Node, Shape};
pub use findings::{Findings, Violation};
pub use history::{History, Moment, Read, Told, Write};
pub use liveness::Pressure;
pub use log::log_if_asked;
pub use recording::Recording;
pub use report::Report;
pub use run::run;
pub use scenario::Scenario;
pub use scene::{Scene, Stage, Weather};
pub use setup::{Setup, parse_point};
pub use standby::StandbyScript;
pub use user::{Fate, Gateway, User};
pub use variant::Variant;
pub use workloads::Workloads;
