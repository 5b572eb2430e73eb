//! Whether there is room for more data. Pure.
//!
//! A store on a full disk can't even delete: that, too, is written first. So part of each disk is a reserve,
//! for deletions, for what frees their room, and for the orders of operators. Where it is touched,
//! commits that add data are refused until there is room again.
//!
//! One node is no reason for that where there are several copies: if its disk does fill up, the others go on
//! without it, as if it were off.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::common::DiskSpace;
use plinth_api::shortcomings::{Shortcoming, sentences};
use plinth_system_config::{Layout, StorageTeam};
use plinth_types::{NodeId, ServiceRef};

/// How long a node still counts as present after it last reported its disk, so that one late response refuses no writes.
const NODE_ABSENCE: Duration = Duration::from_secs(5);
/// How long a new epoch waits for a node's first report. This is shorter, because the node may already have been down.
const FIRST_RESPONSE: Duration = Duration::from_secs(1);

/// Tracks whether a third node could stand in for one whose disk is full.
#[derive(Default)]
pub(crate) struct SpareNode {
    /// When at least three nodes last reported their disks, since the start of the epoch.
    last_seen: Option<Duration>,
}

impl SpareNode {
    /// Returns true if there is a third node. `awaited` has the nodes with a call in flight.
    pub(crate) fn update(
        &mut self,
        now: Duration,
        reported: &BTreeSet<&NodeId>,
        awaited: &BTreeSet<&NodeId>,
    ) -> bool {
        if reported.len() > 2 {
            self.last_seen = Some(now);
        }

        match self.last_seen {
            Some(seen) => now <= seen + NODE_ABSENCE,
            None => now <= FIRST_RESPONSE && reported.union(awaited).count() > 2,
        }
    }
}

/// What follows from the disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskLimits {
    /// Why no data may be added; none where it may.
    pub(crate) refusal: Option<String>,
    /// The disks whose reserve is touched.
    pub(crate) short: Vec<Shortcoming>,
    /// Whether some disk is near it.
    pub(crate) is_close: bool,
    nodes: BTreeSet<NodeId>,
}

impl DiskLimits {
    /// Withdraws the refusal unless the full nodes share a shard or its logs.
    pub(crate) fn refuse_only_for_one_team(&mut self, layout: &Layout<ServiceRef>, copies: u32) {
        let (nodes, spared) = (&self.nodes, usize::from(copies > 1));
        let is_short = |team: &StorageTeam<ServiceRef>| {
            let storages = team.members.iter().filter(|it| nodes.contains(&it.service.node));
            let logs = layout.logs_of(team.tag).filter(|it| nodes.contains(&it.service.node));
            storages.count().max(logs.count()) > spared
        };
        self.refusal.take_if(|_| !layout.storage_teams.iter().any(is_short));
    }
    /// Judges by the disks of the epoch's logs and storages. `copies` is how many there are of each key.
    /// A service that does not answer is missing.
    pub(crate) fn next(&self, disks: &BTreeMap<ServiceRef, DiskSpace>, copies: u32) -> DiskLimits {
        let mut next = DiskLimits::default();
        let mut worst: BTreeMap<&NodeId, (&ServiceRef, &DiskSpace)> = BTreeMap::new();
        for (service, disk) in disks {
            let reserve = disk.reserve();
            next.is_close |= disk.free_bytes < 2 * reserve;
            // Once it is touched a little more must be free, so that writes do not stop and go.
            let margin = if self.nodes.contains(&service.node) { reserve / 4 } else { 0 };
            if disk.free_bytes < reserve + margin {
                let found = worst.entry(&service.node).or_insert((service, disk));
                if disk.free_bytes < found.1.free_bytes {
                    *found = (service, disk);
                }
            }
        }
        for (service, disk) in worst.values() {
            next.short.push(Shortcoming::FullDisk {
                service: (*service).clone(),
                free_mib: disk.free_bytes >> 20,
                reserve_mib: disk.reserve() >> 20,
            });
        }
        next.nodes = worst.into_keys().cloned().collect();
        let spared = usize::from(copies > 1);
        next.refusal = (next.nodes.len() > spared).then(|| sentences(&next.short).join("; "));
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn disks(free: &[u64], total: u64) -> BTreeMap<ServiceRef, DiskSpace> {
        let disk = |(node, free): (usize, &u64)| {
            let service = format!("storage-1@node-{node}").parse().unwrap();
            (service, DiskSpace { free_bytes: free * MIB, total_bytes: total * MIB })
        };
        free.iter().enumerate().map(disk).collect()
    }

    #[test]
    fn data_is_refused_once_two_nodes_are_short_and_until_one_has_room_again() {
        let room = DiskLimits::default().next(&disks(&[5_000, 5_000, 5_000], 100_000), 3);
        assert_eq!(room, DiskLimits::default());
        let room = room.next(&disks(&[2_047, 3_000, 5_000], 100_000), 3);
        assert_eq!((room.refusal.as_deref(), room.short.len(), room.is_close), (None, 1, true));
        let room = room.next(&disks(&[100, 2_047, 5_000], 100_000), 3);
        let refusal = room.refusal.clone().unwrap();
        assert!(refusal.contains("storage-1@node-0 has 100 MiB left"), "{refusal}");
        // A little more than the reserve is not enough.
        let room = room.next(&disks(&[100, 2_100, 5_000], 100_000), 3);
        assert!(room.refusal.is_some());
        let room = room.next(&disks(&[100, 2_600, 5_000], 100_000), 3);
        assert_eq!((room.refusal, room.short.len()), (None, 1));
    }

    #[test]
    fn a_recovery_does_not_make_an_absent_node_count_again() {
        let nodes: Vec<NodeId> = ["a", "b", "c"].map(|it| it.parse().unwrap()).to_vec();
        let (two, three) = (nodes[..2].iter().collect(), nodes.iter().collect());
        let (none, seconds) = (BTreeSet::new(), Duration::from_secs);

        // The third node is down, or does not respond.
        assert!(!SpareNode::default().update(seconds(0), &two, &none));
        let mut spare = SpareNode::default();
        assert!(spare.update(seconds(0), &two, &three));
        assert!(!spare.update(seconds(2), &two, &three));

        // Once it has responded, it may be late.
        assert!(spare.update(seconds(3), &three, &none));
        assert!(spare.update(seconds(8), &two, &none));
        assert!(!spare.update(seconds(9), &two, &three));
    }

    #[test]
    fn a_single_copy_must_have_room() {
        assert!(DiskLimits::default().next(&disks(&[100], 100_000), 1).refusal.is_some());
        assert!(DiskLimits::default().next(&disks(&[100], 100_000), 3).refusal.is_none());
    }

    #[test]
    fn a_small_disk_has_a_small_reserve() {
        for (total, reserve) in [(300, 64), (1_000, 100), (10_000, 1_000), (1_000_000, 2_048)] {
            let next = |free| DiskLimits::default().next(&disks(&[free], total), 1).refusal;
            assert_eq!((next(reserve), next(reserve - 1).is_some()), (None, true), "{total}");
        }
    }
}
