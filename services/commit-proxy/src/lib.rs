//! The commit proxy: turns commits into batches, takes each batch through the pipeline, and serves
//! read versions.
//!
//! A batch asks the sequencer for its place in the order, has every resolver judge it, goes to
//! **every** log of the epoch, is reported to the sequencer, and only then are its clients
//! answered: a client told of a commit finds it below every read version asked for afterwards.
//! Batching is by load: a lone transaction goes at once; while a batch is on its way to the logs
//! the next one collects, and several may be with the logs.
//!
//! Each push carries what its proxy knows to be committed. When the last change's news has nothing
//! left to travel with, one empty batch carries it; an empty batch calls for no other. Watches do not
//! wait for that batch: their gateway asks the proxy itself (`commit_waits`).
//!
//! A read version is the sequencer's latest committed version, asked for at the same time as a
//! confirmation by every log that no newer epoch has locked it. A round serves only requests that
//! came before it began. So a proxy that has been deposed without knowing can't serve a stale one.
//!
//! Invariants: nothing is pushed that a resolver refused; nothing is answered as committed that one
//! log has not acknowledged; what a log may have been given and not every log acknowledged is
//! answered `commit_unknown_result`, never as a conflict and never as not committed.
//!
//! While the storages are too far behind, commits wait for admission (`throttle`), and one that waits too long is
//! refused as `overloaded`. Read versions and the system transaction never wait.
//!
//! `removals`, `reservations` and `pacing` let transactions on a hot key commit.

mod by_tag;
mod calls;
mod command;
mod commit_waits;
mod config;
mod driver;
mod faults;
mod http;
mod last_change;
mod leases;
mod machine;
mod meters;
mod numbering;
mod pacing;
mod quorum;
mod refusal;
mod removals;
mod reservations;
mod throttle;
mod transaction;

pub use command::{Command, PeerFailure, Ticket, Work};
pub use config::{Config, Limits};
pub use machine::CommitProxy;
use plinth_service::{Exit, Host, Mailbox, Serving};
pub use refusal::Refusal;
pub use transaction::{Transaction, TransactionError};

use crate::driver::{QUEUE, drive};
use crate::meters::Meters;

/// What the endpoints look like.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    http::shared_routes().openapi()
}

/// Serves until a peer of its epoch fails or it is asked to stop.
#[must_use]
pub fn serve(host: Host, config: Config) -> Serving {
    Box::pin(run(host, config))
}

async fn run(host: Host, config: Config) -> Exit {
    let context = host.context();
    let meters = match Meters::new(context.metrics()) {
        Ok(meters) => meters,
        Err(error) => return Exit::failure(format!("metrics: {error}")),
    };
    let (handle, events) = Mailbox::new("the commit proxy", QUEUE);
    let routes = http::shared_routes().clone().with_state(http::Shared::new(handle));
    let work = drive(context, config.limits, meters, events);
    host.run_component(routes, config.foreman, work).await
}
