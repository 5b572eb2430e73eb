//! The format level is raised by an operator while the epoch lasts, or by the first recovery on older data.

use http::HeaderValue;
use plinth_api::config::{LevelRaised, PatchQuery, PatchState, RAISE_LEVEL, RaiseLevel};
use plinth_api::director::STATUS;
use plinth_api::{CallError, ErrorCode, Nothing, Target};
use plinth_system_config::{
    Envelope, FORMAT_LEVEL, Parameters, Recorded, SERVED_LEVEL, decode_stored, encode_stored, keys,
    recorded_from_rows,
};
use plinth_types::ConfigVersion;

use crate::world::Neighbours;
use crate::{Director, LIMIT, one_epoch};

/// Changes every copy of the configuration, as if an earlier release had written it.
fn rewrite(neighbours: &Neighbours, change: impl Fn(&mut Recorded)) {
    let mut world = neighbours.world();
    let store = |recorded: &mut Option<Recorded>| {
        let recorded = recorded.as_mut().unwrap();
        change(recorded);
        *recorded = decode_stored(&encode_stored(recorded).unwrap()).unwrap();
    };
    store(&mut world.recorded);
    store(&mut world.ready);
    world.logs.values_mut().for_each(|log| store(&mut log.config));
}

/// What one epoch of a release that writes level 1 leaves behind.
async fn one_epoch_at_level_1() -> Neighbours {
    let neighbours = one_epoch().await;
    rewrite(&neighbours, |recorded| {
        recorded.config.format_level = 1;
        recorded.config.versions = Default::default();
        let coordinators = recorded.config.coordinators.iter_mut();
        coordinators.for_each(|coordinator| coordinator.address = None);
    });
    neighbours
}

/// The level that the configuration in `\xff/system` is written at, and what its row of its own says.
fn stored_levels(neighbours: &Neighbours) -> (u32, u32) {
    let world = neighbours.world();
    let config = world.row(keys::CONFIG).unwrap();
    let envelope = Envelope::open(config.as_bytes(), "plinth.system-config", FORMAT_LEVEL);
    let row = world.row(keys::CLUSTER_FORMAT_LEVEL).unwrap();
    (envelope.unwrap().level(), serde_json::from_slice(row.as_bytes()).unwrap())
}

impl Director {
    async fn raise(
        &self,
        dry_run: bool,
        version: ConfigVersion,
        order: &RaiseLevel,
    ) -> Result<LevelRaised, CallError> {
        let tag = HeaderValue::try_from(format!("\"{version}\"")).unwrap();
        let target = Target::from(self.context.pid());
        let path = PatchQuery { dry_run }.path(&RAISE_LEVEL);
        let answer = self.peers.conditional(&target, &RAISE_LEVEL, &path, &tag, order, LIMIT).await;
        answer.map(|answer| answer.body)
    }
}

fn to(level: u32) -> RaiseLevel {
    RaiseLevel { level, without: [].into() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_recovery_raises_an_old_level_once_no_node_reports_an_earlier_release() {
    let neighbours = one_epoch_at_level_1().await;
    let before = neighbours.world().recorded.clone().unwrap();
    // That release could read the new level, but its operator has not asked for it.
    neighbours.world().reads.insert("node-2".to_owned(), Some(SERVED_LEVEL));
    let director = Director::appointed(&neighbours, &[]).await;

    let target = Target::from(director.context.pid());
    let blocked = async {
        loop {
            let status = director.peers.call(&target, &STATUS, &Nothing {}, None, LIMIT).await;
            if let Some(blocker) = status.unwrap().blocker
                && blocker.description.contains("format level")
            {
                break blocker;
            }
            tokio::task::yield_now().await;
        }
    };
    let blocker = tokio::time::timeout(LIMIT, blocked).await.unwrap();
    assert_eq!(blocker.nodes, ["node-2".parse().unwrap()].into());
    assert_eq!(neighbours.world().recorded.as_ref(), Some(&before));

    neighbours.world().reads.clear();
    let raised = director.until_ready().await.recorded;
    raised.validate_after(&before).unwrap();
    assert_eq!(stored_levels(&neighbours), (SERVED_LEVEL, SERVED_LEVEL));
    assert!(raised.config.versions.epoch_start.is_some());
    let parameters =
        Parameters { forbid_standbys: 1, legacy_versionstamps: 1, ..before.config.parameters };
    assert_eq!(raised.config.parameters, parameters);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_recovery_keeps_legacy_versionstamps_and_still_allows_standbys() {
    for level in [22, SERVED_LEVEL] {
        let neighbours = one_epoch().await;
        rewrite(&neighbours, |recorded| {
            recorded.config.format_level = level;
            recorded.config.parameters.legacy_versionstamps = 1;
        });
        let parameters = neighbours.world().recorded.clone().unwrap().config.parameters;

        let director = Director::appointed(&neighbours, &[]).await;
        assert_eq!(director.until_ready().await.recorded.config.parameters, parameters);
        assert_eq!(stored_levels(&neighbours), (SERVED_LEVEL, SERVED_LEVEL));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_level_is_raised_in_storage_before_it_is_answered_and_every_later_director_keeps_it() {
    let neighbours = one_epoch_at_level_1().await;
    let director = Director::appointed(&neighbours, &[]).await;
    let before = director.until_ready().await.recorded;
    let version = before.config.config_version;
    assert_eq!(stored_levels(&neighbours), (SERVED_LEVEL, SERVED_LEVEL));

    let would = director.raise(true, version, &to(FORMAT_LEVEL)).await.unwrap();
    assert_eq!((would.state, would.config_version), (PatchState::DryRun, version));
    assert_eq!((would.from, would.level), (SERVED_LEVEL, FORMAT_LEVEL));
    let same = director.raise(false, version, &to(SERVED_LEVEL)).await.unwrap();
    assert_eq!((same.state, same.config_version), (PatchState::Unchanged, version));
    assert_eq!(neighbours.world().recorded.as_ref(), Some(&before));

    neighbours.world().journal.clear();
    let made = director.raise(false, version, &to(FORMAT_LEVEL)).await.unwrap();
    assert_eq!((made.state, made.config_version), (PatchState::Durable, version.next()));
    let recorded = neighbours.world().recorded.clone().unwrap();
    assert_eq!(recorded, before.with_format_level(FORMAT_LEVEL));
    assert_eq!(neighbours.world().ready.as_ref(), Some(&recorded));
    assert_eq!(stored_levels(&neighbours), (FORMAT_LEVEL, FORMAT_LEVEL));
    for n in 1..=3 {
        assert_eq!(neighbours.count(&format!("log-1@node-{n} PUT /v1/system_config")), 1);
    }
    director.dismiss(director.epoch).await;
    director.exit().await;

    let director = Director::appointed(&neighbours, &[]).await;
    let live = director.until_ready().await;
    assert_eq!(live.recorded.config.format_level, FORMAT_LEVEL);
    let stale = director.raise(false, version, &to(FORMAT_LEVEL)).await.unwrap_err();
    assert_eq!(stale.code(), Some(ErrorCode::PreconditionFailed));
    let current = live.recorded.config.config_version;
    let again = director.raise(false, current, &to(FORMAT_LEVEL)).await.unwrap();
    assert_eq!((again.state, again.config_version), (PatchState::Unchanged, current));
    assert_eq!(live.recorded.config.parameters, before.config.parameters);
    assert_eq!(stored_levels(&neighbours), (FORMAT_LEVEL, FORMAT_LEVEL));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_level_that_can_not_be_is_refused_with_the_reason_and_changes_nothing() {
    let neighbours = one_epoch().await;
    rewrite(&neighbours, |recorded| recorded.config.format_level = SERVED_LEVEL);
    let low = FORMAT_LEVEL - 1;
    neighbours.world().reads.insert("node-2".to_owned(), Some(low));
    let director = Director::appointed(&neighbours, &[]).await;
    let before = director.until_ready().await.recorded;
    let without =
        |node: &str| RaiseLevel { level: FORMAT_LEVEL, without: [node.parse().unwrap()].into() };
    let too_high = format!("node-2 reads up to level {low}");
    for (order, code, field, words) in [
        (to(0), ErrorCode::Unsatisfiable, "level", "never goes back"),
        (to(FORMAT_LEVEL + 1), ErrorCode::Unsatisfiable, "level", "knows no format level"),
        (to(FORMAT_LEVEL), ErrorCode::Unsatisfiable, "level", too_high.as_str()),
        (without("node-9"), ErrorCode::NotFound, "without", "no node node-9 is known"),
    ] {
        for dry_run in [true, false] {
            let version = before.config.config_version;
            let refused = director.raise(dry_run, version, &order).await.unwrap_err();
            let CallError::Problem(problem) = refused else { panic!("{refused}") };
            assert_eq!((problem.code, problem.facts["field"].as_str()), (code, field));
            assert!(problem.detail.contains(words), "{}", problem.detail);
        }
    }
    assert_eq!(neighbours.world().recorded.as_ref(), Some(&before));
}

/// The coordinators' leader has recorded it while no epoch was ready.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_level_that_was_raised_while_no_epoch_was_ready_is_written_by_the_next_recovery() {
    let neighbours = one_epoch().await;
    rewrite(&neighbours, |recorded| recorded.config.format_level = SERVED_LEVEL);
    let raised = neighbours.world().recorded.clone().unwrap().with_format_level(FORMAT_LEVEL);
    neighbours.world().recorded = Some(raised.clone());
    let director = Director::appointed(&neighbours, &[]).await;
    let live = director.until_ready().await;
    live.recorded.validate_after(&raised).unwrap();
    assert_eq!(stored_levels(&neighbours), (FORMAT_LEVEL, FORMAT_LEVEL));
    let world = neighbours.world();
    let shards = live.recorded.shards.0.iter().map(|(start, _)| keys::shard(start));
    let shards = shards.map(|key| (key.clone(), world.row(key.as_bytes()).unwrap().clone()));
    let config = world.row(keys::CONFIG).unwrap();
    assert_eq!(recorded_from_rows(config.as_bytes(), shards).unwrap(), live.recorded);
}
