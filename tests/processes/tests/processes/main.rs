//! Clusters of real processes.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod backup;
mod bench;
mod bootstrap;
mod certificates;
mod changes;
mod check;
mod clients;
mod configuration;
mod copies;
mod deployment;
mod diagnosis;
mod disclosure;
mod disks;
mod drills;
mod durability;
mod endings;
mod examples;
mod export;
mod failures;
mod fields;
mod golden;
mod histories;
mod http2;
mod interactive;
mod issuers;
mod join;
mod keys;
mod kills;
mod links;
mod majority;
mod manual;
mod members;
mod metrics;
mod mistakes;
mod model;
mod nodes;
mod one_process;
mod parameters;
mod recover;
mod replicas;
mod requests;
mod setup;
mod shards;
mod shell;
mod soak;
mod standby;
mod systemd;
mod tls;
mod traces;
mod transactions;
mod usage;
mod users;

type Outcome = anyhow::Result<()>;
