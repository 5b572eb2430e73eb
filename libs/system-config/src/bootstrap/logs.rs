//! Whether logs show that a configuration is the newest that was ever in force.
//!
//! Two facts of the protocol make it possible without the storages:
//!
//! - a configuration is kept by a quorum of every tag's logs before anything is committed under it. So a quorum of one tag
//!   whose newest is this one shows that its epoch had none after it;
//! - the next epoch begins with durable locks, on so many logs of each tag that every quorum includes one. So if a quorum
//!   of some tag was never locked by a later epoch, no later epoch came so far.
//!
//! A quorum is all of a tag's logs, unless the layout commits on a majority.

use plinth_types::{Epoch, ServiceKind, ServiceRef, StoreId, Tag};

use super::{Inputs, Keeper, Kept, Known, Manifest, Missing, survey};
use crate::{Layout, LogEntry, Recorded};

/// Whether it is shown. `recorded` must be the newest configuration that anybody has.
pub(super) fn show_newest(inputs: &Inputs, recorded: &Recorded) -> bool {
    let layout = &recorded.config.layout;
    let is_shown = tag_with_quorum(layout, |log| vouches(inputs, log.store, recorded)).is_some();
    // A storage that was told of a later epoch contradicts them: something is not as it should be.
    is_shown && later(inputs, recorded).next().is_none()
}

/// The logs that have not answered, if their answers could still show it.
pub(super) fn that_may_show_newest(inputs: &Inputs, recorded: &Recorded) -> Vec<Missing> {
    let layout = &recorded.config.layout;
    let is_unheard =
        |log: &LogEntry<ServiceRef>| survey::is_unheard(inputs, &log.service, log.store);
    let tag =
        tag_with_quorum(layout, |log| is_unheard(log) || vouches(inputs, log.store, recorded));
    let Some(tag) = tag else { return Vec::new() };

    let keeper = |log: &LogEntry<ServiceRef>| {
        Missing::Worker(Keeper { service: log.service.clone(), store: log.store })
    };
    layout.logs_of(tag).filter(|log| is_unheard(log)).map(keeper).collect()
}

/// Returns the first tag of whose logs `counts` accepts a quorum.
fn tag_with_quorum(
    layout: &Layout<ServiceRef>,
    counts: impl Fn(&LogEntry<ServiceRef>) -> bool,
) -> Option<Tag> {
    layout.storage_teams.iter().map(|team| team.tag).find(|&tag| {
        layout.logs_of(tag).filter(|log| counts(log)).count() >= layout.log_quorum(tag).max(1)
    })
}

/// Whether a log of the configuration's layout has answered, keeps a configuration that can be read,
/// and was never locked by a later epoch.
pub(super) fn vouches(inputs: &Inputs, store: StoreId, recorded: &Recorded) -> bool {
    let kept = inputs.workers.get(&store).map(|worker| &worker.kept);
    let is_readable = matches!(
        kept,
        Some(Known::Has(Kept::Readable(kept)))
            if kept.config.cluster_id == inputs.cluster_id && kept.stamp() <= recorded.stamp()
    );
    let mut manifests = inputs.own_manifests().filter(|manifest| manifest.store == store);
    let held = manifests.next().and_then(|manifest| manifest.held.as_ref());
    is_readable && held.is_some_and(|held| held.epoch <= recorded.config.layout.epoch)
}

/// The workers that have taken part in an epoch after the configuration's.
pub(super) fn later<'a>(
    inputs: &'a Inputs,
    recorded: &Recorded,
) -> impl Iterator<Item = (&'a Manifest, Epoch)> {
    let (epoch, is_majority) = (recorded.config.epoch, recorded.config.layout.majority);
    inputs.own_manifests().filter_map(move |manifest| {
        // With the majority, a recovery that has locked a log may still have had too few locks to begin its epoch.
        let held = manifest.held.as_ref()?;
        let ignores_lock = is_majority && manifest.service.kind() == ServiceKind::Log;
        let latest = if ignores_lock { held.generation } else { held.epoch };
        (latest > epoch).then_some((manifest, latest))
    })
}
