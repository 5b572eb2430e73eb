//! What an operator may decide where some tag is on too few logs that can be had: recovery can't choose a version
//! then, and waits in `locking` for ever. What the storages have on disk is still there. So is what is left
//! where every storage of some tag is gone: the others, and the configuration, which is rewritten as a whole.
//!
//! The plan is a layout without logs: the next director takes what its storages have for all that there is.
//! Of users' data only those of a team go on that are furthest. The others may lack a commit, and get a copy.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use plinth_api::storage::{self, TagStatus};
use plinth_api::{ErrorCode, Nothing, Target, director};
use plinth_system_config::{
    Layout, Recorded, RecoveryPhase, Resumption, StorageMember, StorageTeam,
};
use plinth_types::{NodeId, Pid, ServiceRef, StoreId, Tag, Version};
use tokio::time::{Duration, Instant};

use super::losses::{self, Surviving};
use super::remaining_logs::{RemainingLog, check_saved};
use super::{Forced, names};
use crate::node::Node;
use crate::state::ClusterState;

/// How long a director or storage may take to say how it is.
const ASK: Duration = Duration::from_millis(700);

/// What storages say of their tags.
pub(super) type Told = BTreeMap<StoreId, Vec<TagStatus>>;

/// What the appointed director waits for in `locking`; none where it is past that, or waits for nothing.
pub(super) async fn lacking(node: &Node, state: &ClusterState) -> Option<String> {
    let target = Target::from(&state.appointed.as_ref()?.pid);
    let told =
        node.env.context.peers().call(&target, &director::STATUS, &Nothing {}, None, ASK).await;
    let status = told.ok().filter(|status| status.epoch == state.epoch)?;
    status.stalled.filter(|_| status.phase == RecoveryPhase::Locking.as_str())
}

/// Asks every storage that the recorded layout names and that runs.
///
/// # Errors
/// A storage has not opened its store yet, or a silent node that is not among `gone` may have a
/// tag's last copy. Their data must not be given up unseen.
pub(super) async fn ask(
    node: &Node,
    state: &ClusterState,
    gone: &BTreeSet<NodeId>,
) -> Result<Told, String> {
    let running: BTreeMap<StoreId, Pid> = node.registry.reports().running_stores(Instant::now());
    let teams = state.recorded.iter().flat_map(|recorded| &recorded.config.layout.storage_teams);
    let named: BTreeMap<StoreId, (&ServiceRef, &Pid)> = teams
        .clone()
        .flat_map(StorageTeam::everybody)
        .filter_map(|(store, service)| Some((store, (service, running.get(&store)?))))
        .collect();
    let joining: &BTreeSet<(StoreId, Tag)> =
        &teams.flat_map(|team| team.joining.iter().map(|it| (it.store, team.tag))).collect();
    let asked = named.into_iter().map(|(store, (service, pid))| async move {
        let (peers, target) = (node.env.context.peers(), Target::from(pid));
        match peers.call(&target, &storage::STATUS, &Nothing {}, None, ASK).await {
            Ok(storage::Status { store: own, mut tags, released, .. }) if own == store => {
                // A newcomer may still have a copy from an earlier time in the team, which it is about to discard.
                tags.retain(|it| {
                    !(released.contains(&it.tag) && joining.contains(&(store, it.tag)))
                });
                Ok(Some((store, tags)))
            }
            Err(error) if error.code() == Some(ErrorCode::NotReady) => {
                Err(format!("{service} has not opened its store yet; retry shortly"))
            }
            Ok(_) | Err(_) => Ok(None),
        }
    });
    let told: Result<Vec<_>, String> = join_all(asked).await.into_iter().collect();
    let told: Told = told?.into_iter().flatten().collect();
    let Some(recorded) = &state.recorded else { return Ok(told) };
    // Silence is never taken for none: a tag is lost only if each of its nodes has reported, or is declared gone.
    let mut silent = BTreeSet::new();
    for StorageMember { service, store } in unheard_of_lost_tags(recorded, &told)? {
        if running.contains_key(&store) {
            return Err(format!(
                "{service} is running but has not reported its data; retry shortly"
            ));
        }
        if !node.registry.reports().has_reported(Instant::now(), &service.node) {
            silent.insert(service.node);
        }
    }
    if silent.is_subset(gone) {
        return Ok(told);
    }
    let silent: Vec<&str> = silent.iter().map(NodeId::as_str).collect();
    Err(format!(
        "some data has no copy on a running node; start {}, or, if they are gone for good, run `plinth recover --without {}` for a plan that gives it up",
        silent.join(", "),
        silent.join(",")
    ))
}

/// Returns the members and newcomers that have not responded and whose tag would start empty without them.
fn unheard_of_lost_tags(
    recorded: &Recorded,
    told: &Told,
) -> Result<Vec<StorageMember<ServiceRef>>, String> {
    let next = without_ended_parents(recorded, told);
    let teams = next.config.layout.storage_teams.iter().zip(survivors(&next, told)?);
    let lost = teams.filter(|(_, going)| going.is_none()).map(|(team, _)| team);
    let storages = lost.flat_map(|team| team.members.iter().cloned().chain(newcomers(team)));
    Ok(storages.filter(|storage| !told.contains_key(&storage.store)).collect())
}

fn newcomers(team: &StorageTeam<ServiceRef>) -> Vec<StorageMember<ServiceRef>> {
    team.joining
        .iter()
        .map(|it| StorageMember { store: it.store, service: it.service.clone() })
        .collect()
}

/// The members of a team that go on, and how far they are.
struct Going {
    members: Vec<StorageMember<ServiceRef>>,
    version: Version,
}

/// Returns the storages that go on with a team's tag, or `None` if none has a whole copy.
fn going(team: &StorageTeam<ServiceRef>, told: &Told) -> Result<Option<Going>, String> {
    match furthest(team.tag, &team.members, told)? {
        // The destination of a move is whole for up to a minute before it becomes a member.
        None => furthest(team.tag, &newcomers(team), told),
        members => Ok(members),
    }
}

/// Returns the storages among `candidates` whose whole copy of a tag is the newest.
fn furthest(
    tag: Tag,
    candidates: &[StorageMember<ServiceRef>],
    told: &Told,
) -> Result<Option<Going>, String> {
    let mut found = Vec::new();
    for member in candidates {
        let tags = told.get(&member.store).into_iter().flatten();
        let Some(status) = tags.into_iter().find(|status| status.tag == tag) else { continue };
        if status.copying.is_some() {
            continue;
        }
        if status.durable < status.version.min(status.known_committed) {
            return Err(format!("{} is still flushing its data; retry shortly", member.service));
        }
        found.push((member.clone(), status.durable));
    }
    let Some(version) = found.iter().map(|(_, version)| *version).max() else { return Ok(None) };
    // Every row of the configuration is written anew, whatever is there.
    found.retain(|(_, its)| *its == version || tag == Tag::SYSTEM);
    let members = found.into_iter().map(|(member, _)| member).collect();
    Ok(Some(Going { members, version }))
}

/// Removes the retired tags whose children have begun on some storage. Storages that have not got so far are behind.
fn without_ended_parents(recorded: &Recorded, told: &Told) -> Recorded {
    let mut next = recorded.clone();
    let has_begun =
        |child: Tag| told.values().flatten().any(|it| it.tag == child && it.copying.is_none());
    next.config
        .layout
        .storage_teams
        .retain(|team| !recorded.config.sharding.children(team.tag).any(has_begun));
    next.prune_sharding();
    next
}

/// Returns the members that go on in each team. A storage that has the parents of a tag has that tag's data.
fn survivors(recorded: &Recorded, told: &Told) -> Result<Vec<Option<Going>>, String> {
    let teams = &recorded.config.layout.storage_teams;
    let survivors = |team: &StorageTeam<ServiceRef>| {
        let parents: Vec<Tag> = recorded.config.sharding.unfinished_parents(team.tag).collect();
        if parents.is_empty() {
            return going(team, told);
        }
        let mut heirs = Going { members: team.members.clone(), version: Version(u64::MAX) };
        for parent in teams.iter().filter(|it| parents.contains(&it.tag)) {
            let Some(Going { members, version }) = going(parent, told)? else { return Ok(None) };
            heirs.members.retain(|member| members.contains(member));
            heirs.version = heirs.version.min(version);
        }
        Ok(Some(heirs).filter(|heirs| !heirs.members.is_empty()))
    };
    teams.iter().map(survivors).collect()
}

/// Makes `staying` the only storages of a team. Returns the risks.
fn keep_only(
    team: &mut StorageTeam<ServiceRef>,
    staying: &[StorageMember<ServiceRef>],
) -> Vec<String> {
    // The other newcomers followed logs that are given up.
    team.joining.clear();
    let (tag, before) = (team.tag, std::mem::replace(&mut team.members, staying.to_vec()));
    let gone = before.into_iter().filter(|member| !staying.contains(member));
    let risk = |StorageMember { store, service }| {
        format!(
            "{service} (store {store}) is left out: its copy of tag {tag} will be ignored, with any later commits that it has"
        )
    };
    gone.map(risk).collect()
}

/// Removes the logs from a layout. Returns the risks.
fn abandon_logs(layout: &mut Layout<ServiceRef>) -> Vec<String> {
    let abandoned = layout.logs.drain(..).map(|log| {
        format!(
            "{} (store {}) is abandoned, and commits that only it has will be lost; if it may have newer data, bring it back instead",
            log.service, log.store
        )
    });
    let mut risks: Vec<String> = abandoned.collect();

    if std::mem::take(&mut layout.majority) {
        risks.push("the remaining logs may have been behind for any length of time, and cannot tell how many acknowledged commits they lack".to_owned());
        risks.push("locking a minority of the logs does not stop the old commit proxy: if it still runs with the other logs, as behind a partition, it acknowledges commits that will be lost; make sure that the missing nodes are stopped".to_owned());
    }
    risks
}

/// The recorded configuration without its logs, and what is lost by that.
pub(super) fn change(
    state: &ClusterState,
    problem: &str,
    told: &Told,
    logs: &[RemainingLog],
    now_ms: u64,
) -> Result<Forced, String> {
    let Some(recorded) = &state.recorded else {
        return Err("no layout is recorded yet: the founding continues automatically".to_owned());
    };
    let mut next = without_ended_parents(recorded, told);
    let survivors = survivors(&next, told)?;
    let (layout, sharding) = (&mut next.config.layout, &mut next.config.sharding);
    let known = told.values().flatten().map(|status| status.version.max(status.known_committed));
    let newest = known.chain(logs.iter().map(|log| log.known_committed)).max().unwrap_or_default();
    let (mut risks, mut kept, mut surviving) = (Vec::new(), Vec::new(), Surviving::new());
    for (team, going) in layout.storage_teams.iter_mut().zip(survivors) {
        let tag = team.tag;
        let is_config = tag == Tag::SYSTEM;
        going.iter().try_for_each(|going| check_saved(logs, tag, going.version))?;
        if let Some(Going { members, version }) = &going
            && !is_config
        {
            let who = names(members.iter().map(|member| &member.service));
            surviving.insert(tag, *version);
            kept.push(format!("tag {tag} as of version {version}"));
            let lost = match newest > *version {
                true => format!(
                    "; commits up to version {newest} are known to exist, and there may be many more"
                ),
                false => String::new(),
            };
            risks.push(format!(
                "{who} has tag {tag} on disk up to version {version}; later commits will be lost{lost}"
            ));
        } else if going.is_none() && !is_config {
            kept.push(format!("tag {tag} empty"));
            sharding.origins.retain(|origin| origin.tag != tag);
            let who = names(team.members.iter().map(|member| &member.service));
            risks.push(format!("all keys of tag {tag} are lost: none of {who} has it"));
        }
        risks.extend(keep_only(team, &going.map_or_else(Vec::new, |going| going.members)));
    }
    if recorded.shards.is_split() {
        risks.push("each shard keeps its own last version, so a transaction across shards may survive in part; for a consistent state, start a new cluster from a backup with `plinth init --from`, and pass the latest version as --min-version if this plan was applied".to_owned());
    }
    risks.extend(abandon_logs(layout));
    layout.recovery_version = layout.recovery_version.max(newest);

    // The storages may be far behind the lost logs, so their versions alone are no bound.
    let marks = &mut next.config.versions;
    let resumption =
        Resumption::after_loss(layout.first_version.max(newest), marks.epoch_start, now_ms);
    layout.first_version = resumption.version();
    marks.loss_floor = marks.loss_floor.max(resumption.loss_floor());

    next.prune_sharding();
    risks.extend(losses::of_services(&next, &surviving));
    risks.extend(losses::consequences(Some(&next), resumption));
    let expected = recorded.config.config_version;
    next.config.config_version = expected.next();
    Ok(Forced {
        expected,
        losses: losses::of_shards(&next, &surviving),
        recorded: next,
        problem: problem.to_owned(),
        action: format!(
            "continue without the logs, from the data on the storages' disks: {}",
            kept.join(", ")
        ),
        risks,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manual_recovery::tests::{member, stalled};
    use plinth_types::Epoch;

    const USERS: Tag = Tag(1);

    fn has(tag: Tag, durable: u64, known: u64) -> TagStatus {
        let (durable, known_committed) = (Version(durable), Version(known));
        let (version, oldest) = (durable, durable);
        let durable_epoch = Epoch(4);
        TagStatus {
            tag,
            version,
            durable,
            history: Version::ZERO,
            is_copying_history: false,
            is_idle: false,
            flushed: Version::ZERO,
            durable_epoch,
            oldest,
            known_committed,
            copying: None,
        }
    }

    fn told(storages: &[(u128, u64, u64)]) -> Told {
        let tags =
            |durable, known| vec![has(Tag::SYSTEM, durable, known), has(USERS, durable, known)];
        let storages = storages.iter();
        storages.map(|(store, durable, known)| (StoreId(*store), tags(*durable, *known))).collect()
    }

    #[test]
    fn users_data_go_on_where_they_are_furthest_and_what_is_lost_is_said() {
        let state = stalled();
        let forced =
            change(&state, "no log", &told(&[(1, 900, 900), (2, 950, 980), (3, 950, 950)]), &[], 0);
        let forced = forced.unwrap();
        let layout = &forced.recorded.config.layout;
        assert!(layout.logs.is_empty());
        assert_eq!(layout.team(USERS), [member(2), member(3)]);
        assert_eq!(layout.config_team().len(), 3);
        assert_eq!(layout.recovery_version, Version(980));
        assert_eq!(layout.first_version, Version(980).next_era());
        let [loss] = forced.losses.as_slice() else { panic!("{:?}", forced.losses) };
        assert_eq!((loss.emptied, loss.kept_through), (false, Some(Version(950))));
        assert!(forced.risks[0].contains("up to version 950"), "{:?}", forced.risks);
        assert!(
            forced.risks[0].contains("up to version 980 are known to exist"),
            "{:?}",
            forced.risks
        );
        assert!(forced.risks[1].starts_with("storage-1@node-1"), "{:?}", forced.risks);

        let mut applied = state.clone();
        let (expected, recorded) = (forced.expected, forced.recorded);
        let command = crate::state::Command::Force { expected, recorded, events: vec![] };
        assert_eq!(applied.apply(command), crate::state::Applied::Done);
    }

    #[test]
    fn nothing_is_decided_while_a_storage_still_writes() {
        let mut told = told(&[(1, 900, 900), (2, 950, 950)]);
        told.get_mut(&StoreId(2)).unwrap()[1].version = Version(960);
        told.get_mut(&StoreId(2)).unwrap()[1].known_committed = Version(960);
        assert!(
            change(&stalled(), "no log", &told, &[], 0).unwrap_err().contains("is still flushing")
        );
    }

    #[test]
    fn a_minority_of_the_logs_is_abandoned_only_once_its_commits_are_saved() {
        let mut state = stalled();
        state.recorded.as_mut().unwrap().config.layout.majority = true;
        let plan = |durable, popped| {
            let log = RemainingLog {
                service: "log-1@node-1".parse().unwrap(),
                known_committed: Version(990),
                end: Version(950),
                popped: BTreeMap::from([(USERS, Version(popped))]),
            };
            change(&state, "too few logs", &told(&[(1, durable, durable)]), &[log], 0)
        };

        assert!(plan(900, 800).unwrap_err().contains("up to version 950"));
        assert!(plan(700, 800).is_ok(), "the log cannot continue this storage");

        let forced = plan(950, 800).unwrap();
        let layout = &forced.recorded.config.layout;
        assert_eq!((layout.majority, layout.recovery_version), (false, Version(990)));
        for words in [
            "up to version 990 are known to exist, and there may be many more",
            "behind for any length of time",
            "does not stop the old commit proxy",
        ] {
            assert!(forced.risks.iter().any(|it| it.contains(words)), "{:?}", forced.risks);
        }
    }

    #[test]
    fn without_any_storage_a_tag_begins_anew() {
        let forced = change(&stalled(), "no storage", &Told::new(), &[], 0).unwrap();
        let teams = &forced.recorded.config.layout.storage_teams;
        assert!(teams.iter().all(|team| team.members.is_empty()));
        assert!(forced.risks.iter().any(|risk| risk.contains("all keys of tag 1 are lost")));
        assert!(forced.risks.iter().any(|risk| risk.contains("all leases")));
        assert!(matches!(&forced.losses[..], [loss] if loss.emptied && loss.to.is_none()));
    }

    #[test]
    fn a_whole_newcomer_takes_the_place_of_lost_members() {
        let mut state = stalled();
        let StorageMember { store, service } = member(4);
        let recorded = state.recorded.as_mut().unwrap();
        let joining = &mut recorded.config.layout.storage_teams[1].joining;
        joining.push(plinth_system_config::JoiningMember { store, service, replaces: None });
        assert!(unheard_of_lost_tags(recorded, &Told::new()).unwrap().contains(&member(4)));

        let forced = change(&state, "no log", &told(&[(4, 900, 900)]), &[], 0).unwrap();
        assert_eq!(forced.recorded.config.layout.team(USERS), [member(4)]);
        assert_eq!(forced.losses[0].kept_through, Some(Version(900)));
    }

    #[test]
    fn a_member_without_the_tag_does_not_speak_for_silent_ones() {
        let recorded = stalled().recorded.unwrap();
        let mut told = told(&[(1, 900, 900)]);
        assert_eq!(unheard_of_lost_tags(&recorded, &told), Ok(Vec::new()));
        told.get_mut(&StoreId(1)).unwrap().pop();
        assert_eq!(unheard_of_lost_tags(&recorded, &told), Ok(vec![member(2), member(3)]));
    }
}
