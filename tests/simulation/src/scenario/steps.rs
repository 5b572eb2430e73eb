//! Runs a scenario's steps on the users' host, from where they can ask the cluster for its state.
//!
//! Only the loop that drives the simulation can reach machines and links, so faults are sent to the nemesis. It applies
//! them at the end of the same millisecond. Consecutive faults therefore happen at once.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::ValueEnum as _;
use futures::FutureExt as _;
use futures::future::select_ok;
use plinth_api::coordinator::{COORDINATED_STATE, STATUS, Status};
use plinth_api::shards::{self, Boundaries, MoveShard};
use plinth_api::{Client, Nothing, Target};
use plinth_simulation::{Simulation, When};
use plinth_types::{Epoch, NodeId, ServiceRef};
use tokio::time::{Instant, sleep};

use super::roles::Roles;
use super::{Scenario, millis};
use crate::backup::{self, Backup};
use crate::liveness::probes::{self, BULK_INTERVAL};
use crate::nemesis::{Directive, LastingFault};
use crate::scene::Scene;
use crate::setup::{parse_point, switch_on};
use crate::workloads;

/// How long a step waits for a state.
const PATIENCE: Duration = Duration::from_secs(15);
/// The pause between two attempts. It is well below the 300 ms for which `director.lingers` prolongs a phase.
const POLL: Duration = Duration::from_millis(40);
/// How long a coordinator may take to respond.
const ASK: Duration = Duration::from_millis(300);

/// A scenario that is ready to run.
pub(crate) struct Script {
    steps: Vec<String>,
    world: Simulation,
    controls: Vec<(String, When)>,
    nemesis: Sender<Directive>,
    /// The roles as of the last step that waited for an epoch or a phase.
    roles: Roles,
    /// The roles that the script has defined. They keep their services through recoveries.
    names: BTreeMap<String, Vec<ServiceRef>>,
    /// The last epoch that a step saw ready.
    epoch: Epoch,
}

impl Script {
    pub(crate) fn new(
        scenario: &Scenario,
        world: &Simulation,
        controls: &[(String, When)],
        nemesis: Sender<Directive>,
    ) -> Script {
        Script {
            steps: scenario.steps.clone(),
            world: world.clone(),
            controls: controls.to_vec(),
            nemesis,
            roles: Roles::default(),
            names: BTreeMap::new(),
            epoch: Epoch::ZERO,
        }
    }

    /// Runs the steps up to the first that fails, and then has the nemesis end the run's faults.
    pub(crate) async fn run(
        mut self,
        scene: &Scene,
        backup: Option<&Backup>,
    ) -> anyhow::Result<()> {
        let steps = std::mem::take(&mut self.steps);
        let result = async {
            self.look(scene, |status| status.ready).await?;
            for step in steps {
                self.send(Directive::Note(self.describe(&step)));
                let words: Vec<&str> = step.split(' ').collect();
                self.step(scene, backup, &words).await.with_context(|| format!("`{step}`"))?;
            }
            Ok(())
        }
        .await;
        self.send(Directive::Finish);
        result
    }

    async fn step(
        &mut self,
        scene: &Scene,
        backup: Option<&Backup>,
        words: &[&str],
    ) -> anyhow::Result<()> {
        let (faults, last) = (self.world.faults(), self.epoch);
        match *words {
            // Waiting.
            ["wait", ms] => sleep(millis(ms)?).await,
            ["ready"] => self.look(scene, |now| now.ready).await?,
            ["recovered"] => self.look(scene, |now| now.ready && now.epoch > last).await?,
            ["phase", phase] => self.look(scene, |now| now.phase == phase).await?,
            ["mark", mark] => {
                let passes = || faults.marks().get(mark).copied();
                let before = passes();
                retry(async || (passes() > before).then_some(()).context("it was not passed"))
                    .await?;
            }

            // The script itself.
            ["name", name, selector] => {
                let services = self.roles.services(selector)?;
                self.roles.define(name, &services);
                self.names.insert(name.to_owned(), services);
            }
            ["check-logs"] => scene.history.record().log_disks.report(&scene.findings),

            // The checks of the liveness mode.
            ["serves", selector] => {
                let outcome = probes::serve(scene, &self.roles.nodes(selector)?).await;
                outcome.err().iter().for_each(|stall| stall.report(scene));
            }
            ["bulk", selector, kib] => {
                let (nodes, bytes) = (self.roles.nodes(selector)?, kib.parse::<usize>()? << 10);
                let outcome = probes::write_bulk(scene, &nodes, bytes, BULK_INTERVAL).await;
                outcome.err().iter().for_each(|stall| stall.report(scene));
            }

            // Fault points.
            ["controls"] => {
                self.controls.iter().for_each(|(point, when)| switch_on(faults, point, *when));
            }
            ["controls", "off"] => {
                self.controls.iter().for_each(|(point, _)| faults.switch_off(point))
            }
            ["on", point] => {
                let (point, when) = parse_point(point)?;
                faults.switch_on(&point, when);
            }
            ["on", point, selector] => {
                let (point, when) = parse_point(point)?;
                for service in self.roles.services(selector)? {
                    faults.switch_on_at(&service.to_string(), &point, when);
                }
            }
            ["off", point] => faults.switch_off(point),

            _ => self.act(scene, backup, words).await?,
        }
        Ok(())
    }

    /// Makes the request of a user or an operator, or else begins a fault.
    async fn act(
        &self,
        scene: &Scene,
        backup: Option<&Backup>,
        words: &[&str],
    ) -> anyhow::Result<()> {
        match *words {
            ["commit", mutation] => {
                let body = format!(r#"{{"mutations":[{mutation}]}}"#);
                let response = scene.any_gateway().post("/v1/transactions", body.into()).await?;
                ensure!(response.status().is_success(), "{:?}", response.body());
            }
            ["set", name, value] => {
                let changes = BTreeMap::from([(name.to_owned(), value.parse()?)]);
                let gateway = scene.any_gateway();
                let config = retry(async || gateway.ask(&workloads::CONFIG).await).await?;
                workloads::change_parameters(scene, &gateway, &config, changes).await;
            }
            [verb @ ("split" | "merge"), key] => {
                let endpoint = if verb == "split" { shards::SPLIT } else { shards::MERGE };
                let order = Boundaries { keys: vec![key.into()] };
                retry(async || workloads::order_shards(scene, &endpoint, &order).await).await?;
            }
            ["move", from, to] => {
                let listing = retry(async || scene.any_gateway().ask(&shards::LIST).await).await?;
                let shard = listing.shards.first().context("there is no shard")?.shard;
                let order = MoveShard { shard, from: self.node(from)?, to: self.node(to)? };
                retry(async || workloads::order_shards(scene, &shards::MOVE, &order).await).await?;
            }
            ["clocks", ahead_ms] => {
                let backup = backup.context("the scenario has no backup")?;
                backup::set_clocks(scene, backup, &self.world, ahead_ms.parse()?);
            }
            ["write-as-copy"] => {
                let backup = backup.context("the scenario has no backup")?;
                retry(async || backup::write_as_copy(scene, backup).await).await?;
            }
            _ => self.send(self.fault(words)?),
        }
        Ok(())
    }

    /// Returns the step, followed by the services that it selects.
    fn describe(&self, step: &str) -> String {
        let selected = step.split(' ').filter_map(|word| self.roles.services(word).ok());
        let names = selected.map(|services| {
            let names: Vec<String> = services.iter().map(ToString::to_string).collect();
            format!(" [{}]", names.join(", "))
        });
        std::iter::once(step.to_owned()).chain(names).collect()
    }

    fn fault(&self, words: &[&str]) -> anyhow::Result<Directive> {
        let roles = &self.roles;
        Ok(match *words {
            ["kill", selector] => Directive::Kill(roles.services(selector)?),
            ["wipe", selector] => Directive::Wipe(roles.services(selector)?),
            ["corrupt", selector] => Directive::Corrupt(roles.services(selector)?),
            ["power-off", selector] => Directive::PowerOff(roles.nodes(selector)?),
            ["slow-disk", selector, ms] => Directive::SlowDisk(roles.nodes(selector)?, millis(ms)?),
            ["cut", one, others] => Directive::Cut(self.node(one)?, roles.nodes(others)?),
            ["fail", node, fault, peer] => Directive::FailForGood {
                node: self.node(node)?,
                peer: self.node(peer)?,
                fault: LastingFault::from_str(fault, false).map_err(anyhow::Error::msg)?,
            },
            ["spare-space", kib] => Directive::TightenDisks(kib.parse::<u64>()? << 10),
            ["heal"] => Directive::Heal,
            _ => bail!("unknown step"),
        })
    }

    fn node(&self, selector: &str) -> anyhow::Result<NodeId> {
        let mut nodes = self.roles.nodes(selector)?;
        ensure!(nodes.len() == 1, "{selector} must select one node, and selects {nodes:?}");
        Ok(nodes.remove(0))
    }

    fn send(&self, directive: Directive) {
        // The receiver is dropped only when the run is over.
        let _ = self.nemesis.send(directive);
    }

    /// Waits until the coordinators' leader reports a status that is `wanted`, and updates the roles.
    async fn look(
        &mut self,
        scene: &Scene,
        wanted: impl Fn(&Status) -> bool,
    ) -> anyhow::Result<()> {
        let peers = &Client::new(scene.peers.clone());
        let ask = async |target: &Target| {
            let status = peers.call(target, &STATUS, &Nothing {}, None, ASK).await?;
            ensure!(status.is_leader, "no coordinator leads");
            Ok((target.clone(), status))
        };
        let (status, state) = retry(async || {
            let all = scene.coordinators.iter().map(|(_, target)| ask(target).boxed_local());
            let ((leader, status), _) = select_ok(all).await?;
            ensure!(wanted(&status), "epoch {} is in the phase {}", status.epoch, status.phase);
            Ok((status, peers.call(&leader, &COORDINATED_STATE, &Nothing {}, None, ASK).await?))
        })
        .await?;
        let nodes: Vec<NodeId> = scene.gateways.iter().map(|(node, _)| node.clone()).collect();
        (self.roles, self.epoch) = (Roles::new(&nodes, &status, &state), status.ready_epoch);
        for (name, services) in &self.names {
            self.roles.define(name, services);
        }
        Ok(())
    }
}

async fn retry<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL).await,
            result => return result.with_context(|| format!("gave up after {PATIENCE:?}")),
        }
    }
}
