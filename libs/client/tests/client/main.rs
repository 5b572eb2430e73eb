//! The client against a cluster that is played over HTTP.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cached_versions;
mod connection;
mod damage;
mod database;
mod exactly_once;
mod memory;
mod named;
mod transactions;
mod world;
