//! The storage from outside: its streams against a full history, and the service over HTTP with
//! faked logs.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod clears;
mod copies;
mod damage;
mod fixture;
mod history;
mod large_values;
mod loads;
mod log_choice;
mod model;
mod newcomers;
mod newcomers_history;
mod old_data;
mod pull_pauses;
mod reclaimer;
mod remnants;
mod replaced_rows;
mod resumption;
mod rows;
mod service;
mod slices;
mod statistics;
mod succession;
mod truth;
mod value_files;
mod watches;
