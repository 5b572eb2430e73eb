//! Every machine is lost. A new cluster starts from the bucket while its processes are killed, and must serve nothing but
//! the recorded state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use plinth_api::{ErrorCode, Target};
use plinth_client::{ClientError, Database};
use plinth_node::cluster_file::FromBackup;
use plinth_runtime::{Runtime, Scope};
use plinth_service::{Peers, Secrets, Sender, Transport};
use plinth_simulation::{Options, Simulation, When};
use plinth_system_config::BOUNDARY_BYTES;
use plinth_system_config::backup::Fence;
use plinth_types::{Key, KeyRange, LEASE_KEYS};
use tokio::time::sleep;

use super::restores::{INTO, MARKER, UNDO, check_unchanged};
use super::states::{self, State, WITHIN, difference};
use super::{Backup, NAME};
use crate::cluster::{Cluster, Shape};
use crate::findings::Findings;
use crate::scenario::Scenario;
use crate::user::User;

/// How long processes are killed.
const CHAOS: Duration = Duration::from_secs(8);
const END: Duration = Duration::from_secs(240);

/// Restores one of the checked states in a simulation of its own. Returns the marks that were passed, and how often the
/// controls fired.
pub(crate) fn rebirth(
    seed: u64,
    controls: &[(String, When)],
    backup: &Backup,
    findings: &Findings,
) -> anyhow::Result<(BTreeMap<String, u64>, u64)> {
    let Some((mut restorable, bucket)) = backup.recorded().restorable.take() else {
        return Ok(Default::default());
    };
    let scripted_sync = match &backup.scenario {
        Some(Scenario { restore_sync: None, .. }) => return Ok(Default::default()),
        Some(scenario) => scenario.restore_sync,
        None => None,
    };
    let world = Simulation::new(!seed, Options { duration: END, ..Options::default() });
    let random = world.random("rebirth");
    let below = |bound: usize| (random.next_u64() % bound as u64) as usize;
    let (index, nodes, chaos) = match scripted_sync {
        // The last state is read after the users have stopped, and their leases have expired.
        Some(_) => (restorable.len().saturating_sub(2), 1, Duration::ZERO),
        None => (below(restorable.len()), if below(4) == 0 { 1 } else { 3 }, CHAOS),
    };
    // Few states lie in the middle of a restore, so those are preferred.
    let midway = restorable.iter().position(|(_, state)| state.rows.contains_key(&MARKER));
    let midway = midway.filter(|_| scripted_sync.is_some() || below(2) == 0);
    let (restore, state) = restorable.swap_remove(midway.unwrap_or(index));
    let befores = std::mem::take(&mut backup.recorded().before_restores);
    let before = befores.into_iter().rfind(|before| before.version <= state.version);
    let before = before.filter(|_| state.rows.contains_key(&MARKER));

    // Half of the new clusters begin with several shards, as after manual splits in the original.
    let is_split = scripted_sync.is_none() && seed % 2 == 1;
    let boundaries = if is_split { boundaries_of(&state) } else { BTreeSet::new() };
    let from =
        FromBackup { at: None, fence: Fence::Restore(restore), boundaries, has_users: false };
    let mut shape = Shape { nodes, coordinators: nodes, from: Some(from), ..Shape::default() };
    if let Some(sync) = scripted_sync {
        shape.disks.sync = sync..=sync;
    }
    backup.configure(&world, &mut shape.tuning, &bucket);
    controls.iter().for_each(|(control, when)| world.faults().switch_on(control, *when));
    let (mut sim, mut cluster) = (world.sim(), Cluster::new(&world, &shape)?);
    cluster.power_on(&mut sim);
    let coordinators = cluster.coordinators().into_iter().map(|(_, target)| target).collect();
    let (runtime, secrets, gateway) =
        (world.runtime("user"), cluster.secrets().clone(), cluster.nodes()[0].gateway());
    let checking = check(runtime, secrets, coordinators, gateway, state, before);
    sim.client("user", async move { checking.await.map_err(|error| format!("{error:#}").into()) });

    let (mut next_fault, mut off) = (Duration::from_millis(300), None);
    loop {
        match sim.step() {
            Ok(false) if findings.is_empty() => {}
            Ok(_) => break,
            Err(error) => break findings.report(NAME, format!("in the new cluster: {error}")),
        }
        if sim.elapsed() < next_fault {
            continue;
        }
        next_fault = sim.elapsed() + Duration::from_millis(300 + below(1_500) as u64);
        let node = &cluster.nodes()[below(nodes as usize)];
        let (id, services) = (node.id.clone(), node.services());
        if let Some(off) = off.take() {
            cluster.power_back(&mut sim, &off);
        } else if sim.elapsed() < chaos && below(4) == 0 {
            cluster.power_loss(&mut sim, &id, below(2) == 0);
            off = Some(id);
        } else if sim.elapsed() < chaos && !services.is_empty() {
            cluster.kill(&services[below(services.len())]);
        }
    }
    let fired = controls.iter().map(|(control, _)| world.faults().fired(control)).sum();
    Ok((world.faults().marks(), fired))
}

/// Returns up to three of a state's keys, at which shards can begin.
fn boundaries_of(state: &State) -> BTreeSet<Key> {
    let can_begin =
        |key: &&Key| !key.is_system() && (1..=BOUNDARY_BYTES).contains(&key.as_bytes().len());
    state.rows.keys().filter(can_begin).step_by(state.rows.len() / 3 + 1).cloned().collect()
}

/// `before` is the state before the restore that `state` lies in the middle of, if any.
async fn check(
    runtime: Runtime,
    secrets: Secrets,
    coordinators: Vec<Target>,
    gateway: String,
    state: State,
    before: Option<State>,
) -> anyhow::Result<()> {
    let (scope, _guard) = Scope::new();
    let gateway = User::new(runtime.clone(), scope.clone()).gateway(&gateway);
    let sender = Sender { service: Some("gateway-99@user".parse()?), secrets };
    let database = Database::new(
        &runtime,
        &scope,
        Peers::new(Transport::new(runtime.clone(), scope.clone(), &sender)),
        coordinators,
    );
    let origin = || database.topology().and_then(|topology| topology.backups().origin.clone());
    let mut served = None;
    let completed = loop {
        if let Some(origin) = origin() {
            break origin.completed;
        }
        served = served.or(gateway.get("any").await.ok().map(|(version, _)| version));
        sleep(Duration::from_millis(50)).await;
    };
    ensure!(
        served.is_none_or(|served| served >= completed),
        "a read was served during the restore"
    );
    ensure!(completed > state.version, "version {completed} was used by the original");

    // Leases and idempotency records have no history, so they can be compared only while the version is recent.
    let (mut expected, mut restored) = match states::read(&database, Some(completed)).await {
        Ok(restored) => {
            runtime.mark("backup.leases_checked");
            (state.rows, restored.rows)
        }
        Err(_) => (
            state.rows.into_iter().filter(|(key, _)| !key.is_system()).collect(),
            states::users_at(&database, completed, END).await?,
        ),
    };
    if let Some(before) = before {
        check_unchanged(&before.rows, &restored)
            .context("in the target of an unfinished restore")?;
        // Putting keys back also changes the rows of their leases.
        let is_compared =
            |key: &Key| !key.0.starts_with(INTO.as_bytes()) && !key.0.starts_with(LEASE_KEYS);
        expected.retain(|key, _| is_compared(key) && !key.0.starts_with(UNDO));
        restored.retain(|key, _| is_compared(key));
    }
    if let Some(difference) = difference(&expected, &restored) {
        bail!("at version {}, {difference}", state.version);
    }
    loop {
        match database
            .changes(&[KeyRange::user_keys()], state.version, Duration::ZERO, WITHIN)
            .await
        {
            Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => break,
            Err(ClientError::Unavailable { .. }) => {}
            other => bail!("a watcher of the original got {other:?}"),
        }
    }
    gateway.ready(END).await.map(drop).context("after the restore")
}
