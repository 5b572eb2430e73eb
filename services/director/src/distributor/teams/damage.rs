//! Decides when a replica that failed the check is rebuilt. Pure.
//!
//! The damaged member is dropped first, so that it neither serves reads nor becomes the source of the new copy. Its team
//! is then one short and gets a new member in the usual way, on the same node if there is no better one. The old
//! directory is kept until the team is complete again.
//!
//! The member leaves all of its teams at once. Its directory is then neither swept nor recruited again, which matters
//! because deleting rows does not remove a damaged file.

use plinth_api::check::{CheckPass, DamageKind, ReplicaDamage};
use plinth_types::{StoreId, Tag};

use super::change::Change;
use super::view::{Team, View};

/// Returns the change that drops a damaged member, if one can be dropped safely.
pub(super) fn drop_damaged(view: &View<'_>) -> Option<Change> {
    // Wait for a finished pass: a replica that is damaged in one range may hold the last good copy of another.
    let pass = view.check.last.as_ref()?;
    let mut droppable: Vec<_> = pass.damaged.iter().filter(|it| can_drop(view, pass, it)).collect();
    // A member with intact rows is still a useful copy, so it goes last.
    droppable.sort_by_key(|damage| pass.verified.contains(&damage.store));
    let mut changes = droppable.into_iter().map(|damage| Change::Drop {
        store: damage.store,
        service: damage.service.clone(),
        why: format!("the replica check found that {damage}"),
        keeps_config: false,
    });
    changes.find(|change| change.is_provable(view))
}

fn can_drop(view: &View<'_>, pass: &CheckPass, damage: &ReplicaDamage) -> bool {
    let store = damage.store;
    let has_site = |team: &Team| {
        let others = || team.members.iter().filter(|member| member.store != store);
        view.sites.for_storages().any(|node| others().all(|other| other.service.node != *node))
    };
    let is_worthwhile = match view.damage(store) {
        Some(DamageKind::Differs) => true,
        // An unreadable replica returns no wrong data, so it is better than none.
        Some(DamageKind::Unreadable) => view.teams_of(store).all(has_site),
        Some(DamageKind::NoMajority) | None => false,
    };
    let can_spare = |team: &Team| {
        let mut others =
            team.members.iter().map(|member| member.store).filter(|other| *other != store);
        let has_good_copy = others.clone().any(|other| is_source(view, pass, other, team.tag));
        // A copy taken from a second replica with wrong data would turn that data into the majority.
        let could_spread = others.any(|other| view.damage(other) > Some(DamageKind::Unreadable));
        team.members.len() >= view.copies(team.tag) && has_good_copy && !could_spread
    };
    is_worthwhile && view.members().contains_key(&store) && view.teams_of(store).all(can_spare)
}

/// Returns true if a member's rows are verified and current. Damage elsewhere in it is tolerated, or a team in which every
/// member's history is damaged could never be rebuilt.
fn is_source(view: &View<'_>, pass: &CheckPass, store: StoreId, tag: Tag) -> bool {
    // Damage that was reported after the pass may yet turn out to be in the rows.
    let is_harmless = |damage: &ReplicaDamage| {
        !damage.is_in_rows() && pass.damaged.iter().any(|known| known.store == store)
    };
    pass.verified.contains(&store)
        && view.is_current(store, tag)
        && !view.is_lagging(store)
        && view.check.damaged.iter().filter(|damage| damage.store == store).all(is_harmless)
}
