//! The written form of the configuration, and the format levels. This folder uses only `model`, apart from the
//! [`BootstrapSource`](crate::BootstrapSource) in the record of the last recovery.

pub(crate) mod codec;
pub(crate) mod delta;
pub(crate) mod envelope;
pub(crate) mod features;
mod fence;
pub mod keys;
pub(crate) mod last_recovery;
pub(crate) mod migration;
pub(crate) mod rows;
