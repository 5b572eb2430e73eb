//! Runs the executable against a gateway with fixed responses, to compare its output and requests exactly.

#![cfg(feature = "rocksdb")]

mod confirmations;
mod credentials;
mod gateway;
mod habits;
mod results;
mod settings;
mod tables;

type Outcome = anyhow::Result<()>;
