//! A configuration is in force once the coordinators have recorded it, and outlives them once the logs keep it.

use futures::future::try_join_all;
use plinth_api::coordinator::{RECORD, RecordRequest};
use plinth_api::events::ClusterEvent;
use plinth_system_config::Recorded;
use plinth_types::ConfigVersion;
use tokio::time::{Instant, sleep};

use crate::config::{ASSIGN_LIMIT, RECORD_DEADLINE, RETRY};
use crate::epoch::context::EpochContext;
use crate::epoch::coordinators::is_refusal;
use crate::epoch::fatal::{Fatal, RedactedError};
use crate::epoch::keeping::keep;
use crate::epoch::plan::Plan;

/// The compare-and-set: `recorded` in the place of the configuration with the number `expected`.
pub(crate) async fn record(
    ctx: &EpochContext,
    recorded: &Recorded,
    expected: Option<ConfigVersion>,
    events: &[ClusterEvent],
) -> Result<(), Fatal> {
    let request = RecordRequest {
        epoch: ctx.epoch,
        director: ctx.service.pid().incarnation,
        expected,
        recorded: recorded.clone(),
        events: events.to_vec(),
    };
    let deadline = Instant::now() + RECORD_DEADLINE;
    loop {
        // Where an earlier try has taken effect although no answer came, this one is answered alike.
        let error = match ctx.coordinators.write(RECORD, &request, ctx.epoch).await {
            Ok(_) => return Ok(()),
            Err(error) => error,
        };
        if is_refusal(&error) {
            // A deliberate fault: what is not heard changes nothing.
            if ctx.service.runtime().fault("director.goes_on_unrecorded") {
                return Ok(());
            }
            tracing::warn!(%error, "the layout was refused");
            ctx.mark("director.layout_refused");
            return Err(Fatal::new(format!("the layout was refused: {}", RedactedError(&error))));
        }
        if Instant::now() >= deadline {
            return Err(Fatal::new(format!(
                "the layout could not be recorded: {}",
                RedactedError(&error)
            )));
        }
        ctx.stalled(Some(format!("no coordinator records the layout: {}", RedactedError(&error))));
        sleep(RETRY).await;
    }
}

/// Has every log keep the plan's configuration on disk.
pub(crate) async fn keep_at_logs(ctx: &EpochContext, plan: &Plan) -> Result<(), Fatal> {
    const DOING: &str = "keeping the configuration";
    let logs = plan.recruits.logs.iter();
    let kept = logs.map(|log| {
        EpochContext::insist(&log.peer, DOING, ASSIGN_LIMIT, || keep(ctx, plan, &log.peer))
    });
    try_join_all(kept).await.map(drop)
}
