//! Follows a change of a cluster's role, for `plinth promote` and `plinth demote`.
//!
//! Both store a request in the cluster, whose gateways carry it out. The command only watches, so
//! it can be interrupted and repeated at any time.

use std::time::Duration;

use plinth_api::standby::{ClusterRole, StandbyState, StandbyStatus};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::connection::request::{ANSWER, Answer, Refused, Sent, exchange, insist};
use crate::flags::AskArgs;
use crate::output::{ErrorKind, note, say, standby_role};

const ROLE: &str = "/v1/standby";

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this time without progress, the command reports what it waits for.
const REPORT_AFTER: Duration = Duration::from_secs(15);
/// After this time without progress, the command stops waiting.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn print(ask: &AskArgs, document: &impl Serialize, text: &str) {
    if ask.json { say(&json!(document)) } else { say(&text) }
}

pub(crate) fn read_role(ask: &AskArgs) -> Result<ClusterRole, Refused> {
    insist(ask, ROLE, &Sent::Nothing)?.read()
}

pub(crate) fn role_now(ask: &AskArgs) -> Result<ClusterRole, Refused> {
    exchange(ask, ROLE, &Sent::Nothing, ANSWER).and_then(Answer::read)
}

/// Reads the cluster's role until it is a primary, or a standby whose state is no longer pending. `change` names the
/// request in messages.
pub(crate) fn poll(
    ask: &AskArgs,
    change: &str,
    mut is_pending: impl FnMut(StandbyState) -> bool,
) -> Result<ClusterRole, Refused> {
    let (mut version, mut advanced, mut has_reported) = (None, Instant::now(), false);
    loop {
        let obstacle = match role_now(ask) {
            Ok(ClusterRole { standby: Some(standby), .. }) if is_pending(standby.state) => {
                // A standby that catches up may take any time.
                let reached = standby.point.map(|it| it.version);
                if std::mem::replace(&mut version, reached) != reached {
                    advanced = Instant::now();
                }
                obstacle(&standby)
            }
            Ok(role) => return Ok(role),
            // A switch includes a recovery, during which requests fail in many ways.
            Err(refused) => refused.message,
        };

        let waited = advanced.elapsed();
        let report =
            format!("the {change} has made no progress for {} s: {obstacle}", waited.as_secs());
        if waited > TIMEOUT {
            let message = format!("{report}\nhint: the cluster keeps trying; see `plinth status`");
            return Err(Refused::of_kind(ErrorKind::UnknownOutcome, message));
        }
        if waited > REPORT_AFTER && !std::mem::replace(&mut has_reported, true) {
            note!("plinth: {report}");
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// Describes what a standby waits for, and how an operator can end the wait.
fn obstacle(standby: &StandbyStatus) -> String {
    let is_planned = standby.state == StandbyState::Promoting && !standby.is_forced;
    let cause = match &standby.error {
        Some(error) => error.message.clone(),
        None if is_planned => {
            "the primary has not handed over, which needs its backup to be on".to_owned()
        }
        None => format!("this cluster is a {}", standby_role(standby)),
    };

    let remedy = "; `plinth promote --cancel` ends the switch, and `plinth promote --force` does not wait, but may lose the primary's last commits";
    if is_planned { cause + remedy } else { cause }
}

#[cfg(test)]
pub(crate) mod tests {
    use plinth_system_config::backup::Point;
    use plinth_types::ClusterId;

    use super::*;

    pub(crate) fn standby(state: StandbyState) -> StandbyStatus {
        StandbyStatus {
            state,
            url: "s3://b".to_owned(),
            primary: ClusterId(1),
            point: Some(Point::default()),
            behind_ms: 3_000,
            percent: None,
            is_forced: false,
            gateway: None,
            error: None,
            warnings: Vec::new(),
        }
    }

    #[test]
    fn only_a_planned_promotion_that_waits_names_force() {
        let planned = standby(StandbyState::Promoting);
        assert!(obstacle(&planned).contains("--force"));
        assert!(!obstacle(&StandbyStatus { is_forced: true, ..planned }).contains("--force"));
        assert!(!obstacle(&standby(StandbyState::Replaced)).contains("--force"));
    }
}
