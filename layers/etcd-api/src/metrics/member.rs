//! The state of this member: its leader, its node's share of the data, and that node's resources.

use futures::future::join;
use plinth_api::common::DiskSpace;
use plinth_status::etcd_members::EtcdSurvey;
use plinth_telemetry::{Counter, Gauge, GaugeVec, MetricError, Metrics};

use crate::server::Server;

/// The first three vectors have their value in a label. The others have no labels, but unlike plain gauges, they can be
/// absent while their value is unknown.
pub(super) struct MemberMetrics {
    id: GaugeVec,
    server_version: GaugeVec,
    cluster_version: GaugeVec,
    has_leader: Gauge,
    is_leader: Gauge,
    leader_changes: Counter,
    watchers: Gauge,
    keys: GaugeVec,
    size: GaugeVec,
    size_in_use: GaugeVec,
    quota: GaugeVec,
    memory: GaugeVec,
}

impl MemberMetrics {
    pub(super) fn new(metrics: &Metrics) -> Result<MemberMetrics, MetricError> {
        Ok(MemberMetrics {
            id: metrics.gauge_vec(
                "etcd_server_id",
                "1, with this member's id",
                &["server_id"],
            )?,
            server_version: metrics.gauge_vec(
                "etcd_server_version",
                "1, with the release of etcd that this gateway reports",
                &["server_version"],
            )?,
            cluster_version: metrics.gauge_vec(
                "etcd_cluster_version",
                "1, with the first two numbers of that release",
                &["cluster_version"],
            )?,
            has_leader: metrics.gauge(
                "etcd_server_has_leader",
                "1 if this gateway reaches the cluster, and the coordinators have a leader",
            )?,
            is_leader: metrics
                .gauge("etcd_server_is_leader", "1 if Status names this gateway as the leader")?,
            leader_changes: metrics.counter(
                "etcd_server_leader_changes_seen_total",
                "The coordinators' terms in which a scrape or a Status has found a leader",
            )?,
            watchers: metrics
                .gauge("etcd_debugging_mvcc_watcher_total", "Open watches of etcd's clients")?,
            keys: metrics.gauge_vec(
                "etcd_debugging_mvcc_keys_total",
                "Estimated number of users' keys in the whole cluster",
                &[],
            )?,
            size: metrics.gauge_vec(
                "etcd_mvcc_db_total_size_in_bytes",
                "Estimated bytes of the keys and values on this node, without history or compression",
                &[],
            )?,
            size_in_use: metrics.gauge_vec(
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "The same as etcd_mvcc_db_total_size_in_bytes, because storages reclaim space by themselves",
                &[],
            )?,
            quota: metrics.gauge_vec(
                "etcd_server_quota_backend_bytes",
                "The size of this node's keys and values, plus the free space above its disk's reserve",
                &[],
            )?,
            memory: metrics.gauge_vec(
                "process_resident_memory_bytes",
                "Resident memory of the node's foreman and the services that it has started, without mapped files",
                &[],
            )?,
        })
    }

    /// Only one update may run at a time.
    pub(super) async fn update(&self, server: &Server, survey: &EtcdSurvey) {
        let config = server.config();
        self.id.with_label_values(&[format!("{:x}", server.member_id)]).set(1);
        self.server_version.with_label_values(&[config.version.as_str()]).set(1);
        self.cluster_version.with_label_values(&[config.series()]).set(1);

        let (members, observer) = (&server.members, &server.gateway.observer);
        let is_cut_off = server.is_cut_off();
        let (leader, sizes) =
            join(members.leader(observer, is_cut_off), members.sizes(observer, is_cut_off)).await;

        let own = server.gateway.context.service();
        self.has_leader.set(i64::from(leader.member.is_some()));
        self.is_leader.set(i64::from(leader.member.as_ref() == Some(own)));
        self.leader_changes.inc_by(leader.changes.saturating_sub(self.leader_changes.get()));

        let (_, watchers) = server.gateway.engine.open_watches();
        self.watchers.set(i64::try_from(watchers).unwrap_or(i64::MAX));

        // A node that has no data and no space has no quota to compare its size with.
        let resources = survey.own_node.as_ref().and_then(|report| report.resources);
        let (size, disk) = (sizes.map(|it| it.node_bytes), resources.and_then(|it| it.disk));
        let quota = size.zip(disk).map(|(size, disk)| quota(size, disk));
        show(&self.keys, sizes.map(|it| it.keys));
        show(&self.size, size);
        show(&self.size_in_use, size);
        show(&self.quota, quota.filter(|bytes| *bytes > 0));
        show(&self.memory, resources.map(|it| it.memory_bytes));
    }
}

/// Returns the size at which data that now has `size` bytes fills a disk.
fn quota(size: u64, disk: DiskSpace) -> u64 {
    size + disk.free_bytes.saturating_sub(disk.reserve())
}

fn show(gauge: &GaugeVec, value: Option<u64>) {
    match value {
        Some(value) => {
            gauge.with_label_values::<&str>(&[]).set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        None => gauge.reset(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_reaches_the_quota_when_the_disk_reaches_its_reserve() {
        let disk = |free_gib: u64| DiskSpace { free_bytes: free_gib << 30, total_bytes: 100 << 30 };
        assert_eq!(quota(10 << 30, disk(7)), 15 << 30);
        assert_eq!(quota(15 << 30, disk(2)), 15 << 30);
        assert_eq!(quota(16 << 30, disk(1)), 16 << 30);
    }
}
