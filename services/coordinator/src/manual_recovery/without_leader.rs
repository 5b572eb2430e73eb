//! The plan for a group whose majority runs, but elects no leader.
//!
//! The plan only has the members renounce the group, and founds nothing. A leader may be elected until the last moment, and
//! may record a configuration that the plan has not seen. The bootstrap, which runs again after a renunciation, chooses the
//! configuration once the group is known to be lost, and proves that it is the newest.

use std::sync::Arc;

use plinth_api::ErrorCode;
use plinth_api::coordinator::RecoveryPlan;
use plinth_service::Failure;
use plinth_system_config::BootstrapSource;
use plinth_system_config::bootstrap::{Abandonment, LEADERLESS_WAIT};

use super::{Act, named, names};
use crate::founding::renounce;
use crate::node::Node;

/// Describes the plan. The text does not depend on who has renounced already, so an interrupted plan keeps its id.
pub(super) fn to_abandon(abandonment: Abandonment) -> (RecoveryPlan, Act) {
    let recorded = abandonment.recorded.as_deref();
    let members = recorded.and_then(|recorded| recorded.config.memberships().pop());
    let source = match recorded {
        Some(_) => BootstrapSource::Storage,
        None => BootstrapSource::Default,
    };

    let plan = RecoveryPlan {
        id: String::new(),
        problem: format!(
            "a majority of the coordinators is running, but has had no leader for {} s or more",
            LEADERLESS_WAIT.as_secs()
        ),
        action: format!(
            "abandon the coordinators' group {}, so that they found another from the stored configuration",
            abandonment.group
        ),
        source,
        storage: None,
        coordinators: members.into_iter().flatten().collect(),
        risks: vec![
            "the group can never be used again; if the network or the disks prevent its elections, the new group will have no leader either".to_owned(),
            "the new group needs a majority of the storages that hold the configuration; without it, run `plinth recover` again for a plan that names what may be lost".to_owned(),
        ],
        losses: Vec::new(),
        recorded: recorded.cloned(),
        abandoned_group: Some(abandonment.group),
    };
    (named(plan), Act::Abandon(abandonment))
}

/// Has the responding coordinators renounce the group.
///
/// # Errors
/// `deadline_exceeded` if too few have confirmed it. The outcome is unknown, because a response may have been lost.
pub(super) async fn abandon(node: &Arc<Node>, abandonment: &Abandonment) -> Result<(), Failure> {
    let confirmed = renounce(&node.founder, abandonment.group, &abandonment.responding).await;
    let lacking = abandonment.lacking(&confirmed);
    if lacking.is_empty() {
        return Ok(());
    }

    let detail = format!(
        "the group may be abandoned only in part, because {} did not confirm it; repeat the command to finish",
        names(&lacking)
    );
    Err(Failure::new(ErrorCode::DeadlineExceeded, detail))
}
