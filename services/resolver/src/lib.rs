//! The resolver: decides which transactions of a key range conflict.
//!
//! Batches form one chain, from the sequencer; they are decided in its order, whatever order they
//! come in. Each transaction is held against what was written since it read, then against the
//! winners before it in its batch; a winner's writes enter the history. A read below the window, or
//! below the epoch's first version, can't be judged and is too old; a transaction that reads
//! nothing is never refused. A batch that comes again gets the verdicts it got.
//!
//! With several resolvers each sees its part of the keys, and the proxy takes the least verdict. A
//! winner here may lose elsewhere: its writes then cause conflicts that need not be, never the
//! opposite.
//!
//! Caveats: a read of a wide range costs as much as there are boundaries in it. The history is in
//! memory alone and dies with the epoch; the next epoch's first version is so far above that
//! nothing read before can be mistaken for judged.

mod config;
pub mod conflict_set;
mod driver;
mod faults;
mod http;
mod machine;

pub use config::{Config, Limits};
pub use machine::{Decision, Refusal, Resolver, Ticket};
use plinth_service::{Exit, Host, Mailbox, Serving};

use crate::driver::{QUEUE, drive};

/// What the endpoints look like.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    http::shared_routes().openapi()
}

/// Serves until it is asked to stop.
pub fn serve(host: Host, config: Config) -> Serving {
    Box::pin(run(host, config))
}

async fn run(host: Host, config: Config) -> Exit {
    let context = host.context();
    let (handle, events) = Mailbox::new("the resolver", QUEUE);
    let routes = http::shared_routes().clone().with_state(handle);
    let work = async move {
        drive(context, config.limits, events).await;
        Exit::clean()
    };
    host.run_component(routes, config.foreman, work).await
}
