//! The clients of etcd's API ([`EtcdModel`]), over its JSON transport.

use futures::future::{join, join_all};
use plinth_test_histories::Anomaly;
use plinth_test_histories::model::{EtcdModel, Model};

use super::etcd_updates;
use super::transactions::world;
use crate::cluster::ETCD_PORT;
use crate::inspector::CONVERGENCE;
use crate::scene::Scene;

/// Runs `sets` sets of clients, and checks what they saw once the cluster has recovered.
pub(super) async fn run(scene: Scene, model: Model, sets: usize) {
    let gateways =
        scene.gateways.iter().map(|(node, gateway)| (node.clone(), gateway.at_port(ETCD_PORT)));
    let at_etcd = Scene { gateways: gateways.collect(), ..scene.clone() };
    let etcd = EtcdModel::new(&model, world(at_etcd.clone()));
    let clients = join_all((0..sets).flat_map(|_| etcd.clients()));
    let (_, contradiction) = join(clients, etcd_updates::run(at_etcd)).await;

    // The inspector reports a cluster that does not recover.
    if scene.any_gateway().ready(CONVERGENCE).await.is_ok()
        && let Err(Anomaly { name, seen }) = etcd.finish().await
    {
        scene.findings.report(&name, seen);
    }

    // A finding ends the run, so this one comes last. Otherwise it would hide whether the model notices its controls.
    scene.findings.report_all(etcd_updates::NAME, contradiction);
}
