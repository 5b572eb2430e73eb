//! Which service gets which role in the new epoch. Pure: what is wanted and what there is in, seats out.
//!
//! What is healthy is kept; a vacancy goes to a worker that stands by, else to one that a foreman
//! makes. Copies are spread over zones before anything else, but a lack of zones is never a reason
//! to refuse: it is told as degraded, and undone by the next recovery that has the zones. Whatever is on
//! a node that is being drained is left, as long as another node can have it. Nothing outranks a second
//! node for the logs.
//!
//! The same input always gives the same seats, and a worker that was made for a seat takes exactly
//! that seat when it is placed again.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{NodeId, Pid, ServiceKind, ServiceName, ServiceRef, StoreId, Tag, Zone};

/// The smallest cluster whose stateless workers avoid the nodes of logs.
pub(super) const SPREAD_NODES: usize = 6;
/// The smallest cluster whose new workers avoid the nodes of the director and the config team. In a smaller one those have
/// time to spare, and logs beside them keep the cluster dependent on fewer nodes.
const LARGE_NODES: usize = 12;

/// A worker that runs and answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) service: ServiceRef,
    pub(crate) pid: Pid,
    /// Its directory; none for one that keeps nothing.
    pub(crate) store: Option<StoreId>,
    /// Whether it has never served an epoch. A leftover of an earlier one is second choice.
    pub(crate) fresh: bool,
    /// The tags of which it has everything that survives; none for one that copies what it needs.
    pub(crate) holds: Vec<Tag>,
}

/// A node that may get workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Site {
    pub(crate) node: NodeId,
    pub(crate) zone: Zone,
    /// What its foreman can make now.
    pub(crate) makes: BTreeSet<ServiceKind>,
    /// Names that are taken for good: of workers that run, and of what others still count on.
    pub(crate) taken: BTreeSet<ServiceName>,
    /// Whether a peer that the last exit named as unable to talk was on it.
    pub(crate) suspect: bool,
    /// Whether it is excluded or stopping. It gets a seat only if no other node can fill it.
    pub(crate) avoided: bool,
    /// Whether the director runs on it.
    pub(crate) has_director: bool,
    /// Whether it is being drained: it gets something only where nobody else can have it.
    pub(crate) draining: bool,
    /// Whether its disk is nearly full, so that a new log or storage prefers another node.
    pub(crate) is_nearly_full: bool,
    /// Whether it has a member of the config team, and so of the service shard, which every batch writes.
    pub(crate) has_config: bool,
    /// Whether it gets a new log beyond the wanted number, because its kept log would otherwise merge a backlog.
    pub(crate) adds_log: bool,
}

/// What an epoch needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) logs: usize,
    /// Storages to find. 0 where the teams stand already: their members have the data.
    pub(crate) storages: usize,
    pub(crate) commit_proxies: usize,
    pub(crate) resolvers: usize,
    /// The size of the config team.
    pub(crate) config_team: usize,
    /// Copies of each tag. With as many nodes for them, nodes that are being drained are left.
    pub(crate) replication: usize,
    /// Whether the logs hold so much that a new one would hold the recovery up with its copy. They are kept
    /// then, whatever zone they are in.
    pub(crate) keeps_logs: bool,
    /// Whether the logs hold too much for one to take over another's tags during the pause. Logs beyond the wanted number then
    /// stay, until the distributor finds that they hold little.
    pub(crate) avoids_merges: bool,
    /// Whether a tag has at most one log on each node, so that a second log there adds no copy.
    pub(crate) separates_logs: bool,
    /// Whether it is better to wait than to put all logs on one node.
    pub(crate) needs_two_log_nodes: bool,
}

/// The worker that takes a place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Seat {
    /// A worker that runs.
    Taken(Candidate),
    /// A foreman has to make it.
    Make { service: ServiceRef },
}

impl Seat {
    pub(crate) fn service(&self) -> &ServiceRef {
        match self {
            Seat::Taken(candidate) => &candidate.service,
            Seat::Make { service } => service,
        }
    }
}

/// Every seat of an epoch, by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) seats: BTreeMap<ServiceKind, Vec<Seat>>,
    /// Where copies share a zone, in words.
    pub(crate) degraded: Vec<String>,
}

impl Placement {
    /// What has to be made before the placement can be taken.
    pub(crate) fn to_make(&self) -> impl Iterator<Item = &ServiceRef> {
        self.seats.values().flatten().filter_map(|seat| match seat {
            Seat::Make { service } => Some(service),
            Seat::Taken(_) => None,
        })
    }

    /// Returns the nodes that have a seat of this kind.
    fn nodes(&self, kind: ServiceKind) -> BTreeSet<NodeId> {
        let seats = self.seats.get(&kind).into_iter().flatten();
        seats.map(|seat| seat.service().node.clone()).collect()
    }

    /// Those of a kind that run.
    pub(crate) fn taken(&self, kind: ServiceKind) -> impl Iterator<Item = &Candidate> {
        self.seats.get(&kind).into_iter().flatten().filter_map(|seat| match seat {
            Seat::Taken(candidate) => Some(candidate),
            Seat::Make { .. } => None,
        })
    }
}

/// Places everything, if possible without the `vacated` and the avoided nodes. They are used after all, in that order, if the
/// logs would otherwise end up on one node, as when another node fails during a handover.
///
/// # Errors
/// As [`place`], or the logs need two nodes and only one can have any.
pub(crate) fn place_without(
    vacated: &BTreeSet<NodeId>,
    wanted: Wanted,
    sites: &[Site],
    candidates: &[Candidate],
) -> Result<Placement, String> {
    let place_avoiding = |is_avoided: &dyn Fn(&Site) -> bool| {
        let sites = sites.iter().map(|site| Site { avoided: is_avoided(site), ..site.clone() });
        place(wanted, &sites.collect::<Vec<_>>(), candidates)
    };
    let is_spread =
        |placement: &Placement| placement.nodes(ServiceKind::Log).len() >= wanted.logs.min(2);

    let preferred = place_avoiding(&|site| site.avoided || vacated.contains(&site.node))?;
    if is_spread(&preferred) {
        return Ok(preferred);
    }
    let with_vacated = place(wanted, sites, candidates)?;
    if is_spread(&with_vacated) {
        return Ok(with_vacated);
    }
    let with_all = place_avoiding(&|_| false)?;
    if is_spread(&with_all) {
        return Ok(with_all);
    }

    if wanted.needs_two_log_nodes {
        return Err("only one node can run a log, and commits must be stored on two".to_owned());
    }
    Ok(with_vacated)
}

/// Places everything that the epoch wants.
///
/// # Errors
/// Names a role that has no standby worker, and that no foreman can start.
fn place(wanted: Wanted, sites: &[Site], candidates: &[Candidate]) -> Result<Placement, String> {
    let mut placement = Placement::default();
    // Every commit passes through a proxy and all logs, so a node with both limits a large cluster. A small one keeps
    // director, sequencer, proxy and resolver together, so that the loss of only one node takes any of them.
    let has_spare_nodes =
        sites.iter().filter(|site| !site.draining).count() >= (2 * wanted.logs).max(SPREAD_NODES);
    let director = sites.iter().find(|site| site.has_director && !has_spare_nodes);
    let mut home = director.map(|site| site.node.clone());

    for (kind, count) in [
        (ServiceKind::Storage, wanted.storages),
        (ServiceKind::Log, wanted.logs),
        (ServiceKind::Sequencer, 1),
        (ServiceKind::CommitProxy, wanted.commit_proxies),
        (ServiceKind::Resolver, wanted.resolvers),
    ] {
        let mut seating = Seating::new(kind, wanted, sites, candidates);
        if has_spare_nodes && !kind.is_durable() {
            seating.log_nodes = placement.nodes(ServiceKind::Log);
        }
        // Several proxies each take a share of the load, but the sequencer and every resolver see all batches.
        if has_spare_nodes && wanted.commit_proxies > 1 {
            seating.busy_nodes = match kind {
                ServiceKind::CommitProxy => placement.nodes(ServiceKind::Sequencer),
                _ => placement.nodes(ServiceKind::CommitProxy),
            };
        }
        if has_spare_nodes && sites.len() >= LARGE_NODES && kind != ServiceKind::Storage {
            // A new cluster's config team is on its first storages.
            let first = placement.seats[&ServiceKind::Storage].iter().take(wanted.config_team);
            let central = sites.iter().filter(|site| site.has_config || site.has_director);
            let central = central.map(|site| &site.node).chain(first.map(|it| &it.service().node));
            seating.central_nodes = central.cloned().collect();
        }
        seating.home = home.clone().filter(|_| !kind.is_durable());
        for seated in 0..count {
            seating.seat_one(|_| true).ok_or_else(|| {
                format!(
                    "{seated} of {count} {kind}s: there is no standby, and no foreman can start one"
                )
            })?;
        }

        if seating.replicates_logs && wanted.separates_logs && count <= wanted.replication.max(3) {
            seating.unseat_idle_logs();
        }
        if kind == ServiceKind::Log && wanted.avoids_merges {
            seating.seat_surplus_logs();
        }

        // A team has one member on each node, so a second storage there is of use only to further shards.
        if kind == ServiceKind::Storage && count <= wanted.config_team.max(wanted.replication) {
            let mut nodes = BTreeSet::new();
            seating.seats.retain(|seat| nodes.insert(seat.service().node.clone()));
        }

        // If the sequencer could not join the director, the others join the sequencer.
        if kind == ServiceKind::Sequencer && home.is_some() {
            home = seating.seats.first().map(|seat| seat.service().node.clone());
        }
        placement.degraded.extend(seating.degraded(count));
        placement.seats.insert(kind, seating.seats);
    }
    Ok(placement)
}

/// One kind's seats while they are filled, one after the other with the best that is left.
struct Seating<'a> {
    kind: ServiceKind,
    /// Whether nodes that are not being drained are enough.
    can_leave: bool,
    keeps_logs: bool,
    /// Whether a second worker on a node adds no copy.
    separates_nodes: bool,
    /// Whether these are logs, and each tag has several.
    replicates_logs: bool,
    sites: &'a [Site],
    candidates: Vec<&'a Candidate>,
    seats: Vec<Seat>,
    by_zone: BTreeMap<&'a Zone, usize>,
    by_node: BTreeMap<&'a NodeId, usize>,
    /// Nodes to avoid because they have a log.
    log_nodes: BTreeSet<NodeId>,
    /// Nodes to avoid because they have another stage of the commit path.
    busy_nodes: BTreeSet<NodeId>,
    /// Nodes to avoid because their work grows with the cluster: those of the director and the config team.
    central_nodes: BTreeSet<NodeId>,
    /// The preferred node for the first seat. Further ones exist to add capacity, and so are spread.
    home: Option<NodeId>,
}

/// What makes one seat better than another; the least is the best.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    avoided: bool,
    /// Whether all logs so far are on its node, so that commits would still be on only one.
    is_only_node: bool,
    /// Whether it would copy much before the epoch can begin.
    copies_much: bool,
    /// Whether its node is being drained, and there are enough others.
    leaves: bool,
    /// Whether its node has a worker of this kind already, and a second one adds no copy.
    shares_node: bool,
    /// For what is durable: copies in the same zone so far.
    zone: usize,
    /// Whether its node is being drained.
    draining: bool,
    /// Whether it would put new data on a disk that is nearly full.
    lacks_space: bool,
    away_from_home: bool,
    /// For what keeps nothing: whether it would sit with a suspect.
    suspect: bool,
    beside_log: bool,
    /// Whether stages are kept apart, and its node has one already.
    is_busy: bool,
    /// Whether its node is a central one. A log that is there already stays.
    is_central: bool,
    choice: Choice,
    /// Workers of this kind on the same node so far.
    node: usize,
    service: ServiceRef,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Choice {
    Kept,
    Fresh,
    Leftover,
    Made,
}

impl<'a> Seating<'a> {
    fn new(
        kind: ServiceKind,
        wanted: Wanted,
        sites: &'a [Site],
        candidates: &'a [Candidate],
    ) -> Seating<'a> {
        let candidates: Vec<&Candidate> =
            candidates.iter().filter(|one| one.service.kind() == kind).collect();
        let can = |site: &&Site| {
            let mut here = candidates.iter().filter(|one| one.service.node == site.node);
            !site.draining && (site.makes.contains(&kind) || here.next().is_some())
        };
        let needed = if kind.is_durable() { wanted.replication } else { 1 };
        let can_leave = sites.iter().filter(can).count() >= needed;
        let keeps_logs = wanted.keeps_logs && kind == ServiceKind::Log;
        let (seats, by_zone, by_node) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        Seating {
            kind,
            can_leave,
            keeps_logs,
            separates_nodes: kind == ServiceKind::Storage
                || (wanted.separates_logs && kind == ServiceKind::Log),
            replicates_logs: wanted.replication >= 2 && kind == ServiceKind::Log,
            sites,
            candidates,
            seats,
            by_zone,
            by_node,
            log_nodes: BTreeSet::new(),
            busy_nodes: BTreeSet::new(),
            central_nodes: BTreeSet::new(),
            home: None,
        }
    }

    fn rank(&self, site: &Site, choice: Choice, service: ServiceRef) -> Rank {
        let durable = self.kind.is_durable();
        let shares_node = self.separates_nodes && self.by_node.contains_key(&site.node);
        Rank {
            avoided: site.avoided && self.kind != ServiceKind::Storage,
            is_only_node: self.replicates_logs
                && self.by_node.len() == 1
                && self.by_node.contains_key(&site.node),
            leaves: site.draining && self.can_leave,
            copies_much: self.keeps_logs && (choice != Choice::Kept || shares_node),
            shares_node,
            zone: if durable { self.by_zone.get(&site.zone).copied().unwrap_or(0) } else { 0 },
            draining: site.draining,
            lacks_space: durable && choice != Choice::Kept && site.is_nearly_full,
            away_from_home: self.seats.is_empty()
                && self.home.as_ref().is_some_and(|home| *home != site.node),
            suspect: !durable && site.suspect,
            beside_log: self.log_nodes.contains(&site.node),
            is_busy: self.busy_nodes.contains(&site.node)
                || (!self.busy_nodes.is_empty() && self.by_node.contains_key(&site.node)),
            is_central: choice != Choice::Kept && self.central_nodes.contains(&site.node),
            choice,
            node: self.by_node.get(&site.node).copied().unwrap_or(0),
            service,
        }
    }

    /// The lowest name of the kind that is free on the site.
    fn free_name(&self, site: &Site) -> ServiceRef {
        let mut name = ServiceName::new(self.kind, 1);
        let is_seated = |name| {
            let is_it =
                |seat: &Seat| seat.service().name == name && seat.service().node == site.node;
            self.seats.iter().any(is_it)
        };
        while site.taken.contains(&name) || is_seated(name) {
            name.number += 1;
        }
        ServiceRef::new(name, site.node.clone())
    }

    /// Gives up the new logs beside a kept one that has every tag. They would get no tag, and starting one takes many syncs.
    fn unseat_idle_logs(&mut self) {
        let mut kept = Vec::new();
        for seat in &self.seats {
            if let Seat::Taken(log) = seat
                && !log.holds.is_empty()
            {
                kept.push(log.clone());
            }
        }
        let tags: BTreeSet<&Tag> = kept.iter().flat_map(|log| &log.holds).collect();
        let complete = kept.iter().filter(|log| log.holds.len() == tags.len());
        let complete_nodes: BTreeSet<&NodeId> = complete.map(|log| &log.service.node).collect();

        if complete_nodes.len() >= 2 {
            self.seats.retain(|seat| {
                let is_kept = kept.iter().any(|log| log.service == *seat.service());
                is_kept || !complete_nodes.contains(&seat.service().node)
            });
        }
    }

    /// Seats the logs that spare the others a merge: every remaining one with data, and the new ones that the sites ask for.
    fn seat_surplus_logs(&mut self) {
        let is_kept = |rank: &Rank| rank.choice == Choice::Kept && !rank.avoided && !rank.leaves;
        while self.seat_one(is_kept).is_some() {}

        let sites = self.sites;
        for site in sites.iter().filter(|site| site.adds_log && !site.avoided) {
            let is_new = |seat: &Seat| !matches!(seat, Seat::Taken(log) if !log.holds.is_empty());
            let has_new = self.seats.iter().any(|it| it.service().node == site.node && is_new(it));
            if !has_new {
                // If the node cannot start one, its kept log merges after all.
                self.seat_one(|rank| rank.service.node == site.node && rank.choice != Choice::Kept);
            }
        }
    }

    /// Fills one seat with the best worker that `is_eligible` accepts. Returns `None` if there is none.
    fn seat_one(&mut self, is_eligible: impl Fn(&Rank) -> bool) -> Option<()> {
        let sites = self.sites;
        let standbys = self.candidates.iter().filter_map(|candidate| {
            let site = sites.iter().find(|site| site.node == candidate.service.node)?;
            let choice = if !candidate.holds.is_empty() {
                Choice::Kept
            } else if candidate.fresh {
                Choice::Fresh
            } else {
                Choice::Leftover
            };
            let seat = Seat::Taken((*candidate).clone());
            Some((self.rank(site, choice, candidate.service.clone()), site, seat))
        });
        let made = sites.iter().filter(|site| site.makes.contains(&self.kind)).map(|site| {
            let service = self.free_name(site);
            (self.rank(site, Choice::Made, service.clone()), site, Seat::Make { service })
        });
        let eligible = standbys.chain(made).filter(|(rank, ..)| is_eligible(rank));
        let (_, site, seat) = eligible.min_by(|(a, ..), (b, ..)| a.cmp(b))?;
        self.candidates.retain(|candidate| candidate.service != *seat.service());
        *self.by_zone.entry(&site.zone).or_default() += 1;
        *self.by_node.entry(&site.node).or_default() += 1;
        self.seats.push(seat);
        Some(())
    }

    fn degraded(&self, count: usize) -> Option<String> {
        let zones = self.by_zone.len();
        (self.kind.is_durable() && zones < count)
            .then(|| format!("{count} {}s are in {zones} zones", self.kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{pid, service};
    use proptest::prelude::*;

    const WANTED: Wanted = Wanted {
        logs: 3,
        storages: 3,
        commit_proxies: 1,
        resolvers: 1,
        replication: 3,
        config_team: 3,
        keeps_logs: false,
        avoids_merges: false,
        separates_logs: false,
        needs_two_log_nodes: false,
    };
    const WORKERS: [ServiceKind; 5] = [
        ServiceKind::Log,
        ServiceKind::Storage,
        ServiceKind::Sequencer,
        ServiceKind::CommitProxy,
        ServiceKind::Resolver,
    ];

    fn site(node: &str, zone: &str) -> Site {
        Site {
            node: node.parse().unwrap(),
            zone: zone.parse().unwrap(),
            makes: BTreeSet::from(WORKERS),
            taken: BTreeSet::new(),
            suspect: false,
            avoided: false,
            has_director: false,
            draining: false,
            is_nearly_full: false,
            has_config: false,
            adds_log: false,
        }
    }

    fn sites() -> Vec<Site> {
        ["node-1", "node-2", "node-3"].map(|node| site(node, node)).to_vec()
    }

    fn candidate(name: &str, holds: &[u32]) -> Candidate {
        let service = service(name);
        let store = service.kind().is_durable().then(|| StoreId(u128::from(service.name.number)));
        let pid = pid(service.node.as_str(), 5);
        let holds = holds.iter().map(|tag| Tag(*tag)).collect();
        Candidate { service, pid, store, fresh: true, holds }
    }

    fn names(placement: &Placement, kind: ServiceKind) -> Vec<String> {
        placement.seats[&kind]
            .iter()
            .map(|seat| match seat {
                Seat::Taken(candidate) => candidate.service.to_string(),
                Seat::Make { service } => format!("make {service}"),
            })
            .collect()
    }

    /// Three nodes of before, and a fourth; the third is being drained.
    fn draining() -> (Vec<Site>, Vec<Candidate>) {
        let mut sites = sites();
        sites.push(site("node-4", "node-4"));
        sites[2].draining = true;
        let logs = ["node-1", "node-2", "node-3"].map(|node| format!("log-1@{node}"));
        let mut candidates: Vec<Candidate> =
            logs.iter().map(|name| candidate(name, &[0, 1])).collect();
        candidates.push(candidate("resolver-1@node-3", &[]));
        (sites, candidates)
    }

    #[test]
    fn stateless_workers_leave_the_nodes_of_logs_in_a_large_cluster() {
        let proxy = |nodes: u32| {
            let sites: Vec<_> =
                (1..=nodes).map(|n| format!("node-{n}")).map(|it| site(&it, &it)).collect();
            let placement = place(WANTED, &sites, &[candidate("commit-proxy-1@node-1", &[])]);
            names(&placement.unwrap(), ServiceKind::CommitProxy)
        };
        assert_eq!(proxy(5), ["commit-proxy-1@node-1"]);
        assert_eq!(proxy(6), ["make commit-proxy-1@node-4"]);
    }

    #[test]
    fn several_proxies_stay_apart_from_the_sequencer_and_the_resolvers() {
        let sites: Vec<_> = (1..=6).map(|n| format!("node-{n}")).map(|it| site(&it, &it)).collect();
        let wanted = Wanted { commit_proxies: 2, resolvers: 2, ..WANTED };
        let placement = place(wanted, &sites, &[]).unwrap();

        let proxies = ["make commit-proxy-1@node-5", "make commit-proxy-1@node-6"];
        assert_eq!(names(&placement, ServiceKind::Sequencer), ["make sequencer-1@node-4"]);
        assert_eq!(names(&placement, ServiceKind::CommitProxy), proxies);

        // No node is free for the second resolver.
        let resolvers = ["make resolver-1@node-4", "make resolver-1@node-5"];
        assert_eq!(names(&placement, ServiceKind::Resolver), resolvers);
    }

    #[test]
    fn new_workers_of_a_large_cluster_avoid_the_config_team_and_the_director() {
        let mut sites: Vec<_> =
            (11..=22).map(|n| format!("node-{n}")).map(|it| site(&it, &it)).collect();
        sites[3].has_director = true;
        let first = place(WANTED, &sites, &[]).unwrap();
        let logs = ["make log-1@node-15", "make log-1@node-16", "make log-1@node-17"];
        assert_eq!(names(&first, ServiceKind::Log), logs);
        assert_eq!(names(&first, ServiceKind::CommitProxy), ["make commit-proxy-1@node-18"]);
        let small = place(WANTED, &sites[..11], &[]).unwrap();
        assert_eq!(names(&small, ServiceKind::Log)[0], "make log-1@node-11");

        sites[..3].iter_mut().for_each(|site| site.has_config = true);
        let kept = [candidate("log-1@node-11", &[0, 1])];
        let later = place(Wanted { storages: 0, ..WANTED }, &sites, &kept).unwrap();
        assert_eq!(names(&later, ServiceKind::Log), ["log-1@node-11", logs[0], logs[1]]);
    }

    #[test]
    fn a_small_cluster_keeps_its_stateless_workers_together() {
        let mut sites = sites();
        sites[2].has_director = true;
        let standbys = [candidate("sequencer-1@node-2", &[]), candidate("resolver-1@node-1", &[])];
        let nodes = |sites: &[Site]| {
            let placement = place(WANTED, sites, &standbys).unwrap();
            [ServiceKind::Sequencer, ServiceKind::CommitProxy, ServiceKind::Resolver]
                .map(|kind| placement.seats[&kind][0].service().node.to_string())
        };
        assert_eq!(nodes(&sites), ["node-3"; 3]);

        sites[2].avoided = true;
        assert_eq!(nodes(&sites), ["node-2"; 3]);
    }

    #[test]
    fn an_avoided_node_gets_no_seat_on_the_commit_path() {
        let (mut sites, (_, candidates)) = (sites(), draining());
        sites[2].avoided = true;
        let placement = place(Wanted { keeps_logs: true, ..WANTED }, &sites, &candidates).unwrap();
        let logs = ["log-1@node-1", "log-1@node-2", "make log-2@node-1"];
        assert_eq!(names(&placement, ServiceKind::Log), logs);
        assert_eq!(names(&placement, ServiceKind::Resolver), ["make resolver-1@node-1"]);
    }

    #[test]
    fn a_stopping_node_keeps_its_log_if_only_one_other_node_can_have_any() {
        let (mut sites, (_, candidates)) = (sites(), draining());
        let vacated = BTreeSet::from([sites[0].node.clone()]);
        let keeps_log = |sites: &[Site], candidates: &[Candidate]| {
            let placement = place_without(&vacated, WANTED, sites, candidates).unwrap();
            names(&placement, ServiceKind::Log).contains(&"log-1@node-1".to_owned())
        };
        assert!(!keeps_log(&sites, &candidates));

        sites[2].makes.clear();
        assert!(keeps_log(&sites, &candidates[..2]));
    }

    #[test]
    fn an_avoided_node_keeps_its_log_if_only_one_other_node_can_have_any() {
        let (mut sites, (_, candidates)) = (sites(), draining());
        sites[0].avoided = true;
        sites[2].makes.clear();

        let placement = place_without(&BTreeSet::new(), WANTED, &sites, &candidates[..2]).unwrap();
        assert!(names(&placement, ServiceKind::Log).contains(&"log-1@node-1".to_owned()));
    }

    #[test]
    fn no_preference_puts_all_logs_on_one_node() {
        let kept =
            ["log-1@node-1", "log-2@node-1", "log-3@node-1"].map(|log| candidate(log, &[0, 1]));
        for (zone, keeps_logs, draining) in
            [("a", false, false), ("b", true, false), ("a", false, true)]
        {
            let sites = [site("node-1", "a"), Site { draining, ..site("node-2", zone) }];
            let placement = place(Wanted { keeps_logs, ..WANTED }, &sites, &kept).unwrap();
            let logs = ["log-1@node-1", "make log-1@node-2", "log-2@node-1"];
            assert_eq!(names(&placement, ServiceKind::Log), logs);
        }
    }

    #[test]
    fn a_recovery_waits_for_a_second_node_only_if_the_logs_need_one() {
        let (mut sites, (_, candidates)) = (sites(), draining());
        sites.pop();
        sites[1].makes.clear();
        let is_placed = |needs_two_log_nodes, candidates: &[Candidate]| {
            let wanted = Wanted { needs_two_log_nodes, ..WANTED };
            place_without(&BTreeSet::new(), wanted, &sites, candidates).is_ok()
        };

        assert!(is_placed(true, &candidates[..2]));
        assert!(!is_placed(true, &candidates[..1]));
        assert!(is_placed(false, &candidates[..1]));
    }

    #[test]
    fn a_node_that_is_drained_is_left_even_by_what_is_healthy() {
        let (sites, candidates) = draining();
        let placement = place(WANTED, &sites, &candidates).unwrap();
        let logs = ["log-1@node-1", "log-1@node-2", "make log-1@node-4"];
        assert_eq!(names(&placement, ServiceKind::Log), logs);
        assert_eq!(names(&placement, ServiceKind::Resolver), ["make resolver-1@node-1"]);
        // Even where there are fewer zones than logs.
        let wanted = Wanted { logs: 4, ..WANTED };
        let placement = place(wanted, &sites, &candidates).unwrap();
        assert!(!names(&placement, ServiceKind::Log).contains(&"log-1@node-3".to_owned()));
    }

    #[test]
    fn it_is_not_left_for_two_copies_on_one_node() {
        let (mut sites, candidates) = draining();
        sites.pop();
        let placement = place(WANTED, &sites, &candidates).unwrap();
        let logs = ["log-1@node-1", "log-1@node-2", "log-1@node-3"];
        assert_eq!(names(&placement, ServiceKind::Log), logs);
        assert_eq!(names(&placement, ServiceKind::Resolver), ["make resolver-1@node-1"]);
    }

    #[test]
    fn the_first_epoch_makes_everything_one_a_node() {
        let placement = place(WANTED, &sites(), &[]).unwrap();
        for (kind, expected) in [
            (ServiceKind::Log, vec!["log-1@node-1", "log-1@node-2", "log-1@node-3"]),
            (
                ServiceKind::Storage,
                vec!["storage-1@node-1", "storage-1@node-2", "storage-1@node-3"],
            ),
            (ServiceKind::Sequencer, vec!["sequencer-1@node-1"]),
            (ServiceKind::CommitProxy, vec!["commit-proxy-1@node-1"]),
            (ServiceKind::Resolver, vec!["resolver-1@node-1"]),
        ] {
            let expected: Vec<String> =
                expected.iter().map(|name| format!("make {name}")).collect();
            assert_eq!(names(&placement, kind), expected);
        }
        assert_eq!(placement.degraded, [""; 0]);
    }

    #[test]
    fn healthy_workers_are_kept_and_vacancies_go_to_standbys_in_another_zone() {
        let here = [
            candidate("log-1@node-1", &[0, 1]),
            candidate("log-1@node-2", &[0, 1]),
            candidate("log-2@node-1", &[]),
            candidate("log-4@node-3", &[]),
            candidate("sequencer-2@node-3", &[]),
        ];
        let placement = place(WANTED, &sites(), &here).unwrap();
        assert_eq!(
            names(&placement, ServiceKind::Log),
            ["log-1@node-1", "log-1@node-2", "log-4@node-3"]
        );
        assert_eq!(names(&placement, ServiceKind::Sequencer), ["sequencer-2@node-3"]);
    }

    #[test]
    fn a_lack_of_zones_degrades_and_does_not_refuse() {
        let two = &mut sites()[..2];
        two[0].taken.insert("log-1".parse().unwrap());
        two[1].taken.insert("log-1".parse().unwrap());
        let kept = [candidate("log-1@node-1", &[0]), candidate("log-1@node-2", &[0])];
        let placement = place(Wanted { storages: 0, ..WANTED }, two, &kept).unwrap();
        assert_eq!(
            names(&placement, ServiceKind::Log),
            ["log-1@node-1", "log-1@node-2", "make log-2@node-1"]
        );
        assert_eq!(placement.degraded, ["3 logs are in 2 zones"]);
        // When the zone is back, the next recovery undoes it.
        let mut kept = kept.to_vec();
        kept.push(candidate("log-2@node-1", &[0]));
        let placement = place(Wanted { storages: 0, ..WANTED }, &sites(), &kept).unwrap();
        assert_eq!(
            names(&placement, ServiceKind::Log),
            ["log-1@node-1", "log-1@node-2", "make log-1@node-3"]
        );
    }

    #[test]
    fn what_keeps_nothing_avoids_suspects_and_leftovers() {
        let mut sites = sites();
        sites[0].suspect = true;
        let mut leftover = candidate("resolver-1@node-2", &[]);
        leftover.fresh = false;
        let here = [
            candidate("sequencer-1@node-1", &[]),
            leftover.clone(),
            candidate("resolver-2@node-3", &[]),
            candidate("commit-proxy-1@node-1", &[]),
        ];
        let placement = place(WANTED, &sites, &here).unwrap();
        assert_eq!(names(&placement, ServiceKind::Sequencer), ["make sequencer-1@node-2"]);
        assert_eq!(names(&placement, ServiceKind::Resolver), ["resolver-2@node-3"]);
        // Rather one of those than none.
        let mut last = vec![sites[0].clone()];
        last[0].makes.clear();
        let wanted = Wanted { logs: 0, storages: 0, ..WANTED };
        let missing = place(wanted, &last, &here).unwrap_err();
        assert_eq!(missing, "0 of 1 resolvers: there is no standby, and no foreman can start one");
        let mut here = here.to_vec();
        here.push(Candidate { service: service("resolver-1@node-1"), ..leftover });
        let placement = place(wanted, &last, &here).unwrap();
        assert_eq!(names(&placement, ServiceKind::Sequencer), ["sequencer-1@node-1"]);
        assert_eq!(names(&placement, ServiceKind::Resolver), ["resolver-1@node-1"]);
    }

    #[test]
    fn logs_that_hold_much_are_kept_in_whatever_zone() {
        let kept =
            ["log-1@node-1", "log-2@node-1", "log-1@node-2"].map(|log| candidate(log, &[0, 1]));
        let heavy = Wanted { keeps_logs: true, ..WANTED };
        let logs = |wanted| {
            let placement = place(wanted, &sites(), &kept).unwrap();
            let seats = &placement.seats[&ServiceKind::Log];
            seats
                .iter()
                .filter(|seat| matches!(seat, Seat::Taken(log) if !log.holds.is_empty()))
                .count()
        };
        assert_eq!((logs(WANTED), logs(heavy)), (2, 3));
    }

    #[test]
    fn no_log_is_started_beside_one_that_has_every_tag() {
        let wanted = Wanted { separates_logs: true, ..WANTED };
        let count = |second: &[u32], nodes: usize| {
            let kept = [candidate("log-1@node-1", &[0, 1]), candidate("log-1@node-2", second)];
            place(wanted, &sites()[..nodes], &kept).unwrap().seats[&ServiceKind::Log].len()
        };
        assert_eq!([count(&[0, 1], 2), count(&[0, 1], 3), count(&[0], 2)], [2, 3, 3]);
    }

    #[test]
    fn a_backlog_keeps_surplus_logs_and_adds_those_that_sites_ask_for() {
        let kept = ["log-1@node-1", "log-1@node-2", "log-1@node-3"].map(|it| candidate(it, &[1]));
        let mut sites = sites();
        sites.iter_mut().for_each(|site| site.taken = BTreeSet::from([kept[0].service.name]));
        let logs = |avoids_merges, sites: &[Site]| {
            let wanted = Wanted { logs: 2, avoids_merges, separates_logs: true, ..WANTED };
            names(&place(wanted, sites, &kept).unwrap(), ServiceKind::Log)
        };

        assert_eq!(logs(false, &sites), ["log-1@node-1", "log-1@node-2"]);
        assert_eq!(logs(true, &sites), ["log-1@node-1", "log-1@node-2", "log-1@node-3"]);

        sites[0].adds_log = true;
        sites[2].avoided = true;
        assert_eq!(logs(true, &sites), ["log-1@node-1", "log-1@node-2", "make log-2@node-1"]);

        sites[0].makes.remove(&ServiceKind::Log);
        assert_eq!(logs(true, &sites), ["log-1@node-1", "log-1@node-2"]);
    }

    proptest! {
        /// Any nodes, zones and kept logs: every seat is filled once, zones are used as evenly as
        /// can be, and what is made takes its seat the next time.
        #[test]
        fn seats_are_filled_once_evenly_and_stably(
            zones in proptest::collection::vec(0u8..4, 1..6),
            kept in proptest::collection::btree_set((0usize..6, 1u32..3), 0..6),
            logs in 1usize..8,
        ) {
            let mut sites: Vec<Site> = zones
                .iter()
                .enumerate()
                .map(|(index, zone)| site(&format!("node-{index}"), &format!("zone-{zone}")))
                .collect();
            let kept: Vec<Candidate> = kept
                .iter()
                .filter(|(node, _)| *node < sites.len())
                .map(|(node, number)| candidate(&format!("log-{number}@node-{node}"), &[0, 1]))
                .collect();
            for log in &kept {
                let at = sites.iter_mut().find(|site| site.node == log.service.node).unwrap();
                at.taken.insert(log.service.name);
            }
            let wanted = Wanted { logs, ..WANTED };
            let placement = place(wanted, &sites, &kept).unwrap();
            let seats = &placement.seats[&ServiceKind::Log];
            let services: BTreeSet<&ServiceRef> = seats.iter().map(Seat::service).collect();
            prop_assert_eq!(services.len(), logs);
            let mut by_zone: BTreeMap<&Zone, usize> =
                sites.iter().map(|site| (&site.zone, 0)).collect();
            for service in services {
                let site = sites.iter().find(|site| site.node == service.node).unwrap();
                *by_zone.get_mut(&site.zone).unwrap() += 1;
            }
            let (least, most) = (by_zone.values().min().unwrap(), by_zone.values().max().unwrap());
            prop_assert!(most - least <= 1, "{:?}", by_zone);

            let mut all = kept.clone();
            for service in placement.to_make() {
                all.push(candidate(&service.to_string(), &[]));
                let at = sites.iter_mut().find(|site| site.node == service.node).unwrap();
                at.taken.insert(service.name);
            }
            let again = place(wanted, &sites, &all).unwrap();
            prop_assert_eq!(again.to_make().count(), 0);
            for (kind, seats) in &placement.seats {
                let one: Vec<_> = seats.iter().map(Seat::service).collect();
                let two: Vec<_> = again.seats[kind].iter().map(Seat::service).collect();
                prop_assert_eq!(one, two);
            }
        }
    }
}
