//! The configuration's types, and queries on them. This folder uses no other.

pub(crate) mod backup;
pub(crate) mod client_trust;
pub(crate) mod config;
pub(crate) mod directory;
pub(crate) mod etcd_names;
pub(crate) mod fence;
pub(crate) mod issuers;
pub(crate) mod limits;
pub(crate) mod log_quorums;
pub(crate) mod log_spread;
pub(crate) mod members;
pub(crate) mod nodes;
pub(crate) mod parameters;
pub(crate) mod passwords;
pub(crate) mod phases;
pub(crate) mod recorded;
pub(crate) mod restore;
pub(crate) mod rights;
pub(crate) mod roles;
pub(crate) mod services;
pub(crate) mod shard_map;
pub(crate) mod shard_moves;
pub(crate) mod standby;
pub(crate) mod tenancy;
pub(crate) mod users;
pub(crate) mod version_marks;
