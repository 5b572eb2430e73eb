//! Records which requests are slow, and which keys and users are busy. Everything is in memory, and bounded.
//!
//! | module | job |
//! |---|---|
//! | `recorder` | times the requests of both front ends, and owns the state of the next three modules |
//! | `samples` | keeps a uniform sample of the last minute's reads, writes and conflicts |
//! | `slow_log` | keeps the latest slow requests |
//! | `slowness` | decides whether requests are persistently slow |
//! | `ranking` | turns the samples of all gateways into the busiest prefixes, keys and users |
//!
//! A fast request that is not sampled allocates and formats nothing here.

mod ranking;
mod recorder;
mod samples;
mod slow_log;
mod slowness;

pub use ranking::rank;
pub use recorder::{Recorder, RequestError, RequestLabel};
pub use samples::{Access, KeyLoad, Subject, WINDOW_SECONDS};
pub use slowness::Slowness;
