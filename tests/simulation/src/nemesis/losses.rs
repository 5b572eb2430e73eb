//! Losses from which a cluster may not recover without an operator.

use std::time::Duration;

use plinth_types::ServiceRef;
use turmoil::Sim;

use super::{Kind, Nemesis};
use crate::cluster::{Cluster, Node};

/// Kills every log but `survivor` and deletes its directory, also on nodes without power.
pub(super) fn lose_logs(cluster: &Cluster, survivor: Option<&ServiceRef>) {
    let logs = cluster.nodes().iter().flat_map(Node::stored_logs);
    logs.filter(|log| Some(log) != survivor).for_each(|log| cluster.wipe(&log));
}

impl Nemesis {
    /// Takes the power of all nodes until `until`. Afterwards only the logs have the configuration.
    pub(super) fn lose_config(
        &mut self,
        sim: &mut Sim<'_>,
        cluster: &mut Cluster,
        until: Duration,
    ) {
        self.lost_config = true;
        // From here on each log is needed as it is, until the next epoch is recorded.
        self.kinds.retain(|kind| *kind != Kind::CorruptBlock);
        self.take_all_power(sim, cluster, until);
        cluster.lose_coordinators();
        cluster.damage_kept_configs();
        let mut record = self.history.record();
        (record.is_wiped, record.lost_config) = (true, true);
    }

    pub(super) fn take_directories(&mut self, cluster: &Cluster, storages: &[ServiceRef]) {
        for storage in storages {
            self.taken.extend(cluster.image(storage).map(|image| (storage.clone(), image)));
            cluster.wipe(storage);
        }
    }

    pub(super) fn return_directories(&mut self, sim: &mut Sim<'_>, cluster: &mut Cluster) {
        for (storage, image) in std::mem::take(&mut self.taken) {
            // A foreman looks for directories when it starts.
            self.take_power(sim, cluster, &storage.node, false, self.later(sim.elapsed()));
            let is_back =
                cluster.node(&storage.node).is_ok_and(|it| it.disk.put_back(&image).is_ok());
            assert!(is_back, "cannot return the directory of {storage}");
        }
    }
}
