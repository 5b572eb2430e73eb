//! `reading_layout`: what the last epoch was.
//!
//! The read is linearizable and made after this epoch's appointment was applied, so it sees whatever
//! an earlier director managed to record; and since the appointment voids the earlier ones, nothing
//! can be recorded by them any more. **Keeps: a configuration is never replaced by an older one**
//! (invariant 11), **epochs strictly increase** (invariant 1).

use futures::future::join_all;
use plinth_api::common::INFO;
use plinth_api::coordinator::{COORDINATED_STATE, CoordinatedState, STATUS};
use plinth_api::diagnosis::Blocker;
use plinth_api::{CallError, ErrorCode, Nothing, Target};
use plinth_system_config::{BootstrapSource, Recorded};
use plinth_telemetry::untraced;
use plinth_types::{ConfigVersion, ServiceKind};
use tokio::time::{sleep, timeout};

use crate::config::{COORDINATOR_LIMIT, PROBE_LIMIT, RECRUIT_SILENCE, RETRY};
use crate::epoch::context::EpochContext;
use crate::epoch::coordinators::is_refusal;
use crate::epoch::fatal::{Fatal, RedactedError};

/// What the coordinators hold.
#[derive(Clone, Debug)]
pub(crate) struct Read {
    pub(crate) coordinated: CoordinatedState,
    /// Where the coordinators had it from.
    pub(crate) source: BootstrapSource,
}

impl Read {
    /// What the coordinators must still hold when this epoch's layout replaces it.
    pub(crate) fn expected(&self) -> Option<ConfigVersion> {
        self.coordinated.recorded.as_ref().map(|recorded| recorded.config.config_version)
    }

    /// The configuration of the last ready epoch, whose config team has to confirm the next one. An operator
    /// may have decided that nobody of that is left.
    pub(crate) fn ready(&self) -> Option<&Recorded> {
        let ready = self.coordinated.ready.as_ref();
        ready.filter(|ready| !ready.config.layout.config_team().is_empty())
    }
}

/// Waits for as long as no majority of the coordinators answers.
pub(crate) async fn run(ctx: &EpochContext) -> Result<Read, Fatal> {
    let coordinated = loop {
        let read =
            ctx.coordinators.call(COORDINATED_STATE, &Nothing {}, ctx.epoch, COORDINATOR_LIMIT);
        match read.await {
            Ok(coordinated) => break coordinated,
            Err(error) if is_refusal(&error) && !is_not_there_yet(&error) => {
                return Err(Fatal::new(format!(
                    "the coordinators refuse: {}",
                    RedactedError(&error)
                )));
            }
            Err(error) => {
                let reason =
                    format!("no coordinator returned the layout: {}", RedactedError(&error));
                ctx.blocked(Blocker::new(reason));
                sleep(RETRY).await;
            }
        }
    };
    ctx.unblocked();
    check(ctx, &coordinated)?;
    assert!(
        coordinated.recorded.as_ref().is_none_or(|recorded| recorded.config.epoch < ctx.epoch),
        "invariant 1: an epoch follows only earlier ones"
    );

    if ctx.service.cluster().is_none() {
        ctx.service.set_cluster(coordinated.cluster);
    }
    let source = untraced(source(ctx, &coordinated)).await;

    if ctx.accepted.appointment.planned {
        // A worker that is slow here is left to the later phases.
        let _ = timeout(PROBE_LIMIT, untraced(connect_to_workers(ctx))).await;
        let starting = super::recruiting::start_local_workers(ctx, coordinated.recorded.as_ref());
        let _ = timeout(RECRUIT_SILENCE, starting).await;
    }
    Ok(Read { coordinated, source })
}

/// Opens the connections that the recovery needs while the last epoch still commits, which keeps their handshakes out of
/// the pause.
async fn connect_to_workers(ctx: &EpochContext) {
    drop(ctx.registry().wait_for(|nodes| nodes.nodes().next().is_some()).await);

    let nodes = ctx.nodes();
    let workers = nodes.nodes().flat_map(|report| &report.workers).filter(|worker| {
        !matches!(
            worker.name.kind,
            ServiceKind::Coordinator | ServiceKind::Director | ServiceKind::Gateway
        )
    });
    let targets: Vec<Target> = workers.filter_map(|it| it.pid.as_ref()).map(Target::from).collect();

    let (peers, info) = (ctx.service.peers(), INFO);
    join_all(targets.iter().map(|it| peers.call(it, &info, &Nothing {}, None, PROBE_LIMIT))).await;
}

/// A coordinator that answers for a group that it has not joined yet knows no coordinated state.
fn is_not_there_yet(error: &CallError) -> bool {
    error.code() == Some(ErrorCode::NotFound)
}

fn check(ctx: &EpochContext, coordinated: &CoordinatedState) -> Result<(), Fatal> {
    let me = ctx.service.pid().incarnation;
    match &coordinated.appointed {
        Some(appointed) if appointed.epoch > ctx.epoch => {
            Err(Fatal::superseded(format_args!("epoch {} was appointed", appointed.epoch)))
        }
        Some(appointed) if appointed.epoch == ctx.epoch && appointed.pid.incarnation == me => {
            match &coordinated.recorded {
                Some(recorded) if recorded.config.epoch >= ctx.epoch => Err(Fatal::new(format!(
                    "a layout of epoch {} is recorded already",
                    recorded.config.epoch
                ))),
                Some(_) | None => Ok(()),
            }
        }
        Some(_) | None => {
            Err(Fatal::new("the coordinators know nothing of this appointment".to_owned()))
        }
    }
}

/// For people to read, so its lack stops nothing.
async fn source(ctx: &EpochContext, coordinated: &CoordinatedState) -> BootstrapSource {
    let likely = if coordinated.recorded.is_some() {
        BootstrapSource::Raft
    } else {
        BootstrapSource::Default
    };
    let status = ctx.coordinators.call(STATUS, &Nothing {}, ctx.epoch, COORDINATOR_LIMIT);
    let Ok(status) = status.await else { return likely };
    let name = serde_json::Value::String(status.bootstrap.source);
    serde_json::from_value(name).unwrap_or(likely)
}
