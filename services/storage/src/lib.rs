//! The storage: applies the logs' streams of its tags, and serves reads at a version.
//!
//! For each tag that it is assigned it pulls the tag's mutations from one of the epoch's logs that
//! hold it, in order, going to the next log when one fails. The newest versions live in memory, as
//! long as the window says and until they are durable; the store below holds one version of every
//! key, always one that is known to be committed, together with the (epoch, version) that it is. A
//! tag that is durable further than before is popped from every log that holds it.
//!
//! Each flush also archives the changes that it contains, for watches and reads at older versions: see [`history`].
//!
//! The system shard has a tag and a table of its own. Its changes are made durable at once, since a
//! recovery waits for them; user data follows within a fraction of a second.
//!
//! Invariants:
//!
//! - what is durable was known to be committed, so no recovery version is ever below it. A storage
//!   that finds otherwise stops and says so;
//! - a new epoch begins with what is known to be committed: everything else in memory is dropped
//!   and pulled again, since a recovery may have dropped it too;
//! - no version between a recovery version and the epoch's first one is served;
//! - a read at a version sees every change up to it and none above it, whatever has become durable
//!   meanwhile;
//! - what a clear of a range costs has a limit, whatever the range holds. Beyond it older reads of
//!   that range are refused as too old, and never answered wrongly;
//! - a log is told to drop only what is durable here;
//! - a tag that was split or merged is applied to its end before any of its children, and nothing on disk changes for
//!   the children until a commit under their shard map is known;
//! - a kept configuration is never replaced by an older one;
//! - a part of a copy is never taken for a whole one, whatever happens while it is taken, and
//!   nothing of it is read: [`copy`] has the argument.
//!
//! A storage that joins a team takes a copy from the members that its assignment names, and gives
//! copies to others. It decides neither: the director chooses the members. A member that needs what
//! every log has dropped says so in `/readyz` and goes on asking.

mod check;
mod cleared;
pub mod compat;
mod config;
pub mod copy;
mod copy_client;
pub mod copy_pages;
mod driver;
pub mod history;
mod http;
mod log_client;
mod meters;
mod mutations;
pub mod page;
mod pins;
mod prefetch;
mod reads;
pub mod records;
mod refusal;
mod response_memory;
pub mod row;
mod row_reads;
mod sample;
mod shared_calls;
mod startup;
pub mod stream;
pub mod tables;
mod version_waiters;
mod watches;
pub mod window;

use std::sync::Arc;

pub use config::{Config, Limits};
use plinth_service::{Exit, Host, Mailbox, Serving};
use plinth_store::Disk;
pub use refusal::{Breach, Refusal};

/// What the endpoints look like.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    http::ROUTES.openapi()
}

/// Serves until it is asked to stop, or until its disk fails.
#[must_use]
pub fn serve(host: Host, config: Config, disk: Arc<dyn Disk>) -> Serving {
    Box::pin(start(host, config, disk))
}

async fn start(host: Host, config: Config, disk: Arc<dyn Disk>) -> Exit {
    let context = host.context();
    context.set_directory(&config.directory);
    let (handle, mut commands) = Mailbox::new("the storage", config.limits.commands);
    let sender = handle.sender();
    let routes = http::ROUTES.clone().with_state(handle);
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
