//! Decides where a starting coordinator takes the configuration from.
//!
//! | the coordinators' group | this coordinator |
//! |---|---|
//! | includes it, and may still have a majority | continues in that group |
//! | is alive without it | joins under a new identity |
//! | is lost or unknown, and somebody keeps a configuration | founds another from that, see `refound` |
//! | does not exist, and every node is known to be empty | starts a new cluster with the defaults |
//!
//! In every other case it waits: for a response that could settle the question, or else for an operator.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::group::{Census, Group, is_in};
use super::survey::{Survey, floor};
use super::{Decision, Inputs, Kept, Known, Manifest, Missing, Obstacle, Outcome, refound};

/// Decides what a starting coordinator does, from everything that it could learn. The same inputs give the same decision.
/// After a [`Decision::Wait`], call this again with fresh inputs.
#[must_use]
pub fn decide(inputs: &Inputs) -> Outcome {
    let survey = Survey::of(inputs);
    let decision = match Group::leading(inputs) {
        // The store may hold votes that this coordinator must honour.
        _ if inputs.own == Known::Unknown => {
            Decision::Unready { obstacle: Obstacle::OwnStoreUnreadable }
        }
        Err(obstacle) => Decision::Unready { obstacle },
        Ok(Some(group)) => with_group(inputs, &survey, &group),
        Ok(None) => without_group(inputs, &survey),
    };
    Outcome { decision, rejected: survey.rejected }
}

/// Decides for a cluster that has had a group, of which `group` is the leading one.
fn with_group(inputs: &Inputs, survey: &Survey, group: &Group) -> Decision {
    // Replace the group only if responses show that it can never have a majority again. Silent members may still form one.
    let census = group.census(inputs);
    if census.is_lost() {
        return match refound::decide(inputs, survey, Some(group)) {
            Some(decision) => decision,
            None => nothing_to_refound(inputs, survey, &census),
        };
    }

    let is_member = matches!(&inputs.own, Known::Has(state) if is_in(state, Some(group.id)));
    if is_member {
        return in_group(inputs, survey, group, &census);
    }

    // Without its votes, this coordinator could vote twice in a term. It needs a new identity, which only a majority can admit.
    if census.is_alive() {
        return Decision::Rejoin {
            group_id: group.id,
            members: group.memberships.last().cloned().unwrap_or_default(),
            stamp: group.stamp.unwrap_or_default(),
        };
    }
    Decision::Wait { missing: or_founding(census.missing()) }
}

/// A coordinator of the leading group, whose votes are all there.
fn in_group(inputs: &Inputs, survey: &Survey, group: &Group, census: &Census) -> Decision {
    let group_id = group.id;

    // A worker gets a configuration only after the group has recorded it. If one keeps a newer one, the coordinators' disks
    // may have been rolled back, and theirs must not win (invariant 11).
    if let Some(found) = &survey.newest
        && Some(found.recorded.stamp()) > group.stamp
    {
        return Decision::AdoptHigher {
            group_id,
            recorded: Arc::clone(&found.recorded),
            from: found.keeper.clone(),
            floor: floor(inputs),
        };
    }

    // The usual restart: Raft has the newest configuration.
    if let Some(stamp) = group.stamp {
        return Decision::GoOn { group_id, stamp };
    }

    // Nobody who has responded knows a layout, so the first start seems to have been interrupted. Its workers may be discarded
    // only if that is certain: an unreadable configuration, or a silent worker's, may have a layout.
    if has_corrupt(inputs) {
        return Decision::Unready { obstacle: Obstacle::LayoutLost };
    }
    let mut missing = survey.missing.clone();
    if !census.is_alive() {
        missing.extend(census.missing());
    }
    if !missing.is_empty() || !census.is_alive() {
        return Decision::Wait { missing: or_founding(missing) };
    }
    Decision::GoOnFounding { group_id, discard: inputs.own_manifests().cloned().collect() }
}

/// Decides for a cluster in which no coordinator that has responded has a group.
fn without_group(inputs: &Inputs, survey: &Survey) -> Decision {
    // The coordinators may all have lost their disks. The cluster then starts from the configuration that it has stored itself.
    if let Some(decision) = refound::decide(inputs, survey, None) {
        return decision;
    }

    // No configuration was found, but any silent coordinator, foreman or worker may have one.
    let others = inputs.others().map(|(service, _)| service);
    let coordinators: BTreeSet<_> = inputs.cluster_file.iter().chain(others).collect();
    let mut missing = Vec::new();
    for service in coordinators {
        if *inputs.coordinator(service) == Known::Unknown {
            missing.push(Missing::Coordinator(service.clone()));
        }
    }
    missing.extend(survey.missing.iter().cloned());
    if !missing.is_empty() {
        return Decision::Wait { missing };
    }

    without_configuration(inputs)
}

/// Decides once everybody has responded, and nobody has a group or a readable configuration. The defaults would create an
/// empty cluster, so any trace of an earlier one forbids them (invariant 11).
fn without_configuration(inputs: &Inputs) -> Decision {
    // A node belongs to the cluster that its foreman names, or else to that of its workers.
    let mut in_use = Vec::new();
    for (node, foreman) in &inputs.foremen {
        if let Some(cluster_id) = foreman.cluster_id {
            in_use.push((node, cluster_id));
        } else if let Some(worker) = foreman.workers.first() {
            in_use.push((node, worker.cluster_id));
        }
    }

    // A node of another cluster suggests a wrong cluster file or data directory.
    let ours = inputs.cluster_id;
    if let Some(&(node, theirs)) = in_use.iter().find(|(_, cluster_id)| *cluster_id != ours) {
        let node = node.clone();
        return Decision::Unready { obstacle: Obstacle::ForeignNode { node, theirs, ours } };
    }

    // This cluster has existed. Report the strongest evidence: workers that may hold data, then any worker, then a node.
    let workers = inputs.own_manifests().count();
    let may_have_served = inputs.own_manifests().any(Manifest::may_have_served);
    if workers > 0 && (has_corrupt(inputs) || may_have_served) {
        return Decision::Unready { obstacle: Obstacle::NothingReadable { workers } };
    }
    let listed = inputs.own_manifests().map(|manifest| manifest.service.clone());
    let heard = inputs.workers.values().map(|worker| worker.service.clone());
    if let Some(service) = listed.chain(heard).next() {
        return Decision::Unready { obstacle: Obstacle::UnrecordedWorkers(service) };
    }
    if let Some(&(node, cluster_id)) = in_use.first() {
        let node = node.clone();
        return Decision::Unready { obstacle: Obstacle::NodeInUse { node, cluster_id } };
    }

    // Every node is empty. The coordinators in the cluster file found the group, and any other joins it later.
    if !inputs.cluster_file.contains(&inputs.me) {
        return Decision::Wait { missing: vec![Missing::Founding] };
    }
    Decision::ColdStart { members: inputs.cluster_file.clone() }
}

/// The group has lost its majority, and nobody who was heard has a configuration.
fn nothing_to_refound(inputs: &Inputs, survey: &Survey, census: &Census) -> Decision {
    let mut missing = census.missing();
    missing.extend(survey.missing.iter().cloned());
    if !missing.is_empty() {
        return Decision::Wait { missing };
    }

    // The group proves that a cluster has existed, so the defaults are no option.
    let obstacle =
        if has_corrupt(inputs) { Obstacle::LayoutLost } else { Obstacle::NothingToRefound };
    Decision::Unready { obstacle }
}

/// Returns `missing`, or the founding of the group if everybody has responded.
fn or_founding(missing: Vec<Missing>) -> Vec<Missing> {
    if missing.is_empty() { vec![Missing::Founding] } else { missing }
}

fn has_corrupt(inputs: &Inputs) -> bool {
    inputs.workers.values().any(|worker| matches!(worker.kept, Known::Has(Kept::Corrupt(_))))
}
