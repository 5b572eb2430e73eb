//! The gateway's view of the cluster's control plane: status, findings and readiness. Nothing here
//! returns users' keys or values.
//!
//! | modules | job |
//! |---|---|
//! | [`start`], [`observer`] | start this layer, and collect the observations |
//! | [`coordinators`] | sends queries and orders to whichever coordinator responds |
//! | `copies`, `lagging_logs`, `space`, `node_figures`, `releases`, `activity` | ask the storages, logs, foremen and other gateways |
//! | `diagnosis`, `margin`, `remedies`, `stall`, `wording` | turn observations into findings, root cause first |
//! | `backups`, `standby`, `following`, `slow_requests`, `open_gateways`, `format_level`, `version_digits` | the findings about one subject each; `backups` also starts those layers' jobs and metrics |
//! | `readiness`, `rejoin`, `foreman_contact` | the probes `/readyz` and `/rejoined` |
//! | `events`, `sightings`, `outages` | read the history of events, and report to it |
//! | `stored_config` | lists the rows of `\xff/system` as text |
//! | `metrics`, `traffic`, `resource_history`, `user_usage` | the figures of scrapes, charts and reports |
//! | `etcd_members`, `lookup` | the cluster as etcd's clients see it |
//! | `recorded_users`, `credentials`, `client_certificates` | keep access in line with the coordinators' configuration |
//! | `import_fence` | raises, lifts and checks the fence of an import |
//! | `read_only` | makes the cluster read-only and writable again |
//!
//! # Keys, jobs and findings
//!
//! This layer writes no keys; it changes the configuration by orders to the coordinators. It reads
//! the events in `\xff/system/~events/`, and the row of an import in `\xff/etcd/import`.
//!
//! Every gateway samples the cluster's traffic, measures outages, reports its findings to the
//! director, and follows the recorded users. All findings, also those about lower layers, are
//! derived here. `docs/reference/findings.md` lists them.
//!
//! # A request for the status
//!
//! 1. [`Observer::status`](observer::Observer::status) asks the coordinators and the director,
//!    probes the cluster, and surveys the copies.
//! 2. Meanwhile it asks the nodes for their releases, resources and disks, and the other gateways
//!    for their slow requests. A service that does not respond in time is left out.
//! 3. `diagnosis` turns the observations into findings, without any I/O.

pub mod activity;
pub mod backups;
pub mod client_certificates;
pub mod coordinators;
mod copies;
mod credentials;
pub mod diagnosis;
pub mod etcd_members;
pub mod events;
pub mod following;
pub mod foreman_contact;
pub mod format_level;
pub mod import_fence;
mod lagging_logs;
pub mod lookup;
mod margin;
mod metrics;
mod node_figures;
pub mod observer;
mod open_gateways;
mod outages;
pub mod read_only;
pub mod readiness;
mod recorded_users;
pub mod rejoin;
mod releases;
mod remedies;
pub mod resource_history;
mod sightings;
mod slow_requests;
mod space;
mod stall;
mod standby;
pub mod start;
pub mod stored_config;
pub mod traffic;
pub mod user_usage;
mod version_digits;
mod wording;

/// Operators filter logs by service, as in `--log plinth_gateway=debug`.
const LOG_TARGET: &str = "plinth_gateway::cluster";
