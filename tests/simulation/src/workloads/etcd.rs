//! The clients of etcd's API ([`EtcdModel`]), over its JSON transport.

use futures::future::join_all;
use plinth_test_histories::Anomaly;
use plinth_test_histories::model::{EtcdModel, Model};

use super::transactions::world;
use crate::cluster::ETCD_PORT;
use crate::inspector::CONVERGENCE;
use crate::scene::Scene;

/// Runs `sets` sets of clients, and checks what they saw once the cluster has recovered.
pub(super) async fn run(scene: Scene, model: Model, sets: usize) {
    let gateways =
        scene.gateways.iter().map(|(node, gateway)| (node.clone(), gateway.at_port(ETCD_PORT)));
    let etcd =
        EtcdModel::new(&model, world(Scene { gateways: gateways.collect(), ..scene.clone() }));
    join_all((0..sets).flat_map(|_| etcd.clients())).await;
    // The inspector reports a cluster that does not recover.
    if scene.any_gateway().ready(CONVERGENCE).await.is_ok()
        && let Err(Anomaly { name, seen }) = etcd.finish().await
    {
        scene.findings.report(&name, seen);
    }
}
