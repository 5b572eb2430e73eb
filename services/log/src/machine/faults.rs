//! The deliberate bugs that need the private state of [`Machine`]. The real runtime has none of them.

use plinth_api::log::PopRequest;
use plinth_runtime::Runtime;
use plinth_system_config::StorageTeam;

use super::Machine;

/// The log drops the tags that only earlier layouts give it, although the new one is not recorded yet.
pub(crate) fn after_joining(runtime: &Runtime, machine: &mut Machine) {
    if runtime.fault("log.drops_old_tags") {
        machine.tags.retain(|_, record| record.assigned);
        machine.rewrite_state();
    }
}

/// The log keeps nothing for a joining storage, nor for the member that it replaces.
pub(crate) fn after_keeping(runtime: &Runtime, machine: &mut Machine) {
    if !runtime.fault("log.forgets_newcomers") {
        return;
    }
    let Some(kept) = machine.config.recorded() else { return };
    let epoch = machine.locked();

    let mut pops = Vec::new();
    for StorageTeam { tag, joining, .. } in &kept.config.layout.storage_teams {
        machine.tags.remove_members(*tag, |store| {
            joining.iter().any(|one| one.store == store || one.replaces == Some(store))
        });
        let Ok(record) = machine.tags.get(*tag) else { continue };
        for (&store, &version) in &record.members {
            pops.push(PopRequest { epoch, tag: *tag, store, version });
        }
    }

    // A closed log refuses these pops, and later ones then have the same effect.
    machine.pop_all(&pops);
}
