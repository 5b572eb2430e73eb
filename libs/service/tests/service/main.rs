//! A small service, hosted on loopback, seen from outside.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod about;
mod along;
mod announcement;
mod callers;
mod directory;
mod endings;
mod fixture;
mod link;
mod monitor_stream;
mod neighbours;
mod problems;
mod transport;
