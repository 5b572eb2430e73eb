//! What the library promises, seen from outside.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod accounts;
mod arbitrary;
mod automatic_sizes;
mod backup;
mod bootstrap_exhaustive;
mod bootstrap_groups;
mod bootstrap_members;
mod bootstrap_rebuild;
mod bootstrap_table;
mod change;
mod client_trust;
mod codec;
mod delta;
mod fence;
mod golden;
mod level_change;
mod members;
mod node_state;
mod rows;
mod samples;
mod sharding;
mod standby;
mod tenants;
mod users;
mod validation;
