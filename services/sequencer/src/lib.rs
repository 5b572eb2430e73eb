//! The sequencer: one an epoch, hands out commit versions and knows the latest committed one.
//!
//! Versions advance by a monotonic clock, 1,000,000 a second, by at least 1 and at most 500,000
//! at a time, so that a window can be counted in versions; no safety rests on the clock. Each
//! answer names the version before it: all batches of an epoch, whichever proxy they come from,
//! form one chain that begins at (RV, first version). A repeated request gets the answer it got,
//! so that a lost reply leaves no hole in the chain.
//!
//! The reports of committed batches also tell it the last change of a user's key, which it returns with each read version.
//!
//! Invariants: no version is handed out twice; none of an epoch reaches those of the next, which
//! start a gap above what any log can have acknowledged; the latest committed version never goes
//! back, and was handed out.
//!
//! It has no state that survives it and takes part in nothing but one epoch at a time. Whether the
//! epoch is still the latest it can't know: a proxy asks the logs, see the commit proxy.

mod config;
mod driver;
mod http;
mod machine;

pub use config::{Config, Limits};
pub use machine::{Refusal, Sequencer};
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
    let (handle, events) = Mailbox::new("the sequencer", QUEUE);
    let routes = http::shared_routes().clone().with_state(handle);
    let work = async move {
        drive(context, config.limits, events).await;
        Exit::clean()
    };
    host.run_component(routes, config.foreman, work).await
}
