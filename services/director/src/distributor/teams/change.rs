//! The steps that the distributor can take, and the test of whether a change can be committed now.

use std::collections::BTreeMap;

use plinth_system_config::{JoiningMember, Move, NodeEntry, Recorded, Sharding, StorageMember};
use plinth_types::{NodeId, Pid, ServiceRef, StoreId, Tag};

use super::view::{Team, View};

/// A tag that a newcomer copies, and the member that it replaces, if any.
type Place = (Tag, Option<StoreId>);

/// A change of the recorded layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A storage begins to copy these tags.
    Join { store: StoreId, service: ServiceRef, places: Vec<Place>, why: String },
    /// A newcomer becomes a member. The member that it replaces leaves, unless `beside` is set.
    Complete { store: StoreId, service: ServiceRef, beside: bool },
    /// A newcomer's copy is given up. The ordered move that it carries out, if any, ends with it unless `is_postponed` is set.
    Cancel { store: StoreId, service: ServiceRef, why: String, is_postponed: bool },
    /// A member leaves all its teams before it has a replacement, apart from the config team if `keeps_config` is set.
    Drop { store: StoreId, service: ServiceRef, why: String, keeps_config: bool },
    /// A member leaves one team, which has more copies than it should have, in all or on that node.
    Leave { store: StoreId, service: ServiceRef, tag: Tag },
    /// Splits, merges or moves are ordered or withdrawn.
    Orders { sharding: Box<Sharding>, what: String },
    /// Retired tags leave the layout.
    Forget { tags: Vec<Tag> },
}

/// The next step for the storage teams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Change(Change),
    /// A foreman must create this storage.
    Make(ServiceRef),
}

/// The next step towards an epoch whose services are on better nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Relocation {
    /// A foreman must create this worker, which then stands by.
    Make(ServiceRef),
    /// The epoch can end once these workers confirm that they stand by.
    Ready(Vec<(ServiceRef, Pid)>),
}

impl Change {
    /// Returns the variant's name, for the simulation's marks.
    pub(crate) const fn kind(&self) -> &'static str {
        match self {
            Change::Join { .. } => "join",
            Change::Complete { .. } => "complete",
            Change::Cancel { .. } => "cancel",
            Change::Drop { .. } => "drop",
            Change::Leave { .. } => "leave",
            Change::Orders { .. } => "orders",
            Change::Forget { .. } => "forget",
        }
    }

    /// Returns a sentence for the log and the cluster's events.
    pub(crate) fn describe(&self) -> String {
        let tags = |places: &[Place]| {
            places.iter().map(|(tag, _)| tag.to_string()).collect::<Vec<_>>().join(", ")
        };
        match self {
            Change::Join { service, places, why, .. } => {
                format!("{service} joins the team of tag {}: {why}", tags(places))
            }
            Change::Complete { service, beside: false, .. } => {
                format!("{service} has a whole copy")
            }
            Change::Complete { service, beside: true, .. } => {
                format!("{service} has a whole copy, beside the others")
            }
            Change::Cancel { service, why, .. } => format!("{service} no longer joins: {why}"),
            Change::Drop { service, why, keeps_config: false, .. } => {
                format!("{service} is dropped: {why}")
            }
            Change::Drop { service, why, keeps_config: true, .. } => {
                format!("{service} is dropped: {why}; it keeps the configuration")
            }
            Change::Orders { what, .. } => what.clone(),
            Change::Forget { tags } => format!("retired tags have ended: {}", tags.len()),
            Change::Leave { service, tag, .. } => {
                format!(
                    "{service} leaves the team of tag {tag}: there are more copies than asked for"
                )
            }
        }
    }

    /// Returns the configuration after this change. `nodes` are the nodes that report.
    pub(crate) fn apply(
        &self,
        recorded: &Recorded,
        nodes: &BTreeMap<NodeId, NodeEntry>,
    ) -> Recorded {
        let mut next = recorded.clone();
        next.config.config_version = recorded.config.config_version.next();
        for (node, entry) in nodes {
            NodeEntry::note(&mut next.config.nodes, node, entry.clone());
        }

        let config = &mut next.config;
        for team in &mut config.layout.storage_teams {
            // A move ends with its own failed copy, or it would begin again at once.
            if let Change::Cancel { store, service, is_postponed: false, .. } = self
                && team.joining.iter().any(|newcomer| newcomer.store == *store)
            {
                config.sharding.moves.retain(|it| it.tag != team.tag || it.to != service.node);
            }
            self.apply_to(team);
        }
        if let Change::Orders { sharding, .. } = self {
            config.sharding.clone_from(sharding);
        }

        next.prune_sharding();
        next
    }

    fn apply_to(&self, team: &mut Team) {
        match self {
            Change::Join { store, service, places, .. } => {
                let place = places.iter().find(|(tag, _)| *tag == team.tag);
                if let Some((_, replaces)) = place {
                    let (store, service, replaces) = (*store, service.clone(), *replaces);
                    team.joining.push(JoiningMember { store, service, replaces });
                }
            }
            Change::Complete { store, beside, .. } => {
                let Some(at) = team.joining.iter().position(|one| one.store == *store) else {
                    return;
                };
                let JoiningMember { store, service, replaces } = team.joining.remove(at);
                team.members.retain(|member| *beside || Some(member.store) != replaces);
                team.members.push(StorageMember { store, service });
            }
            Change::Cancel { store, .. } => team.joining.retain(|one| one.store != *store),
            Change::Leave { store, tag, .. } if *tag == team.tag => {
                team.drop_member(*store);
            }
            Change::Drop { keeps_config: true, .. } if team.tag == Tag::SYSTEM => {}
            Change::Drop { store, .. } => {
                team.joining.retain(|newcomer| newcomer.store != *store);
                team.drop_member(*store);
            }
            Change::Forget { tags } if tags.contains(&team.tag) => team.members.clear(),
            Change::Leave { .. } | Change::Orders { .. } | Change::Forget { .. } => {}
        }
    }

    /// Returns this change if the config team [can confirm](can_confirm) it.
    pub(super) fn if_provable(self, view: &View<'_>) -> Option<Change> {
        self.is_provable(view).then_some(self)
    }

    pub(super) fn is_provable(&self, view: &View<'_>) -> bool {
        can_confirm(view, &self.apply(view.recorded, &BTreeMap::new()))
    }
}

/// Returns true if a majority of the config team, both before and after the change to `next`, can store that change.
///
/// A leaving member does not count: it stops following the logs once the change is public, which is before the change is
/// proved. A config team of two therefore cannot shrink.
pub(crate) fn can_confirm(view: &View<'_>, next: &Recorded) -> bool {
    let staying = next.config.layout.config_team();
    [view.recorded, next].into_iter().all(|recorded| {
        let team = recorded.config.layout.config_team();
        let confirming = team.iter().filter(|member| {
            let stays = staying.iter().any(|one| one.store == member.store);
            let status = view.status(member.store, Tag::SYSTEM);
            stays && status.is_some_and(|status| status.copying.is_none())
        });
        confirming.count() > team.len() / 2
    })
}

/// Returns the step that records an edited copy of the ordered splits, merges and moves.
pub(super) fn order(
    view: &View<'_>,
    what: String,
    edit: impl FnOnce(&mut Sharding),
) -> Option<Step> {
    let mut sharding = Box::new(view.recorded.config.sharding.clone());
    edit(&mut sharding);
    Change::Orders { sharding, what }.if_provable(view).map(Step::Change)
}

/// Returns the step that orders the move of one copy of a shard.
pub(super) fn order_move(
    view: &View<'_>,
    tag: Tag,
    from: &NodeId,
    to: &NodeId,
    reason: String,
) -> Option<Step> {
    let what = format!("shard {tag} is to move from {from} to {to}: {reason}");
    let ordered = Move { tag, from: from.clone(), to: to.clone(), reason };
    order(view, what, |sharding| sharding.moves.push(ordered))
}
