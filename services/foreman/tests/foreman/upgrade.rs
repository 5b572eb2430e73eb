//! A foreman that starts beside nodes of earlier releases.

use plinth_api::foreman::{NodeReport, WORKERS, WorkersQuery};
use plinth_runtime::Runtime;
use plinth_system_config::FORMAT_LEVEL;
use serde_json::json;

use crate::world::World;

/// The report of a node whose release reads up to `level`.
fn report(node: &str, level: Option<u32>) -> NodeReport {
    let foreman = json!({"node": node, "os_pid": 1, "incarnation": format!("{:016x}", 1), "address": "127.0.0.1:1"});
    let report = json!({
        "node": node, "zone": node, "foreman": foreman, "cluster": null, "kinds": [], "workers": [], "settled": true,
        "format_level": level,
    });
    serde_json::from_value(report).unwrap()
}

/// Restarts node-1 in a cluster at `level`, and returns the reason if it refuses to run.
async fn refusal(world: &mut World, level: u32, reports: Vec<NodeReport>) -> Option<String> {
    world.reports.send_replace(reports);
    world.told.send_modify(|told| told.recorded.as_mut().unwrap().config.format_level = level);
    world.restart(|_, _| {}).await;

    if world.try_ask(WORKERS, &WorkersQuery::default()).await.is_ok() {
        return None;
    }
    let exit = world.exit.wait_for(Option::is_some).await.unwrap();
    exit.as_ref().map(|exit| exit.reason.clone())
}

#[tokio::test]
async fn a_rolling_upgrade_starts_from_the_previous_release_at_a_level_that_serves() {
    // The coordinators have no quorum.
    let mut world = World::start(Runtime::real(), false).await;
    let previous = || report("node-2", Some(27));

    assert_eq!(refusal(&mut world, 27, vec![previous()]).await, None);

    for level in [17, 26] {
        let reason = refusal(&mut world, level, vec![previous()]).await.unwrap();
        assert!(reason.contains(&format!("serves at format level {level}")), "{reason}");
        assert!(reason.contains("`plinth config raise`"), "{reason}");
        assert!(reason.contains("on a standby before its primary"), "{reason}");
    }

    for level in [None, Some(22), Some(26)] {
        let reports = vec![previous(), report("node-3", level)];
        let reason = refusal(&mut world, 27, reports).await.unwrap();
        assert!(reason.contains("node-3 runs a release before 0.5.0"), "{reason}");
    }
}

#[tokio::test]
async fn a_restart_of_the_whole_cluster_is_not_refused() {
    let mut world = World::start(Runtime::real(), true).await;
    let old = |node| report(node, Some(15));

    for reports in [
        vec![],
        vec![old("node-1")],
        vec![NodeReport { stopping: true, ..old("node-2") }],
        vec![report("node-2", Some(FORMAT_LEVEL)), old("node-3")],
    ] {
        assert_eq!(refusal(&mut world, 15, reports.clone()).await, None, "{reports:?}");
    }
}

#[tokio::test]
async fn legacy_versionstamps_prevent_only_a_rolling_upgrade() {
    let mut world = World::start(Runtime::real(), false).await;
    world.told.send_modify(|told| {
        told.recorded.as_mut().unwrap().config.parameters.legacy_versionstamps = 1;
    });

    let reason = refusal(&mut world, 27, vec![report("node-2", Some(27))]).await.unwrap();
    assert!(reason.contains("\"offset\": 0"), "{reason}");
    assert!(reason.contains("`plinth config set legacy_versionstamps=0`"), "{reason}");

    assert_eq!(refusal(&mut world, 27, vec![]).await, None);
}
