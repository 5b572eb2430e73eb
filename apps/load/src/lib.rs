//! A load generator for key-value stores: the same operations, paced and measured alike, for Plinth's gateway, its Rust
//! client, etcd and ZooKeeper.
//!
//! [`Load`] says what to send and [`drive`] sends it. In a *closed* loop every connection sends its
//! next request once the last one is answered. In an *open* loop requests have times at which they
//! are due, and latency counts from there: a server that stalls is charged for everything that waited
//! behind the stall.
//!
//! All of it runs on one task queue of the caller's runtime, and [`Report`] tells how much processor
//! time the generator itself took, so that it can be told from the servers'.

mod cpu;
mod data;
mod driver;
mod import;
mod importer;
mod load;
mod recorder;
mod report;
mod search;
mod session;
mod workload;

pub use cpu::CpuMeter;
pub use driver::{Driving, drive, start};
pub use import::{Import, Order};
pub use importer::import_until;
pub use load::{Amount, Keys, Load, LoadError, Mix, Operation, Pace, Protocol, RANGE, UPDATE};
pub use report::{Distribution, OperationReport, Report};
pub use search::has_keys;
