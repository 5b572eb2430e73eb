//! Finds a director that sends heartbeats, but cannot be called.
//!
//! The heartbeats arrive on a connection that is already open, so they continue behind a firewall that admits no new one. The epoch
//! may even be healthy, but no gateway can learn its layout.

use std::time::Duration;

use futures::future::join_all;
use plinth_api::common::INFO;
use plinth_api::coordinator::Appointed;
use plinth_api::{CallError, Nothing, Target};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::context::TermContext;

/// The time between two probes.
const PERIOD: Duration = Duration::from_secs(2);
/// The time limit of a probe. It is generous, because a busy director must not be replaced.
const PROBE_LIMIT: Duration = Duration::from_secs(3);

/// Returns once the director has failed two probes in a row, while another node's coordinator has passed one.
pub(super) async fn until_unreachable(ctx: TermContext<'_>, appointed: &Appointed) {
    let director = Target::from(&appointed.pid);
    loop {
        sleep(ctx.env.context.runtime().until_tick(PERIOD)).await;
        // A deliberate fault: heartbeats are all that a director must show.
        let is_trusted = ctx.env.context.runtime().fault("coordinator.keeps_unreachable_director");
        let began = Instant::now();
        if is_trusted || can_call(ctx, &director).await {
            continue;
        }

        // A refused connection or a failed lookup takes no time, and one glitch must not fail both probes.
        sleep_until(began + PROBE_LIMIT).await;

        // A leader that can call nobody could not appoint a successor either.
        let mut witnesses = Vec::new();
        for member in ctx.group.members() {
            let node = &member.service.node;
            if *node != appointed.service.node && *node != ctx.env.context.service().node {
                witnesses.push(Target::address(&member.address));
            }
        }
        let probes = join_all(witnesses.iter().map(|witness| can_call(ctx, witness)));
        let (responses, is_reachable) = tokio::join!(biased; probes, can_call(ctx, &director));
        if !is_reachable && responses.contains(&true) {
            return;
        }
    }
}

/// Returns true if a process accepts a new connection, and responds to a call. The call alone might use an old connection.
async fn can_call(ctx: TermContext<'_>, target: &Target) -> bool {
    let context = &ctx.env.context;
    let limit = ctx.lengthened(PROBE_LIMIT);
    let probe = async {
        // A TLS handshake would prove no more, and costs a busy machine much.
        if context.runtime().network().begin_connect(&target.address).await.is_err() {
            return false;
        }
        let response = context.peers().call(target, &INFO, &Nothing {}, None, limit).await;
        !matches!(response, Err(CallError::Transport(_)))
    };
    timeout(limit, probe).await.unwrap_or(false)
}
