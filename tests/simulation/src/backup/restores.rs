//! Restores keys into the running cluster, and cancels some of the restores. There is one check: a restore either does what
//! it reports, or leaves its target unchanged.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use plinth_api::backup::{JobStatus, KeyCounts, PlannedRestore, RestoreRequest, TtlKeys};
use plinth_api::{CallError, Client, Endpoint, ErrorCode, Nothing, Target};
use plinth_client::{ClientError, Database, Transaction};
use plinth_system_config::backup::Restore;
use plinth_types::{Key, KeyRange, Value};
use tokio::time::sleep;

use super::states::{self, Rows, State, WITHIN};
use super::workload::{PATIENCE, PAUSE, STATUS};
use super::{Backup, NAME};
use crate::scene::Scene;

/// All targets lie below this prefix, which no other workload uses.
pub(super) const INTO: &str = "~restored/";
/// The rows in which a restore saves what it replaces, and the one that exists while it has replaced only some keys.
pub(super) const UNDO: &[u8] = b"\xff/idempotency/undo/";
pub(super) const MARKER: Key = Key::from_static(b"\xff/idempotency/undo/target");

const RESTORE: Endpoint<RestoreRequest, PlannedRestore> = Endpoint::post("/v1/backup/restore");
/// A restore of all keys doubles their number, so there are only a few.
const ROUNDS: usize = 3;
/// The keys that are written into the target before a restore. They fill several of its commits.
const SCRIBBLES: usize = 300;
const POLL: Duration = Duration::from_millis(15);

/// A restore whose result is not checked yet.
#[derive(Clone)]
pub(super) struct Attempt {
    request: RestoreRequest,
    /// The id of the restore before it.
    previous: Option<String>,
    before: State,
    /// The rows at the restored point, if they are known.
    source: Option<Rows>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cancel {
    Never,
    AtOnce,
    /// Once some of the target is replaced.
    Midway,
}

pub(super) async fn run(scene: &Scene, backup: &Backup, database: &Database) {
    let (mut round, mut previous) = (0, None);
    while round < ROUNDS && scene.is_working() {
        // A write of unknown outcome could still change the target, so nothing can be checked after it.
        let overwrite = round > 0 || backup.scenario.is_some() || scene.below(3) > 0;
        if overwrite && scribble(scene, database).await.is_err() {
            return;
        }
        let Some(attempt) = submit(scene, backup, database, overwrite, &previous).await else {
            return;
        };
        let cancel = match backup.scenario {
            Some(_) => [Cancel::Midway, Cancel::Never, Cancel::AtOnce][round],
            None => [Cancel::Never, Cancel::Never, Cancel::AtOnce, Cancel::Midway][scene.below(4)],
        };
        let Some((job, after)) = follow(scene, backup, database, &attempt, cancel).await else {
            return;
        };
        backup.recorded().attempt = None;
        if let Err(error) = attempt.check(scene, Some(&job), &after) {
            return scene.findings.report(NAME, format!("{error:#}"));
        }
        (round, previous) = (round + 1, Some(job.id));
    }
}

async fn scribble(scene: &Scene, database: &Database) -> Result<(), ClientError> {
    let key = |_| Key::from(format!("{INTO}{:03}", scene.below(1_000)).as_str());
    let keys: Vec<Key> = (0..SCRIBBLES).map(key).collect();
    let value = Value::from(format!("{:040}", scene.runtime.random_u64()).as_str());
    let cleared = KeyRange::of_prefix(&format!("{INTO}{}", scene.below(10)).as_str().into());
    let write = |transaction: Transaction| {
        let written = keys.iter().try_for_each(|key| transaction.set(key, &value));
        std::future::ready(written.and_then(|()| transaction.clear_range(&cleared)))
    };
    database.run(4 * WITHIN, write).await
}

/// Chooses a restore of a recorded state: all keys under another prefix, or a range in place.
fn request(scene: &Scene, backup: &Backup, overwrite: bool) -> Option<RestoreRequest> {
    let recorded = backup.recorded();
    let is_random = backup.scenario.is_none();
    // With a short retention, the older states are about to expire.
    let age = if is_random { 1 + scene.below(recorded.states.len().clamp(1, 8)) } else { 2 };
    let state = recorded.states.iter().rev().nth(age)?;
    let mut request =
        RestoreRequest { overwrite, into: Some(INTO.into()), ..RestoreRequest::default() };
    match is_random && scene.below(4) == 0 {
        true => request.unix_ms = Some(scene.runtime.unix_ms() - 500 * age as u64),
        false => request.version = Some(state.version),
    }
    if is_random && overwrite && scene.below(3) == 0 {
        let bound = |digit| Some(Key::from(format!("{INTO}{digit}").as_str()));
        (request.prefix, request.into) = (INTO.into(), None);
        (request.from, request.to) = (bound(scene.below(3)), bound(6 + scene.below(4)));
    }
    request.ttl_keys = [None, Some(TtlKeys::Restore), Some(TtlKeys::Skip)][scene.below(3)];
    Some(request)
}

/// Requests restores until one has started or may have. Returns `None` if the users have stopped by then.
async fn submit(
    scene: &Scene,
    backup: &Backup,
    database: &Database,
    overwrite: bool,
    previous: &Option<String>,
) -> Option<Attempt> {
    while scene.is_working() {
        sleep(PAUSE).await;
        let Some(request) = request(scene, backup, overwrite) else { continue };
        let Ok(before) = states::read(database, None).await else { continue };
        let (client, gateway) = (Client::new(scene.peers.clone()), scene.any_gateway());
        if gateway.ask(&STATUS).await.is_err() {
            continue;
        }
        let target = Target::address(gateway.address());
        let planned = match client.call(&target, &RESTORE, &request, None, PATIENCE).await {
            Ok(planned) => Some(planned.plan.restore),
            Err(CallError::Problem(it))
                if matches!(it.code, ErrorCode::Unsatisfiable | ErrorCode::PeerUnavailable) =>
            {
                continue;
            }
            Err(_) => None,
        };
        let source = source(scene, backup, &request, planned).await;
        let attempt = Attempt { request, previous: previous.clone(), before, source };
        let mut recorded = backup.recorded();
        recorded.before_restores.push(attempt.before.clone());
        recorded.attempt = Some(attempt.clone());
        return Some(attempt);
    }
    None
}

/// Returns the state that readers saw at the restored point. A time selects a version that nobody has read, so the backup
/// is replayed in memory.
async fn source(
    scene: &Scene,
    backup: &Backup,
    request: &RestoreRequest,
    planned: Option<Restore>,
) -> Option<Rows> {
    let seen =
        backup.recorded().states.iter().find(|it| Some(it.version) == request.version).cloned();
    if let Some(state) = seen {
        return Some(state.rows);
    }
    let store = backup.open(&scene.runtime, &backup.bucket).await.ok()?;
    states::replay(&store, &planned?).await.ok()
}

/// Waits for the end of a restore, and returns its status and the state after it. Also records a state in the middle of
/// it, from which a new cluster can start.
async fn follow(
    scene: &Scene,
    backup: &Backup,
    database: &Database,
    attempt: &Attempt,
    mut cancel: Cancel,
) -> Option<(JobStatus, State)> {
    let mut has_seen_midway = false;
    while scene.is_working() {
        let is_fenced = database.topology().is_some_and(|it| it.fence().is_some());
        let is_watching = is_fenced && !has_seen_midway;
        let mut midway = None;
        if is_watching && let Ok(version) = database.read_version(WITHIN).await {
            midway =
                database.get_raw(&MARKER, version, WITHIN).await.ok().flatten().map(|_| version);
        }
        if cancel == Cancel::AtOnce || (cancel == Cancel::Midway && midway.is_some()) {
            let mut delete = Endpoint::<Nothing, Nothing>::put(RESTORE.path);
            (delete.method, cancel) = (http::Method::DELETE, Cancel::Never);
            let target = Target::address(scene.any_gateway().address());
            // The status shows whether it took effect.
            let _ = Client::new(scene.peers.clone())
                .call(&target, &delete, &Nothing {}, None, PATIENCE)
                .await;
        }
        if midway.is_some()
            && let Ok(state) = states::read(database, midway).await
        {
            backup.recorded().states.push(state);
            has_seen_midway = true;
        }
        if is_watching {
            sleep(POLL).await;
            continue;
        }
        sleep(PAUSE / 2).await;
        let job = scene.any_gateway().ask(&STATUS).await.ok().and_then(|status| status.restore);
        if let Some(job) = job.filter(|it| attempt.is_own(it) && it.state != "running")
            && let Ok(after) = states::read(database, None).await
        {
            return Some((job, after));
        }
    }
    None
}

/// The values of users' keys, and whether each has a lease and may therefore expire.
type Keys = BTreeMap<Key, (Value, bool)>;

fn keys(rows: &Rows, range: &KeyRange) -> Keys {
    let key = |(key, row): (&Key, &plinth_types::Row)| {
        let has_lease = row.lease.is_some() || rows.contains_key(&key.lease_row());
        (key.clone(), (row.value.clone(), has_lease))
    };
    rows.range::<Key, _>(range.bounds()).map(key).collect()
}

fn compare(expected: &Keys, found: &Keys) -> anyhow::Result<()> {
    let differs = |key: &&Key| match (expected.get(*key), found.get(*key)) {
        (Some((_, true)), None) => false,
        (expected, found) => expected != found,
    };
    match expected.keys().chain(found.keys()).find(differs) {
        Some(key) => bail!("{key} should be {:?} and is {:?}", expected.get(key), found.get(key)),
        None => Ok(()),
    }
}

/// Checks that the keys below [`INTO`] are the same in both states, unless they have expired.
pub(super) fn check_unchanged(before: &Rows, after: &Rows) -> anyhow::Result<()> {
    let all = KeyRange::of_prefix(&INTO.into());
    compare(&keys(before, &all), &keys(after, &all))
}

impl Attempt {
    fn is_own(&self, job: &JobStatus) -> bool {
        Some(&job.id) != self.previous.as_ref()
    }

    /// Checks the state after the restore, given the status of the cluster's last one.
    pub(super) fn check(
        &self,
        scene: &Scene,
        job: Option<&JobStatus>,
        after: &State,
    ) -> anyhow::Result<()> {
        let left = after.rows.keys().find(|key| key.0.starts_with(UNDO));
        ensure!(left.is_none(), "a restore has left {left:?} behind");
        let job = job.filter(|job| self.is_own(job));
        let Some(done) = job.filter(|job| job.state == "done") else {
            job.iter().flat_map(|job| &job.problems).try_for_each(|why| self.check_failure(why))?;
            scene.runtime.mark("backup.unchanged_checked");
            return check_unchanged(&self.before.rows, &after.rows)
                .with_context(|| format!("after {job:?}"));
        };
        let Some(source) = &self.source else { return Ok(()) };
        ensure!(
            !source.contains_key(&MARKER) || self.request.from.is_some(),
            "half of a restore was restored"
        );
        scene.runtime.mark("backup.prefix_checked");
        self.check_done(source, done.keys.context("no counts")?, &after.rows)
            .with_context(|| format!("after {:?}", self.request))
    }

    fn range(&self) -> Option<KeyRange> {
        self.request.from.clone().map(|from| KeyRange { from, to: self.request.to.clone() })
    }

    /// Returns the keys that the request selects, under their new names.
    fn selected(&self, source: &Rows) -> Keys {
        let moved =
            |(key, row): (Key, _)| (Key::from([INTO.as_bytes(), key.as_bytes()].concat()), row);
        match self.range() {
            Some(range) => keys(source, &range),
            None => keys(source, &KeyRange::user_keys()).into_iter().map(moved).collect(),
        }
    }

    /// Accepts a failure only if its reason is true. In particular, no page or segment expires under a restore. Its manifest
    /// can, if the expiry began before the job.
    fn check_failure(&self, why: &str) -> anyhow::Result<()> {
        let source = self.source.as_ref();
        let reasons = [
            ("has no key", source.is_none_or(|it| self.selected(it).is_empty())),
            (
                "have a TTL",
                source.is_none_or(|it| self.selected(it).values().all(|(_, has_lease)| *has_lease)),
            ),
            ("replaced only some", source.is_none_or(|it| it.contains_key(&MARKER))),
            ("/manifest/", true),
        ];
        ensure!(
            reasons.iter().any(|(text, is_true)| *is_true && why.contains(text)),
            "a restore has failed: {why}"
        );
        Ok(())
    }

    fn check_done(&self, source: &Rows, counts: KeyCounts, after: &Rows) -> anyhow::Result<()> {
        let all = KeyRange::of_prefix(&INTO.into());
        let (range, saved) = (self.range(), self.selected(source));
        let target = range.unwrap_or(all.clone());
        let (before, mut expected): (Keys, Keys) = keys(&self.before.rows, &all)
            .into_iter()
            .partition(|(key, _)| target.contains(key.as_bytes()));
        let is_restored = |(key, (_, has_lease)): &(Key, (Value, bool))| match self.request.ttl_keys
        {
            None => !has_lease || before.contains_key(key),
            Some(choice) => !has_lease || choice == TtlKeys::Restore,
        };
        let (restored, left_out): (Keys, Keys) = saved.into_iter().partition(is_restored);
        let replaced = restored.keys().filter(|key| before.contains_key(*key)).count();
        // Keys that expire during the restore change the counts.
        if before.values().all(|(_, has_lease)| !has_lease) {
            let reported = [counts.restored, counts.replaced, counts.deleted, counts.left_out];
            let actual = [restored.len(), replaced, before.len() - replaced, left_out.len()];
            ensure!(reported == actual.map(|it| it as u64), "{counts:?} should be {actual:?}");
        }
        ensure!(!restored.is_empty(), "restoring nothing has succeeded");
        expected.extend(restored);
        compare(&expected, &keys(after, &all))
    }
}
