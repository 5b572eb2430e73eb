//! Decides whether a newcomer becomes a member, is given up, or continues its copy.

use plinth_types::{ServiceRef, StoreId};

use super::change::Change;
use super::view::{Newcomer, Team, View};
use super::{copy_progress, history, placement, repair};

/// Returns the first change of a newcomer that the config team can confirm.
pub(super) fn next(view: &View<'_>) -> Option<Change> {
    let joining = view.joining();
    let mut changes = joining.iter().flat_map(|(store, service)| outcomes(view, *store, service));
    changes.find(|change| change.is_provable(view))
}

/// Returns the changes that are due for a newcomer, the best first.
fn outcomes(view: &View<'_>, store: StoreId, service: &ServiceRef) -> Vec<Change> {
    let complete = |beside| Change::Complete { store, service: service.clone(), beside };
    let cancel = cancellation(view, store, service);

    let awaits_history =
        || view.places_of(store).any(|(team, newcomer)| history::is_awaited(view, team, newcomer));
    if !view.is_whole(store) || awaits_history() {
        return cancel.into_iter().collect();
    }

    // The members that must confirm the change may only be slow.
    if view.whole.get(&store).is_none_or(|whole| *whole < view.lost_timeout()) {
        return vec![complete(false)];
    }

    // The members that stay cannot confirm that one leaves, but the whole team may confirm an additional member. The
    // least useful one can leave afterwards.
    let shares_node = view
        .places_of(store)
        .any(|(team, _)| team.members.iter().any(|member| member.service.node == service.node));
    let beside = (cancel.is_none() && !shares_node).then(|| complete(true));
    [complete(false)].into_iter().chain(cancel).chain(beside).collect()
}

/// Returns the change that gives up a newcomer's copy, if there is a reason to.
fn cancellation(view: &View<'_>, store: StoreId, service: &ServiceRef) -> Option<Change> {
    let cancel = |why: String, is_postponed: bool| Change::Cancel {
        store,
        service: service.clone(),
        why,
        is_postponed,
    };
    if let Some(reason) = view.loss_reason(store) {
        return Some(cancel(format!("it {reason}"), false));
    }
    if let Some(failure) = copy_progress::failure(view, store) {
        return Some(cancel(failure, false));
    }
    if !view.sites.is_usable(&service.node) {
        return Some(cancel(format!("{} is being drained", service.node), false));
    }

    if view.places_of(store).any(|(team, newcomer)| view.move_of(team.tag, newcomer).is_some()) {
        // The move resumes after the repairs of other shards. Its own shard's repair may choose the same destination, and
        // would then be taken for the move and cancelled again and again.
        let is_intact =
            view.places_of(store).all(|(team, _)| repair::missing_copy(view, team).is_none());
        return repair::is_pending(view)
            .then(|| cancel("a missing copy comes first".to_owned(), is_intact));
    }
    let is_needed = view.places_of(store).any(|(team, newcomer)| is_needed(view, team, newcomer));
    (!is_needed).then(|| cancel("the team is complete without it".to_owned(), false))
}

fn is_needed(view: &View<'_>, team: &Team, newcomer: &Newcomer) -> bool {
    let Some(member) = newcomer.replaces else {
        return team.members.len() < view.copies(team.tag);
    };

    // A new director does not know how long the member has been gone, so it must see that the member is back.
    !view.is_current(member, team.tag)
        || view.is_lagging(member)
        || placement::spreads_better(view, team, member, &newcomer.service.node)
        || view.is_draining(member)
}
