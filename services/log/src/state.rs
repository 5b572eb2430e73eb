//! The parts of a log's state. Each keeps its fields private, and [`crate::machine::Machine`] connects them.

pub(crate) mod catch_up;
pub(crate) mod entries;
pub(crate) mod generations;
pub(crate) mod kept_config;
pub(crate) mod positions;
pub(crate) mod row_queue;
pub(crate) mod tags;
pub(crate) mod waiting;
