//! The distributor's decisions. They are pure: a [`View`] of the cluster goes in, and one [`Step`] comes out.
//!
//! Each layer imports only from those below it.
//!
//! | modules | decide or own |
//! |---|---|
//! | this one; `listing`; `faults` | the priority of the decisions; their description for operators; deliberate bugs |
//! | `balance`, `load`, `service_shard` | which splits, merges and moves are ordered |
//! | `newcomers`, `history`, `copy_progress` | when a copy is complete or is given up; [`CopyTracker`] |
//! | `moves`; `cleanup` | when an ordered move starts or is withdrawn, and [`MoveTracker`]; what can be deleted, and [`cleanup::SpareLogs`] |
//! | `log_repair` | which logs have failed, and their replacements |
//! | `repair`, `damage`; `drain`; `zones` | which members must be replaced; [`Drain`]; [`LogSpread`] |
//! | `placement` | the node and the storage for a copy |
//! | `change` | the steps, and whether the config team can confirm one |
//! | `view`, `sites`, `sizes`, `load_history`, `key_distribution` | facts about the storages, the nodes and the shards |
//!
//! # Why a change of a team is safe
//!
//! A team's *members* have all data of a tag, or can get the rest from the logs. Reads go to members, the logs drop what
//! all members have, and a newcomer copies from a member. A new member must therefore have a whole copy, and the logs must
//! have kept the tag for it since. This takes two steps, each a compare-and-set at the coordinators
//! ([`crate::config_commit`]):
//!
//! 1. [`Change::Join`] names the newcomer as *joining*. Every log stores that layout, and so keeps the tag for the newcomer,
//!    before the newcomer is told to copy. Whatever the logs have dropped until then is on every member's disk, so there
//!    is no gap between the copy and the logs.
//! 2. [`Change::Complete`] makes the newcomer a member once its copy is whole on disk, and removes the member that it
//!    replaces. The logs keep data for that member until they have stored this layout.
//!
//! The second step is safe only if the newcomer never discards the copy that it has reported. It discards one in two
//! cases, and [`View::is_whole`] excludes both:
//!
//! - The copy is left over from an earlier time in the team. A report therefore counts only if it reflects an assignment
//!   from the join on ([`crate::epoch::team_changes`]).
//! - The logs cannot continue the copy. Every log of the tag must therefore have confirmed that it keeps the tag for
//!   the newcomer from a version that the newcomer has on disk.
//!
//! All progress is in the layout, so a director may exit at any point. Its successor finds that the step was not recorded,
//! that the newcomer is joining, or that it is a member. The newcomer reports how far its copy is, and starts again if the
//! logs have dropped what it needs.
//!
//! A directory is removed only if no layout names its storage and that storage *has data*. Only blank storages and those
//! of the layout join a team, so even a deposed director cannot remove a storage that is being recruited.
//!
//! A log outside the layout can be recruited only by a later epoch. Its foreman removes it only if there is no such epoch
//! once the log's process has ended.

pub(crate) mod balance;
mod change;
pub(crate) mod cleanup;
mod copy_progress;
mod damage;
mod drain;
pub(crate) mod faults;
mod history;
mod key_distribution;
pub(crate) mod listing;
mod load;
mod load_history;
pub(crate) mod log_repair;
mod moves;
mod newcomers;
mod placement;
mod repair;
mod service_shard;
mod sites;
mod sizes;
mod view;
mod zones;

use plinth_types::StoreId;

pub(crate) use self::change::{Change, Relocation, Step, can_confirm};
pub(crate) use self::copy_progress::CopyTracker;
pub(crate) use self::drain::Drain;
pub(crate) use self::history::gives_up_history;
pub(crate) use self::load::Loads;
pub(crate) use self::load_history::{LoadHistory, Reading};
pub(crate) use self::moves::MoveTracker;
use self::placement::Need;
pub(crate) use self::placement::{can_spread, target_bytes};
pub(crate) use self::sites::Sites;
pub(crate) use self::sizes::{ShardSize, Sizes};
use self::view::Team;
pub(crate) use self::view::View;
pub(crate) use self::zones::LogSpread;

/// Returns the next step for the teams, or `None` if they cannot be improved now.
pub(crate) fn next(view: &View<'_>) -> Option<Step> {
    let step = most_urgent(view)?;
    if let Step::Change(change) = &step {
        assert_safe(view, change);
    }
    Some(step)
}

fn most_urgent(view: &View<'_>) -> Option<Step> {
    // These changes let the logs drop data, and may unblock the others.
    let finishing = newcomers::next(view)
        .or_else(|| repair::drop_lagging(view))
        .or_else(|| cleanup::forget_parents(view));
    if let Some(change) = finishing {
        return Some(Step::Change(change));
    }

    if let Some(change) = repair::remove_surplus(view).or_else(|| repair::remove_duplicate(view)) {
        return Some(Step::Change(change));
    }

    // The remaining steps lead to new copies.
    if view.joining().is_empty()
        && let Some(change) = damage::drop_damaged(view)
    {
        return Some(Step::Change(change));
    }
    placement::meet_first(view, &needs(view)).or_else(|| moves::start(view))
}

/// Returns the copies that the teams without a newcomer should get, the most urgent first.
fn needs<'v>(view: &'v View<'_>) -> Vec<Need<'v>> {
    let idle = || view.teams().filter(|team| team.joining.is_empty());
    let draining = idle().filter_map(|team| drain::copy_to_move(view, team));
    let crowded = idle().filter_map(|team| zones::copy_to_move(view, team));

    repair::missing_copies(view).into_iter().chain(draining).chain(crowded).collect()
}

/// Returns true if a copy is absent, stuck, needed or in progress. The next decisions then depend on the free space.
pub(crate) fn is_unsettled(view: &View<'_>) -> bool {
    let is_changing = |team: &Team| {
        let keeps_up = |store| !view.is_full(store) && !view.is_stuck(store);
        let keeping_up = view.here(team).filter(|member| keeps_up(member.store));
        keeping_up.count() < team.members.len() || !team.joining.is_empty()
    };
    let has_moves = !view.recorded.config.sharding.moves.is_empty();
    has_moves || view.teams().any(is_changing) || !needs(view).is_empty()
}

/// Checks the invariants of every decision: no team is left without a current copy, no node gets a second copy, and no change
/// ends the epoch for lack of a confirmation.
fn assert_safe(view: &View<'_>, change: &Change) {
    let current_without = |team: &Team, leaver: StoreId| {
        let others = team.members.iter().filter(|member| member.store != leaver);
        others.filter(|member| view.is_current(member.store, team.tag)).count()
    };
    let keeps_copies = match change {
        Change::Complete { store, .. } => view.is_whole(*store),
        Change::Drop { store, .. } => {
            view.teams_of(*store).all(|it| current_without(it, *store) > 0)
        }
        Change::Leave { store, tag, .. } => view.teams().any(|team| {
            let is_surplus = current_without(team, *store) >= view.copies(*tag);
            let mut duplicates = repair::duplicates(view, team);
            team.tag == *tag && (is_surplus || duplicates.any(|member| member.store == *store))
        }),
        Change::Forget { tags } => view.teams().all(|team| !tags.contains(&team.tag)),
        Change::Join { .. } | Change::Cancel { .. } | Change::Orders { .. } => true,
    };

    if let Change::Join { service, places, .. } = change {
        for (tag, replaces) in places {
            let mut members = view.recorded.config.layout.team(*tag).iter();
            assert!(
                members.all(|it| it.service.node != service.node || Some(it.store) == *replaces),
                "a node would get a second copy: {change:?}"
            );
        }
    }
    assert!(keeps_copies, "a team would lose a copy that it needs: {change:?}");
    assert!(change.is_provable(view), "the config team cannot confirm {change:?}");
}

#[cfg(test)]
mod tests;
