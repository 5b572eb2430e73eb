//! Moves a running etcd into the cluster without an outage (ADR 54).
//!
//! A *follower* is an [import](plinth_import) that a [job](plinth_backup::jobs) keeps current. Until
//! the *switch*, etcd has every write: gateways forward its API, and the import's fence refuses
//! all other use of the keys.
//!
//! | module | job |
//! |---|---|
//! | `rules` | the stages of the switch, and what a gateway does with a response in each; no I/O |
//! | `writers` | tells forwarded writes from direct ones; no I/O |
//! | `renewers` | tells forwarded renewals from direct ones; no I/O |
//! | `continuity` | notices that etcd's history is no longer the copied one; no I/O |
//! | [`translate`] | turns etcd's keys and users into those of an import; no I/O |
//! | [`pages`] | chooses the size of the pages of etcd's keys; no I/O |
//! | `endpoint` | reaches one member, with TLS |
//! | `client` | calls etcd as one user, at any member; the command line uses it too |
//! | `state` | the stored rows, and the status that they give |
//! | `freshness` | tells how old the copy of the users may be; no I/O |
//! | `alarms` | fences etcd, and removes the fences of failed switches |
//! | `holder` | the gateway that runs the job |
//! | `keys`, `leases`, `accounts` | copy each kind of data |
//! | `switch` | takes over from etcd |
//! | `job` | runs all of these, and looks for changes in etcd afterwards |
//! | `upstream` | forwards a gateway's calls, and confirms their results |
//! | `follower` | starts the job, and has the operations behind the routes |
//!
//! Each module uses only those above it. The invariant is number 19: no write that a gateway has
//! acknowledged is missing from the store that serves afterwards.
//!
//! | key below `\xff/backup/` | value |
//! |---|---|
//! | `job/follow` | the job's progress |
//! | `job/follow_switch` | the stage of the switch, which gateways read after each forwarded call |
//! | `follow/changes` | the summary by which quiet watches continue, a few seconds behind the keys |
//! | `follow/accounts` | the names of the users and roles that were ever copied |
//! | `follow/unfit/` | one row for each key of etcd that the cluster cannot hold |
//! | `follow/report/` | the gateways' reports, until the job has read them |
//!
//! # A forwarded Put
//!
//! 1. `plinth_etcd_api` admits the caller by the copied users.
//! 2. [`Upstream::forward`] sends the Put to etcd, and then reads the stage.
//! 3. If no switch has begun, the caller gets etcd's response. Otherwise the call waits for the
//!    switch, and is then acknowledged or runs in this cluster.
//! 4. Meanwhile the job's watch delivers the event, and `keys` commits it with etcd's revisions.

mod accounts;
mod alarms;
mod client;
mod continuity;
mod endpoint;
mod follower;
mod freshness;
mod holder;
mod job;
mod keys;
mod leases;
pub mod pages;
mod renewers;
mod rules;
mod state;
mod switch;
pub mod translate;
mod upstream;
mod writers;

pub use client::{Client, is_unavailable, status_of};
pub use follower::{Follower, Source};
pub use rules::Outcome;
pub use upstream::{Ending, EtcdStream, Upstream};
