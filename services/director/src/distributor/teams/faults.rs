//! Deliberate bugs, which the simulation's checks must notice. The real runtime has none of them.

use plinth_api::storage::Status;
use plinth_runtime::Runtime;
use plinth_types::{ConfigVersion, ServiceRef, StoreId};

use super::change::{Change, Step};
use super::sizes::Sizes;
use super::view::View;
use crate::epoch::plan::Plan;

/// Falsifies a storage's report.
pub(crate) fn on_status(runtime: &Runtime, status: &mut Status) {
    // Every report counts as current, and a released copy as complete.
    if runtime.fault("director.trusts_stale_reports") {
        status.config_version = Some(ConfigVersion(u64::MAX));
        let released = std::mem::take(&mut status.released);
        let leftovers = status.tags.iter_mut().filter(|copy| released.contains(&copy.tag));
        leftovers.for_each(|copy| copy.copying = None);
    }

    // Planned work takes its source for failing, and does not wait for history.
    status.is_full |= runtime.fault("director.hurries_moves");
}

/// No disk seems to have reported its free space.
pub(crate) fn on_sizes(runtime: &Runtime, sizes: &mut Sizes) {
    if runtime.fault("director.ignores_free_space") {
        sizes.disks.clear();
        sizes.log_disks.clear();
    }
}

/// The members count as leftovers, as they might for a director with an old layout. Their foremen must refuse to remove them.
pub(crate) fn on_leftovers(
    runtime: &Runtime,
    plan: &Plan,
    leftovers: &mut Vec<(StoreId, ServiceRef)>,
) {
    if runtime.fault("director.retires_members") {
        leftovers.extend(plan.members());
    }
}

/// If nothing else can be done, a lost member is replaced with a second storage on a node that has a copy already.
pub(crate) fn on_step(runtime: &Runtime, view: &View<'_>, step: &mut Option<Step>) {
    if runtime.fault("director.doubles_copies") && step.is_none() {
        *step = double_copy(view);
    }
}

fn double_copy(view: &View<'_>) -> Option<Step> {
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
