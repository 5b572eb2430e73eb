//! Carries out the moves that an operator or the balancer has ordered.

use super::change::{Step, order};
use super::placement::Need;
use super::repair;
use super::view::View;

/// Starts an ordered move, or withdraws one whose destination is gone.
pub(super) fn start(view: &View<'_>) -> Option<Step> {
    view.recorded.config.sharding.moves.iter().find_map(|ordered| {
        let team = view.teams().find(|it| it.tag == ordered.tag && it.joining.is_empty())?;
        if view.hosts().all(|node| *node != ordered.to) {
            let what = format!("shard {} stays: {} cannot receive it", ordered.tag, ordered.to);
            return order(view, what, |sharding| sharding.moves.retain(|it| it != ordered));
        }

        if !view.has_source(team) || repair::is_pending(view) {
            return None;
        }
        let replaces = Some(team.members.iter().find(|it| it.service.node == ordered.from)?);
        Need { team, replaces, why: ordered.reason.clone() }.meet_on(view, &ordered.to)
    })
}
