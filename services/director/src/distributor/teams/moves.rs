//! Carries out the moves that an operator or the balancer has ordered.
//!
//! An accepted order outlasts transient trouble. Its destination drops out of [`View::hosts`] whenever it misses a probe,
//! starts its workers, has yet to report to a new leader, or has just failed a request. It may also lack space. The order then waits, for up to
//! `storage_lost_ms`.

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_system_config::Move;
use plinth_types::{NodeId, Tag};
use tokio::time::Instant;

use super::change::{Step, order};
use super::placement::{Need, meet_on};
use super::repair;
use super::view::View;

/// Measures how long each ordered move has waited for its destination.
#[derive(Default)]
pub(crate) struct MoveTracker {
    waits: BTreeMap<(Tag, NodeId), Wait>,
}

#[derive(Clone, Copy, Default)]
struct Wait {
    /// A sum, because a foreman that fails every request looks available again after each backoff.
    total: Duration,
    /// The time of the previous observation, if the destination was unavailable in it.
    unavailable_at: Option<Instant>,
}

impl MoveTracker {
    /// Records an observation, and returns [`View::blocked`]. Only the time between two bad observations in a row counts.
    pub(crate) fn note(&mut self, view: &View<'_>, now: Instant) -> BTreeMap<Tag, Duration> {
        let before = std::mem::take(&mut self.waits);
        for ordered in &view.recorded.config.sharding.moves {
            if view.teams().any(|team| team.tag == ordered.tag && !team.joining.is_empty()) {
                continue;
            }

            let key = (ordered.tag, ordered.to.clone());
            let known = before.get(&key).copied().unwrap_or_default();
            let unavailable_at = (!is_available(view, ordered)).then_some(now);
            let interval = known.unavailable_at.zip(unavailable_at);
            let total = known.total + interval.map_or(Duration::ZERO, |(from, to)| to - from);
            self.waits.insert(key, Wait { total, unavailable_at });
        }
        self.waits.iter().map(|((tag, _), wait)| (*tag, wait.total)).collect()
    }
}

/// Starts an ordered move, or withdraws one whose destination is gone.
pub(super) fn start(view: &View<'_>) -> Option<Step> {
    view.recorded.config.sharding.moves.iter().find_map(|ordered| {
        let team = view.teams().find(|it| it.tag == ordered.tag && it.joining.is_empty())?;
        if !is_available(view, ordered) {
            let why = reason_to_withdraw(view, ordered)?;
            let what = format!("shard {} stays: {} {why}", ordered.tag, ordered.to);
            return order(view, what, |sharding| sharding.moves.retain(|it| it != ordered));
        }

        if !view.has_source(team) || repair::is_pending(view) {
            return None;
        }
        let replaces = Some(team.members.iter().find(|it| it.service.node == ordered.from)?);
        let need = Need { team, replaces, is_for_spread: false, why: ordered.reason.clone() };

        // A repair may have put a copy on the destination since the move was ordered.
        if !need.candidates(view).contains(&&ordered.to) {
            let what = format!("shard {} stays: {} has a copy already", ordered.tag, ordered.to);
            return order(view, what, |sharding| sharding.moves.retain(|it| it != ordered));
        }
        meet_on(view, &[&need], &ordered.to)
    })
}

fn is_available(view: &View<'_>, ordered: &Move) -> bool {
    view.hosts().any(|host| *host == ordered.to) && fits(view, ordered)
}

fn fits(view: &View<'_>, ordered: &Move) -> bool {
    view.teams().filter(|team| team.tag == ordered.tag).all(|team| view.fits(team, &ordered.to))
}

/// Returns a clause about an unavailable destination, or `None` while it may still return.
fn reason_to_withdraw(view: &View<'_>, ordered: &Move) -> Option<String> {
    if !view.sites.is_usable(&ordered.to) {
        return Some("is drained or removed".to_owned());
    }
    if view.sites.unfit.contains(&ordered.to) {
        return Some("has recently failed to finish a copy".to_owned());
    }

    let blocked = view.blocked.get(&ordered.tag).copied().unwrap_or_default();
    if blocked < view.lost_timeout() {
        return None;
    }
    if !fits(view, ordered) {
        return Some("has too little free space".to_owned());
    }
    Some(format!("has been unable to receive it for {} s", blocked.as_secs()))
}
