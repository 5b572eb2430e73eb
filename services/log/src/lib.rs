//! The log: the ordered, fsynced record of an epoch's batches, which it keeps until the storages have them on disk.
//!
//! A batch commits once a quorum of every tag's logs has synced it. The layout says whether that is a majority or all of them.
//! The log itself decides neither what is committed nor what a recovery keeps. The examples use a majority of the logs A, B
//! and C, in epoch 7.
//!
//! # A commit
//!
//! | step | module |
//! |---|---|
//! | A proxy pushes the batch with version 20, which names 10 as its predecessor. A ends at 10 and appends it. A batch that arrives early waits in memory. | `machine::pushes` |
//! | The storages that wait in a pull get their tag's mutations. If commits wait for all logs, this comes after the sync. | `machine::pulls`, `driver::pulls` |
//! | A syncs the entry and responds. Pushes that arrive during one write share the next. | `driver`, `records` |
//! | B has responded too, so the batch is committed. The proxy reports that in a notice, which stays in memory, and with its next push, which is stored. The waiting pulls return, so watchers get the batch. The storages may now flush it, and the log may *spill* it from memory. | `machine::pushes`, `state::positions`, `state::entries` |
//! | Each storage *pops* version 20 after its flush. Once all members of the tag's team have, the log drops the tag's data, even if older data of other tags is still needed. | `machine::pops`, `machine::compaction` |
//!
//! # A gap
//!
//! C is cut off at version 20, while A and B commit 30 to 90.
//!
//! | step | module |
//! |---|---|
//! | The proxy has kept only its newest batch for C, and pushes 90 when C is back. That entry waits for 80. A storage's pop above 20 would also reveal the gap. | `machine::pushes`, `state::waiting` |
//! | The gap may be only a reordering, so C waits a moment. Then it sends storages to other logs, and asks one source for each tag for the entries above 20. | `driver::catch_up`, `state::catch_up` |
//! | A has dropped everything up to 50. It returns a page with that popped version, and with the later entries from its memory or disk. | `machine::catch_up` |
//! | C skips to 50, and writes the page and its new end atomically. It asks for the next page only after that write, which bounds its memory. | the same |
//! | Once C has reached 90, by a page or by the waiting entry, it responds to the push. | `driver` |
//!
//! # A recovery
//!
//! The proxy dies while A ends at 110, B at 100 and C at 90. The director of epoch 8 locks B and C first, and so chooses the
//! recovery version (RV) 100. It then assigns all three, and a new log D.
//!
//! | step | module |
//! |---|---|
//! | Each log syncs the lock, and only then reports its end. It has discarded its waiting entries, and refuses epoch 7's pushes and pages. | `state::generations` |
//! | A truncates 110. C keeps its data, and joins although it ends below RV. D was not in the previous layout, and so starts empty. | `machine::take_up` |
//! | C and D catch up as across a gap. The director has named B as a *survivor*, which serves pages up to RV even if it never joins. | `machine::catch_up` |
//! | A log that gains a tag, or is new in a layout that waits for all logs, copies that data before it joins, page by page. | `copy`, `driver::assignment`, `machine::merge` |
//! | Once a quorum of every tag has reached RV, the director records the layout and has the logs keep it, with the sync of the first push. Storages that it does not name stop counting. | `machine::members` |
//! | The first push leads from RV to the generation's first version. Once that is committed, the logs drop the tags that only the previous layout gave them. | `machine::pushes`, `machine::pops` |
//!
//! A restarted log stays closed until it joins the next epoch. A log with a damaged directory joins none, but still returns its
//! kept configuration if that is readable.
//!
//! # Layers
//!
//! | modules | own |
//! |---|---|
//! | `http`, `startup` | the endpoints, and the opening of the directory |
//! | `driver`, `copy`, `probe` | all I/O: the write in flight, the waiting requests, and the calls to other logs |
//! | `faults` | nothing: it spoils the inputs and outputs of the machine for simulations |
//! | [`machine`] | the decisions: `Machine` connects the types below, for one kind of request in each submodule |
//! | `state` | `Positions`: six versions and their order; `Generations`: the lock and the joined epochs; `Tags`: members and pops; `Entries`: memory and spilled sizes; `WaitingEntries`; `CatchUp`: the sources; `KeptConfig`; `RowQueue`: the next write |
//! | [`records`], `entry_format`, `old_data`, `backlog`, `spilled` | the stored rows, and the sizes of the stored data |
//!
//! # Invariants
//!
//! The numbers are those of `ARCHITECTURE.md`.
//!
//! - A lock is durable before the log responds. Lower epochs, and other directors of the same one, are refused ever after (2).
//! - A locked log accepts nothing from earlier epochs, whether pushed or copied. Any push that it still acknowledges is within
//!   the end that it reports to the lock (3).
//! - A log acknowledges a version only after it has synced that one and all earlier ones, less what was popped (4).
//! - No response ends strictly between RV and the generation's first version (7).
//! - A tag's committed data is dropped only when every member and joining storage has it on disk, or a recorded layout has
//!   taken the tag from this log (9).
//! - A log that has joined an epoch holds a prefix of that epoch's history, less what was popped (17).

mod backlog;
mod config;
mod copy;
mod driver;
mod entry_format;
mod faults;
mod http;
pub mod machine;
mod old_data;
mod probe;
pub mod records;
mod refusal;
mod spilled;
mod startup;
mod state;

use std::sync::Arc;

use plinth_service::{Exit, Host, Mailbox, Serving};
use plinth_store::Disk;

pub use config::{Config, LONGEST_WAIT, Limits};
pub use refusal::Refusal;

/// What the endpoints look like.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    http::shared_routes().openapi()
}

/// Serves until it is asked to stop or the disk fails.
pub fn serve(host: Host, config: Config, disk: Arc<dyn Disk>) -> Serving {
    Box::pin(start(host, config, disk))
}

async fn start(host: Host, config: Config, disk: Arc<dyn Disk>) -> Exit {
    let context = host.context();
    context.set_directory(&config.directory);
    let (handle, mut commands) = Mailbox::new("the log", config.limits.commands);
    let routes = http::shared_routes().clone().with_state(handle);
    let main = async move {
        tokio::select! {
            biased;
            () = context.stopping() => Exit::clean(),
            exit = startup::run(context.clone(), config, disk, &mut commands) => exit,
        }
    };
    host.run(routes, main).await
}
