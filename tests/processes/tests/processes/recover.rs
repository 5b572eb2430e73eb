//! What the cluster can't decide, and an operator does: `plinth recover`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::RecoveryPlan;
use plinth_api::gateway::{ClusterStatus, Written};
use plinth_api::storage::Status;
use plinth_system_config::{BootstrapSource, Layout, Parameters, SystemConfig};
use plinth_test_processes::cluster::{Cluster, Starting, free_port};
use plinth_test_processes::kills::{Ending, Killer};
use plinth_test_processes::{added, eventually, executable, stores};
use plinth_types::{ServiceRef, Tag, Version};

use crate::Outcome;
use crate::backup::{backed_up, plinth, start, text};
use crate::bootstrap::wipe_coordinators;
use crate::standby::{until_current, until_equal};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];

/// A cluster that is being started, and what an operator does to it.
struct Stuck<'a> {
    directory: &'a Path,
    gateway: String,
    starting: Starting,
}

impl Stuck<'_> {
    fn start(directory: &Path) -> anyhow::Result<Stuck<'_>> {
        let port = free_port()?;
        let starting = Starting::at(directory, port)?;
        Ok(Stuck { directory, gateway: format!("http://127.0.0.1:{port}"), starting })
    }

    /// Waits until the status says this.
    fn until_it_says(&self, words: &str) -> Outcome {
        eventually("a clear problem", || {
            let url = format!("{}/v1/status", self.gateway);
            let status: ClusterStatus = self.starting.http().get(url).send()?.json()?;
            ensure!(!status.ready, "it is ready");
            let said = status.problems.iter().any(|problem| problem.contains(words));
            ensure!(said, "{status:#?}");
            Ok(())
        })
    }

    fn recover(&self, flags: &[&str]) -> anyhow::Result<Output> {
        let output = Command::new(executable()?)
            .args(["recover", "--url", &self.gateway, "--admin-token-file"])
            .arg(self.directory.join("admin-token"))
            .args(flags)
            .output()?;
        Ok(output)
    }

    fn plan(&self) -> anyhow::Result<RecoveryPlan> {
        let output = eventually("the nodes' reports", || {
            let output = self.recover(&["--dry-run", "--json"])?;
            ensure!(!format!("{output:?}").contains("still collecting"));
            Ok(output)
        })?;
        ensure!(output.status.success(), "{output:?}");
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Has the plan carried out, and waits until the cluster is ready.
    fn carry_out(self, plan: &RecoveryPlan) -> anyhow::Result<Cluster> {
        // While the next epoch begins there is nothing to decide for a moment.
        eventually("another plan is refused", || {
            let other = self.recover(&["--plan", "0"])?;
            let said = String::from_utf8_lossy(&other.stderr);
            ensure!(!other.status.success() && said.contains("decide again"), "{other:?}");
            Ok(())
        })?;
        // What is known of the storages may still change, and the plan with it: then it is looked at again.
        eventually("the plan is carried out", || {
            let now = self.plan()?;
            ensure!(now.source == plan.source, "{now:#?} after {plan:#?}");
            let done = self.recover(&["--plan", &now.id])?;
            ensure!(done.status.success(), "{done:?}");
            Ok(())
        })?;
        self.starting.ready()
    }

    /// Kills the command that applies the plan, repeats it as an operator would, and waits until the cluster is ready.
    fn carry_out_despite_a_kill(self, plan: &RecoveryPlan) -> anyhow::Result<Cluster> {
        let current_id = || -> anyhow::Result<String> {
            let now = self.plan()?;
            ensure!(now.source == plan.source, "{now:#?} after {plan:#?}");
            Ok(now.id)
        };
        let mut killer = Killer::new(&self.gateway, self.directory)?;
        let id = eventually("the command is killed", || {
            let id = current_id()?;
            let ending = killer.kill_at(1, &["recover", "--plan", &id])?;
            ensure!(matches!(ending, Ending::Killed), "{ending:?}");
            Ok(id)
        })?;

        let again = self.recover(&["--plan", &id])?;
        let said = String::from_utf8_lossy(&again.stderr);
        let advice = ["plinth status", "/v1/status", "decide again", "retry later", "check before"];
        ensure!(again.status.success() || advice.iter().any(|it| said.contains(it)), "{again:?}");

        // If the plan had changed, neither run has applied it.
        if !again.status.success() {
            eventually("a ready cluster, or an applied plan", || {
                let url = format!("{}/v1/status", self.gateway);
                let status: ClusterStatus = self.starting.http().get(url).send()?.json()?;
                ensure!(
                    status.ready || self.recover(&["--plan", &current_id()?])?.status.success()
                );
                Ok(())
            })?;
        }
        self.starting.ready()
    }
}

fn has_risk(plan: &RecoveryPlan, words: &str) -> Outcome {
    let is_told = plan.risks.iter().any(|risk| risk.contains(words));
    ensure!(is_told, "{words:?} is no risk of {plan:#?}");
    Ok(())
}

/// A cluster of two epochs that was stopped, with its configuration.
fn stopped(directory: &Path) -> anyhow::Result<SystemConfig<ServiceRef>> {
    stop_after_a_recovery(Cluster::start(directory)?)
}

fn stop_after_a_recovery(cluster: Cluster) -> anyhow::Result<SystemConfig<ServiceRef>> {
    cluster.put(cluster.gateway()?, "kept", "value")?;
    let epoch = cluster.epoch()?;
    cluster.begin_recovery("a second epoch")?;
    cluster.ready_above(epoch)?;
    let late = cluster.http().put(format!("{}/v1/keys/late", cluster.gateway()?)).body("value");
    let late: Written = late.send()?.error_for_status()?.json()?;
    let config = cluster.get_json("/v1/config")?;
    // Some of these tests take the logs away.
    stop_once_durable(cluster, late.version)?;
    Ok(config)
}

/// Stops a cluster once its storages have a version on disk. They know after a restart which tags they have only if they
/// have made something of each durable.
fn stop_once_durable(cluster: Cluster, version: Version) -> Outcome {
    for (storage, url) in cluster.storages()? {
        eventually("every tag has something durable", || {
            let answer = cluster.http().get(format!("{url}/v1/status")).send()?;
            let status: Status = answer.error_for_status()?.json()?;
            let durable = status.tags.iter().filter(|tag| tag.durable > Version::ZERO).count();
            let users = status.tags.iter().find(|tag| tag.tag != Tag::SYSTEM);
            let has_all = users.is_some_and(|users| users.durable >= version);
            ensure!(durable == 2 && has_all, "{storage}: {status:?}");
            Ok(())
        })?;
    }
    cluster.stop()
}

/// Damages every copy of a stopped cluster's configuration, and starts the cluster.
fn start_without_a_configuration(directory: &Path) -> anyhow::Result<Stuck<'_>> {
    for node in NODES {
        stores::spoil_configuration(directory, "storage-1", node)?;
        stores::spoil_configuration(directory, "log-1", node)?;
    }
    wipe_coordinators(directory, &NODES)?;

    let stuck = Stuck::start(directory)?;
    stuck.until_it_says("no configuration can be read anywhere")?;
    Ok(stuck)
}

fn has_its_data(cluster: &Cluster) -> Outcome {
    for key in ["kept", "late"] {
        let value = eventually("a read", || cluster.get(cluster.gateway()?, key))?;
        ensure!(value.as_deref() == Some("value"), "{key}: {value:?}");
    }
    cluster.put(cluster.gateway()?, "after", "value")
}

/// A ready cluster leaves nothing to decide, and says so.
#[test]
fn a_ready_cluster_leaves_nothing_to_decide() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    let epoch = cluster.epoch()?;
    for flags in [&["--dry-run"][..], &[]] {
        let output = Command::new(executable()?)
            .args(["recover", "--url", cluster.gateway()?, "--admin-token-file"])
            .arg(directory.path().join("admin-token"))
            .args(flags)
            .output()?;
        ensure!(output.status.code() == Some(3), "{output:?}");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(said.contains("no manual recovery is needed"), "{said}");
    }
    ensure!(cluster.epoch()? == epoch);
    added::refused(
        &cluster,
        &["recover", "--plan", "0"],
        "an earlier run may have applied plan 0",
    )?;
    cluster.stop()
}

/// Row 6 of the bootstrap table where the logs don't show it: one of them is lost and another cannot read its
/// configuration, so a later epoch may have been in force.
#[test]
fn a_configuration_that_nothing_shows_to_be_the_newest_is_the_operators_to_choose() -> Outcome {
    let directory = tempfile::tempdir()?;
    let config = stopped(directory.path())?;
    for node in NODES {
        stores::spoil_configuration(directory.path(), "storage-1", node)?;
    }
    std::fs::remove_dir_all(stores::directory(directory.path(), "log-1", "node-3"))?;
    stores::spoil_configuration(directory.path(), "log-1", "node-2")?;
    wipe_coordinators(directory.path(), &NODES)?;
    let stuck = Stuck::start(directory.path())?;
    // A new log takes the place of the lost one. It is empty, and shows nothing.
    stuck.until_it_says("plinth recover")?;
    let plan = stuck.plan()?;
    ensure!(plan.source == BootstrapSource::Storage, "{plan:#?}");
    let recorded = plan.recorded.as_ref().context("no configuration")?;
    ensure!(recorded.config == config, "{plan:#?}");
    has_risk(&plan, "log-1@node-3")?;
    has_risk(&plan, "only 0 of the 3 storages")?;
    let words = stuck.recover(&["--dry-run"])?;
    let words = String::from_utf8(words.stdout)?;
    ensure!(words.contains(&format!("plinth recover --plan {}", plan.id)), "{words}");
    let cluster = stuck.carry_out_despite_a_kill(&plan)?;
    has_its_data(&cluster)?;
    cluster.stop()
}

/// Nothing can be read anywhere: what the workers have still tells the layout.
#[test]
fn a_layout_is_rebuilt_from_manifests_alone_if_the_operator_says_so() -> Outcome {
    let directory = tempfile::tempdir()?;
    let config = stopped(directory.path())?;
    let stuck = start_without_a_configuration(directory.path())?;
    let durable = |config: &SystemConfig<ServiceRef>| {
        let durable = config.layout.durable();
        let mut durable: Vec<_> = durable.map(|(_, store, who)| (store, who.clone())).collect();
        durable.sort();
        durable
    };
    // It says so, too, while not all workers have told what they have.
    let plan = eventually("a plan with every worker", || {
        let plan = stuck.plan()?;
        let rebuilt = plan.recorded.as_ref().context("no configuration")?;
        ensure!(durable(&rebuilt.config) == durable(&config), "{rebuilt:#?}");
        Ok(plan)
    })?;
    ensure!(plan.source == BootstrapSource::Manifests, "{plan:#?}");
    has_risk(&plan, "parameter")?;
    let rebuilt = plan.recorded.as_ref().context("no configuration")?;
    ensure!(rebuilt.config.parameters == Parameters::of_new_cluster());
    let cluster = stuck.carry_out(&plan)?;
    ensure!(cluster.source()? == "manifests");
    // The lost configuration may have had users, so the cluster stays closed until the administrator opens it.
    has_risk(&plan, "users")?;
    let gateway = cluster.gateway()?;
    eventually("a refusal", || {
        let status = cluster.http().get(format!("{gateway}/v1/keys/kept")).send()?.status();
        ensure!(status == 403, "{status}");
        Ok(())
    })?;
    let opened = Command::new(executable()?)
        .args(["users", "disable", "--url", gateway, "--admin-token-file"])
        .arg(directory.path().join("admin-token"))
        .output()?;
    ensure!(opened.status.success(), "{opened:?}");
    has_its_data(&cluster)?;
    let now: SystemConfig<ServiceRef> = cluster.get_json("/v1/config")?;
    ensure!(durable(&now) == durable(&config), "{now:#?}");
    ensure!(now.config_version > config.config_version && now.epoch > config.epoch);
    ensure!(now.format_level == config.format_level, "{now:#?}");
    ensure!(now.layout.first_version.0 < 2_000_000_000_000, "{now:#?}");
    let old = format!("{gateway}/v1/keys/kept?at={}", config.layout.first_version);
    ensure!(cluster.http().get(old).send()?.status() == 410);
    cluster.stop()
}

#[test]
fn a_standby_whose_configuration_is_rebuilt_never_accepts_a_write() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let url = format!("file://{}", text(&path("backup"))?);
    let east = start(&path("east"), 1, &["--one-process"])?;
    plinth(&east, &["backup", "start", &url, "--interval", "1s"])?;
    backed_up(&east, "early", "1")?;

    let standby = path("west");
    stop_once_durable(Cluster::start_with(&standby, &["--standby-of", &url])?, Version(1))?;
    let stuck = start_without_a_configuration(&standby)?;
    let plan = eventually("a plan", || stuck.plan())?;
    ensure!(plan.source == BootstrapSource::Manifests, "{plan:#?}");

    // Only the administrator has access after the rebuild. Its writes are already waiting when the first epoch opens.
    let token = std::fs::read_to_string(standby.join("admin-token"))?;
    let (http, key) = (stuck.starting.http().clone(), format!("{}/v1/keys/split", stuck.gateway));
    let has_ended = AtomicBool::new(false);
    let write = || {
        while !has_ended.load(Ordering::Relaxed) {
            let response = http.put(&key).bearer_auth(token.trim()).body("brain").send();
            if response.is_ok_and(|it| it.status().is_success()) {
                return true;
            }
            std::thread::park_timeout(Duration::from_millis(5));
        }
        false
    };
    let (west, is_accepted) = std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        let west = stuck.carry_out(&plan).and_then(|west| {
            backed_up(&east, "later", "2")?;
            until_equal(&east, &west).map(|()| west)
        });
        has_ended.store(true, Ordering::Relaxed);
        (west, writer.join().unwrap())
    });
    ensure!(!is_accepted, "the standby has accepted a write");
    west?.stop()?;
    east.stop()
}

#[test]
fn a_promoted_primary_keeps_its_tenure_when_its_configuration_is_rebuilt() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let url = format!("file://{}", text(&path("backup"))?);
    let east = start(&path("east"), 1, &["--one-process"])?;
    plinth(&east, &["backup", "start", &url, "--interval", "1s"])?;
    backed_up(&east, "early", "1")?;

    let primary = path("west");
    let west = Cluster::start_with(&primary, &["--standby-of", &url])?;
    until_current(&east, &west)?;
    plinth(&west, &["promote"])?;
    let version = backed_up(&west, "promoted", "2")?;
    stop_once_durable(west, version)?;

    let stuck = start_without_a_configuration(&primary)?;
    let plan = eventually("a plan", || stuck.plan())?;
    ensure!(plan.source == BootstrapSource::Manifests, "{plan:#?}");
    let west = stuck.carry_out(&plan)?;
    eventually("the backup starts", || {
        plinth(&west, &["backup", "start", &url, "--interval", "1s", "--no-encryption"])
    })?;
    backed_up(&west, "rebuilt", "3")?;

    // A primary that had forgotten its tenure would never see the claim of its standby.
    until_equal(&west, &east)?;
    plinth(&east, &["promote", "--force"])?;
    eventually("the old primary is fenced", || {
        ensure!(plinth(&west, &["put", "split", "brain"]).is_err());
        Ok(())
    })?;
    east.stop()?;
    west.stop()
}

/// A storage keeps its copy of the system shard when it leaves the config team, and that copy falls behind.
#[test]
fn a_rebuilt_config_team_has_no_former_member() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    cluster.until_healthy()?;
    let shrunk = Command::new(executable()?)
        .args(["config", "set", "config_team=2", "--url", cluster.gateway()?, "--admin-token-file"])
        .arg(directory.path().join("admin-token"))
        .output()?;
    ensure!(shrunk.status.success(), "{shrunk:?}");
    eventually("a storage that has left the team", || {
        let mut released = 0;
        for url in cluster.storages()?.values() {
            let status: Status = cluster.http().get(format!("{url}/v1/status")).send()?.json()?;
            released += usize::from(status.released.contains(&Tag::SYSTEM));
        }
        ensure!(released == 1, "{released} have left");
        Ok(())
    })?;
    let config = stop_after_a_recovery(cluster)?;
    assert_eq!(config.layout.config_team().len(), 2);

    let stuck = start_without_a_configuration(directory.path())?;
    let (plan, rebuilt) = eventually("a plan with every worker", || {
        let plan = stuck.plan()?;
        let layout = plan.recorded.as_ref().context("no configuration")?.config.layout.clone();
        ensure!(config.layout.durable().all(|(_, it, _)| layout.names_store(it)), "{layout:#?}");
        Ok((plan, layout))
    })?;

    let team = |layout: &Layout<ServiceRef>| -> BTreeSet<_> {
        layout.config_team().iter().map(|member| member.store).collect()
    };
    assert_eq!(team(&rebuilt), team(&config.layout));
    stuck.carry_out(&plan)?.stop()
}

/// The storages of two nodes are lost for good, so a majority of the config team never returns.
#[test]
fn a_config_team_without_its_majority_goes_on_if_the_operator_says_so() -> Outcome {
    let directory = tempfile::tempdir()?;
    let config = stopped(directory.path())?;
    for node in ["node-2", "node-3"] {
        std::fs::remove_dir_all(stores::directory(directory.path(), "storage-1", node))?;
    }
    let stuck = Stuck::start(directory.path())?;
    stuck.until_it_says("no majority of the config team is up")?;
    stuck.until_it_says("plinth recover")?;
    let plan = stuck.plan()?;
    ensure!(plan.source == BootstrapSource::Raft, "{plan:#?}");
    has_risk(&plan, "storage-1@node-2")?;
    has_risk(&plan, "storage-1@node-3")?;
    let recorded = plan.recorded.as_ref().context("no configuration")?;
    ensure!(recorded.stamp() > config.stamp());
    ensure!(recorded.config.layout.config_team().len() == 1, "{plan:#?}");
    let cluster = stuck.carry_out(&plan)?;
    has_its_data(&cluster)?;
    ensure!(cluster.source()? == "raft");
    let now: SystemConfig<ServiceRef> = cluster.get_json("/v1/config")?;
    let one = &recorded.config.layout.config_team()[0];
    ensure!(now.layout.config_team().contains(one), "{:#?}", now.layout);
    cluster.stop()?;
    let cluster = Cluster::start(directory.path())?;
    has_its_data(&cluster)?;
    cluster.stop()
}

/// The disks of two storages are put back to an earlier time. They run, and the logs have dropped what they lack.
#[test]
fn a_config_team_that_was_put_back_goes_on_if_the_operator_says_so() -> Outcome {
    let (directory, copies) = (tempfile::tempdir()?, tempfile::tempdir()?);
    stopped(directory.path())?;
    let put_back = ["node-2", "node-3"];
    for node in put_back {
        let own = stores::directory(directory.path(), "storage-1", node);
        stores::copy(&own, &copies.path().join(node))?;
    }
    stopped(directory.path())?;
    for node in put_back {
        let own = stores::directory(directory.path(), "storage-1", node);
        std::fs::remove_dir_all(&own)?;
        stores::copy(&copies.path().join(node), &own)?;
    }
    let stuck = Stuck::start(directory.path())?;
    stuck.until_it_says("plinth recover")?;
    // Each storage finds out by itself what it lacks.
    let plan = eventually("a plan without both", || {
        let plan = stuck.plan()?;
        has_risk(&plan, "storage-1@node-2")?;
        has_risk(&plan, "storage-1@node-3")?;
        Ok(plan)
    })?;
    ensure!(plan.source == BootstrapSource::Raft, "{plan:#?}");
    let cluster = stuck.carry_out(&plan)?;
    has_its_data(&cluster)?;
    cluster.stop()
}

/// Every log is lost for good. The storages have all that was committed a moment before.
#[test]
fn a_cluster_without_its_logs_goes_on_from_its_storages_if_the_operator_says_so() -> Outcome {
    let directory = tempfile::tempdir()?;
    let config = stopped(directory.path())?;
    for node in NODES {
        std::fs::remove_dir_all(stores::directory(directory.path(), "log-1", node))?;
    }
    let stuck = Stuck::start(directory.path())?;
    stuck.until_it_says("too few undamaged logs that hold tag")?;
    stuck.until_it_says("plinth recover")?;
    let plan = eventually("a plan", || stuck.plan())?;
    ensure!(plan.source == BootstrapSource::Raft, "{plan:#?}");
    ensure!(plan.action.contains("from the data on the storages' disks"), "{plan:#?}");
    has_risk(&plan, "on disk up to version")?;
    has_risk(&plan, "log-1@node-1")?;
    has_risk(&plan, "does not stop the old commit proxy")?;
    let cluster = stuck.carry_out_despite_a_kill(&plan)?;
    has_its_data(&cluster)?;
    let now: SystemConfig<ServiceRef> = cluster.get_json("/v1/config")?;
    ensure!(now.stamp() > config.stamp() && now.layout.logs.len() == config.layout.logs.len());
    ensure!(now.layout.first_version > config.layout.first_version);
    cluster.stop()?;
    let cluster = Cluster::start(directory.path())?;
    has_its_data(&cluster)?;
    cluster.stop()
}

/// Nobody has users' data any more. What is left is the configuration.
#[test]
fn a_cluster_without_any_storage_keeps_its_configuration_if_the_operator_says_so() -> Outcome {
    let directory = tempfile::tempdir()?;
    let config = stopped(directory.path())?;
    for node in NODES {
        std::fs::remove_dir_all(stores::directory(directory.path(), "storage-1", node))?;
    }
    let stuck = Stuck::start(directory.path())?;
    stuck.until_it_says("plinth recover")?;
    // The next epoch records its layout first, and then waits for the storages: the plan is for that layout.
    let plan = eventually("a plan", || {
        let plan = stuck.plan()?;
        let epoch = plan.recorded.as_ref().map(|recorded| recorded.config.epoch);
        ensure!(epoch > Some(config.epoch), "{epoch:?}");
        Ok(plan)
    })?;
    has_risk(&plan, "all keys of tag 1 are lost")?;
    eventually("the command that restores them", || {
        let words = String::from_utf8(stuck.recover(&[])?.stdout)?;
        ensure!(words.contains("plinth restore --all BACKUP"), "{words}");
        Ok(())
    })?;
    let cluster = stuck.carry_out(&plan)?;
    ensure!(cluster.get(cluster.gateway()?, "kept")?.is_none());
    cluster.put(cluster.gateway()?, "after", "value")?;
    let now: SystemConfig<ServiceRef> = cluster.get_json("/v1/config")?;
    ensure!(now.cluster_id == config.cluster_id && now.parameters == config.parameters);
    cluster.stop()?;
    let cluster = Cluster::start(directory.path())?;
    ensure!(cluster.get(cluster.gateway()?, "after")?.as_deref() == Some("value"));
    cluster.stop()
}
