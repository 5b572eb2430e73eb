//! The next recovery must be confirmed by the config team of the newest configuration that was proved: so the
//! coordinators hear of each.

use plinth_api::coordinator::{READY, ReadyRequest, Recovery};
use plinth_api::diagnosis::Blocker;
use tokio::time::{Instant, sleep};

use crate::config::{RECORD_DEADLINE, RETRY};
use crate::epoch::context::EpochContext;
use crate::epoch::coordinators::is_refusal;
use crate::epoch::fatal::{Fatal, RedactedError};
use crate::epoch::plan::Plan;

/// Tells the coordinators that the plan's configuration is proved, and what the epoch tells of itself.
pub(crate) async fn mark_ready(
    ctx: &EpochContext,
    plan: &Plan,
    recovery: &Recovery,
) -> Result<(), Fatal> {
    let request = ReadyRequest {
        epoch: ctx.epoch,
        director: ctx.service.pid().incarnation,
        config_version: Some(plan.recorded.config.config_version),
        recovery: recovery.clone(),
    };
    let deadline = Instant::now() + RECORD_DEADLINE;
    loop {
        let told = ctx.coordinators.write(READY, &request, ctx.epoch).await;
        let Err(error) = told else { break };
        if is_refusal(&error) {
            return Err(Fatal::new(format!(
                "the coordinators refuse the epoch: {}",
                RedactedError(&error)
            )));
        }
        if Instant::now() >= deadline {
            return Err(Fatal::new(format!("no coordinator answers: {}", RedactedError(&error))));
        }
        let reason = format!("no coordinator answers: {}", RedactedError(&error));
        ctx.blocked(Blocker::new(reason));
        sleep(RETRY).await;
    }
    ctx.unblocked();
    Ok(())
}
