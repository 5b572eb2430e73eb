//! Describes a standby in one line, for `plinth status`, `plinth up` and the commands of a switch.

use plinth_api::standby::{StandbyState, StandbyStatus};

use super::duration;

/// Formats a standby's state, as in `standby, 3 s behind`.
pub(crate) fn standby_role(standby: &StandbyStatus) -> String {
    let (behind, percent) = (duration(standby.behind_ms / 1_000), standby.percent.unwrap_or(0));
    let state = match standby.state {
        StandbyState::Loading => format!("loading ({percent}%)"),
        StandbyState::Following => format!("{behind} behind"),
        StandbyState::Reloading => format!("{behind} behind, reloading ({percent}%)"),
        StandbyState::Promoting if standby.is_forced => "being promoted by force".to_owned(),
        StandbyState::Promoting => "being promoted".to_owned(),
        StandbyState::Demoting => "stepping down as the primary".to_owned(),
        StandbyState::Replaced => "replaced as the primary by a forced promotion".to_owned(),
    };
    format!("standby, {state}")
}
