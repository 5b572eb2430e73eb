//! One history, from a seed.

use std::ops::RangeInclusive;
use std::panic;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use plinth_api::Target;
use plinth_runtime::{Random, Scope};
use plinth_service::{Secrets, Sender, Transport};
use plinth_simulation::{Options, Simulation, When};
use plinth_system_config::Parameters;
use plinth_test_histories::Journal;
use plinth_types::{NodeId, ServiceRef};
use tokio::sync::watch;

use crate::backup::{self, Backup};
use crate::cluster::{Cluster, Shape};
use crate::false_start::FalseStart;
use crate::findings::Findings;
use crate::history::History;
use crate::inspector::inspect;
use crate::invariants::{history_is_kept, replicas_are_identical};
use crate::knobs;
use crate::liveness::Liveness;
use crate::log;
use crate::nemesis::{Directive, Nemesis};
use crate::operator::Operator;
use crate::recording::Recording;
use crate::reordering::overtake;
use crate::report::{self, Report};
use crate::scenario::{self, Scenario, Script};
use crate::scene::{Scene, Stage, Weather};
use crate::setup::{RARE, Setup, switch_on};
use crate::standby::{self, StandbyScript};
use crate::user::User;
use crate::variant::Variant;
use crate::workloads::{self, Workloads};

/// How long a cluster may take to start, where nothing is broken.
const START: Duration = Duration::from_secs(30);
/// The longest that a message takes on a network that is well, in milliseconds.
const LATENCIES: [u64; 4] = [2, 5, 10, 20];
/// How long messages overtake others. In a shorter time, a recovering cluster may have no two in flight on one link.
const OVERTAKING: Duration = Duration::from_millis(500);
/// How many times longer than their shortest the users' pauses are: in some seeds much is under way at
/// a time, in others each commit has batches of its own.
const PACES: [u32; 3] = [1, 3, 6];
/// The same on a network on which each commit takes long.
const PACES_ON_SLOW_NETWORKS: [u32; 3] = [1, 1, 2];
/// From this latency on a network is one of those.
const SLOW_NETWORK: Duration = Duration::from_millis(10);
/// How much longer things break where too little has happened yet.
const OVERTIME: Duration = Duration::from_secs(20);
/// How long after things begin to break a node is lost, where one is.
const LOSS: Duration = Duration::from_secs(2);
/// How long a node is away that comes back.
const AWAY: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(14);
/// How long users and faults continue after an operator has finished.
const AFTERMATH: Duration = Duration::from_secs(4);
/// The simulated time after which a history has failed to end.
const END: Duration = Duration::from_secs(400);

/// Runs a seed's history. What went wrong in it stands in the report.
///
/// # Errors
/// The cluster can't be set up, which is the harness' own failure.
pub fn run(seed: u64, setup: &Setup) -> anyhow::Result<(Report, Simulation)> {
    let findings = Findings::default();
    log::watch(&findings);
    catch_panics(findings.clone());
    if let Some(script) = setup.standby {
        return standby::run(seed, script, setup, &findings);
    }

    let (mut report, world) = run_cluster(seed, setup, findings.clone())?;
    if setup.adds_standby && findings.is_empty() {
        let (added, _) = standby::run(seed, StandbyScript::Random, &Setup::default(), &findings)?;
        // Other marks and counts would hide a cluster's run in which too little has happened.
        report
            .marks
            .extend(added.marks.into_iter().filter(|(mark, _)| mark.starts_with("standby.")));
        report.account.extend(added.account);
        report.violations = added.violations;
    }
    Ok((report, world))
}

/// Runs the history of one cluster, and then restores its backup.
fn run_cluster(
    seed: u64,
    setup: &Setup,
    findings: Findings,
) -> anyhow::Result<(Report, Simulation)> {
    // How slow a network is when it is well belongs to the seed, too.
    let latency = Duration::from_millis(LATENCIES[usize::try_from(latency_of(seed) % 4)?]);
    let scenario = setup.scenario.as_ref();
    let latency = scenario.map_or(latency, |scenario| scenario.latency);
    let options = Options {
        duration: END,
        latency: Duration::ZERO..=latency,
        kept_events: setup.kept_events,
        ..Options::default()
    };
    let world = Simulation::new(seed, options);
    switch_on_faults(&world, setup);
    let mut sim = world.sim();
    let recording = setup.shape.recorded_level.map(Recording::load);
    let recording = recording.transpose()?;
    let (mut shape, turned) = shape(&world, setup, recording.as_ref());
    let backup = setup.has_backup().then(|| Backup::new(&world, &mut shape.tuning, scenario));
    let (history, weather, journal) = (History::default(), Weather::default(), Journal::default());
    let mut cluster = Cluster::new(&world, &shape)?;
    cluster.watch_logs(history.record().log_disks.clone());
    if let Some(recording) = &recording {
        cluster.start_from(recording, &shape.disks)?;
    }
    cluster.power_on(&mut sim);
    let false_start = FalseStart::draw(&world, &cluster)
        .filter(|_| setup.controls.is_empty() && scenario.is_none() && recording.is_none());
    let (to_nemesis, directives) = mpsc::channel();
    let (stage, stages) = watch::channel(Stage::Starting);
    let stage = Arc::new(stage);
    history.record().threats.limits_clears = history_is_kept::limits_clears(&shape.tuning);
    let workloads = match scenario {
        Some(scenario) => scenario.workloads.clone(),
        None => Workloads::choose(&*world.random("workloads")).within(setup),
    };
    let doomed = doomed(seed, &cluster).filter(|_| setup.loses_a_node);
    let gateways = cluster.nodes().iter().filter(|node| Some(&node.id) != doomed.as_ref());
    let gateways = gateways.map(|node| (node.id.clone(), node.gateway())).collect();
    let users = Users {
        world: world.clone(),
        stage: Arc::clone(&stage),
        stages,
        gateways,
        coordinators: cluster.coordinators(),
        secrets: cluster.secrets().clone(),
        history: history.clone(),
        journal: journal.clone(),
        workloads: workloads.clone(),
        findings: findings.clone(),
        weather: weather.clone(),
        parameters: shape.parameters,
        pace: if scenario.is_some() { 1 } else { pace(&*world.random("pace"), latency) },
        backup: backup.clone(),
        operator: Operator::new(&world, setup, recording, backup.clone(), to_nemesis.clone()),
        liveness: setup.lasting.map(|pressure| Liveness { pressure, nemesis: to_nemesis.clone() }),
        script: scenario.map(|it| Script::new(it, &world, &setup.controls, to_nemesis)),
    };
    sim.client("users", users.act());
    let mut before: Vec<String> =
        turned.iter().map(|knob| format!("          knob {knob}")).collect();
    before.extend(false_start.iter().map(FalseStart::describe));
    let seen =
        Seen { world, history, journal, findings, weather, stage, before, workloads, directives };
    let nemesis = drive(&mut sim, &mut cluster, &seen, setup, latency, doomed, false_start);
    let mut report = seen.report(seed, setup, nemesis, sim.elapsed())?;
    if let Some(backup) = backup.filter(|_| seen.findings.is_empty()) {
        drop(sim);
        restore_backup(setup, &backup, &seen.findings, &mut report)?;
    }
    Ok((report, seen.world))
}

/// Starts a new cluster from the run's backup, and adds the outcome to the report.
fn restore_backup(
    setup: &Setup,
    backup: &Backup,
    findings: &Findings,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (marks, fired) = backup::rebirth(report.seed, &setup.controls, backup, findings)?;
    // Other marks would count the new cluster's start as if it were part of the run.
    for (mark, count) in marks.into_iter().filter(|(mark, _)| mark.contains("backup")) {
        *report.marks.entry(mark).or_default() += count;
    }
    report.fired += fired;
    report.violations = findings.all();
    Ok(())
}

/// Returns the node that a seed may lose: one of the three that have data. No user asks it, since it never responds again.
fn doomed(seed: u64, cluster: &Cluster) -> Option<NodeId> {
    cluster.nodes().get((seed % 3) as usize).map(|node| node.id.clone())
}

/// Returns the seed's cluster, and the knobs that were turned.
fn shape(world: &Simulation, setup: &Setup, recording: Option<&Recording>) -> (Shape, Vec<String>) {
    let mut shape = setup.shape.clone();
    let mut turned = Vec::new();

    // Scenarios depend on faults of the network between the services of one node.
    if setup.scenario.is_none() && world.random("processes").next_u64().is_multiple_of(2) {
        shape.is_one_process = true;
        turned.push("is_one_process = true".to_owned());
    }

    if let Some(recording) = recording {
        shape.nodes = recording.disks.len() as u32;
        shape.parameters = recording.parameters.clone();
        turned.extend(knobs::turn_limits(&*world.random("knobs"), &mut shape));
        return (shape, turned);
    }

    if setup.knobs {
        turned.extend(knobs::turn(&*world.random("knobs"), &mut shape));
    }

    if setup.scenario.is_none() && Setup::uses_majority(world.seed()) {
        shape.parameters.majority_commit = 1;
        turned.push("majority_commit = 1".to_owned());
    }

    if setup.has_tenants() {
        workloads::limit_gateways(&mut shape);
    }
    if setup.has_fixed_shards {
        shape.tuning.first_shards = workloads::random_shards(&*world.random("shards"));
    }
    (shape, turned)
}

/// Switches on the fault points that the seed and the setup select.
fn switch_on_faults(world: &Simulation, setup: &Setup) {
    if setup.scenario.is_none() {
        switch_on_at_random(world, setup);
    }
    if !setup.scenario.as_ref().is_some_and(Scenario::delays_controls) {
        setup.controls.iter().for_each(|(point, when)| switch_on(world.faults(), point, *when));
    }
}

fn switch_on_at_random(world: &Simulation, setup: &Setup) {
    if setup.changes_parameters == Some(true) {
        // So that the leader often makes a change itself, past a director that recovers.
        world.faults().switch_on("coordinator.impatient", When::OneIn(2));
    }
    if setup.balances_load {
        world.faults().switch_on("director.exaggerates_load", When::Always);
    }
    // Where a recovery takes long, more of what happens happens meanwhile.
    if world.random("lingering").next_u64().is_multiple_of(3) {
        world.faults().switch_on("director.lingers", When::OneIn(4));
    }
    // Simulated stores have everything cached, so storages are told to pretend otherwise.
    if world.random("cache").next_u64().is_multiple_of(3) {
        world.faults().switch_on("storage.cache_miss", When::OneIn(2));
        world.faults().switch_on("storage.slow_read", When::OneIn(8));
    }
    // A run writes only kilobytes, which would never leave memory, fill a segment of history or divide a response.
    if world.random("history").next_u64().is_multiple_of(2) {
        world.faults().switch_on("storage.short_history", When::Always);
        world.faults().switch_on("gateway.small_parts", When::Always);
        world.faults().switch_on("gateway.txn_in_pieces", When::OneIn(4));
    }
    // Nor would the logs ever hold a backlog that is too large to merge.
    if world.random("backlog").next_u64().is_multiple_of(3) {
        world.faults().switch_on("director.assumes_backlog", When::Always);
    }
    // The users' writes seldom meet an expiry, so few leases would be closed before their keys are removed.
    if world.random("leases").next_u64().is_multiple_of(2) {
        world.faults().switch_on("leases.presume_conflict", When::Always);
    }
    // A gateway seldom has so many puts in flight that it would group them.
    if world.random("groups").next_u64().is_multiple_of(3) {
        world.faults().switch_on("client.groups_eagerly", When::Always);
    }
    // A lost notice of a commit must only delay its events.
    if world.random("notices").next_u64().is_multiple_of(4) {
        world.faults().switch_on("commit_proxy.loses_notices", When::OneIn(2));
    }
    // The users renew one lease at a time, which would never make a batch. Some renewals still take the other path.
    world.faults().switch_on("leases.batch_lone_renewals", When::OneIn(2));
}

/// What a run is steered and judged by.
struct Seen {
    world: Simulation,
    history: History,
    journal: Journal,
    findings: Findings,
    weather: Weather,
    stage: Arc<watch::Sender<Stage>>,
    /// What the account begins with: knobs that were turned, a start that was cut off.
    before: Vec<String>,
    /// What users do.
    workloads: Workloads,
    /// The faults that a scenario orders.
    directives: mpsc::Receiver<Directive>,
}

/// Lets the history happen: things break, are healed, and all is looked at. Ends with the first
/// finding. `doomed` is the node that is lost meanwhile, if any.
fn drive(
    sim: &mut turmoil::Sim<'_>,
    cluster: &mut Cluster,
    seen: &Seen,
    setup: &Setup,
    latency: Duration,
    mut doomed: Option<NodeId>,
    mut false_start: Option<FalseStart>,
) -> Option<Nemesis> {
    let Seen { world, history, journal, findings, stage, .. } = seen;
    let mut nemesis: Option<Nemesis> = None;
    let (mut heal_at, mut lose_at) = (Duration::MAX, Duration::MAX);
    let has_operator = setup.variant.is_some_and(Variant::has_operator);
    let mut busy_until = if has_operator { Duration::MAX } else { Duration::ZERO };
    loop {
        match sim.step() {
            Ok(true) => break,
            Ok(false) => {}
            Err(error) => {
                findings.report("ends", error.to_string());
                break;
            }
        }
        if !findings.is_empty() {
            break;
        }
        let now = sim.elapsed();
        if setup.overtaking.is_some_and(|from| (from..from + OVERTAKING).contains(&now)) {
            overtake(sim);
        }
        seen.note_repairs(now);
        let at = *stage.borrow();
        match (at, &mut nemesis) {
            (Stage::Working, None) => {
                (heal_at, lose_at) = (now + between(world, &setup.chaos), now + LOSS);
                nemesis = Some(seen.nemesis(setup, latency, now));
            }
            (Stage::Working, Some(nemesis)) if setup.scenario.is_some() => {
                seen.follow_script(nemesis, sim, cluster);
            }
            (Stage::Lasting, Some(nemesis)) => seen.follow_script(nemesis, sim, cluster),
            (Stage::Working, Some(nemesis)) if now >= lose_at && doomed.is_some() => {
                if let Some(doomed) = doomed.take() {
                    lose(world, nemesis, sim, cluster, &doomed);
                }
            }
            (Stage::Working, Some(nemesis))
                if now >= heal_at.max(busy_until)
                    && (setup.lasting.is_some() || !nemesis.is_stalling())
                    && is_enough(history, journal, now - heal_at) =>
            {
                seen.end_random_faults(setup, nemesis, sim, cluster);
            }
            (Stage::Working, Some(nemesis)) => {
                if seen.follow_operator(nemesis, sim, cluster) {
                    busy_until = now + AFTERMATH;
                }
                let is_behind = || now < busy_until || commits(history, journal) < report::COMMITS;
                if now >= heal_at && is_behind() {
                    nemesis.calm();
                }
                nemesis.step(sim, cluster);
            }
            (Stage::Starting, _) => {
                if let Some(false_start) = false_start.take_if(|start| start.is_due(now)) {
                    false_start.take_place(sim, cluster, &seen.weather);
                }
            }
            (Stage::Lasting | Stage::Healed | Stage::Done, _) => {}
        }
    }
    nemesis
}

/// Takes a node away, for good or for a while.
fn lose(
    world: &Simulation,
    nemesis: &mut Nemesis,
    sim: &mut turmoil::Sim<'_>,
    cluster: &mut Cluster,
    doomed: &NodeId,
) {
    let now = sim.elapsed();
    // Some come back, after others have begun to take their place.
    let returns = world.random("loss").next_u64().is_multiple_of(2);
    let back = returns.then(|| now + between(world, &AWAY));
    if returns {
        cluster.power_loss(sim, doomed, true);
    } else {
        cluster.lose(sim, doomed);
    }
    nemesis.lost(now, doomed, back);
}

impl Seen {
    /// Returns the run's nemesis, without the faults that would be too much beside what the run is about.
    fn nemesis(&self, setup: &Setup, latency: Duration, now: Duration) -> Nemesis {
        let (weather, told) = (self.weather.clone(), (self.history.clone(), self.journal.clone()));
        // The director needs a few undisturbed measurements, so these faults begin at about the time of the split.
        let start = if setup.balances_load { now + Duration::from_secs(4) } else { now };
        let mut nemesis = Nemesis::new(&self.world, weather, told, latency, &setup.faults, start);
        if setup.loses_a_node {
            nemesis.spare_majorities();
        }
        if setup.drains_nodes || setup.shape.parameters.replication == 1 {
            nemesis.spare_disks();
        }
        // A recorded cluster has no ready epoch yet, whose logs could prove that their configuration is the newest.
        if setup.shape.recorded_level.is_some() {
            nemesis.spare_config();
        }
        // Adding tenants or following etcd changes the configuration, so the logs cannot show which one is the newest.
        if setup.has_tenants() || setup.variant == Some(Variant::Follow) {
            nemesis.spare_config();
        }
        // Without a configuration every log is needed, which no set of sufficient nodes has.
        if self.workloads.changes_parameters() || setup.lasting.is_some() {
            nemesis.spare_config();
        }
        nemesis
    }

    /// Records when directors give up a copy's history. Marks have no times, so they are sampled.
    fn note_repairs(&self, now: Duration) {
        if now.as_millis().is_multiple_of(history_is_kept::SAMPLING.as_millis()) {
            self.history.record().threats.sample(now, &self.world.faults().marks());
        }
    }

    /// Has the nemesis carry out what the operator has ordered. Returns true if the operator has just finished.
    fn follow_operator(
        &self,
        nemesis: &mut Nemesis,
        sim: &mut turmoil::Sim<'_>,
        cluster: &mut Cluster,
    ) -> bool {
        for directive in self.directives.try_iter() {
            match directive {
                Directive::Finish => return true,
                directive => nemesis.obey(sim, cluster, &directive),
            }
        }
        false
    }

    /// Heals the cluster, or leaves its faults to the liveness mode.
    fn end_random_faults(
        &self,
        setup: &Setup,
        nemesis: &mut Nemesis,
        sim: &mut turmoil::Sim<'_>,
        cluster: &mut Cluster,
    ) {
        if setup.lasting.is_some() {
            self.history.record().damaged = nemesis.damaged();
            self.stage.send_replace(Stage::Lasting);
        } else {
            nemesis.heal(sim, cluster);
            self.world.faults().switch_off("director.exaggerates_load");
            self.stage.send_replace(Stage::Healed);
        }
    }

    /// Has the nemesis carry out what a scenario or the liveness mode has ordered since the last step of the simulation.
    fn follow_script(
        &self,
        nemesis: &mut Nemesis,
        sim: &mut turmoil::Sim<'_>,
        cluster: &mut Cluster,
    ) {
        for directive in self.directives.try_iter() {
            nemesis.obey(sim, cluster, &directive);
            if matches!(directive, Directive::Finish) {
                self.stage.send_replace(Stage::Healed);
            }
        }
    }

    /// What became of the run.
    fn report(
        &self,
        seed: u64,
        setup: &Setup,
        nemesis: Option<Nemesis>,
        simulated: Duration,
    ) -> anyhow::Result<Report> {
        let alarm = replicas_are_identical::check_alarms(&self.world.faults().marks());
        self.findings.report_all(replicas_are_identical::NAME, alarm);
        self.history.record().log_disks.report(&self.findings);
        let (faults, done) =
            nemesis.map_or_else(Default::default, |nemesis| (nemesis.counts, nemesis.account));
        let (reads, epochs) = {
            let record = self.history.record();
            (record.reads.len() as u64, record.directors.len() as u64)
        };
        let (trace, points) = (self.world.trace(), self.world.faults());
        Ok(Report {
            seed,
            hash: trace.hash().to_string(),
            events: trace.events(),
            simulated_ms: u64::try_from(simulated.as_millis())?,
            workloads: self.workloads.names().map(str::to_owned).collect(),
            commits: commits(&self.history, &self.journal),
            reads,
            epochs,
            faults,
            fired: setup
                .controls
                .iter()
                .map(|(control, _)| points.fired(control.split('@').next().unwrap_or(control)))
                .sum(),
            marks: points.marks(),
            violations: self.findings.all(),
            account: self.before.iter().cloned().chain(done).collect(),
        })
    }
}

/// The number of a seed's latency. Those about what is rare have the same remainder.
fn latency_of(seed: u64) -> u64 {
    if seed % 16 == RARE { seed / 64 } else { seed }
}

/// Whether the history has what a seed needs to count, or has gone on for too long to wait for it.
fn is_enough(history: &History, journal: &Journal, overtime: Duration) -> bool {
    overtime > OVERTIME
        || (commits(history, journal) >= report::COMMITS
            && history.record().directors.len() as u64 >= report::EPOCHS)
}

/// How many commits were acknowledged.
pub(crate) fn commits(history: &History, journal: &Journal) -> u64 {
    (history.acknowledged() + journal.acknowledged()) as u64
}

fn pace(random: &dyn Random, latency: Duration) -> u32 {
    let paces = if latency < SLOW_NETWORK { PACES } else { PACES_ON_SLOW_NETWORKS };
    let any = usize::try_from(random.next_u64()).unwrap_or(usize::MAX);
    paces[any % paces.len()]
}

fn between(world: &Simulation, range: &RangeInclusive<Duration>) -> Duration {
    let width = range.end().saturating_sub(*range.start()).as_millis();
    let width = u64::try_from(width).unwrap_or(u64::MAX).saturating_add(1);
    *range.start() + Duration::from_millis(world.random("chaos").next_u64() % width)
}

/// A panic anywhere is a broken promise, even if it is caught.
fn catch_panics(findings: Findings) {
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        findings.report("panic", info.to_string());
        before(info);
    }));
}

/// All users, on one host.
struct Users {
    world: Simulation,
    stage: Arc<watch::Sender<Stage>>,
    stages: watch::Receiver<Stage>,
    gateways: Vec<(NodeId, String)>,
    coordinators: Vec<(ServiceRef, Target)>,
    secrets: Secrets,
    history: History,
    journal: Journal,
    workloads: Workloads,
    findings: Findings,
    weather: Weather,
    parameters: Parameters,
    pace: u32,
    backup: Option<Backup>,
    operator: Operator,
    liveness: Option<Liveness>,
    script: Option<Script>,
}

impl Users {
    fn peers(&self, scope: Scope) -> turmoil::Result<Transport> {
        let service: ServiceRef = "gateway-99@users".parse()?;
        let sender = Sender { service: Some(service), secrets: self.secrets.clone() };
        Ok(Transport::new(self.world.runtime("inspector"), scope, &sender))
    }

    async fn act(self) -> turmoil::Result {
        let (scope, _guard) = Scope::new();
        let user = User::new(self.world.runtime("users"), scope.clone());
        let gateway = |(node, address): &(NodeId, String)| (node.clone(), user.gateway(address));
        let scene = Scene {
            gateways: self.gateways.iter().map(gateway).collect(),
            coordinators: self.coordinators.clone(),
            runtime: self.world.runtime("users"),
            peers: self.peers(scope.clone())?,
            random: self.world.random("what users do"),
            stage: self.stages,
            history: self.history,
            journal: self.journal,
            findings: self.findings,
            pace: self.pace,
            weather: self.weather,
            parameters: self.parameters,
        };
        for (node, gateway) in &scene.gateways {
            if self.operator.has_recording() {
                // Users and faults begin at once, while the services are still starting.
                scene.weather.disturb(node, scene.now());
            } else if let Err(error) = gateway.ready(START).await {
                scene.findings.report("starts", error.to_string());
                return Ok(());
            }
        }
        if let Some(liveness) = &self.liveness {
            liveness.prepare(&scene).await;
        }
        let tenants = self.workloads.add_tenants(&scene, &self.world).await;
        self.world.faults().switch_on("director.small_chunks", When::OneIn(2));
        self.stage.send_replace(Stage::Working);
        let spawn = |(name, task)| scope.spawn(name, self.operator.when_allowed(name, task));
        let model = self.workloads.model(&scene);
        let backing_up =
            self.backup.clone().map(|it| ("backup", backup::run(scene.clone(), it).boxed()));
        let working = self.workloads.start(&scene, &model);
        let working = working.into_iter().chain(backing_up).chain(tenants).map(spawn);
        let working = join_all(working.collect::<Vec<_>>());
        let scripted = match self.script {
            Some(script) => script.run(&scene, self.backup.as_ref()).await,
            None => Ok(()),
        };
        self.operator.run(&scene).await;
        if let Some(liveness) = &self.liveness {
            liveness.run(&scene).await;
        }
        scene.until(Stage::Healed).await;
        // A panic among them has been reported.
        let _ = working.await;
        inspect(&scene, &self.workloads, &model, self.backup.as_ref()).await;
        // The first finding ends the run. A step may have failed because of a bug, so the checks come first.
        if let Err(error) = scripted {
            scene.findings.report(scenario::NAME, format!("{error:#}"));
        }
        self.stage.send_replace(Stage::Done);
        Ok(())
    }
}
