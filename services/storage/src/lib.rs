//! The storage: applies the logs' mutations of its tags, and serves reads at a version.
//!
//! The newest versions of each tag are in memory, in its *window*. The store on disk holds one version of every key,
//! always one that is known to be committed. Each flush also archives its changes, for watches and for reads at older
//! versions.
//!
//! # The path of one write
//!
//! Tag 1 is durable at version 100, where `a` is 1. A transaction sets `a` to 2 at version 110.
//!
//! | step | part | applied | known committed | durable |
//! |---|---|---|---|---|
//! | A pull returns entry 110. The old row is read, so that the window has `a` = 1 before 110 and `a` = 2 from then on. Reads at 110 are served: a client has that read version only if it is committed. | `ingest`, `read` | 110 | 100 | 100 |
//! | The next pull waits until the log hears that 110 is committed. Watchers get the change, and a flush is scheduled. If nobody reads or watches, the puller then pauses for 25 ms. | `ingest`, `feed` | 110 | 110 | 100 |
//! | After 250 ms, one synced write stores the new row, the change with the old row for the history, and the position 110. | `flush` | 110 | 110 | 110 |
//! | Each log that holds the tag is told that this storage no longer needs 110. | `ingest` | 110 | 110 | 110 |
//! | Once 110 is older than the window, about 5 s, `a` leaves memory. Reads at 100 then come from the history, until that expires. | [`stream`](shard::stream), `retention` | | | |
//!
//! After a crash before the synced write, the storage pulls again from 100. A recovery between the first two steps drops
//! 110 from the window; it is pulled again if the recovery has kept it.
//!
//! The system shard has a tag and a table of its own. Its changes are flushed at once, since a recovery waits for them.
//!
//! # Layers
//!
//! Each layer imports only from those below it, and each folder's comment lists its modules.
//!
//! | layer | owns |
//! |---|---|
//! | `startup`, `driver`, `routes` | the start, the order of events, and the endpoints, which send commands to the driver |
//! | [`tasks`] | the driver's jobs, such as ingestion, flushes, reads and watches |
//! | `support` | the set of shards, the commands, and the resources that all tasks share |
//! | `faults` | the deliberate bugs of the simulation |
//! | [`shard`] | one tag's data in memory, and the rules by which it is changed and read |
//! | `config`, `refusal` | the limits and the errors |
//! | [`format`](mod@format) | the data on disk |
//!
//! | to see | read |
//! |---|---|
//! | how a mutation is applied | `tasks/ingest.rs`, then `shard/stream.rs` and `shard/window/apply.rs` |
//! | how it becomes durable | `tasks/flush.rs`, then `shard/stream/flush.rs` |
//! | how a read is served | `routes/rows.rs`, then `tasks/read/current.rs` and `shard/query.rs` |
//! | how an older version is read | `tasks/read/past.rs`, then `format/history/reader.rs` |
//! | what is on disk | `format/tables.rs` and `format/records.rs` |
//!
//! # Invariants
//!
//! - what is durable was known to be committed, so no recovery version is ever below it. A storage
//!   that finds otherwise refuses the epoch, keeps its data, and reports the loss;
//! - a new epoch begins with what is known to be committed: everything else in memory is dropped
//!   and pulled again, since a recovery may have dropped it too;
//! - no version between a recovery version and the epoch's first one is served;
//! - a read at a version sees every change up to it and none above it, whatever has become durable
//!   meanwhile;
//! - a transaction keeps the rows that it replaces, up to fixed [`Limits`] that do not depend on the load. Beyond them, older
//!   reads of its keys are refused as too old, and never answered wrongly;
//! - a large deletion is visible at once, but neither a flush nor a feed of its keys passes it before its last slice;
//! - a value is durable in its file before any row points to it;
//! - a large value or a value file is deleted only when no row, window or history refers to it;
//! - a log is told to drop only what is durable here;
//! - a tag that was split or merged is applied to its end before any of its children, and nothing on disk changes for
//!   the children until a commit under their shard map is known;
//! - a kept configuration is never replaced by an older one;
//! - a part of a copy is never taken for a whole one, whatever happens while it is taken, and
//!   nothing of it is read: [`copy`](shard::copy) has the argument.
//!
//! A storage that joins a team takes a copy from the members that its assignment names, and gives
//! copies to others. It decides neither: the director chooses the members. A member that needs what
//! every log has dropped says so in `/readyz` and goes on asking.

mod config;
mod driver;
mod faults;
pub mod format;
mod refusal;
mod routes;
pub mod shard;
mod startup;
mod support;
pub mod tasks;

use std::sync::Arc;

pub use config::{Config, Limits};
use plinth_service::{Exit, Host, Mailbox, Serving};
use plinth_store::Disk;
pub use refusal::{Breach, Refusal};

/// What the endpoints look like.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    routes::shared_routes().openapi()
}

/// Serves until it is asked to stop, or until its disk fails.
pub fn serve(host: Host, config: Config, disk: Arc<dyn Disk>) -> Serving {
    Box::pin(start(host, config, disk))
}

async fn start(host: Host, config: Config, disk: Arc<dyn Disk>) -> Exit {
    let context = host.context();
    context.set_directory(&config.directory);
    let (handle, mut commands) = Mailbox::new("the storage", config.limits.commands);
    let sender = handle.sender();
    let routes = routes::shared_routes().clone().with_state(handle);
    let main = async move {
        let work = startup::run(context.clone(), config, disk, sender, &mut commands);
        tokio::select! {
            biased;
            () = context.stopping() => Exit::clean(),
            exit = work => exit,
        }
    };
    host.run(routes, main).await
}
