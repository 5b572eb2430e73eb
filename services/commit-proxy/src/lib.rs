//! The commit proxy: groups commits into batches, takes each batch through the sequencer, the resolvers and the logs, and serves
//! read versions. A proxy repairs nothing: if its epoch cannot continue, it exits.
//!
//! Both commits and read versions wait for a *quorum* of logs ([`plinth_system_config::LogQuorums`]). That is a majority of a
//! tag's logs if the layout says so, and otherwise all logs.
//!
//! # A commit beside a slow log
//!
//! The logs A, B and C hold every tag, and C's disk has stalled. Version 5,200 is the last that has committed.
//!
//! | step | module |
//! |---|---|
//! | A transaction arrives. It waits if a starving transaction has reserved its keys, or if the storages are too far behind. | `http`, `reservations`, `machine::admission` |
//! | No batch is in flight, so the transaction forms one at once. Those that arrive meanwhile collect for the next. | `machine::batches` |
//! | The batch gets version 5,300, after 5,200. The epoch's only proxy takes that from a reservation; one of several asks the sequencer. | `machine::version_source` |
//! | Every resolver accepts the transaction. Its mutations go by tag into an entry for each log, with the known committed version 5,200. | `machine::batch`, `by_tag` |
//! | The entries are pushed. A and B sync theirs, which is a quorum of every tag, so the batch is committed. The push to C stays in flight. | `quorum`, `calls` |
//! | The proxy reports 5,300 to the sequencer, and only then responds to the client. The only proxy reports about once a second. | `machine::progress` |
//! | Each log gets a one-way *notice* that 5,300 is committed, unless the next batch is about to carry that version. Watchers wait for it. | `quorum`, `calls` |
//! | Logs keep a notice only in memory. If no batch follows within 100 ms, an empty one *announces* the commit, so that they store it. | `machine::progress` |
//! | Once 8 MiB or 256 pushes are in flight to C, or one has timed out, C is skipped. The proxy keeps only the newest entry for it. | `quorum` |
//! | C recovers and gets that entry. It notices the gap, and fills it from A or B. | `quorum` |
//!
//! If B fails too, no quorum is possible. The clients of the pushed batches get `commit_unknown_result`, and the proxy exits.
//!
//! # A read version beside the same log
//!
//! | step | module |
//! |---|---|
//! | A request arrives. It waits for the next round, because the one in flight may have been confirmed before it arrived. | `machine::read_rounds` |
//! | The round asks the logs that were fastest last time, A and C, whether a newer epoch has locked them. One of several proxies also asks the sequencer for the latest committed version. | `calls` |
//! | A confirms. C is still silent after 2 ms, so B is asked too, and confirms. | `calls` |
//! | A and B are a quorum of one tag, and a recovery would have locked one of them. No newer epoch has committed anything, so the round's requests get 5,300. | `machine` |
//! | The next round asks A and B first. | `quorum` |
//!
//! # Layers
//!
//! The types in the second column keep their state private.
//!
//! | modules | own |
//! |---|---|
//! | `http`; `reservations`, `pacing` | the endpoints; the reservations that let a transaction on a hot key commit |
//! | `driver`, `calls`, `faults` | the task, the calls in flight and the waiting callers; deliberate faults |
//! | `quorum` | `Quorum`: each log's progress, and the pushed batches that are not committed yet |
//! | `machine` | [`CommitProxy`]: the epoch's fence. It connects the owners in the next row |
//! | `machine::*` | `Admission`: held commits; `Batches`: admitted ones; `VersionSource`: reserved versions; `CommitProgress`: the known committed version, and the order of the others; `ReadRounds`: requests for read versions |
//! | `throttle` | `Throttle`: the work that the storages have not finished |
//! | `transaction`, `removals`, `leases`, `numbering`, `last_change`, `by_tag` | nothing: they validate transactions, and derive their conflict ranges, versions and mutations |
//!
//! # Invariants
//!
//! The numbers are those of `ARCHITECTURE.md`.
//!
//! - A client is told of a commit only after a quorum of every tag's logs has synced it, including tags that it does not write (4).
//! - Every read version that is requested afterwards includes that commit, and a replaced proxy serves none (8).
//! - The logs are told of a commit no earlier than its clients, because watchers and flushes rely on that (4, 7, 8).
//! - No mutation of a transaction that a resolver refused is pushed.
//! - If the epoch ends while a log may have a batch, its clients get `commit_unknown_result`, never a conflict or another refusal.
//! - Read versions and the system transaction never wait for admission.

mod by_tag;
mod calls;
mod command;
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
#[cfg(test)]
mod samples;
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
