//! Deliberate bugs, which the simulation's checks must notice. The real runtime has none of them.

use super::change::{Change, Step};
use super::view::View;

/// Replaces a lost member with a second storage on a node that has a copy already.
pub(crate) fn double_copy(view: &View<'_>) -> Option<Step> {
    let members = view.members();
    let (lost, _) = members.iter().find(|(store, _)| view.is_lost(**store))?;
    let (_, host) = members.iter().find(|(store, _)| view.is_serving(**store))?;
    if !view.joining().is_empty() {
        return None;
    }

    let Some((store, service)) = view.sites.blank_storage(&host.node) else {
        return view.sites.new_storage(&host.node).map(Step::Make);
    };
    let places = view.teams_of(*lost).map(|team| (team.tag, Some(*lost))).collect();
    let why = "a deliberate fault".to_owned();
    Change::Join { store, service, places, why }.if_provable(view).map(Step::Change)
}
