//! No recorded layout has two copies of a shard on one node. The second would survive no further failure, and could make
//! that node a majority of the config team.
//!
//! A newcomer may join on the node of the member that it replaces.

use std::collections::BTreeMap;

use plinth_system_config::StorageTeam;
use plinth_types::ServiceRef;

/// The name under which violations are reported.
pub const NAME: &str = "copies_are_apart";

/// Describes the first two storages of the team that would share a node once its newcomers are members.
#[must_use]
pub fn check(team: &StorageTeam<ServiceRef>) -> Option<String> {
    let is_rebuilt = |store, service: &ServiceRef| {
        team.joining
            .iter()
            .any(|new| new.replaces == Some(store) && new.service.node == service.node)
    };
    let members = team.members.iter().filter(|member| !is_rebuilt(member.store, &member.service));
    let members = members.map(|member| &member.service);

    let mut nodes = BTreeMap::new();
    for storage in members.chain(team.joining.iter().map(|newcomer| &newcomer.service)) {
        if let Some(other) = nodes.insert(&storage.node, storage) {
            return Some(format!("both {other} and {storage} have tag {}: {team:?}", team.tag));
        }
    }
    None
}
